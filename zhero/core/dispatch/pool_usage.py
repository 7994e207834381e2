"""Counts how many of this primary's jobs each slot pool of a worker has.

A shard records the worker of an assigned job, but not the pool. For a worker with several pools, the dispatcher
therefore notes the pool of each job here. A job that an earlier primary has assigned counts for the pool of its queue.
"""

from __future__ import annotations

from collections import Counter

from ..membership.member_list import Member
from ..membership.slot_pools import SlotPool
from ..replication.log import LocalShards
from ..schema.ids import JobId
from ..schema.members import Incarnation


class PoolUsage:
    """The pools of the jobs that this node has assigned to workers with several pools."""

    def __init__(self, shards: LocalShards) -> None:
        self._shards = shards
        self._pool_by_job: dict[Incarnation, dict[JobId, str]] = {}

    def add(self, pool: SlotPool, jobs: list[JobId]) -> None:
        """Record that `jobs` have just been assigned to `pool`."""
        worker, shards = pool.incarnation, [log.shard for log in self._shards.logs]
        known = self._pool_by_job.setdefault(worker, {})
        known.update(dict.fromkeys(jobs, pool.name))
        # `counts` also drops the finished jobs, but the dispatcher calls it only for a busy, remote worker.
        if len(known) > 2 * sum([shard.assigned_counts.get(worker, 0) for shard in shards]):
            self._pool_by_job[worker] = {
                job: known[job] for shard in shards for job in shard.assigned_to(worker, known)
            }

    def forget_member(self, incarnation: Incarnation) -> None:
        self._pool_by_job.pop(incarnation, None)

    def counts(self, member: Member) -> Counter[str]:
        """Return the number of assigned jobs in each pool of `member`."""
        worker, known = member.incarnation, self._pool_by_job.get(member.incarnation, {})
        current: dict[JobId, str] = {}
        for log in self._shards.logs:
            shard = log.shard
            if worker not in shard.assigned_counts:
                continue
            jobs = shard.assigned_to(worker, known)
            if len(jobs) < shard.assigned_counts[worker]:
                jobs = shard.assigned_to(worker, shard.recorded_jobs())
            for job in jobs:
                current[job] = known[job] if job in known else member.pool_for(shard.queue_of(job)).name
        self._pool_by_job[worker] = current
        return Counter(current.values())
