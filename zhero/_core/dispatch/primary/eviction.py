"""Eviction of results, which keeps the data in this node's shards within `max_bytes`.

Jobs and workflows are never evicted, whether they are unfinished or have failed; `calls/admission.py` refuses new jobs
instead. Results use the space that is left.

Only the primary evicts, and it appends each eviction to the log. A replica therefore has the same contents as its
primary, even if the two nodes have different settings.
"""

from itertools import islice

from zhero._model.schema.entries import Moved
from zhero._model.schema.events import ResultsEvicted
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits

from ...effects.buffer import EffectBuffer
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role

HEADROOM_PERCENT = 5
"""The share of the space for results that an eviction leaves free, so that evictions are batched."""
RESULTS_PER_ENTRY_MAX_COUNT = 1_000
"""The maximum number of results that one log entry evicts."""
REPORT_INTERVAL_MS = 10_000
"""The minimum time between two `ResultsEvicted` events. An event includes the evictions since the previous event."""


class Eviction:
    """The component that evicts the oldest results when the node exceeds `max_bytes`."""

    def __init__(self, shards: LocalShards, limits: Limits, effects: EffectBuffer) -> None:
        self._shards = shards
        self._max_bytes = limits.jobs_max_bytes
        self._effects = effects
        self._unreported = ResultsEvicted(0, 0)
        self._report_at_ms = 0

    def process_pending(self, now_ms: int) -> bool:
        """Evict results if the node's shards hold more than `max_bytes`.

        Returns:
            Whether the engine must call this method again, after it has processed the jobs that have just finished.
        """
        shards = [log.shard for log in self._shards.logs]
        excess = sum([shard.total_bytes for shard in shards]) - self._max_bytes
        if excess <= 0:
            return False
        if any(shard.endings.finished and shard.broadcasts for shard in shards):
            return True  # A broadcast may finish with its last child job, and free the space.
        excess += max(0, self._max_bytes - sum([shard.kept_bytes for shard in shards])) * HEADROOM_PERCENT // 100
        logs = [log for log in self._shards.logs if log.role is Role.SERVING]
        while excess > 0 and any(log.shard.results.bytes for log in logs):
            excess -= self._evict_results(max(logs, key=lambda log: log.shard.results.bytes), excess)
        if self._unreported.count and now_ms >= self._report_at_ms:
            self._effects.emit(self._unreported)
            self._unreported, self._report_at_ms = ResultsEvicted(0, 0), now_ms + REPORT_INTERVAL_MS
        return False

    def _evict_results(self, log: ShardLog, wanted_bytes: int) -> int:
        jobs, freed = list[JobId](), 0
        for job, size in islice(log.shard.results.evictable(), RESULTS_PER_ENTRY_MAX_COUNT):
            jobs.append(job)
            freed += size
            if freed >= wanted_bytes:
                break
        log.append(Moved([], evicted_results=jobs))
        self._unreported.count += len(jobs)
        self._unreported.size_bytes += freed
        return freed
