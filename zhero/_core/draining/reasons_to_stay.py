"""Why a stopping node has not left the cluster yet."""

from dataclasses import dataclass
from enum import Enum

from zhero._model.schema.limits import FAILED_DISK_PERCENT
from zhero._model.schema.members import NO_TERM, Incarnation, ShardId
from zhero._model.schema.messages import NO_REPLICA, ReplicaAck

from ..calls.calls import Calls
from ..calls.history_calls import HistoryCalls
from ..dispatch.worker.assignments import Assignments
from ..dispatch.worker.capacity import Capacity
from ..failover.gate import Gate
from ..failover.owner import Ownership
from ..failover.placement import Placement
from ..failover.takeover import Takeover
from ..journal.writer import JournalWriter
from ..membership.link import Link
from ..membership.member_list import MemberList
from ..replication.backup import Replicas
from ..replication.log import LocalShards
from ..replication.roles import Role
from .clients import ClientNotices
from .remaining_jobs import Deadlines, RemainingJobs


class Stay(Enum):
    """A reason why a stopping node stays in the cluster."""

    CLIENT_REQUESTS = "requests that its clients sent before the notice may still arrive"
    ANSWERS = "callers wait for answers"
    COMMIT = "a reply, such as a job's result or the confirmation of a cancellation, waits for a commit"
    MOVING_SHARDS = "a handoff or a takeover is in progress"
    OWN_RUNS = "it runs a job, or a primary has not acknowledged a result"
    AT_MOST_ONCE_JOB = "an at-most-once job may be on its way to it"
    UNSERVED_SHARD = "it does not serve its own shard at the moment"
    NEEDED_REPLICA = "a shard of which it keeps a replica has no other backup yet"
    SURVEY = "it is checking whether a member has newer state, and its journal would count as outdated"
    ASSIGNED_JOBS = "other members run its jobs, whose results it must record"
    BACKUP = "a backup that will take its shard over has not stored the last entries"
    OWNER = "the owner leaves last, because jobs on other members may still enqueue delayed jobs or workflows"
    READY_JOBS = "it can still start a ready job"
    SUCCESSOR = "a member that can take its jobs may still appear"
    HANDOFF = "a member without a durable disk may still hand its shards to it"
    HISTORY = "it is handing its history over"
    OUTDATED_JOURNAL = "a shard in its journal would continue on another node"
    UNDECIDED_LOSS = "it cannot tell yet which lost jobs it must report"
    VERIFYING = "it is checking whether it is still the primary of its shards"
    INTERRUPTED_RUNS = "its interrupted jobs have not stopped yet, and count against their concurrency limits"
    THREADS = "jobs that cannot be interrupted are still running, and must not start elsewhere"


@dataclass(eq=False, repr=False)
class ReasonsToStay:
    """Finds the first reason why this node must not leave now. Each method covers one stage of the shutdown.

    `Draining` itself knows the last three reasons, which apply while it interrupts the jobs.
    """

    _member_list: MemberList
    _link: Link
    _shards: LocalShards
    _replicas: Replicas
    _assignments: Assignments
    _capacity: Capacity
    _ownership: Ownership
    _placement: Placement
    _gate: Gate
    _takeover: Takeover
    _journal: JournalWriter
    _calls: Calls
    _history: HistoryCalls
    _clients: ClientNotices
    _deadlines: Deadlines
    _jobs: RemainingJobs

    def unfinished_work(self) -> Stay | None:
        """Return what this node must finish before the deadline, whether or not it has a successor."""
        if self._clients.lingers_until_ms is not None:
            return Stay.CLIENT_REQUESTS
        if self._calls.owes_answers:
            return Stay.ANSWERS
        if any(log.commit_waiters for log in self._shards):
            return Stay.COMMIT
        if self._is_moving_shards:
            return Stay.MOVING_SHARDS
        if self._assignments.is_busy:
            return Stay.OWN_RUNS
        if self._may_miss_assignment():
            return Stay.AT_MOST_ONCE_JOB
        if self._shards.own.role is not Role.SERVING:
            return Stay.UNSERVED_SHARD
        if self._replicas.are_needed(self._member_list):
            return Stay.NEEDED_REPLICA
        if self._gate.is_undecided:
            return Stay.SURVEY
        return None

    def without_successor(self) -> Stay | None:
        """Return why an idle node that keeps its shards waits: a job can still finish, or a member may take them."""
        if any(worker in self._member_list for log in self._shards for worker in log.shard.jobs.assigned_counts):
            return Stay.ASSIGNED_JOBS
        if self._is_staying_backup_behind():
            return Stay.BACKUP
        are_others_leaving = any(member.is_leaving for member in self._member_list.peers)
        if are_others_leaving and self._ownership.is_local:
            return Stay.OWNER
        if self._journal.is_enabled:
            return self._with_journal()
        if self._jobs.has_work():
            return Stay.READY_JOBS
        successor_may_come = are_others_leaving or self._deadlines.successor_until_ms is not None
        return Stay.SUCCESSOR if successor_may_come and self._shards.jobs_count > 0 else None

    def _is_staying_backup_behind(self) -> bool:
        """Return whether a member that has refused the handoff would take over an outdated replica.

        The last entries precede the leave message, but the member can notice the closed socket before it reads either.
        """
        # A member whose disk stores nothing would never acknowledge them.
        staying = [it for it in self._member_list.peers if not it.is_leaving and it.full_percent < FAILED_DISK_PERCENT]
        backups = [(log, log.backups.get(member.incarnation)) for log in self._shards for member in staying]
        return any(backup is not None and backup.acked_index < log.last_index for log, backup in backups)

    def _with_journal(self) -> Stay | None:
        if self._jobs.has_work() and self._capacity.accepts_jobs:
            return Stay.READY_JOBS
        if self._jobs.has_vanishing_journal:
            successor_may_come = self._deadlines.successor_until_ms is not None
            return Stay.SUCCESSOR if successor_may_come and self._shards.jobs_count > 0 else None
        may_get_shard = any(member.is_leaving and not member.info.durable_disk for member in self._member_list.peers)
        return Stay.HANDOFF if self._member_list.local.info.durable_disk and may_get_shard else None

    def hand_history_over(self) -> Stay | None:
        """Start or continue the handover of the history. Call this last, because the history must be complete."""
        return Stay.HISTORY if self._history.delays_leaving() else None

    def after_deadline(self) -> Stay | None:
        """Return why the deadline is extended."""
        if self._may_miss_assignment():
            return Stay.AT_MOST_ONCE_JOB
        if self._journal.is_enabled:
            is_outdated = any(map(self._placement.would_continue_elsewhere, self._shards))
            return Stay.OUTDATED_JOURNAL if is_outdated else None
        return Stay.UNDECIDED_LOSS if self._is_loss_undecided() else None

    def _may_miss_assignment(self) -> bool:
        """Return whether an at-most-once job may be on its way here. Its next primary would have to give it up."""
        local = self._member_list.local
        if not (local.has_workers and any(spec.once for spec in local.specs.values())):
            return False
        # A member's acknowledgement of the announcement follows all the assignments that it has sent before.
        peers = [member.incarnation for member in self._member_list.peers if not member.is_lagging]
        return any(leave_announcement(local.incarnation) in self._link.unacked_messages(peer) for peer in peers)

    def _is_loss_undecided(self) -> bool:
        """Return whether jobs that will be lost may still move between this node and another stopping member.

        A node relies on an older backup to report its jobs (see `LossCounter.count`). If that backup
        left at the same moment, neither would report them. If an older primary left first, both would.
        """
        local, peers = self._member_list.local, self._member_list.peers
        if any(member.info.durable_disk or not member.is_leaving for member in peers):
            return False
        has_jobs = self._shards.jobs_count > 0 or any(len(replica.shard) for _, replica in self._replicas)
        awaits_backup = any(backup.acked_index < 0 for log in self._shards for backup in log.backups.values())
        return has_jobs and (self._is_moving_shards or awaits_backup or any(map(local.is_older_than, peers)))

    @property
    def _is_moving_shards(self) -> bool:
        return self._shards.has_role(Role.HANDING_OFF) or self._takeover.is_busy


def leave_announcement(local: Incarnation) -> ReplicaAck:
    """Return the message with which a node notifies the members that it is leaving."""
    return ReplicaAck(ShardId("own", local, NO_TERM), NO_REPLICA, is_leaving=True)
