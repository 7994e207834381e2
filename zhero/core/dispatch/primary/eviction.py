"""Eviction of results and failed jobs, which keeps the data in this node's shards within `max_bytes`.

Unfinished jobs and unfinished workflows are never evicted; `api/admission.py` refuses new jobs instead. Results and
failed jobs use the space that is left. A failed workflow is evicted as a whole, like one failed job.

Only the primary evicts, and it appends each eviction to the log. A replica therefore has the same contents as its
primary, even if the two nodes have different settings.
"""

from __future__ import annotations

from itertools import islice

from ...effect_buffer import EffectBuffer
from ...jobs.shard import Shard
from ...limits import Limits
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ...schema.entries import Moved
from ...schema.events import FailedJobDropped, ResultsEvicted
from ...schema.ids import JobId
from ...schema.records import JobRecord
from ..workflows.runner import remove_failed_job

HEADROOM_PERCENT = 5
"""The share of the space for results and failed jobs that an eviction leaves free, so that evictions are batched."""
RESULTS_PER_ENTRY_MAX_COUNT = 1_000
"""The maximum number of results that one log entry evicts."""
REPORT_INTERVAL_MS = 10_000
"""The minimum time between two `ResultsEvicted` events. An event includes the evictions since the previous event."""


class Eviction:
    """The component that evicts the oldest results and failed jobs when the node exceeds `max_bytes`."""

    def __init__(self, shards: LocalShards, limits: Limits, effects: EffectBuffer) -> None:
        self._shards = shards
        self._max_bytes = limits.jobs_max_bytes
        self._effects = effects
        self._unreported = ResultsEvicted(0, 0)
        self._report_at_ms = 0

    def process_pending(self, now_ms: int) -> bool:
        """Evict results and failed jobs if the node's shards hold more than `max_bytes`.

        Returns:
            Whether the engine must call this method again, after it has processed the jobs that have just finished.
        """
        shards = [log.shard for log in self._shards.logs]
        excess = sum([shard.total_bytes for shard in shards]) - self._max_bytes
        if excess <= 0:
            return False
        excess -= sum([shard.steps.sizes[flow].total_bytes for shard in shards for flow in shard.steps.evicted])
        if excess <= 0:
            return False
        if any(shard.endings.finished and shard.broadcasts for shard in shards):
            return True  # A broadcast may finish with its last child job, and free the space.
        excess += max(0, self._max_bytes - sum([shard.live_bytes for shard in shards])) * HEADROOM_PERCENT // 100
        logs = [log for log in self._shards.logs if log.role is Role.SERVING]
        while excess > 0 and (freed := self._evict_next(logs, excess)):
            excess -= freed
        if self._unreported.count and now_ms >= self._report_at_ms:
            self._effects.emit(self._unreported)
            self._unreported, self._report_at_ms = ResultsEvicted(0, 0), now_ms + REPORT_INTERVAL_MS
        return False

    def _evict_next(self, logs: list[ShardLog], excess: int) -> int:
        """Evict some results or one failed job, and return the number of bytes that this frees."""
        result_bytes = sum([log.shard.results.bytes for log in logs])
        dead_bytes = sum([log.shard.total_bytes - log.shard.live_bytes for log in logs]) - result_bytes
        # Evict the kind that uses more space, so that a burst of one kind cannot displace all of the other kind.
        if dead_bytes > result_bytes:
            if freed := self._evict_failed_job(logs):
                return freed
        elif dead_bytes:
            excess = min(excess, result_bytes - dead_bytes + 1)
        return self._evict_results(max(logs, key=lambda log: log.shard.results.bytes), excess) if result_bytes else 0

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

    def _evict_failed_job(self, logs: list[ShardLog]) -> int:
        candidates = [(log, record) for log in logs if (record := self._oldest_failed_job(log.shard)) is not None]
        if not candidates:
            return 0
        log, record = min(candidates, key=lambda candidate: candidate[1].ended_at_ms)
        steps = log.shard.steps
        freed = steps.sizes[record.job].total_bytes if record.job in steps.sizes else record.failed_job_size
        remove_failed_job(log, record.job)
        if record.job in steps.ended:
            steps.evicted.add(record.job)
        self._effects.emit(FailedJobDropped(record.job, record.header.task))
        return freed

    def _oldest_failed_job(self, shard: Shard) -> JobRecord | None:
        if shard.endings.evictable_dead:
            return shard.dead[next(iter(shard.endings.evictable_dead))]
        # The failed cleanup steps of a cancelled workflow outlive their workflow.
        for flow in shard.steps.ended:
            if shard.steps.sizes[flow].dead_bytes and flow not in shard.steps.evicted:
                for job in shard.steps.jobs[flow]:
                    record = shard.dead.get(job)
                    if record is not None and record.header.step is not None and record.header.step.is_cleanup:
                        return record
        return None
