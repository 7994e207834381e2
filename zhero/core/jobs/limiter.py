"""The limiter, which decides when a job with a concurrency limit or a rate limit may be dispatched.

All jobs with limits are in the shard of the delayed queue, so one limiter counts for the whole cluster. A job holds a
*permit* of each of its limits while it is assigned to a worker. Permits are not stored separately: a new primary
recounts them from the assigned jobs. A permit therefore cannot leak, even if its worker dies.

Jobs with the same task, priority and values of the limits' `by` arguments wait in one queue, a *lane*. The limiter
*admits* jobs from a lane to the ready queue only while permits are available, so a blocked job never delays other jobs.
Lanes that need the same permits take turns.

```
  ready ---> in a lane ---> admitted ---> assigned ---> finished
               ^  ^            |             |
               |  +- no permit +             | (retry, or the worker died)
               +-----------------------------+
```

The permits of one limit form a *pool*. Every non-empty lane waits for one pool. That pool either has no free permit or
is marked as changed, and `process_pending` examines all changed pools. Memory use is bounded by the jobs of the shard.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from hashlib import blake2b
from heapq import heappop, heappush
from operator import attrgetter

from ...errors import Bug
from ..schema.constraints import LimitSpec, RateLimiterState
from ..schema.ids import JobId
from ..schema.values import Header, WorkKey
from .permits import Lane, PermitPool, PoolKey, WorkClass

VALUE_MAX_BYTES = 32
"""The maximum length of a value of a limit's `by` argument, such as a customer id. A longer value is hashed."""

_IN_ORDER = attrgetter("in_order")

ReadParam = Callable[[bytes, str], bytes | None]
"""A function that extracts one argument, by name, from a job's encoded arguments.

The function returns the encoded value, or None if the job has no such argument.
"""


def read_no_param(params: bytes, name: str) -> bytes | None:
    """Return None, as if the job had no argument called `name`.

    An engine that cannot decode arguments uses this function as its `ReadParam`. A limit with a `by` argument then
    applies to all its jobs together, and not to each argument value separately.
    """
    return None


def _is_in_order(header: Header) -> bool:
    return True in map(_IN_ORDER, header.limits)


class Limiter:
    """Enforces the concurrency limits and rate limits of the jobs of one shard.

    Args:
        lookup: Returns the header and arguments of a live job, or None if the job has finished.
        is_ready: Returns whether a job may be dispatched.
        is_assigned: Returns whether a job is assigned to a worker.
        push: Adds an admitted job to the ready queue.
        limiter_states: For each rate limit, the time in ms before which no further job can start. These times are
            replicated.
        ready_at_ms: Returns the time at which a ready job became ready.
    """

    def __init__(
        self,
        lookup: Callable[[JobId], tuple[Header, bytes] | None],
        is_ready: Callable[[JobId], bool],
        is_assigned: Callable[[JobId], bool],
        push: Callable[[Header, JobId], None],
        limiter_states: Mapping[PoolKey, int],
        ready_at_ms: Callable[[JobId], int],
    ) -> None:
        self._ready_at_ms = ready_at_ms
        self._is_out_of_order = False
        self._limiter_states = limiter_states
        self._lookup = lookup
        self._is_ready = is_ready
        self._is_assigned = is_assigned
        self._push = push
        self._lanes: dict[tuple[WorkClass, tuple[PoolKey, ...]], Lane] = {}
        self._pools: dict[PoolKey, PermitPool] = {}
        self._admitted: dict[JobId, Lane] = {}
        self._assigned: dict[JobId, Lane] = {}
        self._retrying: dict[JobId, Lane] = {}  # jobs that keep their `in_order` permits until their retry
        self._arrived: list[tuple[Header, list[JobId], bool]] = []  # since the last `process_pending`
        self._adopted: list[JobId] = []
        self._rejected_lanes: list[Lane] = []  # since the last `process_pending`
        self._changed: dict[PermitPool, None] = {}  # pools that may have a permit for a waiting lane
        self._is_initialized = False  # False until the jobs that are already assigned have been counted
        self._read_param: ReadParam = read_no_param
        self._current_limits: Mapping[str, LimitSpec] = {}  # by name, from the current task definitions
        self._now_ms = 0
        self._taken_over_at_ms = 0  # when this primary replaced an earlier one; 0 if there was none
        self._timers: list[tuple[int, PoolKey]] = []  # a heap of the times at which pools are checked again
        self.size = 0  # number of ids in all lanes, including stale ones

    # --- job state changes --------------------------------------------------------------------------------------------

    def set_limits(self, limits: Mapping[str, LimitSpec]) -> None:
        """Update the limits from the current task definitions. A limit that is not in `limits` stays unchanged."""
        self._current_limits = limits
        for pool in self._pools.values():
            limit = limits.get(pool.limit.name, pool.limit)
            if limit != pool.limit:
                pool.set_limit(limit)
                self._changed[pool] = None

    def add_ready(self, header: Header, jobs: list[JobId], *, front: bool) -> None:
        """Add ready jobs that must wait for their concurrency or rate limits.

        Pass `front=True` to put the jobs first in line, for example because a worker returned them unstarted.
        """
        self._arrived.append((header, jobs, front))

    def restore_order(self) -> None:
        """Make the next `process_pending` call sort the jobs that must run in strict FIFO order.

        Call this after merging another shard into this one, because the added jobs can be out of order.
        """
        self._is_out_of_order = True

    def adopt(self, job: JobId) -> None:
        """Count a job that is already running on a worker against its limits, even if this exceeds a limit."""
        if self._is_initialized:
            self.release(job)
            self._adopted.append(job)

    def release(self, job: JobId, *, will_retry: bool = False, has_started: bool = True) -> None:
        """Stop counting a job against its limits, because the job is no longer ready or assigned to a worker.

        Args:
            will_retry: Whether the job will run again. If so, the job keeps the permits of its strict FIFO (`in_order`)
                limits.
            has_started: Whether the job started to run. A job that never started does not count against rate limits.
        """
        self._revoke_admission(job)
        lane = self._assigned.pop(job, None)
        if lane is not None:
            for pool in lane.pools:
                if not has_started:
                    pool.undo_start(job)
                if will_retry and pool.limit.in_order:
                    pool.retrying.add(job)
                    self._retrying[job] = lane
                else:
                    pool.held_count -= 1
                    self._changed[pool] = None
            if job not in self._retrying:
                self._release_lane(lane)
        elif not will_retry and (lane := self._retrying.pop(job, None)) is not None:
            for pool in lane.pools:
                if job in pool.retrying:
                    pool.retrying.remove(job)
                    pool.held_count -= 1
                    self._changed[pool] = None
            self._release_lane(lane)

    def withdraw(self, job: JobId) -> None:
        """Remove a waiting job from the limiter's queues, because the job's arguments are about to change.

        The arguments determine in which queue the job waits.
        """
        # A job that is waiting for a retry keeps the permits of its `in_order` limits.
        self._revoke_admission(job)
        lane = self._lane_of(job)
        if lane is not None and job in lane.jobs:
            self.size -= lane.jobs.count(job)
            lane.jobs = deque([other for other in lane.jobs if other != job])
        if lane is not None:
            self._drop_lane_if_unused(lane)

    def _revoke_admission(self, job: JobId) -> None:
        lane = self._admitted.pop(job, None)
        if lane is not None:
            for pool in lane.pools:
                pool.add_admitted(lane.work_class, -1)
                self._changed[pool] = None
            self._release_lane(lane)

    def try_acquire(self, job: JobId) -> bool:
        """Check the limits of a ready job, and return whether the job can be assigned to a worker now.

        If so, the job acquires a permit from each of its limits. Otherwise the job goes back to the front of its
        waiting queue.
        """
        lane = self._admitted.pop(job, None)
        if lane is None:
            return True  # the job has no limits
        full_pool = None
        for pool in lane.pools:
            pool.add_admitted(lane.work_class, -1)
            if full_pool is None and not pool.has_permit(job, self._now_ms):
                full_pool = pool
        if full_pool is not None:
            lane.active_count -= 1
            lane.jobs.insert(lane.rejected_count, job)  # behind the jobs that were rejected just before it
            lane.rejected_count += 1
            self._rejected_lanes.append(lane)
            self.size += 1
            self._changed.update(dict.fromkeys(lane.pools))
            if lane.blocked_on is None:
                self._wait_for(lane, full_pool, front=True)
            return False
        self._acquire(lane, job)
        return True

    def _acquire(self, lane: Lane, job: JobId) -> None:
        for pool in lane.pools:
            if job in pool.retrying:
                pool.retrying.remove(job)
            else:
                pool.held_count += 1
            if pool.interval_us:
                pool.record_start(job, self._now_ms)
                self._changed[pool] = None
        if self._retrying.pop(job, None) is not None:
            lane.active_count -= 1
        self._assigned[job] = lane

    def limiter_states_of(self, jobs: Iterable[JobId]) -> list[RateLimiterState]:
        """Return the states of the rate limits of `jobs`, so that the primary can replicate these states.

        Call this after the jobs have acquired their permits.

        Only rate limits with a long interval between job starts (`SLOW_INTERVAL_US`) are replicated.
        """
        slow = {
            candidate: None
            for job in jobs
            if job in self._assigned
            for candidate in self._assigned[job].pools
            if candidate.is_slow
        }
        return [candidate.limiter_state for candidate in slow]

    def block_until(self, job: JobId, until_ms: int) -> list[RateLimiterState]:
        """Prevent other jobs from starting before `until_ms` if they share a limit with the assigned job `job`.

        If the job has rate limits, only the rate limits are blocked. Otherwise all its limits are blocked. Return the
        new states of the blocked limits.
        """
        lane = self._assigned.get(job)
        pools = [] if lane is None else [candidate for candidate in lane.pools if candidate.interval_us] or lane.pools
        for pool in pools:
            pool.block_until(until_ms)
            self._changed[pool] = None
        return [candidate.limiter_state for candidate in pools]

    def apply_limiter_state(self, key: PoolKey, until_ms: int) -> None:
        """Record that the rate limit `key` allows no further job to start before `until_ms`.

        This restores state that comes from a journal or from another primary. The call does nothing if the limit
        already blocks jobs until that time.
        """
        pool = self._pools.get(key)
        if pool is not None and until_ms > pool.idle_at_ms:
            pool.next_start_us = 1_000 * until_ms
            self._changed[pool] = None

    # --- admission ----------------------------------------------------------------------------------------------------

    def is_idle(self, now_ms: int) -> bool:
        """Advance the limiter's clock to `now_ms`, and return whether `process_pending` has nothing to do."""
        self._now_ms = now_ms
        is_timer_due = self._timers and self._timers[0][0] <= now_ms
        return not (self._arrived or self._changed or self._adopted or is_timer_due)

    def opens_at_ms(self) -> int | None:
        """Return the time at which the limiter must next check a rate limit, or None if no timer is set."""
        return self._timers[0][0] if self._timers else None

    def process_pending(
        self,
        read_param: ReadParam,
        assigned_jobs: Callable[[], Iterable[JobId]],
        retrying_jobs: Callable[[], Iterable[JobId]],
        *,
        is_inherited: bool,
    ) -> None:
        """Move to the ready queue every waiting job that its concurrency and rate limits now allow to start.

        Args:
            read_param: Reads the value of a limit's `by` argument from a job's encoded arguments.
            assigned_jobs: Returns the jobs that might be assigned to workers. Only the first `process_pending` call
                uses this function.
            retrying_jobs: Returns the jobs that are waiting for a retry. Only the first `process_pending` call uses
                this function.
            is_inherited: Whether another primary or process served this shard before. If so, the limiter does not
                know when the last jobs started.
        """
        self._read_param = read_param
        if not self._is_initialized:
            self._is_initialized = True
            self._taken_over_at_ms = self._now_ms if is_inherited else 0
            self._adopted = list(assigned_jobs())
            for job in retrying_jobs():
                self._restore_retry_permits(job)
        for rejected_lane in self._rejected_lanes:
            rejected_lane.rejected_count = 0
        self._rejected_lanes.clear()
        adopted, self._adopted = self._adopted, []
        for job in adopted:
            lane = self._lane_of(job) if self._is_assigned(job) and job not in self._assigned else None
            if lane is not None:
                lane.active_count += 1
                self._acquire(lane, job)
        arrived, self._arrived = self._arrived, []
        for header, jobs, front in arrived:
            self._add_to_lanes(header, jobs, front)
        if self._is_out_of_order:
            self._sort_lanes()
        while self._timers and self._timers[0][0] <= self._now_ms:
            at_ms, key = heappop(self._timers)
            opened = self._pools.get(key)
            if opened is not None and opened.timer_at_ms == at_ms:  # otherwise a newer timer has replaced this one
                opened.timer_at_ms = 0
                self._changed[opened] = None
                self._drop_pool_if_unused(opened)
        while self._changed:
            pool, _ = self._changed.popitem()
            self._admit_waiting(pool)

    def _sort_lanes(self) -> None:
        self._is_out_of_order = False
        for lane in self._lanes.values():
            if _is_in_order(lane.header):
                jobs = [job for job in lane.jobs if self._is_ready(job)]
                jobs.sort(key=lambda job: (job not in self._retrying, self._ready_at_ms(job)))
                self.size -= len(lane.jobs) - len(jobs)
                lane.jobs = deque(jobs)

    def _restore_retry_permits(self, job: JobId) -> None:
        lane = self._lane_of(job)
        pools = [] if lane is None else [candidate for candidate in lane.pools if candidate.limit.in_order]
        if lane is None:
            return
        if not pools:
            self._drop_lane_if_unused(lane)
            return
        lane.active_count += 1
        self._retrying[job] = lane
        for pool in pools:
            pool.held_count += 1
            pool.retrying.add(job)

    def _add_to_lanes(self, header: Header, jobs: list[JobId], front: bool) -> None:
        common_lane = None if any(limit.by for limit in header.limits) else self._get_lane(header, b"")
        for job in jobs:
            found = None if common_lane is not None else self._lookup(job)
            if (common_lane is None and found is None) or not self._is_ready(job) or job in self._admitted:
                continue
            lane = common_lane or self._get_lane(header, found[1] if found is not None else b"")
            goes_first = front or job in self._retrying
            if goes_first:
                lane.jobs.appendleft(job)
            else:
                lane.jobs.append(job)
            self.size += 1
            if lane.blocked_on is None:
                self._wait_for(lane, lane.pools[0], front=goes_first)
            elif goes_first:  # the job already had its turn, so it has waited longer than the other lanes
                self._move_to_front(lane)
            self._changed[lane.blocked_on or lane.pools[0]] = None
        if common_lane is not None:
            self._drop_lane_if_unused(common_lane)  # the lane is unused if none of the jobs is still ready

    def _admit_waiting(self, pool: PermitPool) -> None:
        """Move waiting jobs to the ready queue until the limit that `pool` enforces has no free permits.

        If several queues of jobs wait for this limit, the queues take turns.
        """
        for kind, lanes in list(pool.waiting.items()):
            while lanes:
                lane = lanes[0]
                job = self._next_job(lane)
                if job is None:
                    lanes.popleft()
                    lane.blocked_on = None
                    self._drop_lane_if_unused(lane)
                    continue
                if not self._can_admit(pool, kind, job):
                    self._set_open_timer(pool)
                    break
                if len(lane.pools) > 1:
                    full_pool = next(
                        (candidate for candidate in lane.pools if not self._can_admit(candidate, kind, job)), None
                    )
                    if full_pool is not None:
                        lanes.popleft()
                        self._wait_for(lane, full_pool)
                        continue
                self._admit(lane, job)
                if not lane.jobs:
                    lanes.popleft()
                    lane.blocked_on = None
                elif len(lanes) > 1:
                    lanes.rotate(-1)
            if not lanes:
                del pool.waiting[kind]

    def _admit(self, lane: Lane, job: JobId) -> None:
        """Move `job` to the ready queue. The job must be the first in the waiting queue `lane`."""
        lane.jobs.popleft()
        self.size -= 1
        lane.active_count += 1
        self._admitted[job] = lane
        for pool in lane.pools:
            pool.add_admitted(lane.work_class, 1)
        found = self._lookup(job) if _is_in_order(lane.header) else None
        self._push(lane.header if found is None else found[0], job)

    def _can_admit(self, pool: PermitPool, kind: WorkClass, job: JobId) -> bool:
        # Admission reserves no permit. Otherwise a job that no worker can run would block other tasks that share its
        # limit. So each combination of task and priority admits as many jobs as if it were alone, and `try_acquire`
        # decides which jobs get the permits.
        return pool.has_permit(job, self._now_ms, pool.admitted.get(kind, 0))

    def _set_open_timer(self, pool: PermitPool) -> None:
        """If the rate limit of `pool` blocks jobs now, set a timer for the moment when the next job can start."""
        if not pool.next_start_us:
            return  # the pool is not limited by time
        opens_at_ms = pool.opens_at_ms(self._now_ms)
        if opens_at_ms > self._now_ms and not 0 < pool.timer_at_ms <= opens_at_ms:
            self._set_timer(pool, opens_at_ms)

    def _set_timer(self, pool: PermitPool, at_ms: int) -> None:
        pool.timer_at_ms = at_ms
        heappush(self._timers, (at_ms, pool.key))

    def _next_job(self, lane: Lane) -> JobId | None:
        """Return the first job in the queue `lane` that is still ready, or None.

        Earlier jobs that are no longer ready are removed from the queue.
        """
        jobs = lane.jobs
        while jobs:
            job = jobs[0]
            if self._is_ready(job) and job not in self._admitted:
                return job
            jobs.popleft()
            self.size -= 1
        return None

    def _wait_for(self, lane: Lane, pool: PermitPool, *, front: bool = False) -> None:
        lane.blocked_on = pool
        self._set_open_timer(pool)
        waiting = pool.waiting.get(lane.work_class)
        if waiting is None:
            waiting = pool.waiting[lane.work_class] = deque()
        if front:
            waiting.appendleft(lane)
        else:
            waiting.append(lane)

    def _move_to_front(self, lane: Lane) -> None:
        pool = lane.blocked_on
        if pool is not None:
            pool.waiting[lane.work_class].remove(lane)
            self._wait_for(lane, pool, front=True)

    # --- lanes and permit pools ---------------------------------------------------------------------------------------

    def _lane_of(self, job: JobId) -> Lane | None:
        found = self._lookup(job)
        return None if found is None or not found[0].limits else self._get_lane(*found)

    def _get_lane(self, header: Header, params: bytes) -> Lane:
        keys = tuple(
            [(limit.name, self._partition_value(limit, params) if limit.by else b"") for limit in header.limits]
        )
        # Jobs keep their order even if different versions of the task's code enqueued them.
        work = (header.task, "") if _is_in_order(header) else header.work_key
        key = (work, header.priority), keys
        lane = self._lanes.get(key)
        if lane is None:
            pools = [self._get_pool(pool_key, limit) for pool_key, limit in zip(keys, header.limits, strict=True)]
            lane = self._lanes[key] = Lane(key, header, pools)
            for pool in pools:
                pool.lane_count += 1
        return lane

    def _partition_value(self, limit: LimitSpec, params: bytes) -> bytes:
        value = self._read_param(params, limit.by)
        value = limit.default if value is None else value
        return value if len(value) <= VALUE_MAX_BYTES else b"#" + blake2b(value, digest_size=VALUE_MAX_BYTES).digest()

    def _get_pool(self, key: tuple[str, bytes], limit: LimitSpec) -> PermitPool:
        pool = self._pools.get(key)
        if pool is None:
            pool = self._pools[key] = PermitPool(key, self._current_limits.get(limit.name, limit))
            pool.next_start_us = 1_000 * self._limiter_states.get(key, 0)
            # Fast rate limits are not replicated. After a failover, assume that the old primary had just started a job.
            if pool.interval_us and not pool.is_slow and self._taken_over_at_ms:
                pool.block_until(self._taken_over_at_ms + pool.interval_us // 1_000)
        return pool

    def _release_lane(self, lane: Lane) -> None:
        lane.active_count -= 1
        self._drop_lane_if_unused(lane)

    def _drop_lane_if_unused(self, lane: Lane) -> None:
        """Remove the waiting queue `lane` if no job uses it. Also remove the permit pools that no other queue uses."""
        if lane.active_count or lane.jobs or lane.blocked_on is not None:
            return
        del self._lanes[lane.key]
        for pool in lane.pools:
            pool.lane_count -= 1
            self._drop_pool_if_unused(pool)

    def _drop_pool_if_unused(self, pool: PermitPool) -> None:
        """Remove the permit pool of a limit if no waiting queue uses the pool.

        If the rate limit still delays jobs, keep the pool and set a timer to check again later.
        """
        if not pool.lane_count and not pool.timer_at_ms:
            idle_at_ms = pool.idle_at_ms
            if idle_at_ms <= self._now_ms:
                self._pools.pop(pool.key, None)
            else:
                self._set_timer(pool, idle_at_ms)

    def take_tasks(self, tasks: Container[str]) -> list[JobId]:
        """Remove and return all ready jobs of `tasks` from the limiter, whether or not a limit blocks them.

        The result may include jobs that are no longer ready.
        """
        taken = [job for job, lane in self._admitted.items() if lane.work_class[0][0] in tasks]
        for job in taken:
            self._revoke_admission(job)
        for lane in self._lanes.values():
            if lane.work_class[0][0] in tasks:
                taken += lane.jobs
                self.size -= len(lane.jobs)
                lane.jobs.clear()
        taken += [job for header, jobs, _ in self._arrived for job in jobs if header.task in tasks]
        self._arrived = [arrival for arrival in self._arrived if arrival[0].task not in tasks]
        return taken

    def prune(self) -> None:
        """Remove the ids of jobs that are no longer ready from the limiter's queues."""
        self.size = 0
        for lane in self._lanes.values():
            lane.jobs = deque([job for job in dict.fromkeys(lane.jobs) if self._is_ready(job)])
            self.size += len(lane.jobs)

    # --- inspection ---------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[JobId]:
        """Iterate over the jobs that wait for a permit. The result may include jobs that are no longer ready."""
        for _, jobs, _ in self._arrived:
            yield from jobs
        for lane in self._lanes.values():
            yield from lane.jobs

    def waiting_by_work(self) -> dict[WorkKey, int]:
        """Count the jobs that a limit blocks, for each task and code version. The counts can include cancelled jobs."""
        counts: dict[WorkKey, int] = {}
        for lane in self._lanes.values():
            if self._next_job(lane) is not None:
                counts[lane.work_class[0]] = counts.get(lane.work_class[0], 0) + len(lane.jobs)
        return counts

    def waiting_by_limit(self) -> dict[str, int]:
        """Count the blocked jobs for each limit name. The counts can include cancelled jobs."""
        counts: dict[str, int] = {}
        for lane in self._lanes.values():
            if lane.blocked_on is not None and self._next_job(lane) is not None:
                name = lane.blocked_on.limit.name
                counts[name] = counts.get(name, 0) + len(lane.jobs)
        return counts

    def check(self, is_assigned: Callable[[JobId], bool]) -> None:
        """Check the invariants of the limiter.

        Raises:
            Bug: Permits are miscounted, or a waiting job would never reach the ready queue.
        """
        held = dict.fromkeys(self._pools.values(), 0)
        for lane in self._assigned.values():
            for pool in lane.pools:
                held[pool] += 1
        for pool in held:
            if pool.held_count != held[pool] + len(pool.retrying):
                raise Bug(
                    f"limit {pool.key} counts {pool.held_count} permits in use, but {held[pool]} of its jobs are "
                    f"assigned and {len(pool.retrying)} are waiting for a retry"
                )
        if not all(map(is_assigned, self._assigned)):
            raise Bug("a job holds a permit of a limit although it is not assigned to a worker")
        if any(not (lane.active_count or lane.jobs or lane.blocked_on) for lane in self._lanes.values()):
            raise Bug("the limiter did not remove a job queue that no job uses")
        if any(not (pool.lane_count or pool.timer_at_ms) for pool in self._pools.values()):
            raise Bug("the limiter did not remove a permit pool that no job uses")
        for lane in self._lanes.values():
            awaited, job = lane.blocked_on, self._next_job(lane)
            if job is None or awaited in self._changed:
                continue
            # A rate limit may have opened since it admitted a job. That job is dispatched first, so the lane is not
            # stuck.
            if awaited is None or (
                lane.work_class not in awaited.admitted and self._can_admit(awaited, lane.work_class, job)
            ):
                raise Bug(f"jobs are waiting in the limiter's queue {lane.key} although no limit blocks them")
