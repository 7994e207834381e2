"""The calls that have replaced the arguments of a unique job which had already finished under another primary.

A merge removes such a job, because it has finished. The call was accepted, however, and its arguments have never run.
It therefore becomes a new job, as it would have if its primary had known that the first job had finished.
"""

from collections.abc import Iterable
from dataclasses import replace

from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId, reissued_id
from zhero._model.schema.records import FinishedCall, JobRecord
from zhero._model.schema.values import JobState
from zhero._model.schema.versions import NO_VERSION

from ...replication.log import ShardLog


class ReplacedCalls:
    """The waiting jobs with replaced arguments on both sides of one merge."""

    def __init__(self) -> None:
        self._records: dict[tuple[JobId, int], JobRecord] = {}
        # The shard cannot be asked afterwards: it counts the latest call of each job that the merge finishes as done.
        self._ran_ms: dict[JobId, int] = {}

    def collect(self, records: Iterable[JobRecord], finished: Iterable[FinishedCall]) -> None:
        """Remember the replaced jobs and the finished calls of one side, before they are merged."""
        for call in finished:
            self._ran_ms[call.job] = max(call.called_at_ms, self._ran_ms.get(call.job, 0))
        for record in records:
            is_waiting = record.state in (JobState.READY, JobState.DELAYED) and not record.superseded_by
            # A third copy may have run the new arguments of an at-most-once job.
            if is_waiting and record.called_at_ms and record.params_version != NO_VERSION and not record.header.once:
                self._records[record.job, record.called_at_ms] = replace(record)

    def reissue(self, log: ShardLog) -> None:
        """Enqueue each remembered call whose job has finished with the arguments of an earlier call."""
        shard, records, self._records = log.shard, self._records, {}
        for (old, called_at_ms), record in records.items():
            job, is_lost = reissued_id(old, called_at_ms), 0 < self._ran_ms.get(old, 0) < called_at_ms
            if is_lost and not (shard.jobs.is_live(old) or job in shard or shard.is_gone(job)):
                log.append(Put(record.header, [(job, record.params)], record.enqueued_at_ms, record.due_at_ms))
