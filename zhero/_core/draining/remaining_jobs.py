"""What a stopping node does with its remaining jobs, and until when: it starts them, or leaves them to a successor."""

from dataclasses import dataclass

from zhero._model.schema.limits import FAILED_DISK_PERCENT, FULL_PERCENT, Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import Leave
from zhero._model.schema.waits import Blocker

from ..failover.handoff import Handoffs
from ..failover.recovery_query import SLOW_MEMBER_TIMEOUT_MS
from ..journal.writer import JournalWriter
from ..membership.member_list import Member, MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..replication.readiness import Readiness
from ..replication.roles import Role


@dataclass(eq=False, repr=False)
class RemainingJobs:
    """Decides about the jobs that have not started when the shutdown begins.

    Attributes:
        has_awaiting_runs: Whether a running job is waiting for another job's result.
    """

    _member_list: MemberList
    _shards: LocalShards
    _readiness: Readiness
    _handoffs: Handoffs
    _journal: JournalWriter
    _limits: Limits
    _deadlines: Deadlines

    def __post_init__(self) -> None:
        self.has_awaiting_runs = False

    def starts_jobs(self, successor: Member | None) -> bool:
        """Return whether this node may still start new jobs at this stage of its graceful shutdown."""
        if self._deadlines.stop_by_ms is not None or self._deadlines.is_overtime:
            return False
        if self._deadlines.last_start_ms is None and (successor is not None or self._journal.is_enabled):
            return False
        if self.must_run_awaited_jobs:
            return True
        return successor is None and not self._keeps_ready_jobs

    def decide_last_chance(self) -> None:
        """Decide whether the ready jobs cannot wait for another node. Call this before jobs are assigned."""
        is_kept = self._journal.is_enabled or any(
            (member.info.durable_disk or not member.is_leaving) and member.incarnation not in self._handoffs.refused_by
            for member in self._member_list.peers
        )
        is_last_chance = not is_kept or self.must_run_awaited_jobs
        if is_last_chance != self._member_list.is_last_chance:
            self._member_list.is_last_chance = is_last_chance
            self._member_list.clear_matches()

    @property
    def must_run_awaited_jobs(self) -> bool:
        """Whether a running job waits for another job, and no member that stays could run that job."""
        others = self._member_list.others
        return self.has_awaiting_runs and not any(member.has_workers and not member.is_leaving for member in others)

    @property
    def _keeps_ready_jobs(self) -> bool:
        """Whether this node leaves its ready jobs in its journal for its next start, instead of running them first."""
        is_durable = self._member_list.local.info.durable_disk
        has_next_start = self._limits.is_development or (self._deadlines.will_restart and is_durable)
        return self._journal.is_enabled and (has_next_start or self._limits.keeps_ready_jobs)

    @property
    def has_vanishing_journal(self) -> bool:
        """Whether this node has a working journal, on a disk that may vanish together with the node."""
        local = self._member_list.local.info
        return self._journal.is_enabled and not (local.durable_disk or local.is_recovery_node)

    def has_work(self) -> bool:
        """Return whether this node can start a ready job before the deadline. Jobs that are due later do not count."""
        local = self._member_list.local
        if Blocker.HOST_JOURNALS in self._readiness:
            return False  # The next node finds the jobs in the journal.
        return local.has_workers and any(
            local.spec_for(work)
            and local.serves(work[2])
            and self._member_list.may_start(local, work)
            and not self._member_list.pauses.is_paused(work)
            for log in self._shards
            for work in log.shard.queue.work_that_may_start(self._deadlines.until_ms)
        )


# --- deadlines --------------------------------------------------------------------------------------------------------

# The extension lets the node process pending messages and report its finished jobs, which would otherwise run again. It
# is longer than the time for which a failover waits for the reply of a slow member.
DEADLINE_EXTENSION_MS = SLOW_MEMBER_TIMEOUT_MS + 500
"""The maximum time by which the deadline of a graceful shutdown is extended.

The deadline is extended after the event loop was blocked, while the node checks whether it is still the primary of its
shards, while it cannot tell which lost jobs it must report, while an at-most-once job may be on its way to it, and
while its journal would be left with an outdated shard.
"""
LAST_START_PERCENT = 75
"""The percentage of the graceful shutdown timeout after which the node stops starting jobs.

A job that started later might be interrupted at the deadline. The node still starts jobs that would otherwise be lost,
because neither another member nor a journal can keep them.
"""
AFTER_RUNS_MS = 5_000
"""How long a node that has stayed for a run beyond its deadline may then take to report the result and to leave."""
STOP_MS = 4_000
"""How long a stopping node waits for interrupted jobs to stop. The executor stops them by force within this time."""


class Deadlines:
    """The deadlines of this node's graceful shutdown.

    Attributes:
        until_ms: When the running jobs are interrupted.
        last_start_ms: When the node stops starting jobs, or None once that time has passed.
        successor_until_ms: How long the node waits for a new member that can take its jobs, or None if it does not.
        stop_by_ms: How long the node waits for the interrupted jobs, or None until it has interrupted them.
        will_restart: Whether the program has stated that it starts again, so that ready jobs can wait.
        awaits_runs: Whether `until_ms` is postponed while the node runs a job that could not start again.
        is_overtime: Whether `until_ms` has been postponed for such a job.
    """

    def __init__(self) -> None:
        self.until_ms = 0
        self.last_start_ms: int | None = None
        self.successor_until_ms: int | None = None
        self.stop_by_ms: int | None = None
        self.will_restart = self.awaits_runs = self.is_overtime = False

    @property
    def extended_until_ms(self) -> int:
        return self.until_ms + DEADLINE_EXTENSION_MS

    def set(self, call: Leave, now_ms: int, *, is_first: bool) -> None:
        """Apply the first request to stop, or a later one that changes the deadline."""
        self.will_restart |= call.will_restart
        self.awaits_runs = call.awaits_runs
        if not (self.is_overtime and call.awaits_runs):
            self.until_ms = now_ms + call.within_ms
        if is_first or self.last_start_ms is not None:
            self.last_start_ms = now_ms + call.within_ms * LAST_START_PERCENT // 100

    def extend_after_pause(self, paused_ms: int, now_ms: int) -> None:
        self.until_ms = max(self.until_ms, now_ms + min(paused_ms, DEADLINE_EXTENSION_MS))

    def expire(self, now_ms: int) -> None:
        """Clear the optional deadlines that have passed."""
        if self.last_start_ms is not None and now_ms >= self.last_start_ms:
            self.last_start_ms = None
        if self.successor_until_ms is not None and now_ms >= self.successor_until_ms:
            self.successor_until_ms = None


# --- successors -------------------------------------------------------------------------------------------------------
# The members to which a stopping node hands its shards off.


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
