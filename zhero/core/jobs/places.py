"""Permit pools and lanes, the data structures of the limiter.

A pool enforces a concurrency limit, a rate limit, or both. Rate limits use the generic cell rate algorithm (GCRA),
because fixed time windows would allow twice the rate at a window boundary. A pool stores one timestamp. Each start
advances it by one *interval* (the period divided by the number of starts), and it may run ahead of the clock by the
burst size.
"""

from __future__ import annotations

from collections import deque

from ..schema.values import NO_JOB, Header, JobId, LimitSpec, RateLimiterState, WorkKey

Kind = tuple[WorkKey, int]
"""The work key (task and definition) and the priority of a job."""

PlaceKey = tuple[str, bytes]
"""The name of a limit and the encoded value of the argument by which it is partitioned."""

SLOW_US = 1_000_000
"""Interval between starts from which a rate limit counts as slow. Only slow limits replicate their state."""
_MS_US = 1_000
_SHARE_US = 1_030
"""Microseconds per millisecond, plus 3%, for computing the interval between starts.

The margin keeps the rate within the limit although jobs take longer to reach some workers than others, and although the
limiter catches up after a late start.
"""
_LATE_US = 5
"""How late a start may be without delaying later starts, in microseconds per millisecond of the period."""


class Lane:
    """A FIFO queue of jobs that need exactly the same permits.

    Attributes:
        blocked_on: The pool for which the lane is waiting, if any.
        active_count: The number of jobs of the lane that are admitted or hold permits.
        rejected_count: The number of jobs at the front that have just failed to acquire their permits.
    """

    __slots__ = ("header", "jobs", "key", "kind", "out", "places", "refused", "waits_for")

    def __init__(self, key: tuple[Kind, tuple[PlaceKey, ...]], header: Header, places: list[Place]) -> None:
        self.key = key
        self.kind = key[0]
        self.header = header
        self.places = places
        self.jobs: deque[JobId] = deque()  # may include stale ids
        self.waits_for: Place | None = None
        self.out = self.refused = 0


class Place:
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
        *("ahead_us", "held", "in_line", "kept", "key", "last", "limit", "share_us", "users", "waiting", "watched_ms"),
    )

    def __init__(self, key: PlaceKey, limit: LimitSpec) -> None:
        self.key = key
        self.held = self.users = self.ahead_us = self.watched_ms = 0
        self.last = NO_JOB
        self.kept: set[JobId] = set()
        self.in_line: dict[Kind, int] = {}
        self.waiting: dict[Kind, deque[Lane]] = {}
        self.follow(limit)

    def follow(self, limit: LimitSpec) -> None:
        """Replace the limit that this pool enforces."""
        self.limit = limit
        self.share_us = limit.per_ms * _SHARE_US // limit.starts + 1 if limit.starts else 0

    def is_free(self, job: JobId, now_ms: int, ahead: int = 0) -> bool:
        """Return whether `job` may start now if `ahead_count` other jobs start before it."""
        running = self.limit.running
        if running:
            held = self.held - len(self.kept) if job in self.kept else self.held
            if held + ahead >= running:
                return False
        if not (self.share_us or self.ahead_us):
            return True
        return self._first_us(now_ms) + ahead * self.share_us <= now_ms * _MS_US + _MS_US - 1

    def _first_us(self, now_ms: int) -> int:
        """Return the earliest time of the next start. The burst size limits how far in the past it can be."""
        return self._since_us(now_ms) - (self.limit.burst - 1) * self.share_us

    def _since_us(self, now_ms: int) -> int:
        return max(self.ahead_us, now_ms * _MS_US - self.limit.per_ms * _LATE_US)

    def opens_at_ms(self, now_ms: int) -> int:
        """Return the earliest time at which the rate limit allows the next start."""
        return self._first_us(now_ms) // _MS_US

    def start(self, job: JobId, now_ms: int) -> None:
        """Count the start of `job` against the rate limit."""
        if self.share_us:
            self.last = job
            self.ahead_us = self._since_us(now_ms) + self.share_us

    def take_back_start(self, job: JobId) -> None:
        """Give back the rate limit allowance of a job that did not start after all."""
        # If another job has started since, giving the allowance back could let two jobs start too close together.
        if self.last == job:
            self.last = NO_JOB
            self.ahead_us -= self.share_us

    def line_up(self, kind: Kind, count: int) -> None:
        """Add `count`, which may be negative, to the number of admitted jobs of a work class."""
        left = self.in_line.get(kind, 0) + count
        if left:
            self.in_line[kind] = left
        else:
            del self.in_line[kind]

    @property
    def is_over_at_ms(self) -> int:
        """The time after which the pool can be removed without losing rate limiter state."""
        return -(-self.ahead_us // _MS_US)

    def rest(self, until_ms: int) -> None:
        """Allow no start before `until_ms`, and no burst at that time."""
        self.ahead_us = max(self.ahead_us, until_ms * _MS_US + (self.limit.burst - 1) * self.share_us)

    @property
    def is_slow(self) -> bool:
        """Whether the rate limiter state must be replicated. For a fast limit, a new primary waits one interval."""
        return self.share_us >= SLOW_US

    @property
    def pace(self) -> RateLimiterState:
        """The rate limiter state that the next primary needs to keep the same rate."""
        return RateLimiterState(*self.key, self.is_over_at_ms)
