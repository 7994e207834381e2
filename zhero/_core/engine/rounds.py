"""The order in which the components of an engine work.

Each input changes some state and sets flags in `PendingWork`. A *round* then runs the components whose flags are set,
and returns their effects. `Rounds.process_pending` orders the work for the cluster, and `JobPipeline` that for jobs.
"""

from collections.abc import Callable
from typing import TypeVarTuple

from zhero._model.schema.effects import Effect
from zhero._model.schema.limits import FULL_PERCENT
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.waits import Blocker
from zhero._system.errors import Bug

from ..membership.shutdown import Stage
from .cluster_changes import ClusterChanges
from .job_pipeline import JobPipeline

_Args = TypeVarTuple("_Args")


class Rounds:
    """Runs the components after an input, and when a timer is due.

    Attributes:
        has_more: Whether work was left for a call of `process_pending`, which must follow.
    """

    def __init__(self, changes: ClusterChanges) -> None:
        self._changes = changes
        self._parts = changes.parts
        self._pipeline = JobPipeline(changes.parts)
        self._pending_work = changes.parts.effects.pending_work
        self._pacing = changes.parts.effects.pacing
        self._pause_checked_at_ms = -1
        self.has_more = False

    # --- inputs -------------------------------------------------------------------------------------------------------

    def job_input(self, now_ms: int, more: bool, handler: Callable[[*_Args], None], *args: *_Args) -> list[Effect]:
        """Handle a frequent input. The handler sets the flags of the components that have work as a result."""
        self.detect_pause(now_ms)
        handler(*args)
        return self.defer_processing() if more else self.process_pending(now_ms)

    def cluster_input(self, now_ms: int, handler: Callable[[*_Args], None], *args: *_Args) -> list[Effect]:
        """Handle a rare input, which may affect any component."""
        self.detect_pause(now_ms)
        handler(*args)
        return self.process_all(now_ms)

    def review(self, now_ms: int) -> list[Effect]:
        """Run all components, because something that they read from the runtime has changed."""
        self.detect_pause(now_ms)
        return self.process_all(now_ms)

    def request_review(self) -> None:
        """Make the next round run all components, and ask the runtime for that round."""
        self._pending_work.cluster = True
        self.has_more = True

    def defer_processing(self) -> list[Effect]:
        """Return the effects collected so far, and leave the remaining work for the next `process_pending` call."""
        self.has_more = True
        return self._parts.effects.drain()

    def detect_pause(self, now_ms: int) -> None:
        """Check whether this process was suspended or stalled, and if so, notify the components that use timeouts.

        Each input that can run a round on a started node begins with this check.
        """
        if now_ms == self._pause_checked_at_ms and not self._pending_work.cluster:
            return
        self._pause_checked_at_ms = now_ms
        # After a stall, this node has not read its peers' messages yet, so it must not suspect the peers of being dead.
        # The cluster might also have elected a new owner meanwhile.
        paused_ms = self._parts.membership.detector.detect_pause(now_ms)
        if self._parts.majority.is_enabled:
            self._parts.majority.update_lease(now_ms)
        if paused_ms:
            self._pending_work.cluster = True
            self._parts.draining.handle_process_pause(paused_ms, now_ms)
            if paused_ms >= self._parts.profile.pause_ms:
                self._parts.placement.stall.begin(paused_ms)
            if self._parts.placement.handle_pause(paused_ms, now_ms):
                self._parts.absence.expect_former_peers(now_ms)

    # --- pending work -------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> list[Effect]:
        """Run the components that have pending work until nothing changes, and return the effects."""
        parts = self._parts
        pending_work, effects, link = self._pending_work, parts.effects, parts.membership.link
        self.has_more = False
        parts.members.time.now_ms = now_ms
        if pending_work.cluster:
            self._process_cluster(now_ms)
            # Callers must stop accepting jobs locally before a member with another directory or release gets entries.
            parts.intake.review(now_ms)
        if pending_work.acks:
            parts.replicas.process_pending()
        self._pipeline.process_pending(now_ms)
        if pending_work.cluster:
            self._report_and_drain(now_ms)
        if parts.members.has_new_matches:
            parts.members.has_new_matches = False
            parts.named_queues.report_unserved()
        if parts.worker.start_gate.waiting:
            parts.worker.start_gate.process_pending()
        if pending_work.journal or parts.shards.needs_sync:
            parts.journal.flush(parts.ownership.delayed_shard_id, now_ms)
        if pending_work.cluster:
            parts.witness.review()
        pending_work.cluster = pending_work.cluster and not self._is_steady()
        if effects.reliable or effects.unreliable or link.active_peers:
            link.flush(now_ms)
        return effects.drain()

    def process_all(self, now_ms: int) -> list[Effect]:
        """Run all components. This is needed after an event that can affect any component, such as a member's death."""
        self._pending_work.cluster = True
        return self.process_pending(now_ms)

    def _process_cluster(self, now_ms: int) -> None:
        """Update membership and the primaries of shards. This runs first, because job processing depends on it."""
        parts = self._parts
        pending_work = self._pending_work
        parts.membership.process_pending(now_ms)
        self._changes.apply_member_changes(now_ms)
        parts.overrides.process_pending(now_ms)
        parts.readiness.set(Blocker.JOURNAL, parts.journal.is_stalled and not self._has_working_backups())
        if parts.majority.take_wait_ended():
            parts.calls.resume_deferred(now_ms)
        parts.replicas.process_pending()  # Send pending acks first, because a takeover may drop their replica.
        parts.recovery.process_pending(now_ms)
        parts.placement.process_pending(now_ms)
        if parts.awaited_journals.process_pending(now_ms):
            parts.calls.resume_deferred(now_ms)
        for log, refused in parts.assignment_checks.take_rejected():
            parts.dispositions.handle_returned(log, parts.members.local.incarnation, refused, now_ms)
        parts.results.retry_early_reports(now_ms)
        parts.ownership.announce_if_new(now_ms)
        for log in parts.shards.logs:
            parts.learn_renames(log, now_ms)
        parts.eraser.process_pending(now_ms)
        parts.scheduler.process_pending(now_ms)
        # A node restores its journal before it defines its tasks.
        knows_all_tasks = parts.members.has_local_tasks and not parts.members.awaits_task_tables
        if knows_all_tasks and not parts.readiness.why_not_assign:
            parts.scheduler.withdraw_orphaned_runs()
        parts.routing.process_pending(now_ms)
        parts.draining.decide_last_chance()
        pending_work.dispatch = pending_work.assignments = True

    def _has_working_backups(self) -> bool:
        """Return whether each local shard has a backup whose disk can record the ends of its jobs."""
        working = {member.incarnation for member in self._parts.members.peers if member.full_percent <= FULL_PERCENT}
        return not any(working.isdisjoint(log.backups) for log in self._parts.shards)

    def _report_and_drain(self, now_ms: int) -> None:
        """Emit warnings, answer queries and advance a graceful shutdown.

        This step runs last, because it needs the current state of the jobs.
        """
        self._parts.replication.report_degraded(now_ms)
        if self._parts.task_tables.may_have_missing_tasks:
            self._parts.task_tables.report_missing()
            self._parts.named_queues.report_unserved()
        self._parts.draining.process_pending(now_ms)
        self._parts.cluster_calls.process_pending(now_ms)
        self._parts.readiness.report(now_ms)
        self._pending_work.journal = True

    def has_stable_primaries(self) -> bool:
        """Return whether every shard has a primary, and no primary is about to change."""
        parts = self._parts
        return parts.placement.is_idle and parts.recovery.is_idle and not parts.draining.is_active

    def _is_steady(self) -> bool:
        """Return whether the cluster is stable, so that job processing can skip the membership and failover steps."""
        parts = self._parts
        return (
            self.has_stable_primaries()
            and not parts.majority.is_enabled  # This node could lose its majority at any time.
            and parts.replication.is_steady
            and not (parts.readiness.why_not_accept or parts.readiness.why_not_assign)
            and not parts.replicas.has_disk_fault
            and parts.results.deadline_ms() is None
        )

    # --- timers -------------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> list[Effect]:
        """Handle all timers that are due."""
        self.detect_pause(now_ms)
        # A timer must not act on half of an input. A run may have ended, for example, while its schedule is still due.
        deferred = self.process_pending(now_ms) if self.has_more else []
        return deferred + self._run_timers(now_ms)

    def _run_timers(self, now_ms: int) -> list[Effect]:
        parts = self._parts
        parts.membership.tick(now_ms)
        parts.replicas.expire(parts.members, now_ms)
        parts.results.check_assignments(now_ms)
        if parts.effects.is_empty and not self._is_due(now_ms):
            return self.process_pending(now_ms)  # Only link or failure detector timers were due.
        self._changes.apply_member_changes(now_ms)
        for log in parts.shards:
            log.shard.results.expire(now_ms)
        parts.admission.expire(now_ms)
        parts.placement.imports.tick(now_ms)
        parts.task_tables.tick(now_ms)
        parts.overrides.tick(now_ms)
        parts.scheduler.tick(now_ms, run_schedules=self._runs_schedules)
        parts.calls.tick(now_ms)
        parts.stray_runs.tick(now_ms)
        parts.task_tables.may_have_missing_tasks = True
        return self.process_all(now_ms)

    @property
    def _runs_schedules(self) -> bool:
        return self._parts.members.shutdown.stage is Stage.RUNNING and not self._parts.readiness.why_not_assign

    def deadline_ms(self) -> int | None:
        """Return when `tick` must be called next, or None if no timer is set."""
        if self.has_more:
            return 0
        return earliest(
            self._job_deadline_ms(),
            self._parts.membership.deadline_ms(),
            self._pacing.deadline_ms(),
        )

    def _is_due(self, now_ms: int) -> bool:
        """Return whether `tick` has any work to do. The timers of the membership protocol are not considered."""
        # Ready jobs count as work, because `tick` must report jobs whose task no member defines.
        if self._pending_work.cluster or any(log.shard.jobs.has_ready for log in self._parts.shards.logs):
            return True
        deadline_ms = self._job_deadline_ms()
        return deadline_ms is not None and deadline_ms <= now_ms

    def _job_deadline_ms(self) -> int | None:
        """Return the earliest deadline of all components except membership."""
        parts = self._parts
        job_deadline_ms = earliest(
            parts.scheduler.deadline_ms(run_schedules=self._runs_schedules),
            *[log.shard.results.deadline_ms() for log in parts.shards],
            parts.calls.deadline_ms(),
            parts.transfers.deadline_ms(),
            parts.courier.deadline_ms(),
            parts.awaited_journals.deadline_ms(),
            parts.task_tables.deadline_ms(),
            parts.overrides.deadline_ms(),
            parts.eraser.deadline_ms(),
            parts.dispatcher.deadline_ms(),
            parts.assignment_checks.deadline_ms(),
            parts.stray_runs.deadline_ms(),
            None if parts.readiness.why_not_assign else parts.expiry.deadline_ms(),
            parts.replication.deadline_ms(),
            parts.workflows.resume_at_ms,
            parts.journal.scrubs.deadline_ms(),
        )
        if not self._pending_work.cluster:
            return job_deadline_ms
        return earliest(
            job_deadline_ms,
            parts.draining.deadline_ms(),
            parts.placement.deadline_ms(),
            parts.readiness.report_at_ms,
            parts.recovery.deadline_ms(),
            parts.results.deadline_ms(),
        )

    def check(self) -> None:
        """Check the invariants of all components. Do not call this while `has_more` is set.

        Raises:
            Bug: An invariant does not hold.
        """
        parts = self._parts
        for log in parts.shards:
            log.shard.check()
        parts.membership.check()
        parts.replication.check()
        parts.worker.check()
        parts.sender.check()
        if parts.ownership.is_local:
            parts.scheduler.check()
        parts.waiters.check()
        parts.replicas.check()
        parts.journal.check()
        if not (self._pending_work.cluster or self._is_steady()):
            raise Bug("members, primaries or replicas have changed, but `pending_work.cluster` is not set")
