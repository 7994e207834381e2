"""The members to which a stopping node hands its shards off."""

from dataclasses import dataclass

from zhero._model.schema.limits import FAILED_DISK_PERCENT, FULL_PERCENT, Limits
from zhero._model.schema.members import Incarnation

from ..failover.handoff import Handoffs
from ..journal.writer import JournalWriter
from ..membership.member_list import Member, MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..replication.roles import Role
from .deadlines import Deadlines
from .remaining_jobs import RemainingJobs


@dataclass(eq=False, repr=False)
class Successors:
    """Chooses a successor for each shard of this node, and starts the handoffs."""

    _member_list: MemberList
    _shards: LocalShards
    _replication: Replicator
    _handoffs: Handoffs
    _journal: JournalWriter
    _limits: Limits
    _deadlines: Deadlines
    _jobs: RemainingJobs

    def choose(self) -> Member | None:
        """Return the member that should receive this node's shards, or None if this node should keep them for now.

        This is normally the oldest member that is not leaving, and preferably one that has a durable disk.
        """
        # A member whose disk stores nothing could not confirm a handoff.
        working = [member for member in self._member_list.peers if member.full_percent < FAILED_DISK_PERCENT]
        members = [member for member in working if member.incarnation not in self._handoffs.refused_by]
        best = min(
            members, key=lambda member: (_unfitness(member), member.join_number, member.incarnation), default=None
        )
        return None if best is not None and best.is_leaving and self._keeps_shards_from(best) else best

    def _keeps_shards_from(self, leaver: Member) -> bool:
        """Return whether this node keeps its shards when all members are leaving, and `leaver` is the best of them."""
        local = self._member_list.local
        # Shards move only towards durable disks, so that none is handed back and forth.
        if local.info.durable_disk and not leaver.info.durable_disk:
            return True
        if leaver.info.durable_disk and not (local.info.durable_disk or local.info.is_recovery_node):
            can_jobs_wait = self._deadlines.will_restart or (self._journal.is_enabled and self._limits.keeps_ready_jobs)
            return self._deadlines.last_start_ms is not None and not can_jobs_wait and self._jobs.has_work()
        return local.is_older_than(leaver) or self._journal.is_enabled or self._jobs.has_work()

    def hand_off(self, successor: Member, now_ms: int) -> None:
        """Offer each shard that this node still serves to one of its backups, or else to `successor`."""
        for log in list(self._shards):
            if log.role is not Role.SERVING or (log.shard.is_blank and log.name != "delayed"):
                continue
            # After the deadline a backup can take over, but that would leave an outdated shard in the journal.
            if now_ms < self._deadlines.until_ms or self._journal.is_enabled or not self._has_staying_replica(log):
                self._handoffs.hand_off(log, self._caught_up_backup(log) or successor.incarnation, now_ms)

    def _caught_up_backup(self, log: ShardLog) -> Incarnation | None:
        """Return a backup to which the shard can be handed off, or None.

        The backup must have a complete replica and must not be leaving.
        """
        candidates = [
            member
            for member in self._member_list.peers
            if not (member.is_leaving or member.is_lagging or member.incarnation in self._handoffs.refused_by)
        ]
        # The delayed shard must go to the best successor. Age counts only if the shard is cheap to send.
        if log.name == "delayed":
            best = self.choose() if log.shard.kept_count > self._limits.at_once_count else None
            candidates = [member for member in candidates if best and _unfitness(member) == _unfitness(best)]
        return next(
            (
                member.incarnation
                for member in sorted(candidates, key=lambda member: not member.info.durable_disk)
                if self._replication.has_full_replica(log, member.incarnation)
            ),
            None,
        )

    def _has_staying_replica(self, log: ShardLog) -> bool:
        """Return whether the shard has a backup that could take it over: one that is in sync and is not leaving."""
        members = [
            self._member_list.get(incarnation) for incarnation, item in log.backups.items() if item.acked_index >= 0
        ]
        return any(member is not None and not member.is_leaving for member in members)


def _unfitness(member: Member) -> tuple[bool, ...]:
    """Return a key that sorts the better successors first."""
    is_full = member.full_percent > FULL_PERCENT
    return member.is_leaving, member.is_lagging, is_full, not member.info.durable_disk, member.is_slow
