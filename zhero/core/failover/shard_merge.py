"""The merge of a whole shard into a local one, chunk by chunk.

`reconcile.py` merges each chunk. Two things can be decided only after the last one: which local jobs the other shard
has finished long ago, and which logs the local shard has now absorbed (see `jobs/lineage.py`).
"""

from __future__ import annotations

from collections.abc import Iterable

from ..dispatch.occurrences import drop_silently
from ..jobs.lineage import covers, log_id_of
from ..replication.log import ShardLog
from ..schema.entries import Imported
from ..schema.ids import JobId
from ..schema.members import ShardId
from ..schema.records import Chunk
from ..schema.values import JobState
from .reconcile import merge

_REMOVABLE = (JobState.READY, JobState.DELAYED, JobState.DEAD)
"""A job that has started here continues, and a job in doubt is resolved by `in_doubt.py`."""


class ShardMerge:
    """One merge of the shard `source` into `target`. Call `add` for every chunk, and then `finish`.

    Args:
        known: The logs that the source has absorbed, each with its last known index.
        last_index: The index up to which the chunks show the source's own log, or 0 if only `known` says so. None if
            the chunks come from a damaged journal, so that the absence of a job means nothing.
    """

    def __init__(
        self, target: ShardLog, source: ShardId, known: Iterable[tuple[int, int]], last_index: int | None = 0
    ) -> None:
        self.target = target
        self._source = source
        self._known: dict[int, int] = {}
        if last_index is not None:
            self._known.update(known)
            log_id = log_id_of(source)
            self._known[log_id] = max(last_index, self._known.get(log_id, 0))
        # The local jobs that the source has had, and that no chunk has contained so far.
        self._missing: dict[JobId, int] = {}
        lineage = target.shard.lineage
        if not self._known.keys().isdisjoint(lineage.known):
            self._missing = {job: origin for job, origin in lineage.origins.items() if covers(self._known, origin)}

    def add(self, chunk: Chunk, now_ms: int, *, is_source_current: bool = True) -> int:
        """Merge one chunk, and return the number of unfinished jobs that were imported. See `reconcile.merge`."""
        if self._missing:
            for job in (*chunk.jobs, *[record.job for record in chunk.dead]):
                self._missing.pop(job, None)
        try:
            return merge(self.target, chunk, self._source, now_ms, is_source_current=is_source_current)
        finally:
            self._exclude_skipped(chunk)

    def _exclude_skipped(self, chunk: Chunk) -> None:
        """Avoid claiming to know a job that was neither imported nor finished, as that could lose another copy."""
        shard = self.target.shard
        present = shard.present_jobs({job: None for job, _, _ in chunk.origins})
        if len(present) < len(chunk.origins):
            finished = set(shard.lineage.finished_among(chunk.origins))
            for job, log_id, index in chunk.origins:
                if job not in present and job not in finished and not shard.is_gone(job) and log_id in self._known:
                    self._known[log_id] = min(self._known[log_id], max(0, index - 1))

    def finish(self) -> None:
        """Drop the local jobs that the source has finished, and record the absorbed logs, unless that is done."""
        shard = self.target.shard
        missing, self._missing = self._missing, {}
        known, self._known = self._known, {}
        # A different origin means that the id was enqueued again during the merge.
        finished = [job for job, origin in missing.items() if shard.lineage.origins.get(job) == origin]
        drop_silently(self.target, [job for job in finished if shard.state(job) in _REMOVABLE])
        if known:
            self.target.append(Imported(self._source, Chunk(known_logs=list(known.items()))))
