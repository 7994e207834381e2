"""The data structures of the limiter, which enforces concurrency limits and rate limits.

A *pool* holds the permits of one limit. A *lane* is a queue of jobs that wait for permits.

A pool enforces a concurrency limit, a rate limit, or both. Rate limits use the generic cell rate algorithm (GCRA),
because fixed time windows would allow twice the rate at a window boundary. A pool stores one timestamp. Each job that
starts advances the timestamp by one *interval* (the period divided by the number of jobs allowed per period). The
timestamp may run ahead of the clock by the burst size.
"""

from __future__ import annotations

from collections import deque

from ..schema.constraints import LimitSpec, RateLimiterState
from ..schema.ids import NO_JOB, JobId
from ..schema.values import Header, WorkKey

WorkClass = tuple[WorkKey, int]
"""A key that groups similar jobs. Its form is `((task name, task definition), priority)`."""

PoolKey = tuple[str, bytes]
"""The key of a permit pool: the limit's name, and the encoded value of the limit's `by` argument."""

SLOW_INTERVAL_US = 1_000_000
"""A rate limit counts as slow if its interval between job starts is at least this many microseconds.

Only the state of slow rate limits is replicated.
"""
_US_PER_MS = 1_000
# Without the margin, jobs could start too close together for two reasons. Some workers receive their jobs sooner than
# others, and the limiter catches up after a job has started late.
_PADDED_US_PER_MS = 1_030
"""The factor that converts a rate limit's period from milliseconds to microseconds, with a safety margin of 3%.

The margin makes the interval between job starts slightly longer, so that the observed rate stays within the limit.
"""
_TOLERANCE_US_PER_MS = 5
"""The tolerance of a rate limit for late starts, in microseconds per millisecond of the limit's period.

If a job starts late by less than the tolerance (0.5% of the period), the following jobs are not delayed.
"""


class Lane:
    """A FIFO queue of waiting jobs that are all subject to the same limits.

    Attributes:
        blocked_on: The permit pool for which these jobs are waiting, or None.
        active_count: The number of jobs from this queue that are now in the ready queue or hold permits.
        rejected_count: The number of jobs at the front that have just failed to acquire their permits.
    """

    __slots__ = ("active_count", "blocked_on", "header", "jobs", "key", "pools", "rejected_count", "work_class")

    def __init__(self, key: tuple[WorkClass, tuple[PoolKey, ...]], header: Header, pools: list[PermitPool]) -> None:
        self.key = key
        self.work_class = key[0]
        self.header = header
        self.pools = pools
        self.jobs: deque[JobId] = deque()  # may include stale ids
        self.blocked_on: PermitPool | None = None
        self.active_count = self.rejected_count = 0


class PermitPool:
    """The permits of one concurrency or rate limit. A job needs a permit to start.

    A limit with a `by` argument has a separate pool for each value of that argument.

    Attributes:
        held_count: The number of jobs that hold a permit, because they are assigned or in `retrying`.
        retrying: The jobs that keep their permit while they wait for a retry.
        admitted: The number of this pool's jobs in the ready queue, by task and priority. Zero counts are omitted.
        waiting: The job queues (lanes) that wait for this pool, by task and priority, in the order of service. The dict
            has no empty values.
        lane_count: The number of job queues that use this pool.
        next_start_us: The time before which no job may start. A job that raises `Snooze` can also set this time.
        last_started: The job that started last, or `NO_JOB`.
        timer_at_ms: When the limiter will next check whether a job may start or the pool can be removed; 0 if no timer
            is set.
    """

    __slots__ = (
        *(
            "next_start_us",
            "held_count",
            "admitted",
            "retrying",
            "key",
            "last_started",
            "limit",
            "interval_us",
            "lane_count",
            "waiting",
            "timer_at_ms",
        ),
    )

    def __init__(self, key: PoolKey, limit: LimitSpec) -> None:
        self.key = key
        self.held_count = self.lane_count = self.next_start_us = self.timer_at_ms = 0
        self.last_started = NO_JOB
        self.retrying: set[JobId] = set()
        self.admitted: dict[WorkClass, int] = {}
        self.waiting: dict[WorkClass, deque[Lane]] = {}
        self.set_limit(limit)

    def set_limit(self, limit: LimitSpec) -> None:
        """Replace the limit that this pool enforces."""
        self.limit = limit
        self.interval_us = limit.per_ms * _PADDED_US_PER_MS // limit.starts + 1 if limit.starts else 0

    def has_permit(self, job: JobId, now_ms: int, ahead_count: int = 0) -> bool:
        """Return whether this limit allows `job` to start now, assuming that `ahead_count` other jobs start first."""
        running = self.limit.running
        if running:
            held_count = self.held_count - len(self.retrying) if job in self.retrying else self.held_count
            if held_count + ahead_count >= running:
                return False
        if not (self.interval_us or self.next_start_us):
            return True
        return self._earliest_start_us(now_ms) + ahead_count * self.interval_us <= now_ms * _US_PER_MS + _US_PER_MS - 1

    def _earliest_start_us(self, now_ms: int) -> int:
        """Return the earliest time at which the rate limit allows the next job to start, in microseconds.

        The time is in the past if the limit allows a burst of several jobs now.
        """
        return self._base_us(now_ms) - (self.limit.burst - 1) * self.interval_us

    def _base_us(self, now_ms: int) -> int:
        return max(self.next_start_us, now_ms * _US_PER_MS - self.limit.per_ms * _TOLERANCE_US_PER_MS)

    def opens_at_ms(self, now_ms: int) -> int:
        """Return the earliest time at which the rate limit allows the next job to start."""
        return self._earliest_start_us(now_ms) // _US_PER_MS

    def record_start(self, job: JobId, now_ms: int) -> None:
        """Count the start of `job` against the rate limit."""
        if self.interval_us:
            self.last_started = job
            self.next_start_us = self._base_us(now_ms) + self.interval_us

    def undo_start(self, job: JobId) -> None:
        """Undo `record_start` for a job that was assigned to a worker but never started."""
        # If another job has started since, giving the allowance back could let two jobs start too close together.
        if self.last_started == job:
            self.last_started = NO_JOB
            self.next_start_us -= self.interval_us

    def add_admitted(self, work_class: WorkClass, count: int) -> None:
        """Add `count` to the number of this limit's jobs in the ready queue that have the given task and priority."""
        total = self.admitted.get(work_class, 0) + count
        if total:
            self.admitted[work_class] = total
        else:
            del self.admitted[work_class]

    @property
    def idle_at_ms(self) -> int:
        """The time after which the pool can be removed without losing rate limiter state."""
        return -(-self.next_start_us // _US_PER_MS)

    def block_until(self, until_ms: int) -> None:
        """Prevent jobs from starting before `until_ms`. The rate limit saves up no burst allowance during this time."""
        self.next_start_us = max(self.next_start_us, until_ms * _US_PER_MS + (self.limit.burst - 1) * self.interval_us)

    @property
    def is_slow(self) -> bool:
        """Whether this rate limit has such a long interval between job starts that its state must be replicated.

        The state of a faster limit is not replicated. After a failover, the new primary simply waits for one interval
        before it starts a job.
        """
        return self.interval_us >= SLOW_INTERVAL_US

    @property
    def limiter_state(self) -> RateLimiterState:
        """The current state of the rate limit.

        After a failover, the new primary uses this state to keep the same rate.
        """
        return RateLimiterState(*self.key, self.idle_at_ms)
