"""Concurrency limits that apply to each host or to each node separately (`Limit(per=...)`).

Whether such a limit allows a job to start depends on the worker, so the limiter cannot decide it in advance. The
limiter admits these jobs to the ready queues, and the dispatcher passes over each worker whose host or node is full.
Permits are counted from the assigned jobs, as for all other limits.
"""

from collections import Counter

from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import WorkKey

from ...membership.member_list import MemberList, SlotPool
from ...replication.log import LocalShards
from ...shard.queue import JobQueue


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
