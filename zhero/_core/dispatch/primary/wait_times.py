"""Histograms of how long jobs wait between becoming due and being assigned to a worker.

The wait is measured until the assignment, because the worker's "started" message can arrive too late. If a job's
coroutine never suspends, the worker sends that message only after the job has finished. Measuring until that message
would count the job's run time as waiting time.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import InFlightBatch, JobRecord
from zhero._model.schema.requests import DURATION_BUCKETS_MS

lazy from ...shard.shard import Shard

_STEPS = (10, 12, 15, 18, 20, 25, 30, 35, 40, 50, 60, 70, 85)
WAIT_BOUNDS_MS: tuple[int, ...] = (*range(10), *[step * 10**power for power in range(9) for step in _STEPS])
"""The upper bounds of the wait time buckets, up to 98 days. They are part of the history's file format.

From 10 ms on, each bound is at most 25% above the previous one. The bounds include those of `DURATION_BUCKETS_MS`.
"""
COARSE_BUCKETS = (*[bisect_left(DURATION_BUCKETS_MS, bound) for bound in WAIT_BOUNDS_MS], len(DURATION_BUCKETS_MS))
"""For each wait time bucket, the bucket of `DURATION_BUCKETS_MS` that contains it."""


def coarse_histogram(cells: Sequence[int]) -> list[int]:
    """Convert a histogram of `WaitTimes` to the format of `MemberStats.waits`."""
    coarse = [cells[0], *[0] * (len(DURATION_BUCKETS_MS) + 1)]
    for bucket, count in zip(COARSE_BUCKETS, cells[1:], strict=True):
        coarse[1 + bucket] += count
    return coarse


class WaitTimes:
    """For each task, a histogram of how long its jobs waited for a worker.

    A histogram starts with the sum of the waits in ms. A count for each of `WAIT_BOUNDS_MS` follows, and then the
    number of longer waits.
    """

    def __init__(self) -> None:
        self.by_task = defaultdict[str, list[int]](lambda: [0] * (len(WAIT_BOUNDS_MS) + 2))

    def observe(self, shard: Shard, jobs: Iterable[JobId], now_ms: int) -> None:
        """Record in the histograms how long `jobs` waited for a worker. Call this when the jobs are assigned."""
        claims = shard.jobs.in_flight_batches
        previous: InFlightBatch | JobRecord | None = None
        cells: list[int] = []
        wait_ms = bucket = 0
        for job in jobs:
            state = claims[job] if job in claims else shard.jobs.record_of(job)
            if state is not previous:  # jobs that were enqueued together share one in-flight batch
                previous, cells = state, self.by_task[state.header.task]
                # No calls to `max`: this runs before the job starts, so it adds to the latency.
                due_at_ms = state.due_at_ms if state.due_at_ms > state.enqueued_at_ms else state.enqueued_at_ms
                if type(state) is JobRecord:
                    if again_at_ms := shard.jobs.take_due_again_at_ms(state):
                        due_at_ms = max(due_at_ms, again_at_ms)
                    elif state.attempt > 1 and not state.due_at_ms:
                        continue  # The job has run before, and the time at which it became due again is unknown.
                wait_ms = now_ms - due_at_ms if now_ms > due_at_ms else 0
                bucket = 1 + bisect_left(WAIT_BOUNDS_MS, wait_ms)
            cells[0] += wait_ms
            cells[bucket] += 1
