"""The checks that a primary's assignments agree with the runs of its workers.

A primary asks its workers whether they still have their jobs. A job can come back and be assigned to the same worker
again while that question is on its way. The worker then truthfully replies that it lacks the job, and starts it a
moment later. A reply therefore counts only for the assignment about which the primary has asked.
"""

from collections.abc import Iterator

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import CheckAssignments, JobsRejected

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ..worker.assignments import Assignments
from ..worker.local_worker import LocalWorker
from . import workers
from .assignments import AssignmentSender

CHECK_MS = 5_000
"""How often a primary checks for lost assignments, by asking its workers whether they still have their jobs."""
CHECK_DRAINING_MS = 250
"""Interval at which a primary checks for lost assignments during a graceful shutdown.

The interval is short because the shutdown waits until every assigned job is accounted for.
"""


class AssignmentChecks:
    """Sends `CheckAssignments`, and recognizes the replies that concern an earlier assignment of a job."""

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        worker: LocalWorker,
        sender: AssignmentSender,
        effects: EffectBuffer,
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._worker = worker
        self._sender = sender
        self._effects = effects
        self._check_at_ms = 0
        self._check_ms = CHECK_MS
        # the attempt of each job that was assigned at the last check
        self._checked: dict[tuple[ShardId, JobId], int] = {}
        # For each job, its attempt number and the last index of the log when the primary first asked about it.
        self._asked: dict[tuple[ShardId, JobId], tuple[int, int]] = {}

    def check_often(self, now_ms: int) -> None:
        """Check more frequently that workers still have their assigned jobs, because this node is shutting down."""
        self._check_ms = CHECK_DRAINING_MS
        self._check_at_ms = min(self._check_at_ms, now_ms + CHECK_DRAINING_MS)

    def tick(self, now_ms: int) -> list[tuple[ShardLog, list[JobId]]]:
        """Check for lost assignments: ask each worker whether it has the jobs that are recorded as assigned to it.

        An assignment is lost if a former primary logged it, but died before sending the job to the worker.

        Returns:
            For each shard, the lost jobs whose worker is this node. Other workers reply later with a message.
        """
        if now_ms < self._check_at_ms:
            return []
        self._check_at_ms = now_ms + self._check_ms
        previous, self._checked = self._checked, {}
        lost: list[tuple[ShardLog, list[JobId]]] = []
        for log in self._shards.logs:
            if log.role is not Role.SERVING or not log.shard.jobs.assigned_counts:
                continue
            overdue: dict[Incarnation, list[JobId]] = {}
            for record in log.shard.jobs.records.values():
                # Links are ordered, so a worker that lacks a job never received it. Skip unsent assignments: they would
                # look lost too, but could still be sent afterwards.
                if record.worker is not None and record.job not in self._sender.unsent:
                    self._checked[log.id, record.job] = record.attempt
                    if previous.get((log.id, record.job)) == record.attempt:
                        overdue.setdefault(record.worker, []).append(record.job)
            for incarnation, jobs in overdue.items():
                if incarnation == self._member_list.local.incarnation:
                    lost.append((log, [job for job in jobs if not self._worker.assignments.holds(job, log.id)]))
                elif incarnation in self._member_list:
                    for first in range(0, len(jobs), workers.ASSIGN_MAX_COUNT):
                        self.ask(log, incarnation, jobs[first : first + workers.ASSIGN_MAX_COUNT])
        self._asked = {key: item for key, item in self._asked.items() if key in self._checked}
        return lost

    def handle_jobs_rejected(self, sender: Incarnation, message: JobsRejected, now_ms: int) -> None:
        """Check at once those of the listed jobs that are recorded as assigned to the sender."""
        log = self._shards.get_active(message.shard_id)
        if log is None:
            return
        records = [log.shard.jobs.record(job) for job in message.jobs if job not in self._sender.unsent]
        if jobs := [record.job for record in records if record is not None and record.worker == sender]:
            self.ask(log, sender, jobs)

    def take_rejected(self) -> Iterator[tuple[ShardLog, list[JobId]]]:
        """Yield the jobs that this node has refused to run, but that its shards still list as assigned to it.

        The jobs are grouped by shard.
        """
        if not self._has_missing_assignments:
            return
        # This node, as a worker, had sent these jobs back to their former primary without starting them. The former
        # primary handed its shard to this node before that message arrived.
        local = self._member_list.local.incarnation
        for log in self._shards.logs:
            assigned = [record.job for record in log.shard.jobs.records.values() if record.worker == local]
            lost = [
                job
                for job in assigned
                if job not in self._sender.unsent and not self._worker.assignments.holds(job, log.id)
            ]
            rejected = [] if log.role is not Role.SERVING else self._worker.rejected.among(lost)
            if rejected:
                yield log, rejected

    @property
    def _has_missing_assignments(self) -> bool:
        """Whether this node's shards list more jobs as assigned to this node than the local executor has."""
        # This happens if this node refused jobs for lack of capacity, and their primary handed the shard to this node
        # before it received the refusal.
        local = self._member_list.local.incarnation
        return (
            sum([log.shard.jobs.assigned_counts.get(local, 0) for log in self._shards])
            > self._worker.assignments.in_flight_count
        )

    def deadline_ms(self) -> int | None:
        """Return the time of the next check, or None if no assignment can be lost."""
        if self._member_list.others or self._has_missing_assignments:
            for log in self._shards.logs:
                if log.shard.jobs.assigned_counts and log.role is Role.SERVING:
                    return self._check_at_ms
        return None

    def ask(self, log: ShardLog, worker: Incarnation, jobs: list[JobId]) -> None:
        """Ask a worker about jobs that are assigned to it."""
        for job in jobs:
            if not self._is_current(log, job, log.last_index):
                self._asked[log.id, job] = log.shard.jobs.record_of(job).attempt, log.last_index
        self._effects.send_reliable(worker, CheckAssignments(log.id, jobs, log.last_index), 60 + 20 * len(jobs))

    def take_current(self, log: ShardLog, jobs: list[JobId], check_index: int | None) -> list[JobId]:
        """Return those of the jobs that a worker has given up whose current assignment its message concerns."""
        current = jobs if check_index is None else [job for job in jobs if self._is_current(log, job, check_index)]
        for job in current if self._asked else ():
            self._asked.pop((log.id, job), None)
        return current

    def _is_current(self, log: ShardLog, job: JobId, check_index: int) -> bool:
        asked, record = self._asked.get((log.id, job)), log.shard.jobs.peek_record(job)
        return asked is not None and record is not None and asked[0] == record.attempt and asked[1] <= check_index


# --- stray runs -------------------------------------------------------------------------------------------------------
# The runs that continue although a merge has finished their job, or has given it to another worker.
#
# Such a *stray run* keeps the permits of its limits (`JobQueue.stray_runs`) until its worker no longer has the job.

POLL_MS = 250
"""How often the owner asks whether a stray run has ended."""


class StrayRuns:
    """Asks the workers of the stray runs whether these have ended. `ReportRouter` handles the replies."""

    def __init__(self, members: MemberList, shards: LocalShards, local: Assignments, effects: EffectBuffer) -> None:
        self._members = members
        self._shards = shards
        self._local = local
        self._effects = effects
        self._poll_at_ms = 0

    def deadline_ms(self) -> int | None:
        log = self._shards.delayed
        is_needed = log is not None and log.shard.queue.stray_runs and log.role is Role.SERVING and not log.is_gated
        return self._poll_at_ms if is_needed else None

    def tick(self, now_ms: int) -> None:
        log, at_ms = self._shards.delayed, self.deadline_ms()
        if log is None or at_ms is None or now_ms < at_ms:
            return
        self._poll_at_ms, runs = now_ms + POLL_MS, log.shard.queue.stray_runs
        for (job, node), record in list(runs.items()):
            worker = record.worker and self._members.current_incarnation(record.worker)
            is_local = worker == self._members.local.incarnation
            if worker is None or (is_local and not self._local.holds(job, log.id)):
                del runs[job, node]
            elif not is_local:
                self._effects.send_reliable(worker, CheckAssignments(log.id, [job], log.last_index))
