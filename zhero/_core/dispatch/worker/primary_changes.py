"""How this worker keeps its jobs attached to the right primary when shards move, and when members die or rejoin."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import LARGE_BYTES
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import (
    ActiveAssignments,
    AssignJobs,
    AssignmentsMissing,
    CheckAssignments,
    JobsRejected,
    ShardMoved,
)
from zhero._model.schema.values import RunReport
from zhero._model.schema.waits import Blocker

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.log import LocalShards
from ...replication.readiness import Readiness
from ..shard_moves import ShardMoves
from .assignments import Assignment, Assignments
from .capacity import Capacity
from .refusals import Fences, RejectedJobs
from .reports import ReportSender
from .runs import Runs

ASSIGNMENTS_PER_MESSAGE = 500
"""The maximum number of jobs that a worker lists in one message to a new primary."""


@dataclass(eq=False, repr=False)
class PrimaryChanges:
    """Answers the questions of primaries about this worker's jobs, and redirects its reports after a move.

    Attributes:
        unreported_jobs: Returns the jobs that the executor has started or finished, but not reported yet.
    """

    _member_list: MemberList
    _readiness: Readiness
    _shards: LocalShards
    _moves: ShardMoves
    _assignments: Assignments
    _capacity: Capacity
    _rejected: RejectedJobs
    _fences: Fences
    _reports: ReportSender
    _runs: Runs
    _effects: EffectBuffer

    def __post_init__(self) -> None:
        self._pending_work = self._effects.pending_work
        self._newly_local: set[ShardId] = set()  # shards that just became local and may have unacknowledged reports
        self.unreported_jobs: Callable[[], Collection[JobId]] = tuple

    @property
    def has_local_reports(self) -> bool:
        """Whether `take_local_reports` has to be called."""
        return bool(self._newly_local)

    def handle_check(self, sender: Incarnation, message: CheckAssignments) -> None:
        """Reply to a primary that asks whether this worker still has certain jobs.

        The results of finished jobs are sent again, and the jobs that this worker does not have are listed as missing.
        """
        missing: list[JobId] = []
        for job in message.jobs:
            unacked = self._assignments.unacked.get(job)
            if unacked is not None and unacked.shard_id == message.shard_id and unacked.report is not None:
                self._reports.repeat_result(unacked)  # the first report was lost
            elif not (self._assignments.holds(job, message.shard_id) or self.reclaim(job, message.shard_id)):
                missing.append(job)
        if returned := self._rejected.take_for_check(missing):
            self._reports.return_jobs(sender, message.shard_id, returned, check_index=message.check_index)
            missing = [job for job in missing if job not in returned]
        if missing:
            self._effects.send_reliable(sender, AssignmentsMissing(message.shard_id, missing, message.check_index))

    def answer_recovery_query(self, to: Incarnation, shard_id: ShardId, reply: ActiveAssignments) -> None:
        """Send `reply`, with this worker's jobs from a shard, to the member `to`, which is taking over that shard.

        Afterwards, this worker rejects new jobs from the shard's old primary.
        """
        assignments = self._assignments.list_for_shard(shard_id)
        self._fences.add(shard_id, to)
        sizes = [
            len(item.run.params) + len(item.run.checkpoint) + len(item.report.outcome.result if item.report else b"")
            for item in assignments
        ]
        count = max(1, min(ASSIGNMENTS_PER_MESSAGE, LARGE_BYTES // max([1, *sizes])))
        for first in range(0, max(1, len(assignments)), count):
            part = assignments[first : first + count]
            size = 100 + sum(
                200 + len(assignment.run.params) + len(assignment.run.checkpoint) + assignment.run.header.carried_bytes
                for assignment in part
            )
            more = first + count < len(assignments)
            message = replace(reply, assignments=part, more=more)
            if more:
                message.final_report, message.transferred = None, []
            size += 35 * len(message.transferred) + (0 if message.final_report is None else message.final_report.size)
            self._effects.send_reliable(to, message, size)

    def reject_jobs(self, sender: Incarnation, message: AssignJobs) -> None:
        """Drop the jobs that the former primary of a shard has assigned. The new primary learns that by asking."""
        runs = message.runs
        self._rejected.remove(runs)
        self._rejected.add(runs, [run.job for run in runs])
        self._request_check(self._moves.resolve(message.shard_id))
        flow_control = self._capacity.flow_of(message.pool)
        flow_control.offered.pop(sender, None)
        if self._capacity.accepts_jobs:
            flow_control.waiting[sender] = None
        self._pending_work.assignments = True

    def _request_check(self, shard_id: ShardId) -> None:
        """Ask the new primary of a shard to check the jobs that this worker has refused most recently."""
        # Returning them directly would be unsafe: that primary may be assigning them to this worker again.
        primary = self._member_list.get(shard_id.primary)
        if self._rejected.jobs and primary and primary is not self._member_list.local:
            jobs = list(self._rejected.jobs)[-ASSIGNMENTS_PER_MESSAGE:]
            self._effects.send_reliable(shard_id.primary, JobsRejected(shard_id, jobs), 60 + 20 * len(jobs))

    def unfence(self, shard_id: ShardId, requester: Incarnation) -> None:
        """Accept jobs from a shard again, because `requester` has cancelled its takeover of the shard."""
        self._fences.remove(shard_id, requester)
        if requester == shard_id.primary:  # the primary ignored reports while it was unsure of its role
            self._reports.drop_results(shard_id)
            self._reports.repeat_starts(shard_id)
            for assignment in self._assignments.unacked.values():
                if assignment.shard_id == shard_id:
                    self._reports.repeat_result(assignment)

    def resume_shard(self, shard_id: ShardId) -> None:
        """Record that one of this node's shards is active again after it was suspended.

        Jobs of the shard may have finished during the suspension. The next call of `take_local_reports` returns their
        results.
        """
        self._newly_local.add(shard_id)
        self._reports.repeat_starts(shard_id)

    def handle_shard_moved(self, message: ShardMoved) -> None:
        """Handle a message that a shard has moved to a new primary.

        From now on, this worker reports the shard's jobs to the new primary. Results that the old primary did not
        acknowledge are sent to the new primary.
        """
        source = message.shard_id
        destination = self._moves.record(source, message.into, is_partial=message.more)
        # After an outdated `ShardMoved`, some jobs may name an earlier shard that has been merged into `source`.
        held = dict.fromkeys(assignment.shard_id for table in self._assignments.tables for assignment in table.values())
        earlier = [item for item in held if item and item != destination and self._moves.resolve(item) == destination]
        for shard_id in dict.fromkeys([source, *earlier]):
            self._redirect(shard_id, destination)
        self._request_check(destination)

    def _redirect(self, source: ShardId, destination: ShardId) -> None:
        self._reports.repeat_starts(source)
        self._reports.drop_shard(source)
        if destination.primary == self._member_list.local.incarnation:
            self._newly_local.add(destination)
        for table in self._assignments.tables:
            for assignment in table.values():
                if assignment.shard_id == source:
                    self._move(assignment, destination, has_finished=table is self._assignments.unacked)

    def _move(self, assignment: Assignment, destination: ShardId, *, has_finished: bool) -> None:
        if not has_finished:
            self._capacity.release(assignment)
        assignment.assigned_by = assignment.assigned_by or assignment.shard_id
        assignment.shard_id = destination
        if not has_finished:
            self._capacity.hold(assignment)
        assignment.is_orphaned = has_finished and destination.primary not in self._member_list
        if has_finished and destination.primary != self._member_list.local.incarnation:
            self._reports.repeat_result(assignment)

    def reclaim(self, job: JobId, shard_id: ShardId) -> bool:
        """Give a job to the shard that is missing it, if this worker followed a move to a primary that has died since.

        That happens if a successor dies before it has replicated its takeover: another backup then takes over the
        original shard again. Return whether the job now belongs to `shard_id`.
        """
        assignment = self._assignments.in_flight.get(job) or self._assignments.unacked.get(job)
        if assignment is None or assignment.shard_id is None or assignment.assigned_by is None:
            return False
        if assignment.shard_id.primary in self._member_list or self._moves.resolve(assignment.assigned_by) != shard_id:
            return False
        self._move(assignment, shard_id, has_finished=job not in self._assignments.in_flight)
        if shard_id.primary == self._member_list.local.incarnation:
            self._newly_local.add(shard_id)
        self._reports.repeat_starts(shard_id)
        self._pending_work.assignments = self._pending_work.cluster = True
        return True

    def take_local_reports(self) -> dict[ShardId, list[RunReport]]:
        """Return this worker's unacknowledged job results for the shards whose primary has just become this node."""
        # Skip any shard that this node is already handing off again. Its results are kept for the next primary.
        shard_ids, self._newly_local = (
            {shard_id for shard_id in self._newly_local if self._shards.get_active(shard_id) is not None},
            set(),
        )
        reports: dict[ShardId, list[RunReport]] = {}
        if not shard_ids:
            return reports
        for assignment in self._assignments.unacked.values():
            if assignment.shard_id is not None and assignment.shard_id in shard_ids and assignment.report is not None:
                reports.setdefault(assignment.shard_id, []).append(assignment.report)
        return reports

    def forget_primary(self, primary: Incarnation, new: Incarnation | None) -> None:
        """Clean up this worker's state after the member `primary` has died, left or rejoined.

        Jobs that the member assigned to this worker keep running, and their results go to the next primary.

        Args:
            new: The member's new incarnation if it has rejoined, and otherwise None.
        """
        if new is None:
            for assignment in (*self._assignments.in_flight.values(), *self._assignments.unacked.values()):
                assignment.is_orphaned = assignment.is_orphaned or (
                    assignment.shard_id is not None and assignment.shard_id.primary == primary
                )
        for flow in self._capacity.flows.values():
            flow.forget(primary)
        self._fences.forget_requester(primary)

    def reset_after_rejoin(self, old: Incarnation) -> None:
        """Resynchronize this worker's jobs with their primaries, after this node has rejoined the cluster.

        Running jobs are reported as started again, and the results of finished jobs are sent again. Jobs that have not
        started are dropped.
        """
        self._reports.drop_all()
        self._fences.clear()  # A node that is taking over a shard will not send the outcome to the new incarnation.
        for shard_id, jobs in self._drop_unstarted(old).items():
            self._effects.send_reliable(shard_id.primary, AssignmentsMissing(shard_id, jobs), 60 + 20 * len(jobs))
        for assignment in self._assignments.unacked.values():
            if assignment.shard_id is not None and assignment.shard_id.primary.node != old.node:
                self._reports.repeat_result(assignment)
        self._rejected.jobs.clear()
        self._capacity.reset_after_rejoin()

    def _drop_unstarted(self, old: Incarnation) -> dict[ShardId, list[JobId]]:
        """Drop the jobs that must not start after a rejoin, and return those of other nodes by shard.

        Some primaries may have declared this node dead and assigned its jobs to other workers. A running job continues
        unless its primary replies `RunsObsolete`, or unless this node has declared its primary dead.
        """
        dropped: dict[ShardId, list[JobId]] = {}
        unreported, has_stalled = self.unreported_jobs(), Blocker.STALL in self._readiness
        for job, assignment in self._assignments.in_flight.items():
            if (shard_id := assignment.shard_id) is None:
                continue
            is_running = assignment.has_started or job in unreported
            if shard_id.primary.node == old.node:
                # A backup may have taken this node's shard over. The next check of the shard misses the job.
                if has_stalled and not is_running:
                    self._runs.abandon(assignment)
            elif assignment.is_orphaned or not is_running:
                dropped.setdefault(shard_id, []).append(job)
                self._runs.abandon(assignment)
            elif assignment.has_started:  # Otherwise the executor's report follows.
                self._reports.add_start(shard_id, job)
        for job, assignment in list(self._assignments.queued.items()):
            if assignment.shard_id is not None and assignment.shard_id.primary.node != old.node:
                dropped.setdefault(assignment.shard_id, []).append(job)
                del self._assignments.queued[job]
                self._capacity.release(assignment)
        return dropped
