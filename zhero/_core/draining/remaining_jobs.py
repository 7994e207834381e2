"""Whether a stopping node starts its ready jobs, or leaves them to another node or to its next start."""

from dataclasses import dataclass

from zhero._model.schema.limits import Limits
from zhero._model.schema.waits import Blocker

from ..failover.handoff import Handoffs
from ..journal.writer import JournalWriter
from ..membership.member_list import Member, MemberList
from ..replication.log import LocalShards
from ..replication.readiness import Readiness
from .deadlines import Deadlines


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
