"""Whether this worker accepts or refuses the jobs that a primary assigns to it.

A refused job goes back to its primary. The jobs from a node that is no longer their primary do not arrive here:
`failover/fencing.py` passes them to `PrimaryChanges.reject_jobs`.
"""

from dataclasses import dataclass, replace

from zhero._model.schema.definitions import name_among
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import AssignJobs, ReturnJobs
from zhero._model.schema.values import Run

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.backup import Replicas
from .assignments import Assignment, Assignments
from .capacity import Capacity
from .flow_control import SlotBudget
from .refusals import Fences, RejectedJobs
from .reports import ReportSender
from .start_gate import StartGate


@dataclass(eq=False, repr=False)
class Acceptance:
    """Starts the assigned jobs, and sends back those that this worker cannot run."""

    _member_list: MemberList
    _replicas: Replicas
    _assignments: Assignments
    _capacity: Capacity
    _rejected: RejectedJobs
    _fences: Fences
    _reports: ReportSender
    _start_gate: StartGate
    _effects: EffectBuffer

    def __post_init__(self) -> None:
        self._pending_work = self._effects.pending_work

    def accept_local(self, shard_id: ShardId, runs: list[Run]) -> None:
        """Accept and start jobs that this node has assigned to itself from one of its own shards, in one pool."""
        in_flight = self._assignments.in_flight
        flow = self._capacity.flows[runs[0].pool]
        flow.add_count(shard_id.primary, len(runs))
        if self._member_list.batch_tasks:
            flow.items.add(shard_id.primary, runs, 1)
        if flow.waiting:
            flow.local_turn_count += 1
        to_start: list[Run] = []
        if self._rejected.jobs:
            self._rejected.remove(runs)
        for run in runs:
            if run.job in in_flight or run.number:
                self._add(Assignment(shard_id, run), to_start)
            else:
                in_flight[run.job] = Assignment(shard_id, run)
                to_start.append(run)
        self._effects.start(to_start)

    def handle_assign_jobs(self, sender: Incarnation, message: AssignJobs, now_ms: int) -> None:
        """Accept jobs that another node assigns to this node.

        Jobs that this node cannot run, or has no capacity for, are sent back to the primary.
        """
        self._effects.pacing.must_flush = True  # The jobs may block the event loop.
        if self._member_list.local.full_tasks:  # before the executor returns such jobs
            self._capacity.send_full_tasks(sender)
        flow_control = self._capacity.flow_of(message.pool)
        pool = flow_control.pool
        offered_count = flow_control.offered.pop(sender, 0)
        budget = SlotBudget(self._capacity.free_capacity(pool))
        batches = [
            item if item.batching is None else replace(item, batching=item.batching.received_at(now_ms))
            for item in message.batches
        ]
        runs = [run for item in batches for run in item.runs(pool.name)]
        if self._rejected.jobs:
            self._rejected.remove(runs)
        to_start: list[Run] = []
        accepted, returned = self._accept(message, runs, budget, to_start)
        flow_control.add_count(sender, len(accepted))
        flow_control.items.add(sender, accepted, 1)
        if offered_count and message.offered_total:
            flow_control.keep_later_offers(sender, message.offered_total, min(offered_count, budget.free_count))
        self._start_gate.start(to_start, message.shard_id, message.after_index)
        if returned:
            self._rejected.add(runs, returned)
            self._pending_work.assignments = True
            window = flow_control.throttle(sender)
            self._effects.send_reliable(sender, ReturnJobs(message.shard_id, returned, window, pool.name))
        wants_slots = returned or (message.more and (flow_control.waiting or sender in flow_control.throttled))
        if wants_slots and self._capacity.accepts_jobs:
            flow_control.waiting[sender] = None

    def _accept(
        self, message: AssignJobs, runs: list[Run], budget: SlotBudget, to_start: list[Run]
    ) -> tuple[list[Run], list[JobId]]:
        """Store the runs that this worker accepts. Return those that are new here, and the refused jobs."""
        shard_id, in_flight, unacked = message.shard_id, self._assignments.in_flight, self._assignments.unacked
        if shard_id in self._fences:  # Another node is taking the shard over.
            return [], [run.job for run in runs]
        accepted: list[Run] = []
        returned: list[JobId] = []
        for run in runs:
            if self._why_cannot_run(message, run):
                returned.append(run.job)
            elif run.job in in_flight and self._adopt_running(shard_id, run):
                continue  # The attempt that is running keeps its slot.
            elif self._member_list.may_start_here(run.header) and budget.take(run):
                accepted.append(run)
                unacked.pop(run.job, None)
                self._add(Assignment(shard_id, run), to_start)
            else:
                # No slot is free, or this node is stopping. A node that may start no job has no free slot (`Capacity`).
                returned.append(run.job)
        return accepted, returned

    def _why_cannot_run(self, message: AssignJobs, run: Run) -> str | None:
        """Return why this worker refuses a job even if it has a free slot, or None."""
        if message.omits_params and not self._restore_params(message.shard_id, run):
            return "the replica with the job's arguments is gone"
        if run.job in self._assignments.queued:
            return "another attempt of the job already waits here"
        specs, header = self._member_list.local.specs, run.header
        if header.task not in specs and not name_among(specs, header.task, header.definition):
            return "this node does not define the task"
        return None

    def _restore_params(self, shard_id: ShardId, run: Run) -> bool:
        """Read a run's omitted arguments from the replica. Return False if this node has dropped that replica."""
        if not run.params and (replica := self._replicas.get(shard_id)) is not None:
            record = replica.shard.jobs.peek_record(run.job)
            run.params = b"" if record is None else record.params
        return bool(run.params)

    def _add(self, assignment: Assignment, to_start: list[Run]) -> None:
        """Store a newly assigned job, and append it to `to_start`, the list of jobs that the executor will start.

        If an earlier attempt of the job is still running here, the new attempt waits in a queue instead. This method
        does not update the job counts of flow control; the caller must do that first.
        """
        run = assignment.run
        if run.number:
            task = run.header.task
            last = self._assignments.last_occurrences
            last[task] = max(run.number, last.get(task, 0))
        if run.job in self._assignments.in_flight:
            self._assignments.queued[run.job] = assignment
            self._pending_work.assignments = True
        else:
            self._assignments.in_flight[run.job] = assignment
            to_start.append(run)

    def _adopt_running(self, shard_id: ShardId, run: Run) -> bool:
        """Try to reuse a job's running attempt for `run`, a new assignment of the same job. Return True on success.

        Reusing the attempt avoids running the job twice on this worker.
        """
        assignment = self._assignments.in_flight.get(run.job)
        old = None if assignment is None else assignment.shard_id
        # Two sides of a partition can give one id to different jobs.
        if assignment is None or old is None or assignment.run.header.call_id != run.header.call_id:
            return False
        # Reuse is allowed only if the earlier assignment came from the same shard, from this node, or from a node that
        # is no longer a member.
        if (
            old != shard_id
            and old.primary.node != self._member_list.local.incarnation.node
            and old.primary in self._member_list
        ):
            return False
        self._capacity.release(assignment)
        run.pool, run.batching = assignment.run.pool, assignment.run.batching  # The attempt keeps its slot.
        assignment.started_as_attempt = assignment.started_as_attempt or assignment.run.attempt
        assignment.shard_id, assignment.run, assignment.assigned_by = shard_id, run, None
        self._capacity.hold(assignment)
        if assignment.has_started:
            self._reports.add_start(shard_id, run.job)
            self._reports.repeat_start(run.job)
        return True
