"""The parts of this node's worker, and the order in which they work."""

from collections.abc import Callable

from zhero._system.errors import Bug

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList, SlotPool
from ...replication.backup import Replicas
from ...replication.log import LocalShards
from ...replication.readiness import Readiness
from ..shard_moves import ShardMoves
from .acceptance import Acceptance
from .assignments import Assignments
from .capacity import Capacity
from .primary_changes import PrimaryChanges
from .refusals import Fences, RejectedJobs
from .reports import ReportSender
from .runs import Runs
from .start_gate import StartGate


class LocalWorker:
    """This node in its role as a worker. The package's docstring describes the parts."""

    def __init__(
        self,
        member_list: MemberList,
        readiness: Readiness,
        shards: LocalShards,
        replicas: Replicas,
        moves: ShardMoves,
        effects: EffectBuffer,
    ) -> None:
        self._pending_work = effects.pending_work
        assignments = self.assignments = Assignments(member_list)
        capacity = self.capacity = Capacity(member_list, readiness, assignments, effects)
        rejected = self.rejected = RejectedJobs()
        fences = self.fences = Fences(member_list)
        reports = self.reports = ReportSender(member_list, assignments, capacity, effects)
        start_gate = self.start_gate = StartGate(effects, readiness, replicas.is_acked)
        self.acceptance = Acceptance(
            member_list, replicas, assignments, capacity, rejected, fences, reports, start_gate, effects
        )
        runs = self.runs = Runs(
            member_list, readiness, shards, assignments, capacity, rejected, fences, reports, start_gate, effects
        )
        self.primary_changes = PrimaryChanges(
            member_list, readiness, shards, moves, assignments, capacity, rejected, fences, reports, runs, effects
        )

    def process_pending(self, has_local_work: Callable[[SlotPool], bool]) -> None:
        """Send job results to the primaries, start queued jobs, and offer free worker slots to waiting primaries.

        Args:
            has_local_work: Returns whether jobs in this node's own shards are also waiting for a slot of a pool.
        """
        self.reports.send()  # Reports go first, or the window in a report would overwrite the offer.
        if self.assignments.queued:
            self.runs.start_queued()
        self._pending_work.assignments = self.capacity.offer_slots(has_local_work) or bool(self.assignments.queued)

    def check(self) -> None:
        """Check the invariants of the worker.

        Raises:
            Bug: Assigned jobs are miscounted, or there is pending work that the engine would never process.
        """
        pending = {
            "reports": self.reports.has_unsent or self.primary_changes.has_local_reports,
            "queued jobs": bool(self.assignments.queued),
            "waiting primaries": any(flow.waiting or flow.throttled for flow in self.capacity.flows.values()),
        }
        if any(pending.values()) and not (self._pending_work.assignments or self._pending_work.cluster):
            raise Bug(f"the worker has pending work, but `pending_work.assignments` is not set: {pending}")
        self.capacity.check()
