"""The primary's choice of a worker, which it makes without asking other nodes.

The workers take turns (`balancing.py`). A worker is passed over if it does not accept the task, has no free capacity,
has a blocked event loop, or has reached a limit per host or per node. Each slot pool of a member (`schema/queues.py`)
counts as a separate worker.

Each remote worker reports its *window*: the number of jobs that it accepts from this primary at once
(`flow_control.py`). The worker's free capacity is its window minus the jobs that are assigned to it. A job stays on its
primary until a worker has free capacity, so workers never need to take jobs from each other.

Jobs that run in child processes go to the workers that already have a fork server, while these have free slots.
"""

from collections import Counter

from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.limits import TASKS_MAX_COUNT
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import WindowUpdate
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import WorkKey

from ...effects.buffer import EffectBuffer
from ...membership.member_list import Member, MemberList, SlotPool, WorkerKey
from ...replication.log import LocalShards
from ...shard.queue import JobQueue
from ..worker.local_worker import LocalWorker
from .balancing import RESPONSIVE_MS, STRIDE, PoolUsage, WorkerStates, needs_fork_server
from .batch_items import BatchItems

BATCH_DIVISOR = 32
"""The divisor that determines how many jobs a worker gets at a time when several workers have free capacity.

The number of jobs is the worker's free capacity divided by this constant, but at least one.
"""
ASSIGN_MAX_COUNT = 1_000
"""The maximum number of jobs in one assignment message. The rest go in another message."""


class Workers:
    """The capacity of each worker, and its share of this primary's jobs.

    Attributes:
        uncommitted_counts: For each worker, the assignments that wait to be committed. No count is zero.
        fairness_wait_until_ms: The time until which jobs wait for a busy worker that is behind with its share.
    """

    def __init__(
        self, member_list: MemberList, shards: LocalShards, worker: LocalWorker, effects: EffectBuffer
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._worker = worker
        self._pending_work = effects.pending_work
        self.states = WorkerStates(member_list.local.incarnation.node)
        self.host_limits = HostLimits(member_list, shards)
        self.pool_usage = PoolUsage(shards)
        self.batch_items = BatchItems(member_list, shards, self.free_pool)
        self.uncommitted_counts: dict[WorkerKey, int] = {}
        self.fairness_wait_until_ms: int | None = None

    # --- updates ------------------------------------------------------------------------------------------------------

    def handle_window_update(self, sender: Incarnation, message: WindowUpdate) -> None:
        self._pending_work.dispatch = True
        if message.full_tasks is not None:
            full_tasks = dict(message.full_tasks[:TASKS_MAX_COUNT])
            self._member_list.set_full_tasks(self._member_list.members[sender], full_tasks)
            return
        worker_state = self.states[self._key_of(sender, message.pool)]
        worker_state.window, worker_state.is_notified = message.window, False
        worker_state.has_offered = message.window is not None
        worker_state.offered_total = message.offered_total or worker_state.offered_total

    def update_window(self, sender: Incarnation, pool: str, window: int | None, now_ms: int) -> None:
        """Record how many jobs a worker accepts from this primary at once.

        Workers send this number with their results.
        """
        worker_state = self.states[self._key_of(sender, pool) if pool else (sender, pool)]
        # A window is an absolute number, so a repeated update does no harm.
        worker_state.window = window
        worker_state.responsive_until_ms = now_ms + RESPONSIVE_MS

    def _key_of(self, sender: Incarnation, pool: str) -> WorkerKey:
        """Return the key of the pool that a worker has named. An unknown name does not add a worker."""
        return self._member_list.members[sender].pool_for(pool).key

    def handle_pool_full(self, sender: Incarnation, pool: str) -> None:
        """Assign no further jobs to a pool that has returned jobs, until the worker sends a new window."""
        # After a deploy has changed a task's queue, the worker may count a job in another pool than this node does.
        member = self._member_list.members[sender]
        worker_state = self.states[self._key_of(sender, pool)]
        if member.has_several_pools and worker_state.window is not None:
            worker_state.window = min(worker_state.window, self._assigned_count(member, member.pool_for(pool).name))

    def forget_member(self, incarnation: Incarnation) -> None:
        """Drop the state of a worker that is no longer a member."""
        for key in [key for key in self.states if key[0] == incarnation]:
            del self.states[key]
        self.pool_usage.forget_member(incarnation)

    # --- choosing -----------------------------------------------------------------------------------------------------

    def next_worker(self, work: WorkKey, now_ms: int) -> SlotPool | None:
        """Return the worker that is next in turn for a job, or None if no worker can take the job now."""
        if not self._member_list.others:
            local = self._member_list.local
            for pool in local.pool_list:
                if work in pool.eligible_work and self._free_capacity(local, pool) > 0:
                    return pool
            return None
        capacities = self.free_capacities({work})
        if not capacities:
            return None
        key = self.choose(capacities, {work})
        return None if self.must_wait(key, capacities, now_ms) else self._member_list.members[key[0]].pools[key[1]]

    def choose(self, capacities: dict[WorkerKey, int], wanted: set[WorkKey]) -> WorkerKey:
        """Return the worker that is next in turn, unless that would start a fork server needlessly."""
        key, members = self.states.next_worker(capacities), self._member_list.members
        if len(capacities) == 1 or not needs_fork_server(members[key[0]], key[1], wanted):
            return key
        free = [other for other in capacities if other[1] == key[1] and self._starts_at_once(members[other[0]], key[1])]
        if warm := [other for other in free if not members[other[0]].is_cold]:
            return self.states.next_worker(warm)
        # Its next heartbeat corrects this. Preferring one fixed member would stall the jobs if that member is broken.
        members[key[0]].is_cold = False
        return key

    def _starts_at_once(self, member: Member, name: str) -> bool:
        """Return whether a pool seems to have a free slot, and not only room for prefetched jobs."""
        pool = member.pools[name]
        if member is self._member_list.local:
            return not member.is_slow and self._free_capacity(member, pool) > pool.capacity - pool.slots
        return not member.is_slow and self._assigned_count(member, name) < pool.slots

    def must_wait(self, key: WorkerKey, capacities: dict[WorkerKey, int], now_ms: int) -> bool:
        """Return whether to delay new jobs for this worker, because another worker has received far fewer jobs.

        The other worker is busy now but will probably be free soon. The delay lets it get its fair share.
        """
        must_wait = False
        for other in self.states.lagging_workers(key, capacities, now_ms):
            member = self._member_list.get(other[0])
            if (
                member is not None
                and not (member.is_lagging or member.is_slow)
                and self._assigned_count(member, other[1])
            ):
                must_wait = True
                self.fairness_wait_until_ms = earliest(
                    self.fairness_wait_until_ms, self.states[other].responsive_until_ms
                )
        return must_wait

    def batch_size(self, key: WorkerKey, capacities: dict[WorkerKey, int]) -> int:
        """Return how many jobs to assign to a worker in one turn."""
        # Only a worker that prefetches, or has many slots, has enough capacity to get more than one job per turn.
        return min(
            capacities[key], ASSIGN_MAX_COUNT if len(capacities) == 1 else max(1, capacities[key] // BATCH_DIVISOR)
        )

    def charge(self, pool: SlotPool, count: int, capacities: dict[WorkerKey, int]) -> None:
        """Record that `count` jobs were assigned to `pool`.

        This increases the worker's load for load balancing, and reduces its free capacity in `capacities`.
        """
        self.states[pool.key].virtual_time += count * STRIDE // max(1, pool.slots)
        capacities[pool.key] -= count
        if capacities[pool.key] <= 0:
            del capacities[pool.key]

    # --- capacity -----------------------------------------------------------------------------------------------------

    def free_capacities(self, wanted: set[WorkKey]) -> dict[WorkerKey, int]:
        """Return how many more jobs each worker can accept.

        Only workers that have free capacity and can run at least one kind of job in `wanted` are included.
        """
        capacities: dict[WorkerKey, int] = {}
        for member in self._member_list.members.values():
            for pool in member.pool_list:
                if not wanted.isdisjoint(pool.eligible_work) and (capacity := self._free_capacity(member, pool)) > 0:
                    capacities[pool.key] = capacity
                    self.states[pool.key].is_slow = member.is_slow
        self.states.limit_lag()
        return capacities

    def _free_capacity(self, member: Member, pool: SlotPool) -> int:
        if member is self._member_list.local:
            return self._worker.capacity.local_capacity(pool) - (
                self.uncommitted_counts.get(pool.key, 0) if self.uncommitted_counts else 0
            )
        if member.is_lagging or member.is_silent or not member.slots:
            return 0
        worker_state = self.states.get(pool.key)
        window = None if worker_state is None else worker_state.window
        return (pool.slots if window is None else window) - self._assigned_count(member, pool.name)

    def free_pool(self, member: Member, work: WorkKey) -> SlotPool | None:
        """Return a pool of `member` that can start a job of this kind now, or None."""
        pools = [pool for pool in member.pool_list if self.can_run_any(pool, {work})]
        return next((pool for pool in pools if self._free_capacity(member, pool) > 0), None)

    def _assigned_count(self, member: Member, pool: str) -> int:
        """Return the number of slots of a pool for which this node's assigned jobs count."""
        count, incarnation = 0, member.incarnation
        for log in self._shards.logs:
            if incarnation in log.shard.jobs.assigned_counts:
                count += log.shard.jobs.assigned_counts[incarnation]
        jobs = self.pool_usage.jobs_in(member, pool) if count and member.has_several_pools else None
        if jobs is not None:
            count = len(jobs)
        return count - self.batch_items.shared_count(member, jobs) if count and self._member_list.batch_tasks else count

    def can_run_any(self, pool: SlotPool, waiting: set[WorkKey]) -> bool:
        runnable = self.host_limits.runnable_work(pool)
        if self._member_list.batch_tasks:
            runnable = self.batch_items.without_full(pool, runnable)
        return not waiting.isdisjoint(runnable)

    def has_worker(self, work: WorkKey) -> bool:
        self._member_list.match_workers({work})
        workers = [member for member in self._member_list if work in member.eligible_work and member.has_workers]
        return not all(member.is_full_for(work) for member in workers)


# --- host limits ------------------------------------------------------------------------------------------------------
# Concurrency limits that apply to each host or to each node separately (`Limit(per=...)`).
#
# Whether such a limit allows a job to start depends on the worker, so the limiter cannot decide it in advance. The
# limiter admits these jobs to the ready queues, and the dispatcher passes over each worker whose host or node is full.
# Permits are counted from the assigned jobs, as for all other limits.


class HostLimits:
    """Decides which jobs the limits per host and per node allow on a worker."""

    def __init__(self, member_list: MemberList, shards: LocalShards) -> None:
        self._member_list = member_list
        self._shards = shards

    def runnable_work(self, pool: SlotPool) -> set[WorkKey]:
        """Return the kinds of jobs of which `pool` may start at least one more."""
        if not self._shards.own.shard.queue.host_limits:
            return pool.eligible_work
        blocked = self.blocked_tasks(pool.incarnation)
        return {work for work in pool.eligible_work if work[0] not in blocked} if blocked else pool.eligible_work

    def blocked_tasks(self, worker: Incarnation) -> dict[str, str]:
        """Return the name of a full limit for each task that cannot start a further job on `worker`."""
        limits, host = self._shards.own.shard.queue.host_limits, self._host_of(worker)

        def is_near(limit: LimitSpec, other: Incarnation) -> bool:
            return other.node == worker.node or (limit.per == "host" and self._host_of(other) == host)

        counts: Counter[str] = Counter()
        reserved_for: dict[str, str] = {}  # limit -> task
        for log in self._shards.logs:
            queue = log.shard.queue
            for task, holder in queue.permit_holders(limits):
                for limit in limits[task]:
                    counts[limit.name] += is_near(limit, holder)
            for pool, reservation in () if queue.limiter is None else queue.limiter.reservations.by_pool.items():
                if reservation.worker is not None and is_near(pool.limit, reservation.worker):
                    reserved_for[pool.limit.name] = reservation.lane.work_class.work[0]
        return {
            task: limit.name
            for task in limits
            for limit in limits[task]
            if counts[limit.name] + (reserved_for.get(limit.name, task) != task) >= limit.running
        }

    def pass_over(self, queue: JobQueue, worker: Incarnation, blocked: set[WorkKey]) -> None:
        """Note that `worker` has a free slot for the `blocked` kinds of jobs, but no permit."""
        names = self.blocked_tasks(worker)
        for (_, work), job in queue.ready_queues.firsts().items():
            if work in blocked and queue.limiter is not None:
                queue.limiter.pass_over_on(worker, job, names[work[0]])

    def _host_of(self, incarnation: Incarnation) -> str | None:
        info = self._member_list.find_info(incarnation)
        return None if info is None else info.host
