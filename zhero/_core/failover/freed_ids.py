"""The merge of two different jobs that have one internal id, after one of them has freed their custom id.

Each side of a partition derives the same internal id from a custom id. Origins cannot tell two such jobs from the two
copies that a resent call leaves, so a job also records its call, and leaves a mark of it when it frees its id.

If only one side has ended its job, the merge ignores that job and its ending, and *spares* the job of the other side.
The steps of a workflow and the child jobs of a broadcast follow their *root* job, which has the custom id.
"""

from collections.abc import Container, Mapping
from dataclasses import replace

from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.records import Chunk, JobProgress, JobRecord

from ..dispatch.occurrences import drop_silently
from ..dispatch.primary.unique import append_successors
from ..replication.log import ShardLog
from ..shard.lineage import INDEX_BITS, has_had
from ..shard.other_ids import can_free_id
from ..shard.result_store import call_mark, free_mark


class FreedIds:
    """The spared jobs of one merge into `target`. The source includes `source_logs`, and remembers `source_ids`.

    Attributes:
        imported: The spared jobs of the source, which the target must import although it has finished their ids.
    """

    def __init__(self, target: ShardLog, source_logs: Mapping[int, int], source_ids: Container[JobId]) -> None:
        self._log, self._shard = target, target.shard
        self._source_logs, self._source_ids = source_logs, source_ids
        self.imported: set[JobId] = set()
        self._roots: dict[JobId, None] = {}  # The spared root jobs of both sides.
        self._ended_runs: list[JobRecord] = []  # The ignored jobs that a worker still has.

    def prepare(self, chunk: Chunk) -> Chunk:
        """Return `chunk` without the jobs and endings that must yield to local jobs. Remove local jobs that yield."""
        records = {it.job: it for it in (*chunk.records, *chunk.dead) if it.header.call_id}
        ended = {job for job, _ in (*chunk.keyed_ids, *chunk.tombstones)}.union([it.job for it in chunk.results])
        if ignored := {job for job in (*records, *ended) if self._yields_to_local(job, records)}:
            self._ended_runs += [it for it in chunk.records if it.job in ignored and it.worker]
            chunk = chunk.filtered(lambda job: job not in ignored, [schedule.task for schedule in chunk.schedules])
            chunk.tombstones = [item for item in chunk.tombstones if item[0] not in ignored]
        origins = {job: log_id << INDEX_BITS | index for job, log_id, index in chunk.origins} if records else {}
        lineage, results = self._shard.lineage, self._shard.results
        for record in [it for job, it in records.items() if job not in ignored]:
            root, origin = _root_of(record), origins.get(record.job) or origins.get(record.parent)
            if origin and _is_spared(record, origin, self._source_ids, self._local(root), lineage.known, results):
                self._replace_local(record)
        return chunk

    def _local(self, job: JobId) -> JobRecord | None:
        return self._shard.jobs.stored_records.get(job) or self._shard.dead.get(job)

    def _yields_to_local(self, job: JobId, records: Mapping[JobId, JobRecord]) -> bool:
        """Return whether the source's job or ending with this id belongs to another job than a spared local one."""
        record = records.get(job) or self._local(job)
        if record is None or (root := self._local(_root_of(record))) is None:
            return False
        if job in records and record.header.call_id == root.header.call_id:
            return False
        origin, other = self._shard.lineage.origins.get(root.job), records.get(root.job)
        if origin and _is_spared(root, origin, self._shard.results, other, self._source_logs, self._source_ids):
            self._roots[root.job] = None
            return True
        return False

    def _replace_local(self, record: JobRecord) -> None:
        """Remove what remains of the local job whose place a spared job of the source takes."""
        shard, root, call_id = self._shard, _root_of(record), record.header.call_id
        if root not in self._roots:
            children = shard.broadcasts[root].pending if root in shard.broadcasts else ()
            family = filter(None, map(self._local, dict.fromkeys([*children, *shard.steps.jobs.get(root, ()), root])))
            others = [it for it in family if it.header.call_id != call_id]
            self._ended_runs += [replace(it) for it in others if it.worker]
            drop_silently(self._log, [it.job for it in others])
            self._roots[root] = None
        self.imported.add(record.job)

    def finish(self, now_ms: int) -> list[JobProgress]:
        """Leave one unfinished job for each custom id. Return the progress that the spared jobs must take."""
        shard, pairs = self._shard, list[tuple[JobId, JobId]]()
        for root in filter(None, map(shard.jobs.stored_records.get, self._roots)):
            if (later := shard.record_of(shard.latest_with_id(root.job))) is root:
                continue
            # A lookup reaches only the jobs from the one that has the alias onwards.
            if (first := keyed_id(root.header.task, root.header.key)) not in shard:
                pairs.append((first, root.job))
            if root.header.step is None and not later.cancel_requested:
                pairs.append((root.job, later.job))
        append_successors(self._log, pairs, now_ms)
        # With a higher attempt number, a spared job cannot be finished by the report of the other job's run.
        return [
            JobProgress(it.job, it.progress_version, it.checkpoint, it.tries, run.attempt, None, it.checkpoint_version)
            for run in self._ended_runs
            if (it := shard.jobs.stored_records.get(run.job))
        ]


def _root_of(record: JobRecord) -> JobId:
    return record.parent or (record.job if record.header.step is None else record.header.step.flow)


def _is_spared(
    record: JobRecord,
    origin: int,
    own_ids: Container[JobId],
    other: JobRecord | None,
    logs: Mapping[int, int],
    ids: Container[JobId],
) -> bool:
    """Return whether the other side has never had a job, and has ended another one that has the id of its root.

    Args:
        own_ids: The ids that the side of `record` remembers.
        other: The other side's unfinished or failed job with the id of the root, or None.
        logs: The logs that the other side includes.
        ids: The ids that the other side remembers.
    """
    root, call_id = _root_of(record), record.header.call_id
    if other is None or other.header.call_id == call_id:
        has_ended = free_mark(root) in ids
    else:  # The mark of a freed id may be older than `other`.
        is_cancelling = other.cancel_requested and can_free_id(root, other.header)
        has_ended = is_cancelling or call_mark(root, other.header.call_id) in own_ids
    if not (call_id and has_ended):
        return False
    return call_mark(root, call_id) not in ids and not has_had(logs, record.parent or record.job, origin)
