"""The last step of a graceful shutdown, in which the node closes its journal and leaves the cluster."""

from dataclasses import dataclass

from zhero._model.schema.entries import Orphaned
from zhero._model.schema.events import JobsLeftBehind
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.values import FinalReport

from ..calls.calls import Calls
from ..calls.transfers import Transfers
from ..dispatch.primary.assignments import AssignmentSender
from ..dispatch.primary.finished import FinishedJobs
from ..dispatch.shard_moves import ShardMoves
from ..dispatch.worker.local_worker import LocalWorker
from ..effects.buffer import EffectBuffer
from ..failover.placement import Placement
from ..journal.writer import JournalWriter
from ..membership.departures import Departures, final_report
from ..membership.member_list import MemberList
from ..membership.membership import Membership
from ..membership.shutdown import Stage
from ..replication.backup import Replica, Replicas
from ..replication.log import BackupState, LocalShards, ShardLog
from ..replication.primary import Replicator
from ..replication.roles import BackupRole, Role
from .remaining_jobs import RemainingJobs


@dataclass(eq=False, repr=False)
class Departure:
    """Leaves the cluster, and stores what the next start of this node needs."""

    _member_list: MemberList
    _membership: Membership
    _departures: Departures
    _shards: LocalShards
    _replicas: Replicas
    _replication: Replicator
    _worker: LocalWorker
    _sender: AssignmentSender
    _finished: FinishedJobs
    _placement: Placement
    _journal: JournalWriter
    _effects: EffectBuffer
    _calls: Calls
    _transfers: Transfers
    _jobs: RemainingJobs
    _losses: LossCounter

    def record_intention(self) -> None:
        """Journal an empty final report, so that a kill during the shutdown does not count against the running jobs."""
        local = self._member_list.local.incarnation
        reports = self._journal.final_reports
        kept = [report for report in reports if report.worker.node != local.node or report.reports or report.unstarted]
        self._journal.set_final_reports([*kept, FinalReport(local, [], [])])

    def leave(self, peers_at_start: tuple[NodeId, ...], now_ms: int) -> int:
        """Notify all members that this node has left, and return the number of jobs that are lost."""
        self._transfers.hold_unconfirmed(peers_at_start)
        self._placement.handle_leaving(now_ms)
        self._member_list.shutdown.enter(Stage.LEFT)
        self._calls.resume_deferred(now_ms)
        local, worker = self._member_list.local.incarnation, self._worker
        report = final_report(local, list(worker.rejected.jobs), worker.assignments.unacked_reports)
        self._journal.finish(self._reports_to_keep(report), is_final=self._is_last_to_serve())
        lost = 0 if self._journal.is_enabled else self._losses.count(has_journal=False)
        if self._jobs.has_vanishing_journal and (left_behind := self._losses.count(has_journal=True)):
            self._effects.emit(JobsLeftBehind(left_behind))
        for log in self._shards:
            self._release(log, now_ms)
        self._membership.leave(report)
        return lost

    def _is_last_to_serve(self) -> bool:
        """Return whether no member will continue with the jobs in this node's journal."""
        # A leaving member may have no journal, unless it is durable. It would then run the jobs of its replicas.
        is_last = all(member.is_leaving and member.info.durable_disk for member in self._member_list.peers)
        return is_last and all(log.role is Role.SERVING for log in self._shards)

    def _release(self, log: ShardLog, now_ms: int) -> None:
        """Leave a shard to this node's journal and to its backups."""
        if self._journal.is_enabled and log.role is Role.SERVING:
            self._sender.return_unsent(log, now_ms)
            self._requeue_own_runs(log, now_ms)
        # After a journal failure, keep the replicas: the node may restart from a journal that lacks the last entries.
        if log.shard.is_blank and not self._journal.failure:
            self._replication.retire(log)
        else:
            self._replication.flush(log, now_ms)
            self._replication.restart(log)  # A backup takes over.
        # The peers would not learn of jobs that finish from now on, and will run them again. A shard that is not being
        # served may already have a new primary.
        if self._member_list.others or log.role is not Role.SERVING:
            log.become(Role.RETIRED)

    def _reports_to_keep(self, report: FinalReport) -> list[FinalReport]:
        """Return the final reports for the journal. `report` is that of this process."""
        departures = self._departures
        unserved = [log for log in self._shards if log.role is not Role.SERVING]
        if not (unserved or report.reports or all(member.is_leaving for member in self._member_list.peers)):
            return []  # The cluster continues, and receives all that it needs.
        # A process that has worked alone has nothing to report. It keeps the report of this node's previous process,
        # because the primaries that need it may still be absent.
        is_empty = not (report.reports or report.unstarted or any(report.worker == log.primary for log in unserved))
        copies = [log.shard for log in unserved] + [replica.shard for _, replica in self._replicas]
        workers = {worker: None for shard in copies for worker in shard.jobs.assigned_counts}
        others = [departures.report_of(worker) for worker in workers if worker.node != report.worker.node]
        return list(filter(None, [departures.own_report if is_empty else report, *others]))

    def _requeue_own_runs(self, log: ShardLog, now_ms: int) -> None:
        """Requeue the jobs that are still running on this node because they could not be interrupted.

        Otherwise the node would count these jobs as crashed when it restarts from its journal.
        """
        local = self._member_list.local.incarnation
        runs = [item for item in log.shard.jobs.records.values() if item.worker == local]
        # The restart finishes the others as lost or cancelled, without counting a crash.
        jobs = [item.job for item in runs if not (item.header.once or item.target or item.cancel_requested)]
        self._finished.record_stopped_runs([item for item in runs if item.job not in jobs])
        if jobs:
            log.append(Orphaned(jobs, []))
            self._finished.process_pending(log, now_ms)  # The engine does nothing more after it has left.


# --- losses -----------------------------------------------------------------------------------------------------------


class LossCounter:
    """Counts the jobs that a stopping node must report as lost or left behind."""

    def __init__(self, member_list: MemberList, shards: LocalShards, replicas: Replicas, moves: ShardMoves) -> None:
        self._replicas = replicas
        self._moves = moves
        self._member_list = member_list
        self._shards = shards

    def count(self, *, has_journal: bool) -> int:
        """Count the unfinished jobs of which no copy would remain on another node if this node left the cluster now.

        A broadcast job, which runs on every node, counts as one job.
        """
        unreplicated = [
            log.shard
            for log in self._shards
            if not any(self._is_safe_backup(*item, has_journal=has_journal) for item in log.backups.items())
        ]
        unreplicated += [replica.shard for shard_id, replica in self._replicas if self._is_last(shard_id, replica)]
        return sum(
            len(shard)
            - sum(len(broadcast.pending) for broadcast in shard.broadcasts.values())
            - shard.finished_step_count()
            - sum(map(shard.jobs.is_live, shard.jobs.mail.parcels))
            - len(shard.dynamic_schedules.inactive_rows())
            for shard in unreplicated
        )

    def _is_last(self, shard_id: ShardId, replica: Replica) -> bool:
        """Return whether a replica is the last copy of a shard whose takeover has not finished."""
        members, local = self._member_list, self._member_list.local
        primary = members.departed.get(shard_id.primary)
        if primary is None or primary.info.durable_disk or replica.role is BackupRole.FROZEN or not replica.is_complete:
            return False
        others = filter(None, map(members.get, replica.backups))
        # If several backups stop together, only the oldest one reports the jobs.
        has_other = any(not other.is_leaving or other.is_older_than(local) for other in others if other is not local)
        return not has_other and self._moves.successor_of(shard_id) is None

    def _is_safe_backup(self, incarnation: Incarnation, backup: BackupState, *, has_journal: bool) -> bool:
        """Return whether a backup has an in-sync replica that will outlast this node."""
        member, local = self._member_list.get(incarnation), self._member_list.local
        if member is None or backup.acked_index < 0:
            return False
        # If all nodes stop without journals, the oldest one takes over the jobs of the others and reports them.
        return not member.is_leaving or member.info.durable_disk or (member.is_older_than(local) and not has_journal)
