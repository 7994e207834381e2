"""The jobs of an offered shard that a merge need not examine, because they can change nothing in the local shard.

An overlapping shard is merged in one step. Most often, it is the journal of a dead primary whose backup has taken over,
so that the local shard already includes nearly all its jobs. The successor sorts those out as the chunks arrive.

A job is *common* if the local shard includes its origin, and the source has not changed it since. The merge then only
needs to know that the source has not finished it.
"""

from dataclasses import replace

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import JobState

from ..replication.log import ShardLog
from .hold import held_records


class CommonJobs:
    """The common jobs of one offer and the local shard `target`.

    Attributes:
        other_chunks: The chunks of the offer without `jobs`.
    """

    def __init__(self, target: ShardLog) -> None:
        self._target = target
        self.jobs: set[JobId] = set()
        self.other_chunks: list[Chunk] = []

    def add(self, chunk: Chunk) -> None:
        """Sort the jobs of the offer's next chunk."""
        known = self._target.shard.lineage.known
        common = {job for job, log_id, index in chunk.origins if 0 < index <= known.get(log_id, 0)}
        if common:
            changed = [record.job for record in chunk.records if not _is_unchanged(record)]
            common.difference_update(changed, [it.job for it in chunk.dead], [it.job for it in chunk.results])
            self.jobs |= common
            chunk = replace(
                chunk,
                ready=[item for item in chunk.ready if item[0] not in common],
                delayed=[item for item in chunk.delayed if item[0] not in common],
                records=[item for item in chunk.records if item.job not in common],
                keyed=[job for job in chunk.keyed if job not in common],
                origins=[item for item in chunk.origins if item[0] not in common],
            )
        # The first chunk is kept for its epoch.
        if not self.other_chunks or chunk != Chunk(chunk.headers, epoch=self.other_chunks[0].epoch):
            self.other_chunks.append(chunk)

    def applies_to(self, target: ShardLog) -> bool:
        """Return whether a merge into `target` may skip the common jobs now. It may have to end the hold of one."""
        return target is self._target and self.jobs.isdisjoint([record.job for record in held_records(target.shard)])


def _is_unchanged(record: JobRecord) -> bool:
    """Return whether a waiting job is still as it was enqueued, like a packed job."""
    job, header, state = record.job, record.header, record.state
    if state not in (JobState.READY, JobState.DELAYED) or header.step is not None:
        return False
    return record == JobRecord(job, header, record.params, record.enqueued_at_ms, state, due_at_ms=record.due_at_ms)
