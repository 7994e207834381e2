"""Concurrency limits that apply to each host or to each node separately (`Limit(per=...)`).

Whether such a limit allows a job to start depends on the worker, so the limiter cannot decide it in advance. The
limiter admits these jobs to the ready queues, and the dispatcher passes over each worker whose host or node is full.
Permits are counted from the assigned jobs, as for all other limits.
"""

from __future__ import annotations

from collections import Counter

from ..membership.member_list import MemberList, SlotPool
from ..replication.log import LocalShards
from ..schema.members import Incarnation
from ..schema.values import WorkKey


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
        counts: Counter[str] = Counter()
        for log in self._shards.logs:
            for task, holder in log.shard.queue.permit_holders(limits):
                for limit in limits[task]:
                    is_near = holder.node == worker.node or (limit.per == "host" and self._host_of(holder) == host)
                    counts[limit.name] += is_near
        return {task: limit.name for task in limits for limit in limits[task] if counts[limit.name] >= limit.running}

    def _host_of(self, incarnation: Incarnation) -> str | None:
        info = self._member_list.find_info(incarnation)
        return None if info is None else info.host
