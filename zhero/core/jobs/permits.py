"""Permit pools and lanes, the data structures of the limiter.

A pool enforces a concurrency limit, a rate limit, or both. Rate limits use the generic cell rate algorithm (GCRA),
because fixed time windows would allow twice the rate at a window boundary. A pool stores one timestamp. Each start
advances it by one *interval* (the period divided by the number of starts), and it may run ahead of the clock by the
burst size.
"""

from __future__ import annotations

from collections import deque

from ..schema.constraints import LimitSpec, RateLimiterState
from ..schema.ids import NO_JOB, JobId
from ..schema.values import Header, WorkKey

WorkClass = tuple[WorkKey, int]
"""The work key (task and definition) and the priority of a job."""

PoolKey = tuple[str, bytes]
"""The name of a limit and the encoded value of the argument by which it is partitioned."""

SLOW_INTERVAL_US = 1_000_000
"""Interval between starts from which a rate limit counts as slow. Only slow limits replicate their state."""
_US_PER_MS = 1_000
_PADDED_US_PER_MS = 1_030
"""Microseconds per millisecond, plus 3%, for computing the interval between starts.

The margin keeps the rate within the limit although jobs take longer to reach some workers than others, and although the
limiter catches up after a late start.
"""
_TOLERANCE_US_PER_MS = 5
"""How late a start may be without delaying later starts, in microseconds per millisecond of the period."""


class Lane:
    """A FIFO queue of jobs that need exactly the same permits.

    Attributes:
        blocked_on: The pool for which the lane is waiting, if any.
        active_count: The number of jobs of the lane that are admitted or hold permits.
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
    """The permits of one limit, or of one partition of a limit.

    Attributes:
        held_count: The number of jobs that hold a permit, because they are assigned or in `retrying`.
        retrying: The jobs that keep their permit while they wait for a retry.
        admitted: The number of jobs in the ready queue, by work class. Zero counts are omitted.
        waiting: The lanes that wait for this pool, by work class, in serving order. No queue is empty.
        lane_count: The number of lanes that use this pool.
        next_start_us: The time up to which the rate limit is used up or blocked.
        last_started: The job that started last, or `NO_JOB`.
        timer_at_ms: When the limiter will next check whether the pool has opened or can be removed, or 0.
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
        """Return whether `job` may start now if `ahead_count` other jobs start before it."""
        running = self.limit.running
        if running:
            held_count = self.held_count - len(self.retrying) if job in self.retrying else self.held_count
            if held_count + ahead_count >= running:
                return False
        if not (self.interval_us or self.next_start_us):
            return True
        return self._earliest_start_us(now_ms) + ahead_count * self.interval_us <= now_ms * _US_PER_MS + _US_PER_MS - 1

    def _earliest_start_us(self, now_ms: int) -> int:
        """Return the earliest time of the next start. The burst size limits how far in the past it can be."""
        return self._base_us(now_ms) - (self.limit.burst - 1) * self.interval_us

    def _base_us(self, now_ms: int) -> int:
        return max(self.next_start_us, now_ms * _US_PER_MS - self.limit.per_ms * _TOLERANCE_US_PER_MS)

    def opens_at_ms(self, now_ms: int) -> int:
        """Return the earliest time at which the rate limit allows the next start."""
        return self._earliest_start_us(now_ms) // _US_PER_MS

    def record_start(self, job: JobId, now_ms: int) -> None:
        """Count the start of `job` against the rate limit."""
        if self.interval_us:
            self.last_started = job
            self.next_start_us = self._base_us(now_ms) + self.interval_us

    def undo_start(self, job: JobId) -> None:
        """Give back the rate limit allowance of a job that did not start after all."""
        # If another job has started since, giving the allowance back could let two jobs start too close together.
        if self.last_started == job:
            self.last_started = NO_JOB
            self.next_start_us -= self.interval_us

    def add_admitted(self, work_class: WorkClass, count: int) -> None:
        """Add `count`, which may be negative, to the number of admitted jobs of a work class."""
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
        """Allow no start before `until_ms`, and no burst at that time."""
        self.next_start_us = max(self.next_start_us, until_ms * _US_PER_MS + (self.limit.burst - 1) * self.interval_us)

    @property
    def is_slow(self) -> bool:
        """Whether the rate limiter state must be replicated. For a fast limit, a new primary waits one interval."""
        return self.interval_us >= SLOW_INTERVAL_US

    @property
    def limiter_state(self) -> RateLimiterState:
        """The rate limiter state that the next primary needs to keep the same rate."""
        return RateLimiterState(*self.key, self.idle_at_ms)
