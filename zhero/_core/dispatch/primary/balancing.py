"""Load balancing between workers, by stride scheduling.

Each worker has a *virtual time*. An assignment advances it by `STRIDE / slots`, and the worker with the lowest virtual
time is next. Jobs are therefore shared in proportion to slots, whatever the order in which results return. A worker
without free capacity is passed over, but does not lose its place in the order. Each primary breaks ties in a different
order, so primaries with few jobs do not all choose the same worker.

A node completes local jobs faster than remote ones, so it would run almost all of a burst of short jobs itself. To
prevent this, no worker may get more than `LEAD_MAX_COUNT` jobs per slot ahead of another worker that responds quickly.
The dispatcher does not wait for a worker that stays busy for longer than `RESPONSIVE_MS`.

Each slot pool of a member counts as a worker, and waits only for the pools of the same queue.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from zhero._model.schema.ids import JobId, NodeId, rendezvous_rank
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import WorkKey
from zhero._system.lazy_dataclass import dataclass

from ...membership.member_list import Member, SlotPool, WorkerKey
from ...replication.log import LocalShards

STRIDE = 1_000_000
"""The cost of one job in load balancing, which uses the stride scheduling algorithm.

Each assigned job adds `STRIDE / slots` to the worker's `virtual_time`. The worker with the lowest `virtual_time` gets
the next job.
"""
RESPONSIVE_MS = 50
"""How long the dispatcher waits for a busy worker, so that the worker gets its fair share of jobs.

The time counts from the worker's last assignment or reply.
"""
LEAD_MAX_COUNT = 4


@dataclass(slots=True)
class WorkerState:
    """The primary's view of one worker.

    Attributes:
        virtual_time: The work assigned so far, relative to the worker's slots. The lowest value is served next.
        tie_rank: The worker's position among those with the same `virtual_time`. The lowest value is served next.
        window: How many jobs the worker accepts from this primary at once, or None for as many as it has slots.
        is_notified: Whether `WorkAvailable` was sent to the worker since the worker last updated `window`.
        has_offered: Whether the worker has offered slots and is waiting for a reply.
        offered_total: The `WindowUpdate.offered_total` of the worker's last offer, which assignments repeat.
        responsive_until_ms: The time until which the dispatcher waits for this worker to take its share of jobs.
        reverses_shards: Whether the worker's next jobs come from the delayed shard first, and not from the own shard.
        is_slow: Whether the worker is slow. It then gets only the jobs for which no other worker has capacity.
    """

    virtual_time: int
    tie_rank: bytes
    window: int | None = None
    is_notified: bool = False
    has_offered: bool = False
    offered_total: int = 0
    responsive_until_ms: int = 0
    reverses_shards: bool = False
    is_slow: bool = False


class WorkerStates(dict[WorkerKey, WorkerState]):
    """The load balancing state of each worker.

    Looking up an unknown worker adds it, with the same `virtual_time` as the least loaded worker.
    """

    def __init__(self, primary: NodeId) -> None:
        super().__init__()
        self._primary = primary

    def __missing__(self, worker: WorkerKey) -> WorkerState:
        virtual_time = min((other.virtual_time for other in self.values()), default=0)
        state = self[worker] = WorkerState(virtual_time, rendezvous_rank(self._primary, worker[0].node))
        return state

    def next_worker(self, candidates: Iterable[WorkerKey]) -> WorkerKey:
        """Return the candidate that has received the fewest jobs per slot. `candidates` must not be empty."""
        first, *others = candidates
        for worker in others:
            state, best = self[worker], self[first]
            if (state.is_slow, state.virtual_time, state.tie_rank) < (best.is_slow, best.virtual_time, best.tie_rank):
                first = worker
        return first

    def lagging_workers(self, worker: WorkerKey, with_capacity: Container[WorkerKey], now_ms: int) -> list[WorkerKey]:
        """Return the busy workers that have received far fewer jobs per slot than `worker`.

        Only workers that were active within the last `RESPONSIVE_MS` are returned, because they will probably be free
        soon.
        """
        threshold = self[worker].virtual_time - LEAD_MAX_COUNT * STRIDE
        behind: list[WorkerKey] = []
        for other, state in self.items():
            is_behind = state.virtual_time < threshold and other[1] == worker[1]
            if is_behind and state.responsive_until_ms > now_ms and other not in with_capacity:
                behind.append(other)
        return behind

    def limit_lag(self) -> None:
        """Limit how far a worker's count of assigned jobs (`virtual_time`) can fall behind those of the other workers.

        Load balancing prefers the worker with the lowest count. Without the limit, a worker that was busy for a long
        time would afterwards receive all new jobs until it had caught up.
        """
        states, maximum = self.values(), 0
        for state in states:
            if state.virtual_time > maximum:
                maximum = state.virtual_time
        threshold = maximum - 2 * LEAD_MAX_COUNT * STRIDE
        for state in states:
            if state.virtual_time < threshold:
                state.virtual_time = threshold


def needs_fork_server(member: Member, pool: str, wanted: set[WorkKey]) -> bool:
    """Return whether each of the wanted jobs that a pool can run would make its member start a fork server."""
    if not member.is_cold:
        return False
    for work in wanted & member.pools[pool].eligible_work:
        if (spec := member.spec_for(work)) is None or not spec.in_child:
            return False
    return True


class PoolUsage:
    """The pools of the jobs that this node has assigned to workers with several pools.

    A shard records the worker of an assigned job, but not the pool. For a worker with several pools, the dispatcher
    therefore notes the pool of each job here. A job that an earlier primary has assigned counts for the pool of its
    queue.
    """

    def __init__(self, shards: LocalShards) -> None:
        self._shards = shards
        self._pool_by_job: dict[Incarnation, dict[JobId, str]] = {}

    def add(self, pool: SlotPool, jobs: list[JobId]) -> None:
        """Record that `jobs` have just been assigned to `pool`."""
        worker, shards = pool.incarnation, [log.shard for log in self._shards.logs]
        known = self._pool_by_job.setdefault(worker, {})
        known.update(dict.fromkeys(jobs, pool.name))
        # `jobs_in` also drops the finished jobs, but the dispatcher calls it only for a busy, remote worker.
        if len(known) > 2 * sum([shard.jobs.assigned_counts.get(worker, 0) for shard in shards]):
            self._pool_by_job[worker] = {
                job: known[job] for shard in shards for job in shard.jobs.assigned_to(worker, known)
            }

    def forget_member(self, incarnation: Incarnation) -> None:
        self._pool_by_job.pop(incarnation, None)

    def jobs_in(self, member: Member, pool: str) -> list[JobId]:
        """Return the assigned jobs in one pool of `member`."""
        worker, known = member.incarnation, self._pool_by_job.get(member.incarnation, {})
        current: dict[JobId, str] = {}
        for log in self._shards.logs:
            shard = log.shard
            if worker not in shard.jobs.assigned_counts:
                continue
            jobs = shard.jobs.assigned_to(worker, known)
            if len(jobs) < shard.jobs.assigned_counts[worker]:
                jobs = shard.jobs.assigned_to(worker, shard.jobs.recorded_jobs())
            for job in jobs:
                current[job] = known[job] if job in known else member.pool_for(shard.queue.queue_of(job)).name
        self._pool_by_job[worker] = current
        return [job for job, name in current.items() if name == pool]
