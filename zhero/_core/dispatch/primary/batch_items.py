"""Where the jobs of batch tasks go (see `_model/schema/batching.py`). The worker's executor forms the calls.

Load balancing alone would give each worker a few items, and no call would be full. Two rules prevent that:

- The worker whose turn it is gets enough items for a full call in each slot.
- Items that do not fill a call go to the task's *collector*. That is the first worker with a free slot in an order
  which depends only on the task, so all primaries choose the same one.
"""

from collections import Counter
from collections.abc import Callable

from zhero._model.rules.policies import work_of
from zhero._model.schema.batching import slots_for
from zhero._model.schema.ids import JobId, NodeId, rendezvous_rank
from zhero._model.schema.values import WorkKey

from ...membership.member_list import Member, MemberList, SlotPool
from ...replication.log import LocalShards
from ...shard.crashes import runs_alone
from ...shard.shard import Shard

HELD_MAX_COUNT = 10_000
"""How many items of one task a primary assigns to a worker at once, unless its slots need more.

A worker that prefetches has capacity for a thousand jobs, and must not get a full call for each of them.
"""


class BatchItems:
    """Chooses the workers for the items of batch tasks, and counts the slots that the assigned items use.

    Args:
        free_pool: Returns a slot pool of a member that can start a job of the given kind now, or None.
    """

    def __init__(
        self, member_list: MemberList, shards: LocalShards, free_pool: Callable[[Member, WorkKey], SlotPool | None]
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._free_pool = free_pool

    def place(self, shard: Shard, pool: SlotPool, jobs: list[JobId]) -> list[tuple[SlotPool, list[JobId]]]:
        """Decide where the jobs go that were taken for the slots of `pool`, and take further items to fill the calls.

        The caller must assign all returned jobs immediately.
        """
        member, others = self._member_list.members[pool.incarnation], list[JobId]()
        items: dict[WorkKey, list[JobId]] = {}
        for job in jobs:
            header = shard.jobs.header_of(job)
            # A limit per host or per node has been checked only for this job, and only on this worker.
            if (
                _size_on(member, header.task)
                and header.task not in shard.queue.host_limits
                and not _is_alone(shard, job)
            ):
                items.setdefault(work_of(header, shard.queue.policies), []).append(job)
            else:
                others.append(job)
        placed = [(pool, others)]
        for work, taken in items.items():
            size = _size_on(member, work[0])
            wanted_count = min(len(taken) * size, max(size, self._room(member, pool, work[0])))
            taken += shard.queue.take_more(wanted_count - len(taken), pool.incarnation, work, pool.name, taken)
            full_count = len(taken) - len(taken) % size
            placed.append((pool, taken[:full_count]))
            if rest := taken[full_count:]:
                placed.append((self._collector(work) or pool, rest))
        return [(worker, assigned) for worker, assigned in placed if assigned]

    def _collector(self, work: WorkKey) -> SlotPool | None:
        task = NodeId(work[0].encode(errors="replace"))
        members = [member for member in self._member_list if work in member.eligible_work and _size_on(member, work[0])]
        members.sort(key=lambda member: (member.is_slow, rendezvous_rank(task, member.incarnation.node)))
        pools = ((member, self._free_pool(member, work)) for member in members)
        # Calls that wait for a rate use no slot, so a free slot alone would let the collector take every item.
        return next((pool for member, pool in pools if pool and self._room(member, pool, work[0]) > 0), None)

    def without_full(self, pool: SlotPool, runnable: set[WorkKey]) -> set[WorkKey]:
        """Return `runnable` without the batch tasks of which the pool's member holds as many items as it may."""
        member, tasks = self._member_list.members[pool.incarnation], self._member_list.batch_tasks
        full = {task for task in tasks if _size_on(member, task) and self._room(member, pool, task) <= 0}
        return {work for work in runnable if work[0] not in full} if full else runnable

    def _room(self, member: Member, pool: SlotPool, task: str) -> int:
        spec, held_count = member.specs[task], self._held_count(member, task)
        if spec.batch_waiting_count:
            return pool.slots * spec.batch_size + spec.batch_waiting_count - held_count
        return max(HELD_MAX_COUNT, 2 * pool.slots * spec.batch_size) - held_count

    def _held_count(self, member: Member, task: str) -> int:
        return sum([log.shard.jobs.assigned_by_task.get((member.incarnation, task), 0) for log in self._shards.logs])

    def shared_count(self, member: Member, jobs_in_pool: list[JobId] | None = None) -> int:
        """Return by how much the jobs that are assigned to a member exceed the slots that they use.

        Args:
            jobs_in_pool: The jobs to consider, if the member has several pools.
        """
        if jobs_in_pool is None:
            counts = Counter({task: self._held_count(member, task) for task in self._member_list.batch_tasks})
        else:
            counts = Counter(
                task for log in self._shards.logs for task in log.shard.jobs.tasks_of_assigned(jobs_in_pool)
            )
        sizes = {task: _size_on(member, task) for task in counts}
        return sum([count - slots_for(count, sizes[task]) for task, count in counts.items() if sizes[task]])


def _size_on(member: Member, task: str) -> int:
    """Return the number of items in a full call of a task on `member`, or 0 if it is no batch task there."""
    spec = member.specs.get(task)
    return 0 if spec is None else spec.batch_size


def _is_alone(shard: Shard, job: JobId) -> bool:
    record = shard.jobs.stored_records.get(job)
    return record is not None and runs_alone(record)
