"""The free slots of this worker, and their division between the primaries."""

from collections import Counter
from collections.abc import Callable

from zhero._model.rules.releases import Feature, lacking
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import WindowUpdate
from zhero._model.schema.waits import FullTasks
from zhero._system.errors import Bug

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList, SlotPool
from ...replication.readiness import Readiness
from .assignments import Assignment, Assignments
from .flow_control import FlowControl, HeldItems


class Capacity:
    """How many more jobs this worker accepts, in each slot pool.

    Attributes:
        flows: The flow control of each slot pool, by the pool's name.
        accepts_jobs: Whether this worker accepts any job. A graceful shutdown decides this anew in each step.
    """

    def __init__(
        self, member_list: MemberList, readiness: Readiness, assignments: Assignments, effects: EffectBuffer
    ) -> None:
        self._member_list = member_list
        self._readiness = readiness
        self._in_flight, self._queued = assignments.in_flight, assignments.queued
        self.flows = {name: FlowControl(pool, member_list, effects) for name, pool in member_list.local.pools.items()}
        self.accepts_jobs = True
        self._effects = effects
        self._informed: list[Incarnation] = []  # the primaries that have this node's full tasks

    def flow_of(self, pool: str) -> FlowControl:
        """Return the flow control of the slot pool that a primary has named, or of the pool that serves it."""
        return self.flows.get(pool) or self.flows[self._member_list.local.pool_for(pool).name]

    def free_capacity(self, pool: SlotPool) -> int:
        """Return the number of additional jobs that a slot pool of this node can accept now.

        Slots that this node has already offered to a primary do not count as free.
        """
        if not self.accepts_jobs or self._readiness.why_not_start:
            return 0
        flow = self.flows[pool.name]
        offered = sum(flow.offered.values()) if flow.offered else 0
        capacity = pool.capacity + flow.items.shared_count() if flow.items.counts else pool.capacity
        if not self._member_list.local.has_several_pools:
            return capacity - len(self._in_flight) - len(self._queued) - offered
        pools = [assignment.run.pool for table in (self._in_flight, self._queued) for assignment in table.values()]
        return capacity - pools.count(pool.name) - offered

    def local_capacity(self, pool: SlotPool) -> int:
        """Return the part of `free_capacity` that the jobs of this node's own shards may use."""
        return self.free_capacity(pool) - self.flows[pool.name].owes_slot

    def offer_slots(self, has_local_work: Callable[[SlotPool], bool]) -> bool:
        """Offer the free slots to the primaries that wait for one. Return whether a primary still waits.

        Args:
            has_local_work: Returns whether jobs in this node's own shards are also waiting for a slot of a pool.
        """
        is_pending = False
        for flow in self.flows.values():
            if flow.waiting or flow.throttled:
                flow.reclaim_offers()
                free_count = self.free_capacity(flow.pool)
                flow.offer_slots(free_count, free_count > 0 and has_local_work(flow.pool))
                is_pending = is_pending or bool(flow.waiting or flow.throttled)
        return is_pending

    def hold(self, assignment: Assignment) -> None:
        """Count a job against the window of its primary."""
        self._count(assignment, 1)

    def release(self, assignment: Assignment) -> None:
        """Stop counting a job against the window of its primary."""
        self._count(assignment, -1)

    def _count(self, assignment: Assignment, change: int) -> None:
        if assignment.shard_id is not None:
            flow = self.flows[assignment.run.pool]
            flow.add_count(assignment.shard_id.primary, change)
            flow.items.add(assignment.shard_id.primary, (assignment.run,), change)

    def set_full_tasks(self, full_tasks: FullTasks) -> None:
        """Replace the tasks of which this node starts no further job."""
        self._member_list.set_full_tasks(self._member_list.local, full_tasks)
        self._effects.pending_work.dispatch = True
        informed, self._informed = self._informed, []
        for primary in informed:
            self.send_full_tasks(primary)

    def send_full_tasks(self, primary: Incarnation) -> None:
        """Send the full tasks to a primary, now and at each change until there are none."""
        member, full_tasks = self._member_list.get(primary), self._member_list.local.full_tasks
        if member is None or primary in self._informed or lacking(Feature.FULL_TASKS, [member.info]):
            return
        self._effects.send_reliable(primary, WindowUpdate(None, full_tasks=[*full_tasks.items()]))
        if full_tasks:
            self._informed.append(primary)

    def reset_after_rejoin(self) -> None:
        """Forget what the primaries know of this node's former incarnation."""
        self._informed.clear()
        for flow in self.flows.values():
            flow.reset_after_rejoin()

    def refuse_jobs(self) -> None:
        """Stop accepting jobs and stop offering worker slots to primaries. Call this when the node shuts down."""
        self.accepts_jobs = False
        for flow in self.flows.values():
            flow.cancel_offers()

    def check(self) -> None:
        """Raise `Bug` if the flow control has miscounted the assigned jobs."""
        assignments = [*self._in_flight.values(), *self._queued.values()]
        for pool, flow in self.flows.items():
            counts = Counter(item.shard_id.primary for item in assignments if item.shard_id and item.run.pool == pool)
            if counts != flow.counts:
                raise Bug(f"the worker's job counts per primary are {flow.counts}, but should be {dict(counts)}")
            items = HeldItems()
            for item in assignments:
                if item.shard_id and item.run.pool == pool:
                    items.add(item.shard_id.primary, (item.run,), 1)
            if items.counts != flow.items.counts:
                raise Bug(f"the worker's item counts are {flow.items.counts}, but should be {items.counts}")
