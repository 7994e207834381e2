"""The limiter, which decides when a job with a concurrency limit or a rate limit may be dispatched.

All jobs with limits are in the delayed shard, so one limiter counts for the whole cluster. A job holds a *permit* of
each of its limits while it is assigned to a worker. Permits are not stored separately: a new primary recounts them from
the assigned jobs. A permit therefore cannot leak, even if its worker dies.

Jobs with the same task, priority and values of the limits' `by` arguments wait in one queue, a *lane*. The limiter
*admits* jobs from a lane to the ready queue only while permits are available, so a blocked job never delays other jobs.
A job with an `in_order` limit enters its lane only when it is next (see `fifo.py`).

```
  ready ---> in a lane ---> admitted ---> assigned ---> finished
               ^  ^            |             |
               |  +- no permit +             | (retry, or the worker died)
               +-----------------------------+
```

The lanes of one task take turns, here for permits and in the ready queue for slots. Different tasks compete for a
permit in the ready queue, and the lanes that lose go first the next time. A job that keeps losing because it needs
several things reserves them (see `reservations.py`).

The permits of one limit form a *pool*. Every non-empty lane waits for one pool. That pool either has no free permit or
is marked as changed, and `process_pending` examines all changed pools. Memory use is bounded by the jobs of the shard.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from enum import Enum, auto
from heapq import heappop, heappush
from itertools import takewhile
from typing import Protocol

from zhero._model.rules.codec import NO_CODEC, ReadParam
from zhero._model.rules.overrides import KeyOverrides, with_override
from zhero._model.rules.policies import Policies, limits_of, priority_of, shape_of, work_of
from zhero._model.schema.constraints import ALL_TASKS, HOLDS_PERMIT, LimitSpec, PoolKey
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import JobRecord
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import Header, WorkKey
from zhero._model.schema.waits import LimitUsage, Wait
from zhero._system.errors import Bug

from .fifo import Age, FifoOrder
from .permits import Lane, LimiterStates, PermitPool, StartForecast, WorkClass, pool_key
from .ready import ReadyQueues
from .reservations import Reservations
from .store import JobStore


class Arrival(Enum):
    """How a ready job reaches its lane, which determines its position unless it has an `in_order` limit."""

    NEW = auto()  # The job has just become ready, and goes to the back.
    RETURNED = auto()  # The job has been assigned before, and goes to the front.
    OLD = auto()  # The job has waited in another shard or queue, and its age counts.
    RESUMED = auto()  # The job was paused, and goes ahead of the newer jobs.


class LimitedQueue(Protocol):
    """The members of a `JobQueue` that its limiter reads."""

    policies: Policies
    key_overrides: KeyOverrides
    limiter_states: LimiterStates
    ready_queues: ReadyQueues
    stray_runs: dict[tuple[JobId, NodeId], JobRecord]

    def is_ready(self, job: JobId) -> bool: ...

    def has_turn(self, job: JobId) -> bool: ...
    def age_of(self, job: JobId) -> Age: ...


class Limiter:
    """Enforces the concurrency limits and rate limits of the jobs of one shard."""

    def __init__(self, jobs: JobStore, queue: LimitedQueue) -> None:
        self._jobs = jobs
        self._queue = queue
        self._fifo = FifoOrder(queue.is_ready)
        self.reserved = self._fifo.reserved
        self._lanes: dict[tuple[WorkClass, tuple[PoolKey, ...]], Lane] = {}
        self._pools: dict[PoolKey, PermitPool] = {}
        self._admitted: dict[JobId, Lane] = {}
        self._assigned: dict[JobId, Lane] = {}
        self._strays: dict[tuple[JobId, NodeId], Lane] = {}  # the stray runs that have their permits
        self._arrived: list[tuple[Header, list[JobId], Arrival]] = []  # since the last `process_pending`
        self._returned: dict[Lane, Age] = {}  # the newest job that each lane has got back in this `process_pending`
        self._adopted: list[JobId] = []  # since the last `process_pending`
        self._changed: dict[PermitPool, None] = {}  # pools that may have a permit for a waiting lane
        self._denial_count = 0
        self.reservations = Reservations(self._changed)
        self._round = 0  # All jobs that have a free slot compete for permits within one round.
        self._is_initialized = False  # False until the jobs that are already assigned have been counted
        self._read_param: ReadParam = NO_CODEC.read_param
        self._literal_keys: dict[PoolKey, PoolKey] = {}  # where a pool's state was stored before `Feature.EQUAL_KEYS`
        self._now_ms = 0
        self._taken_over_at_ms = 0  # when this primary replaced an earlier one; 0 if there was none
        self._timers: list[tuple[int, PoolKey]] = []  # a heap of the times at which pools are checked again
        self.size = 0  # number of ids in all lanes, including stale ones

    # --- changes of limits --------------------------------------------------------------------------------------------

    def update_limits(self) -> None:
        """Apply the values of the limits in the shard's current policies."""
        limits = {limit.name: limit for policy in self._queue.policies.values() for limit in policy.limits}
        for pool in self._pools.values():
            limit = limits.get(pool.limit.name, pool.general_limit)
            if limit != pool.general_limit:
                self._set_limit(pool, limit)
                self._changed[pool] = None

    def update_keys(self, keys: Iterable[PoolKey]) -> None:
        """Apply the current overrides of these keys."""
        for key in keys:
            if (pool := self._pools.get(key)) is not None:
                self._set_limit(pool, pool.general_limit)
                self._changed[pool] = None

    def _set_limit(self, pool: PermitPool, limit: LimitSpec) -> None:
        overrides = self._queue.key_overrides.get(limit.name)
        pool.general_limit = limit
        pool.set_limit(limit if overrides is None else with_override(limit, overrides.get(pool.key[1])))
        if pool.key in self._queue.limiter_states.histories:  # A limit without a rate has ignored the stored start.
            self._restore(pool)
        # A failover can lose the last starts of a fast rate limit, so assume that the old primary had just started one.
        if pool.interval_us and not pool.is_slow and self._taken_over_at_ms:
            pool.block_until(self._taken_over_at_ms + pool.interval_us // 1_000)

    def reload_states(self, keys: Iterable[PoolKey]) -> None:
        """Apply the stored states of these pools, after a pause or a merge has changed them."""
        changed = dict.fromkeys(keys)
        for key in [*changed, *[key for key, literal in self._literal_keys.items() if literal in changed]]:
            if (pool := self._pools.get(key)) is not None:
                self._restore(pool)
                self._changed[pool] = None

    def _restore(self, pool: PermitPool) -> None:
        states = self._queue.limiter_states
        key = pool.key if pool.key in states.histories else self._literal_keys.get(pool.key, pool.key)
        if pool.limit.name != ALL_TASKS:  # zhero 0.2.0 could store a pause of all tasks
            pool.restore(states.until_ms.get(key, 0), states.histories.get(key))

    # --- job state changes --------------------------------------------------------------------------------------------

    def add_ready(self, header: Header, jobs: list[JobId], arrival: Arrival) -> None:
        """Add ready jobs that must wait for their concurrency or rate limits."""
        self._arrived.append((header, jobs, arrival))

    def adopt(self, job: JobId) -> None:
        """Count a job that has started without this limiter against its current limits, even if this exceeds a limit.

        An assigned job gets its permits. A job that waits for a retry gets its turn in strict FIFO order.
        """
        if self._is_initialized:
            self.release(job)
            self._adopted.append(job)

    def release(self, job: JobId, *, will_retry: bool = False, has_started: bool = True) -> None:
        """Stop counting a job against its limits, because the job is no longer ready or assigned to a worker.

        Args:
            will_retry: Whether the job will run again. If so, the job keeps its turn in strict FIFO order.
            has_started: Whether the job started to run. A job that never started does not count against rate limits.
        """
        is_returned = will_retry and not has_started
        if not is_returned:
            self.reservations.forget(job)
        self._revoke_admission(job)
        if not will_retry:
            self._fifo.remove(job)
        lane = self._assigned.pop(job, None)
        if lane is not None:
            for pool in lane.pools:
                if not has_started:
                    pool.undo_start(job)
                pool.held_count -= 1
                self._changed[pool] = None
            if is_returned:
                self.reservations.handle_return(job, lane, self._now_ms, self._jobs.record_of(job).worker)
            self._release_lane(lane)

    def withdraw(self, job: JobId, *, keeps_position: bool = False) -> None:
        """Remove a waiting job from the limiter's queues, because the job's arguments or options are about to change.

        They determine in which queue the job waits. A job that is waiting for a retry keeps its turn. With
        `keeps_position`, any other job reserves its position in strict FIFO order until `drop_reservations` is called.
        """
        self.reservations.drop(job)
        self._revoke_admission(job)
        if keeps_position:
            self._fifo.reserve(job)
        else:
            self._fifo.remove_unstarted(job)
        lane = self._lane_of(job) if self.size else None
        if lane is not None:
            if job in lane.jobs:
                del lane.jobs[job]
                self.size -= 1
            self._drop_lane_if_unused(lane)

    def drop_reservations(self, jobs: Iterable[JobId]) -> None:
        """Give up the positions that these jobs have reserved, because the jobs are about to be queued again."""
        for job in self.reserved.intersection(jobs):
            self._fifo.remove(job)

    def _revoke_admission(self, job: JobId) -> None:
        lane = self._admitted.pop(job, None)
        if lane is not None:
            for pool in lane.pools:
                pool.add_admitted(lane.work_class, -1)
                self._changed[pool] = None
            self._release_lane(lane)

    def try_acquire(self, job: JobId) -> bool:
        """Check the limits of a job from the ready queue, and return whether the job can be assigned to a worker now.

        If so, the job acquires a permit from each of its limits. Otherwise the caller must pass it to `take_back`.
        """
        lane = self._admitted.get(job)
        if lane is None:
            # Either the job has no limits, or this id is left over from an admission that was revoked.
            found = self._jobs.lookup(job)
            return found is not None and not limits_of(found[0], self._queue.policies)
        if lane.fifo_keys and not self._fifo.confirm_turn(job):
            self.reservations.drop(job)
            return False
        for pool in lane.pools:
            if not pool.has_permit(lane.work_class, self._now_ms):
                self._pass_over_with_slot(job, lane, pool)
                return False
        if self.reservations.by_job:
            if any(self.reservations.blocks(pool, lane.work_class, self._now_ms) for pool in lane.pools):
                return False
            self.reservations.handle_start(lane)
        del self._admitted[job]
        lane.denial = lane.pass_count = 0
        for pool in lane.pools:
            pool.taken_by, pool.taken_in_round = lane.work_class, self._round
            pool.losses.pop(lane.work_class.priority, None)
            pool.add_admitted(lane.work_class, -1)
            if pool.interval_us:
                pool.record_start(job, self._now_ms)
                self._changed[pool] = None
        self._acquire(lane, job)
        return True

    def pass_over_on(self, worker: Incarnation, job: JobId, limit: str) -> None:
        """Note that `worker` has a slot for an admitted job, but that a limit per host or per node is full there."""
        if (lane := self._admitted.get(job)) is not None and (pool := self._pools.get((limit, b""))) is not None:
            self._pass_over_with_slot(job, lane, pool, worker)

    def _pass_over_with_slot(self, job: JobId, lane: Lane, pool: PermitPool, worker: Incarnation | None = None) -> None:
        kind, rival = lane.work_class, pool.taken_by
        has_competed = pool.taken_in_round == self._round and rival is not None and rival.work[2] == kind.work[2]
        others = [other for other in lane.pools if other.taken_in_round < self._round]
        if has_competed and all(other.has_permit(kind, self._now_ms) for other in others):
            self.reservations.lose_contest(job, lane, pool, self._now_ms, worker)
        else:
            self.reservations.pass_over(job, lane, pool, self._now_ms, worker)

    def review_reservations(self, has_worker: Callable[[WorkKey], bool], now_ms: int) -> None:
        """End the reservations that have run out, and those whose job could not start even with its permits."""
        for job, lane, from_ms, until_ms, _ in list(self.reservations.by_job.values()):
            is_paused = any(pool.paused_until_ms > from_ms for pool in lane.pools)
            if now_ms >= until_ms or is_paused or not (self._queue.is_ready(job) and has_worker(lane.work_class.work)):
                self.reservations.drop(job)

    def take_back(self, jobs: list[JobId]) -> None:
        """Return the jobs that `try_acquire` has refused to the front of their lanes, in the same order."""
        refused = [(job, self._admitted[job]) for job in jobs if job in self._admitted]
        for _, lane in refused:
            if not lane.denial:
                lane.denial = self._denial_count = self._denial_count + 1
        followers = self._take_followers(Counter([lane for _, lane in dict.fromkeys(refused)]))
        for job, lane in reversed(refused + followers):
            self._add_to_lane(lane, job, front=True)
            self._revoke_admission(job)

    def _take_followers(self, counts: Mapping[Lane, int]) -> list[tuple[JobId, Lane]]:
        """Take the jobs of some lanes out of the ready queue. `counts` has how many of each were taken already."""
        # The search of a ready queue is slow, so skip the lanes that cannot have further admitted jobs.
        kinds = {
            lane.work_class: None
            for lane, count in counts.items()
            if all(pool.admitted.get(lane.work_class, 0) > count for pool in lane.pools)
        }
        take, admitted = self._queue.ready_queues.take_admitted, self._admitted
        jobs = [job for kind in kinds for job in take(kind.work, kind.priority, lambda it: admitted.get(it) in counts)]
        return [(job, admitted[job]) for job in jobs]

    def _acquire(self, lane: Lane, job: JobId) -> None:
        for pool in lane.pools:
            pool.held_count += 1
        self._assigned[job] = lane
        if lane.fifo_keys:
            self._fifo.mark_started(job, lane.work_class.work, lane.fifo_keys)

    def rates_of(self, jobs: Iterable[JobId]) -> list[PermitPool]:
        """Return the pools with a rate limit from which `jobs` have acquired their permits."""
        pools = {pool: None for job in jobs if job in self._assigned for pool in self._assigned[job].pools}
        return [pool for pool in pools if pool.interval_us]

    def record_grants(self, jobs: Iterable[JobId]) -> list[PermitPool]:
        """Note that these permit requests are granted, and return the argument for `confirm_grants`."""
        pools = [pool for job in jobs for pool in self.rates_of([job])]
        for pool in pools:
            pool.granted_at_ms.append(self._now_ms)
        return pools

    def confirm_grants(self, pools: list[PermitPool], now_ms: int) -> None:
        """Note that the permit requests of an earlier `record_grants` call are committed."""
        for pool in pools:
            pool.confirm_grant(now_ms)
            self._changed[pool] = None
            self._drop_pool_if_unused(pool)

    # --- admission ----------------------------------------------------------------------------------------------------

    def is_idle(self, now_ms: int) -> bool:
        """Begin a round of dispatching at `now_ms`, and return whether `process_pending` has nothing to do."""
        self._now_ms = now_ms
        self._round += 1
        if (self._strays or self._queue.stray_runs) and self._strays.keys() != self._queue.stray_runs.keys():
            return False
        is_timer_due = self._timers and self._timers[0][0] <= now_ms
        return not (self._arrived or self._changed or self._adopted or self._fifo.changed or is_timer_due)

    def opens_at_ms(self) -> int | None:
        """Return the time at which the limiter must next check a rate limit or a reservation, or None."""
        return earliest(self._timers[0][0] if self._timers else None, self.reservations.ends_at_ms())

    def process_pending(
        self,
        read_param: ReadParam,
        started_jobs: Callable[[], Iterable[JobId]],
        *,
        taken_over_at_ms: int,
        expects_older_jobs: bool,
    ) -> None:
        """Move to the ready queue every waiting job that its concurrency and rate limits now allow to start.

        Args:
            read_param: Reads the value of a limit's `by` argument from a job's encoded arguments.
            started_jobs: Returns the jobs that might be assigned to workers or waiting for a retry. Only the first
                `process_pending` call uses this function.
            taken_over_at_ms: When this node took the shard over from another primary or process, or 0 if it did not.
                The limiter does not know when jobs started before that time.
            expects_older_jobs: Whether to hold back the jobs with `in_order` limits, because older jobs are about to
                arrive.
        """
        self._read_param = read_param
        if not self._is_initialized:
            self._is_initialized = True
            self._taken_over_at_ms = taken_over_at_ms
            self._adopted = list(started_jobs())
        adopted, self._adopted = self._adopted, []
        for job in adopted:
            self._count_started(job)
        if self._strays or self._queue.stray_runs:
            self._count_strays()
        arrived, self._arrived = self._arrived, []
        for header, jobs, arrival in arrived:
            self._add_to_lanes(header, jobs, arrival)
        if self._returned:
            self._sort_returned()
        while self._timers and self._timers[0][0] <= self._now_ms:
            at_ms, key = heappop(self._timers)
            opened = self._pools.get(key)
            if opened is not None and opened.timer_at_ms == at_ms:  # otherwise a newer timer has replaced this one
                opened.timer_at_ms = 0
                self._changed[opened] = None
                self._drop_pool_if_unused(opened)
        self._admit_all(expects_older_jobs)

    def _count_started(self, job: JobId) -> None:
        lane = self._lane_of(job) if self._queue.has_turn(job) else None
        if lane is None:
            return
        if self._jobs.is_assigned(job) and job not in self._assigned:
            lane.active_count += 1
            self._acquire(lane, job)
        elif lane.fifo_keys:
            self._fifo.mark_started(job, lane.work_class.work, lane.fifo_keys)
        self._drop_lane_if_unused(lane)

    def _count_strays(self) -> None:
        """Give each new stray run its permits, and release those of the stray runs that have ended."""
        runs = self._queue.stray_runs
        for key, record in list(runs.items()):
            if key in self._strays:
                continue
            if (lane := self._lane_for(record.header, record.params)) is None:
                del runs[key]  # A deploy has removed the limits.
                continue
            self._strays[key] = lane
            lane.active_count += 1
            for pool in lane.pools:
                pool.held_count += 1
        for lane in [self._strays.pop(key) for key in [*self._strays] if key not in runs]:
            for pool in lane.pools:
                pool.held_count -= 1
                self._changed[pool] = None
            self._release_lane(lane)

    def _add_to_lanes(self, header: Header, jobs: list[JobId], arrival: Arrival) -> None:
        """Add the ready jobs among `jobs` to their lanes, or to their lines if they must run in strict FIFO order."""
        has_keys = any(limit.by for limit in limits_of(header, self._queue.policies))
        lane = None
        for job in jobs:
            if not self._queue.is_ready(job) or job in self._admitted:
                continue
            if lane is None or has_keys:
                self._drop_lane_if_unused(lane)
                lane = self._lane_of(job)
            if lane is None:
                continue
            if not lane.fifo_keys:
                is_first = arrival is Arrival.RETURNED or (arrival is Arrival.OLD and self._is_oldest(job, lane))
                self._add_to_lane(lane, job, front=is_first)
                if arrival is Arrival.RETURNED:
                    self._returned[lane] = max(self._queue.age_of(job), self._returned.get(lane, (0, 0, 0)))
                elif arrival is Arrival.RESUMED:
                    lane.resumed = lane.resumed or []
                    heappush(lane.resumed, (*self._queue.age_of(job), job))
                    self._returned.setdefault(lane, (0, 0, 0))  # Newer jobs of the lane may be admitted already.
                continue
            age = self._queue.age_of(job)
            if self._fifo.add(job, lane.work_class.work, lane.fifo_keys, lane.work_class.priority, age):
                self._add_to_lane(lane, job, front=True)
        self._drop_lane_if_unused(lane)

    def _sort_returned(self) -> None:
        """Let the jobs that have returned to their lanes start in their original order, and before the later jobs."""
        newest, self._returned, age_of = self._returned, {}, self._queue.age_of
        for job, lane in reversed(self._take_followers(dict.fromkeys(newest, 0))):
            self._add_to_lane(lane, job, front=True)
            self._revoke_admission(job)
            newest[lane] = max(newest[lane], age_of(job)) if self._queue.is_ready(job) else newest[lane]
        for lane, age in newest.items():
            self._sort_front(lane, age)

    def _sort_front(self, lane: Lane, newest: Age) -> None:
        age_of = self._queue.age_of
        front = takewhile(lambda job: age_of(job) <= newest, filter(self._queue.is_ready, lane.jobs))
        for job in sorted(front, key=age_of)[::-1]:
            lane.jobs.move_to_end(job, last=False)

    def _is_oldest(self, job: JobId, lane: Lane) -> bool:
        first = self._next_job(lane)
        return first is not None and self._queue.age_of(job) < self._queue.age_of(first)

    def _add_to_lane(self, lane: Lane, job: JobId, *, front: bool) -> None:
        self.size += job not in lane.jobs
        lane.jobs[job] = None
        pool = lane.blocked_on or lane.pools[0]
        self._wait_for(lane, pool)
        self._changed[pool] = None
        if front:  # the job already had its turn, so it has waited longer than the other jobs and lanes
            lane.jobs.move_to_end(job, last=False)
            pool.waiting[lane.work_class].move_to_end(lane, last=False)

    def _admit_all(self, expects_older_jobs: bool) -> None:
        admitted: list[tuple[Lane, JobId]] = []
        while self._changed or (self._fifo.changed and not expects_older_jobs):
            for job in () if expects_older_jobs else self._fifo.take_next():
                if job not in self._admitted and (lane := self._lane_of(job)) is not None:
                    self._add_to_lane(lane, job, front=False)
            while self._changed:
                pool, _ = self._changed.popitem()
                admitted += self._admit_waiting(pool)
        # The first job in the ready queue gets a contested permit, so the lane that has been denied longest goes first.
        admitted.sort(key=lambda item: item[0].denial or self._denial_count + 1)
        for lane, job in admitted:
            kind, keys = lane.key
            self._queue.ready_queues.push_admitted(kind.work, kind.priority, job, keys if lane.has_key else None)

    def _admit_waiting(self, pool: PermitPool) -> list[tuple[Lane, JobId]]:
        """Admit waiting jobs until the limit that `pool` enforces has no free permits, and return these jobs.

        If several queues of jobs wait for this limit, the queues take turns.
        """
        admitted: list[tuple[Lane, JobId]] = []
        for kind, lanes in list(pool.waiting.items()):
            while lanes:
                lane = next(iter(lanes))
                job = self._next_job(lane)
                if job is not None and not self._can_admit(pool, kind):
                    self._set_open_timer(pool)
                    break
                del lanes[lane]
                lane.blocked_on = None
                if job is None:
                    self._drop_lane_if_unused(lane)
                    continue
                full_pool = next((other for other in lane.pools if not self._can_admit(other, kind)), None)
                if full_pool is None:
                    self._admit(lane, job)
                    admitted.append((lane, job))
                elif not full_pool.has_permit(kind, self._now_ms):
                    self.reservations.pass_over(job, lane, full_pool, self._now_ms)
                if lane.jobs:
                    self._wait_for(lane, full_pool or pool)
            if not lanes:
                del pool.waiting[kind]
        return admitted

    def _admit(self, lane: Lane, job: JobId) -> None:
        del lane.jobs[job]
        self.size -= 1
        lane.active_count += 1
        self._admitted[job] = lane
        for pool in lane.pools:
            pool.add_admitted(lane.work_class, 1)

    def _can_admit(self, pool: PermitPool, kind: WorkClass) -> bool:
        # Admission reserves no permit. Otherwise a job that no worker can run would block other tasks that share its
        # limit. So each combination of task and priority admits as many jobs as if it were alone, and `try_acquire`
        # decides which jobs get the permits.
        now_ms, ahead_count = self._now_ms, pool.admitted.get(kind, 0)
        return pool.has_permit(kind, now_ms, ahead_count) and not self.reservations.blocks(
            pool, kind, now_ms, ahead_count
        )

    def _set_open_timer(self, pool: PermitPool) -> None:
        """If the rate limit of `pool` blocks jobs now, set a timer for the moment when the next job can start."""
        if not (pool.next_start_us or pool.paused_until_ms):
            return  # the pool is not limited by time
        opens_at_ms = pool.opens_at_ms(self._now_ms)
        if opens_at_ms > self._now_ms and not 0 < pool.timer_at_ms <= opens_at_ms:
            self._set_timer(pool, opens_at_ms)

    def _set_timer(self, pool: PermitPool, at_ms: int) -> None:
        pool.timer_at_ms = at_ms
        heappush(self._timers, (at_ms, pool.key))

    def _next_job(self, lane: Lane) -> JobId | None:
        """Return the first job in the queue `lane` that may be admitted, or None. Earlier jobs are removed."""
        while lane.jobs:
            job = next(iter(lane.jobs))
            if not self._queue.is_ready(job):
                self._fifo.remove_unstarted(job)
            elif job not in self._admitted and (not lane.fifo_keys or self._fifo.confirm_turn(job)):
                return self._oldest_job(lane, job) if lane.resumed else job
            del lane.jobs[job]
            self.reservations.drop(job)
            self.size -= 1
        return None

    def _oldest_job(self, lane: Lane, first: JobId) -> JobId:
        """Move the oldest resumed job of a lane ahead of `first` if it is older. Return the job that is now first."""
        queue, age = self._queue, self._queue.age_of(first)
        while lane.resumed and lane.resumed[0][:-1] <= age:
            item = heappop(lane.resumed)
            job = item[-1]
            is_waiting = job in lane.jobs and job not in self._admitted and queue.is_ready(job)
            if is_waiting and not lane.fifo_keys and queue.age_of(job) == item[:-1]:
                lane.jobs.move_to_end(job, last=False)
                return job
        return first

    def _wait_for(self, lane: Lane, pool: PermitPool) -> None:
        """Let `lane` wait for `pool`, behind the other lanes. A lane that already waits there keeps its position."""
        lane.blocked_on = pool
        self._set_open_timer(pool)
        if lane.work_class not in pool.waiting:
            pool.waiting[lane.work_class] = OrderedDict()
        pool.waiting[lane.work_class][lane] = None

    # --- lanes and permit pools ---------------------------------------------------------------------------------------

    def _lane_of(self, job: JobId) -> Lane | None:
        """Return the lane of a job, which is created if necessary, or None if the job has finished or has no limits."""
        found = self._jobs.lookup(job)
        return None if found is None else self._lane_for(*found)

    def _lane_for(self, header: Header, params: bytes) -> Lane | None:
        policies = self._queue.policies
        if not (limits := limits_of(header, policies)):
            return None
        needs_slot = not (HOLDS_PERMIT in header.carried and header.task.startswith(TAKE_TASK_PREFIX))
        shape = shape_of(header.task, policies)
        keys = tuple([pool_key(limit, params, shape, self._read_param) for limit in limits])
        key = WorkClass(work_of(header, policies), priority_of(header, policies), needs_slot), keys
        lane = self._lanes.get(key)
        if lane is None:
            pools = [self._get_pool(item, limit, header, params) for item, limit in zip(keys, limits, strict=True)]
            lane = self._lanes[key] = Lane(key, pools)
            for pool in pools:
                pool.lane_count += 1
        # A deploy can add or remove `in_order` while the lane exists.
        lane.fifo_keys = tuple([pool.key for pool in lane.pools if needs_slot and pool.limit.in_order])
        return lane

    def _get_pool(self, key: PoolKey, limit: LimitSpec, header: Header, params: bytes) -> PermitPool:
        pool, states = self._pools.get(key), self._queue.limiter_states
        if pool is None:
            if limit.by and (states.histories or states.until_ms):
                literal = pool_key(limit, params, None, self._read_param)
                if literal != key and (literal in states.histories or literal in states.until_ms):
                    self._literal_keys[key] = literal
            # zhero 0.2.0 stored no start times. Its state belongs to the rate with which the job was enqueued.
            earlier = () if key in self._queue.limiter_states.histories else header.limits
            pool = self._pools[key] = PermitPool(key, next((item for item in earlier if item.name == key[0]), limit))
            self._restore(pool)
            self._set_limit(pool, limit)
        return pool

    def _release_lane(self, lane: Lane) -> None:
        lane.active_count -= 1
        self._drop_lane_if_unused(lane)

    def _drop_lane_if_unused(self, lane: Lane | None) -> None:
        """Remove the waiting queue `lane` if no job uses it. Also remove the permit pools that no other queue uses."""
        if lane is None or lane.active_count or lane.jobs or lane.blocked_on is not None:
            return
        del self._lanes[lane.key]
        for pool in lane.pools:
            pool.lane_count -= 1
            self._drop_pool_if_unused(pool)

    def _drop_pool_if_unused(self, pool: PermitPool) -> None:
        """Remove the permit pool of a limit if no waiting queue uses the pool.

        If the rate limit still delays jobs, keep the pool and set a timer to check again later.
        """
        if not (pool.lane_count or pool.timer_at_ms or pool.granted_at_ms):
            # A new pool would restore the replicated state, which counts an undone start and lacks a late one.
            idle_at_ms = max(pool.idle_at_ms, pool.undone_until_ms, pool.sent_until_us // 1_000)
            if idle_at_ms <= self._now_ms:
                self._pools.pop(pool.key, None)
            else:
                self._set_timer(pool, idle_at_ms)

    def take_tasks(self, tasks: Container[str]) -> list[JobId]:
        """Remove and return all ready jobs of `tasks` from the limiter, whether or not a limit blocks them.

        The result may include duplicates, and jobs that are no longer ready.
        """
        taken = [job for job, lane in self._admitted.items() if lane.work_class.work[0] in tasks]
        for job in taken:
            self._revoke_admission(job)
        for lane in self._lanes.values():
            if lane.blocked_on is not None and lane.work_class.work[0] in tasks:
                taken += lane.jobs
                self.size -= len(lane.jobs)
                lane.jobs.clear()
                self._changed[lane.blocked_on] = None
        for job in self._fifo.jobs_of(tasks):
            self._fifo.remove_unstarted(job)
            taken.append(job)
        taken += [job for header, jobs, _ in self._arrived for job in jobs if header.task in tasks]
        self._arrived = [arrival for arrival in self._arrived if arrival[0].task not in tasks]
        for job in taken:
            self.reservations.drop(job)
        return taken

    def take_job(self, job: JobId) -> bool:
        """Remove a ready job if the limiter has it, and return whether it had. Its id can remain in the ready queue."""
        is_here = job in self._admitted or self._fifo.is_waiting(job)
        if not is_here and self.size and (lane := self._lane_of(job)) is not None:
            is_here = job in lane.jobs
            self._drop_lane_if_unused(lane)
        if is_here:
            self.withdraw(job)
        return is_here

    def remove_admitted_ids(self, jobs: list[JobId]) -> None:
        """Take the admitted ones among `jobs` out of the ready queue. `take_job` must follow for each."""
        admitted = {job: self._admitted[job].work_class for job in jobs if job in self._admitted}
        for kind in dict.fromkeys(admitted.values()):
            self._queue.ready_queues.take_admitted(kind.work, kind.priority, admitted.__contains__)

    def filter_arrived(self, select: Callable[[Header, list[JobId]], list[JobId]]) -> None:
        """Keep only the jobs that `select` returns, of those that were added since the last `process_pending`."""
        self._arrived = [(header, select(header, jobs), arrival) for header, jobs, arrival in self._arrived]

    def prune(self) -> None:
        """Remove the ids of jobs that are no longer ready from the limiter's queues."""
        self.size = 0
        for lane in self._lanes.values():
            lane.jobs = OrderedDict.fromkeys(filter(self._queue.is_ready, lane.jobs))
            self.size += len(lane.jobs)

    # --- inspection ---------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[JobId]:
        """Iterate over the jobs that wait for a permit. The result may include jobs that are no longer ready."""
        for _, jobs, _ in self._arrived:
            yield from jobs
        for lane in self._lanes.values():
            yield from lane.jobs
        yield from self._fifo

    def wait_of(self, job: JobId, forecast: StartForecast) -> Wait | None:
        """Return the limit that blocks a ready job, or None if the job has no limits or they would let it start."""
        found = self._jobs.lookup(job)
        if found is None:
            return None
        waits: list[Wait] = []
        kind = WorkClass(work_of(found[0], self._queue.policies), priority_of(found[0], self._queue.policies), True)
        for limit in limits_of(found[0], self._queue.policies):
            key = pool_key(limit, found[1], shape_of(found[0].task, self._queue.policies), self._read_param)
            if limit.in_order and (earlier := self._fifo.job_ahead(key, job)):
                return Wait("in_order", limit, earlier)
            if key in self._pools and (wait := self._pools[key].wait(self._now_ms)) is not None:
                waits.append(forecast.postpone(wait, self._pools[key], job, self._queue.is_ready))
            elif key in self._pools and self.reservations.blocks(self._pools[key], kind, self._now_ms):
                waits.append(Wait("concurrency" if limit.running else "rate", limit))
        return max(waits, key=lambda wait: wait.until_ms, default=None)

    def measure(self, usage: Mapping[str, LimitUsage], now_ms: int) -> None:
        """Fill in the current use of the limits in `usage`, which is keyed by the name of the limit."""
        for lane in self._assigned.values():
            for pool in lane.pools:
                if pool.limit.name in usage:
                    usage[pool.limit.name].running += 1
        for name, item in usage.items():
            single = self._pools.get((name, b""))
            if single is not None and (wait := single.wait(now_ms)) is not None:
                item.opens_at_ms = wait.until_ms

    def use_of(self, key: PoolKey) -> tuple[int, int]:
        """Return how many jobs hold a permit of one pool, and how many wait for one, including cancelled jobs."""
        pool = self._pools.get(key)
        if pool is None:
            return 0, self._fifo.blocked_count(key)
        in_lanes = sum(len(lane.jobs) for lanes in pool.waiting.values() for lane in lanes)
        return pool.held_count, in_lanes + self._fifo.blocked_count(key)

    def is_full(self, limit: LimitSpec) -> bool:
        """Return whether all permits of a cluster-wide concurrency limit without keys are in use."""
        pool = self._pools.get((limit.name, b""))
        return pool is not None and not (limit.by or limit.per) and 0 < pool.limit.running <= pool.held_count

    def holders(self, tasks: Container[str]) -> list[tuple[str, JobId]]:
        """Return the task and the id of each job of `tasks` that holds permits."""
        return [(task, job) for job, lane in self._assigned.items() if (task := lane.work_class.work[0]) in tasks]

    def blocked_counts(self) -> Counter[tuple[WorkKey, str]]:
        """Count the blocked jobs by work key and limit name. The counts can include cancelled jobs."""
        counts: Counter[tuple[WorkKey, str]] = Counter()
        for lane in self._lanes.values():
            if lane.blocked_on is not None and self._next_job(lane) is not None:
                counts[lane.work_class.work, lane.blocked_on.limit.name] += len(lane.jobs)
        return counts + self._fifo.blocked_counts

    def work_that_may_start(self, before_ms: int) -> set[WorkKey]:
        """Return the work keys of the blocked jobs, except those that a rate or pause blocks until `before_ms`."""
        found: set[WorkKey] = set()
        next_in_order = {work for work, _ in self._fifo.blocked_counts}
        for lane in self._lanes.values():
            if lane.blocked_on is None or self._next_job(lane) is None:
                continue
            closed = [pool for pool in lane.pools if pool.opens_at_ms(self._now_ms) >= before_ms]
            if not closed:
                found.add(lane.work_class.work)
            elif any(not pool.limit.by for pool in closed):  # a limit without a key blocks all jobs of the task
                next_in_order.discard(lane.work_class.work)
        return found | next_in_order

    def check(self) -> None:
        """Check the invariants of the limiter.

        Raises:
            Bug: Permits are miscounted, or a waiting job would never reach the ready queue.
        """
        held = Counter(pool for lane in (*self._assigned.values(), *self._strays.values()) for pool in lane.pools)
        for pool in self._pools.values():
            if pool.held_count != held[pool]:
                raise Bug(
                    f"limit {pool.key} counts {pool.held_count} permits in use, but {held[pool]} of its jobs are "
                    "assigned"
                )
        if not all(map(self._jobs.is_assigned, self._assigned)):
            raise Bug("a job holds a permit of a limit although it is not assigned to a worker")
        if any(not (lane.active_count or lane.jobs or lane.blocked_on) for lane in self._lanes.values()):
            raise Bug("the limiter did not remove a lane that no job uses")
        if any(not (pool.lane_count or pool.timer_at_ms or pool.granted_at_ms) for pool in self._pools.values()):
            raise Bug("the limiter did not remove a permit pool that no job uses")
        for lane in self._lanes.values():
            awaited, job = lane.blocked_on, self._next_job(lane)
            if job is None or awaited in self._changed:
                continue
            # A rate limit may have opened since it admitted a job. That job is dispatched first, so the lane is not
            # stuck.
            if awaited is None or (
                lane.work_class not in awaited.admitted and self._can_admit(awaited, lane.work_class)
            ):
                raise Bug(f"jobs are waiting in the limiter's queue {lane.key} although no limit blocks them")
