"""The jobs that this node runs as a worker. The primary of such a job can be this node or another member.

An *assignment* is a job that a primary has given to a worker. An assignment never times out: it lasts until the job
stops running. The worker then sends the result to the primary in a *report*. The worker keeps the report until the
primary acknowledges that the result is committed. If the job's shard moves to a new primary, the worker reports to the
new primary instead.

The number of assignments is bounded by the capacity of the executor.
"""

from __future__ import annotations

from collections.abc import Sequence

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import ActiveAssignment, ReportsAcked
from zhero._model.schema.values import ProgressReport, Run, RunReport
from zhero._system.lazy_dataclass import dataclass

from ...membership.member_list import MemberList

UNACKED_MAX_COUNT = 100_000
"""The limit on job results that a worker keeps while it waits for their acknowledgement.

Above this limit, the worker drops the results that belong to primaries that have died or left.
"""


@dataclass(slots=True)
class Assignment:
    """A job that is assigned to this node.

    Attributes:
        shard_id: The shard of the job, or None if no primary needs the job's result any more.
        started_at_ms: When the executor started the job, or None if it has not.
        progress: The progress that the job has reported last, or None.
        report: The result of the finished job. It is kept until the primary acknowledges it.
        started_as_attempt: The attempt number with which the executor started the job. This field is 0 unless the job
            was assigned again, with a new attempt number, while it was running.
        is_orphaned: Whether this node has declared the job's primary dead, and the job has no new primary yet.
        is_unstoppable: Whether the executor is unable to interrupt the job.
        assigned_by: The shard that assigned the job, if the job has moved to another shard since.
    """

    shard_id: ShardId | None
    run: Run
    started_at_ms: int | None = None
    report: RunReport | None = None
    started_as_attempt: int = 0
    is_orphaned: bool = False
    is_unstoppable: bool = False
    progress: ProgressReport | None = None
    assigned_by: ShardId | None = None

    @property
    def has_started(self) -> bool:
        return self.started_at_ms is not None


class Assignments:
    """The table of the jobs that are assigned to this node.

    Attributes:
        in_flight: The jobs that the executor has.
        queued: The jobs that wait for an earlier run of the same job to end.
        unacked: The finished jobs whose results no primary has acknowledged yet.
        last_occurrences: For each periodic task, the highest occurrence number that was ever assigned to this node.
    """

    def __init__(self, member_list: MemberList) -> None:
        self._member_list = member_list
        self.in_flight: dict[JobId, Assignment] = {}
        self.queued: dict[JobId, Assignment] = {}
        self.unacked: dict[JobId, Assignment] = {}
        self.tables = (self.in_flight, self.queued, self.unacked)
        self.last_occurrences: dict[str, int] = {}

    @property
    def in_flight_count(self) -> int:
        return len(self.in_flight) + len(self.queued)

    def shard_of(self, job: JobId) -> ShardId | None:
        """Return the shard of a job that the executor has, or None if no primary waits for the job."""
        assignment = self.in_flight.get(job)
        return None if assignment is None else assignment.shard_id

    def holds(self, job: JobId, shard_id: ShardId) -> bool:
        """Return whether `job` is assigned to this worker by the given shard.

        A finished job counts as assigned until the primary has acknowledged the job's result.
        """
        return any(
            (assignment := table.get(job)) is not None and assignment.shard_id == shard_id for table in self.tables
        )

    def list_for_shard(self, shard_id: ShardId) -> list[ActiveAssignment]:
        """Return this worker's jobs that belong to the given shard.

        The list includes finished jobs whose results the primary has not acknowledged yet.
        """
        assignments: list[ActiveAssignment] = []
        for table in self.tables:
            for assignment in table.values():
                if assignment.shard_id == shard_id:
                    assignments.append(ActiveAssignment(assignment.run, assignment.has_started, assignment.report))
        return assignments

    @property
    def unacked_reports(self) -> list[RunReport]:
        """The results that no primary has acknowledged, newest first."""
        return [item.report for item in reversed(self.unacked.values()) if item.report is not None]

    @property
    def has_stoppable_runs(self) -> bool:
        """Whether the executor still has an unfinished job that it can interrupt."""
        return not all(assignment.is_unstoppable for assignment in self.in_flight.values())

    @property
    def has_unstoppable_runs(self) -> bool:
        return any(assignment.is_unstoppable for assignment in self.in_flight.values())

    @property
    def is_busy(self) -> bool:
        """Whether this node has an assigned job, or a job result that a live primary has not acknowledged yet."""
        return bool(self.in_flight or self.queued) or any(
            assignment.shard_id is not None and assignment.shard_id.primary in self._member_list
            for assignment in self.unacked.values()
        )

    def handle_reports_acked(self, sender: Incarnation, message: ReportsAcked, now_ms: int) -> None:
        """Drop the stored job results that the primary has confirmed as committed."""
        unacked = self.unacked
        shard_id: ShardId | None = message.shard_id
        for job in message.jobs:
            assignment = unacked.get(job)
            if assignment is not None and (assignment.shard_id is shard_id or assignment.shard_id == message.shard_id):
                shard_id = assignment.shard_id  # most assignments share this object, so the identity test succeeds
                del unacked[job]

    def forget_local_reports(self, shard_id: ShardId, reports: Sequence[RunReport]) -> None:
        """Drop the stored job results that a shard of this node has applied."""
        unacked = self.unacked
        if not unacked:
            return
        for report in reports:
            if report.job in unacked and unacked[report.job].shard_id == shard_id:
                del unacked[report.job]

    def limit_unacked(self) -> None:
        """Drop the results whose primaries have died or left, if there are too many results."""
        if len(self.unacked) > UNACKED_MAX_COUNT:
            for job, assignment in list(self.unacked.items()):
                if assignment.shard_id and assignment.shard_id.primary not in self._member_list:
                    del self.unacked[job]
