"""The data structures of the limiter, which enforces concurrency limits and rate limits.

A *pool* holds the permits of one limit. A *lane* is a queue of jobs that wait for permits.

A pool enforces a concurrency limit, a rate limit, or both. Rate limits use the generic cell rate algorithm (GCRA),
because fixed time windows would allow twice the rate at a window boundary. A pool stores one timestamp. Each job that
starts advances the timestamp by one *interval* (the period divided by the number of jobs allowed per period). The
timestamp may run ahead of the clock by the burst size.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import groupby, islice
from typing import NamedTuple

from zhero._model.rules.codec import ReadParam
from zhero._model.rules.policies import pool_value
from zhero._model.schema.constraints import LimitHistory, LimitSpec, PoolKey, RateLimiterState
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.values import WorkKey
from zhero._model.schema.waits import Wait

from .fifo import ResumedJob

SLOW_INTERVAL_US = 1_000_000
"""A rate limit counts as slow if its interval between job starts is at least this many microseconds.

A job with a slow rate limit starts only after the new state of that limit is committed.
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
_JITTER_US_PER_MS = 25
"""How much sooner than its rate allows a job may be sent, in microseconds per millisecond of the limit's period.

Commits take different times. The value is within the safety margin.
"""
_JITTER_MIN_US = 100_000
"""The minimum of that allowance. One commit can release many jobs of a fast rate, which must not lower the rate."""
GRANT_WAIT_MAX_MS = 1_000
"""How long a granted permit request (`Limit.take`) may wait for its commit before its rate limit grants no more.

A grant cannot be taken back, so a late commit releases the callers of at most this period together.
"""
STATES_MAX_COUNT = 10_000
"""The maximum number of permit pools whose state is stored. The state that changed least recently is dropped first.

A new primary then does not know that pool's last start or its pause.
"""
PRUNE_ABOVE_COUNT = 1_000
"""The number of stored states above which the expired ones are removed."""


def pool_key(limit: LimitSpec, params: bytes, shape: bytes | None, read_param: ReadParam) -> PoolKey:
    """Return the key of the pool from which a job with the encoded arguments `params` gets its permit of `limit`."""
    if not limit.by:
        return limit.name, b""
    return limit.name, pool_value(read_param(params, limit.by, shape) or limit.default)


class WorkClass(NamedTuple):
    """A key that groups the jobs that share a ready queue.

    Attributes:
        needs_slot: Whether concurrency limits apply. False for a permit request of a job that already holds a permit.
    """

    work: WorkKey
    priority: int
    needs_slot: bool


class Lane:
    """A FIFO queue of waiting jobs that are all subject to the same limits.

    Attributes:
        has_key: Whether one of the limits applies separately to each value of an argument.
        fifo_keys: The keys of the pools that require strict FIFO order.
        jobs: The waiting jobs, as an ordered set. It may include jobs that are no longer ready.
        resumed: A heap of the jobs in `jobs` whose pause has ended. Each moves to the front once it is the oldest.
        blocked_on: The permit pool for which these jobs are waiting, or None.
        active_count: The number of jobs from this lane that are now in the ready queue or hold permits.
        denial: The lane's rank among the lanes whose first job has lost a permit to another job, or 0 if it has lost
            none. The lane that lost earliest has the lowest rank, and is served first.
        pass_count: How often the lane was passed over since its last start; see `reservations.py`.
        passed_in_round: The `taken_in_round` of the last permit that was counted.
    """

    __slots__ = (
        "active_count",
        "blocked_on",
        "denial",
        "fifo_keys",
        "has_key",
        "jobs",
        "key",
        "pass_count",
        "passed_in_round",
        "pools",
        "resumed",
        "work_class",
    )

    def __init__(self, key: tuple[WorkClass, tuple[PoolKey, ...]], pools: list[PermitPool]) -> None:
        self.key = key
        self.work_class = key[0]
        self.pools = pools
        self.resumed: list[ResumedJob] | None = None
        self.has_key = any(pool.limit.by for pool in pools)
        self.fifo_keys: tuple[PoolKey, ...] = ()
        self.jobs: OrderedDict[JobId, None] = OrderedDict()
        self.blocked_on: PermitPool | None = None
        self.active_count = self.denial = 0
        self.pass_count = self.passed_in_round = 0


class PermitPool:
    """The permits of one concurrency or rate limit. A job needs a permit to start.

    A limit with a `by` argument has a separate pool for each value of that argument.

    Attributes:
        limit: The values that the pool enforces.
        general_limit: The values without the override of the pool's key.
        held_count: The number of assigned jobs that hold a permit.
        admitted: The number of this pool's jobs in the ready queue, by task and priority. Zero counts are omitted.
        waiting: The job queues (lanes) that wait for this pool, by task and priority, in the order of service. The dict
            has no empty values.
        lane_count: The number of job queues that use this pool.
        next_start_us: The time before which the rate limit allows no start, apart from its burst.
        paused_until_ms: The end of the pause that a job has requested with `TooMany`, or 0.
        last_started: The job that started last, or `NO_JOB`.
        started_at_ms: When the last job started, or 0 if that is not known.
        timer_at_ms: When the limiter will next check whether a job may start or the pool can be removed; 0 if no timer
            is set.
        undone_until_ms: The time until which the replicated state still counts a start that was undone, or 0.
        sent_until_us: Like `next_start_us`, for the times at which the jobs that waited for a commit were sent.
        granted_at_ms: The times of the granted permit requests that are not committed yet, in order.
        taken_by, taken_in_round: The kind of job that got the latest permit, and in which round of dispatching.
        losses: For each priority, how many rounds it has lost to higher ones since its last permit, and the last round.
    """

    __slots__ = (
        "admitted",
        "general_limit",
        "granted_at_ms",
        "held_count",
        "interval_us",
        "key",
        "lane_count",
        "last_sent",
        "last_started",
        "limit",
        "losses",
        "next_start_us",
        "paused_until_ms",
        "sent_until_us",
        "started_at_ms",
        "taken_by",
        "taken_in_round",
        "timer_at_ms",
        "undone_until_ms",
        "waiting",
    )

    def __init__(self, key: PoolKey, limit: LimitSpec) -> None:
        self.key = key
        self.limit = self.general_limit = limit
        self.interval_us = _interval_us(limit)
        self.held_count = self.lane_count = self.timer_at_ms = 0
        self.next_start_us = self.paused_until_ms = self.started_at_ms = self.undone_until_ms = 0
        self.sent_until_us = 0
        self.granted_at_ms: list[int] = []
        self.last_started = self.last_sent = NO_JOB
        self.taken_by: WorkClass | None = None
        self.taken_in_round = 0
        self.losses: dict[int, tuple[int, int]] = {}
        self.admitted: dict[WorkClass, int] = {}
        self.waiting: dict[WorkClass, OrderedDict[Lane, None]] = {}

    def set_limit(self, limit: LimitSpec) -> None:
        """Replace the limit that this pool enforces. A new rate counts from the last start."""
        previous, previous_us = self.limit, self.interval_us
        self.limit, self.interval_us = limit, _interval_us(limit)
        if (self.interval_us, limit.burst) != (previous_us, previous.burst):
            self.sent_until_us = 0
        if self.next_start_us and (self.interval_us, limit.burst) != (previous_us, previous.burst):
            started_at_ms = self.started_at_ms or (self.next_start_us - previous_us) // _US_PER_MS
            self.next_start_us = self._fit_to_rate(self.next_start_us, started_at_ms)

    def restore(self, until_ms: int, history: LimitHistory | None) -> None:
        """Apply the state that an earlier primary has stored; see `LimiterStates`."""
        next_start_us = until_ms * _US_PER_MS
        if history is not None:
            next_start_us = self._fit_to_rate(next_start_us, history.started_at_ms) if history.started_at_ms else 0
            if history.started_at_ms > self.started_at_ms:
                self.last_started, self.started_at_ms = history.started_by, history.started_at_ms
            self.paused_until_ms = history.paused_until_ms
        self.next_start_us = max(self.next_start_us, next_start_us)

    def _fit_to_rate(self, next_start_us: int, started_at_ms: int) -> int:
        """Return the time closest to `next_start_us` that a start at `started_at_ms` can cause at the current rate."""
        if not self.interval_us:
            return 0
        earliest_us = started_at_ms * _US_PER_MS + self.interval_us - self.limit.per_ms * _TOLERANCE_US_PER_MS
        return min(max(next_start_us, earliest_us), started_at_ms * _US_PER_MS + self.limit.burst * self.interval_us)

    def has_permit(self, work_class: WorkClass, now_ms: int, ahead_count: int = 0) -> bool:
        """Return whether this limit allows a job to start now, assuming that `ahead_count` other jobs start first."""
        # `dispatch/primary/workers.py` enforces the limits per host and per node.
        if work_class.needs_slot and 0 < self.limit.running <= self.held_count + ahead_count and not self.limit.per:
            return False
        if not (self.interval_us or self.next_start_us or self.paused_until_ms):
            return True
        if self.granted_at_ms and now_ms - self.granted_at_ms[0] >= GRANT_WAIT_MAX_MS:
            return False
        return self._earliest_start_us(now_ms) + ahead_count * self.interval_us <= now_ms * _US_PER_MS + _US_PER_MS - 1

    def _earliest_start_us(self, now_ms: int) -> int:
        """Return the earliest time at which the rate limit allows the next job to start, in microseconds.

        The time is in the past if the limit allows a burst of several jobs now.
        """
        return self._base_us(now_ms) - (self.limit.burst - 1) * self.interval_us

    def _base_us(self, now_ms: int) -> int:
        return max(self._used_until_us, now_ms * _US_PER_MS - self.limit.per_ms * _TOLERANCE_US_PER_MS)

    @property
    def _used_until_us(self) -> int:
        if not self.paused_until_ms:
            return self.next_start_us
        return max(self.next_start_us, self._blocked_until_us(self.paused_until_ms))

    def _blocked_until_us(self, until_ms: int) -> int:
        # The rate limit saves up no burst allowance while it is blocked.
        return until_ms * _US_PER_MS + (self.limit.burst - 1) * self.interval_us

    def opens_at_ms(self, now_ms: int) -> int:
        """Return the earliest time at which the rate limit and the pause allow the next job to start."""
        return self._earliest_start_us(now_ms) // _US_PER_MS

    def wait(self, now_ms: int) -> Wait | None:
        """Return why this limit lets no further job start now, or None if it has a free permit."""
        opens_at_ms = self.opens_at_ms(now_ms)
        if opens_at_ms > now_ms:
            return Wait("limit_paused" if self.paused_until_ms > now_ms else "rate", self.limit, until_ms=opens_at_ms)
        is_full = 0 < self.limit.running <= self.held_count and not self.limit.per
        return Wait("concurrency", self.limit) if is_full else None

    def record_start(self, job: JobId, now_ms: int) -> None:
        """Count the start of `job` against the rate limit."""
        self.last_started, self.started_at_ms = job, now_ms
        self.next_start_us = self._base_us(now_ms) + self.interval_us

    def undo_start(self, job: JobId) -> None:
        """Undo `record_start` for a job that was assigned to a worker but never started."""
        # If another job has started since, giving the allowance back could let two jobs start too close together.
        if self.last_started == job:
            self.last_started, self.undone_until_ms = NO_JOB, self.idle_at_ms
            self.next_start_us -= self.interval_us
        if self.last_sent == job:
            self.last_sent = NO_JOB
            self.sent_until_us = max(0, self.sent_until_us - self.interval_us)

    def may_send(self, now_ms: int) -> bool:
        """Return whether a job whose assignment is now committed may start, given the jobs that were sent before."""
        return self.sent_until_us - (self.limit.burst - 1) * self.interval_us <= now_ms * _US_PER_MS + self._jitter_us

    @property
    def _jitter_us(self) -> int:
        return max(self.limit.per_ms * _JITTER_US_PER_MS, _JITTER_MIN_US)

    def record_send(self, now_ms: int, job: JobId = NO_JOB) -> None:
        """Count a job that is sent to its worker now, after its assignment has waited for a commit."""
        self.last_sent = job
        self.sent_until_us = max(self.sent_until_us, now_ms * _US_PER_MS) + self.interval_us

    def follow_sends(self) -> None:
        """Count the next assignment from the jobs that were sent late, and not from their assignments."""
        self.next_start_us = max(self.next_start_us, self.sent_until_us)

    def confirm_grant(self, now_ms: int) -> None:
        """Count the oldest granted permit request from now on, because its caller continues only now."""
        del self.granted_at_ms[0]
        self.record_send(now_ms)
        self.next_start_us = max(self.next_start_us, self.sent_until_us - self._jitter_us)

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
        return -(-self._used_until_us // _US_PER_MS)

    def block_until(self, until_ms: int) -> None:
        """Prevent jobs from starting before `until_ms`."""
        self.next_start_us = max(self.next_start_us, self._blocked_until_us(until_ms))

    @property
    def is_slow(self) -> bool:
        """Whether this rate limit has such a long interval between job starts that no start may be forgotten.

        The jobs of a faster limit start before its state is committed. After a failover, the new primary therefore
        waits for one interval before it starts a job.
        """
        return self.interval_us >= SLOW_INTERVAL_US

    @property
    def limiter_state(self) -> RateLimiterState:
        """The current state of the rate limit.

        After a failover, the new primary uses this state to keep the same rate.
        """
        return RateLimiterState(*self.key, self.idle_at_ms)

    @property
    def last_start(self) -> LimitHistory:
        return LimitHistory(*self.key, self.started_at_ms, None, self.last_started, self.interval_us // _US_PER_MS)


def _interval_us(limit: LimitSpec) -> int:
    """Return the time between two job starts, or 0 if `limit` has no rate."""
    return limit.per_ms * _PADDED_US_PER_MS // limit.starts + 1 if limit.starts else 0


def merge_histories(first: LimitHistory, second: LimitHistory) -> LimitHistory:
    """Merge two histories of one permit pool. The later start wins, and the pause with the higher version."""
    pauses = [history.pause for history in (first, second) if history.pause is not None]
    latest = max(first, second, key=lambda history: (history.started_at_ms, history.started_by, history.interval_ms))
    return replace(latest, pause=max(pauses, default=None))


class LimiterStates:
    """The stored state of each permit pool that has a rate limit or has been paused.

    Attributes:
        until_ms: The time until which each pool was used up, according to the rate at that time.
        histories: The last start and the last pause of each pool. A journal of zhero 0.2.0 has none.
    """

    def __init__(self) -> None:
        self.until_ms: dict[PoolKey, int] = {}
        self.histories: dict[PoolKey, LimitHistory] = {}
        self._started: dict[JobId, set[PoolKey]] = {}  # the keys of `histories`, by `started_by`
        self._prune_count = PRUNE_ABOVE_COUNT

    def add(self, states: Iterable[RateLimiterState], started_at_ms: int = 0) -> None:
        """Store the states of rate limits. `started_at_ms` is the time of the start that caused them, if any."""
        if started_at_ms:
            self.prune(started_at_ms)  # Otherwise the expired states of fast rates would displace those of slow rates.
        for name, value, until_ms in states:
            stored_ms = self.until_ms.pop((name, value), 0)
            # The state after a start is complete. The stored one may belong to a slower rate that a deploy has changed.
            self.until_ms[name, value] = until_ms if started_at_ms else max(until_ms, stored_ms)
            if len(self.until_ms) > STATES_MAX_COUNT:
                del self.until_ms[next(iter(self.until_ms))]
            if started_at_ms:
                self.merge([LimitHistory(name, value, started_at_ms)])

    def merge(self, histories: Iterable[LimitHistory]) -> None:
        """Merge `histories` into the stored ones."""
        for history in histories:
            key = history.name, history.value
            merged = self.histories[key] = merge_histories(history, self._remove(key) or history)
            if merged.started_by:
                self._started.setdefault(merged.started_by, set()).add(key)
            if len(self.histories) > STATES_MAX_COUNT:
                self._remove(next(iter(self.histories)))

    def _remove(self, key: PoolKey) -> LimitHistory | None:
        history = self.histories.pop(key, None)
        if history is not None and history.started_by:
            self._started[history.started_by].remove(key)
            if not self._started[history.started_by]:
                del self._started[history.started_by]
        return history

    def undo_starts(self, job: JobId) -> None:
        """Give back what a job that has never started has used up, unless another job has started since."""
        for key in self._started.pop(job, ()):
            history = self.histories[key]
            # The start before this one was not recorded, so assume the latest time at which it can have been.
            started_at_ms = max(1, history.started_at_ms - history.interval_ms)
            self.histories[key] = LimitHistory(*key, started_at_ms, history.pause)
            if key in self.until_ms:
                self.until_ms[key] = max(0, self.until_ms[key] - history.interval_ms, history.paused_until_ms)

    def export(self) -> list[RateLimiterState]:
        """Return `until_ms` in the form that is sent and stored."""
        return [RateLimiterState(name, value, until_ms) for (name, value), until_ms in self.until_ms.items()]

    def prune(self, now_ms: int) -> None:
        """Remove the states that no longer delay any job, if there are many states."""
        if len(self.until_ms) > self._prune_count:
            for key in [key for key, until_ms in self.until_ms.items() if until_ms <= now_ms]:
                del self.until_ms[key]
                self._remove(key)
            self._prune_count = PRUNE_ABOVE_COUNT + len(self.until_ms)


# --- start forecast ---------------------------------------------------------------------------------------------------
# An estimate of when a job behind a rate limit will start.

RANKED_MAX_COUNT = 10_000
"""The number of jobs that are ranked for each limit. All later jobs get the time of the next rank."""


class StartForecast:
    """Ranks the jobs that wait for rate limits. An instance caches the ranks, so use it for one query."""

    def __init__(self) -> None:
        self._ranks: dict[PermitPool, tuple[dict[JobId, int], int]] = {}

    def postpone(self, wait: Wait, pool: PermitPool, job: JobId, is_ready: Callable[[JobId], bool]) -> Wait:
        """Return the wait of the limit's next job, extended by the intervals that the jobs ahead of `job` take."""
        if wait.cause != "rate":
            return wait
        if pool not in self._ranks:
            line = list(islice(_in_expected_order(pool), RANKED_MAX_COUNT))
            ranks = {other: rank for rank, other in enumerate(filter(is_ready, line))}
            self._ranks[pool] = ranks, len(ranks) if len(line) == RANKED_MAX_COUNT else 0
        ranks, default = self._ranks[pool]
        return replace(wait, until_ms=wait.until_ms + ranks.get(job, default) * pool.interval_us // 1_000)


def _in_expected_order(pool: PermitPool) -> Iterator[JobId]:
    """Yield the jobs that wait for a pool: higher priorities first, and the lanes of one priority in turns."""
    kinds = sorted(pool.waiting, key=lambda kind: -kind.priority)
    for _, equals in groupby(kinds, key=lambda kind: kind.priority):
        lanes = [iter(lane.jobs) for kind in equals for lane in islice(pool.waiting[kind], RANKED_MAX_COUNT)]
        while lanes:
            turn = [(lane, job) for lane in lanes if (job := next(lane, None)) is not None]
            lanes = [lane for lane, _ in turn]
            yield from (job for _, job in turn)
