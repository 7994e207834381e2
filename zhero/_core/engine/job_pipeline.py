"""The order in which the components move jobs forward."""

from functools import partial

from .components import Components


class JobPipeline:
    """The steps that move the jobs of this node's shards forward after each input.

    Every job passes through these steps several times, so each step checks a flag before it calls a component.
    """

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._pending_work = parts.effects.pending_work
        self._pacing = parts.effects.pacing
        self._watched = parts.shards.watched

    def process_pending(self, now_ms: int) -> None:
        """Run the steps in order. A step returns True if it may have created work for an earlier step."""
        may_dispatch = self._decide_pace(now_ms)
        is_single = self._release_new_jobs(now_ms)
        if self._pending_work.cluster:
            self._parts.call_order.release_unreachable()
        must_repeat = True
        while must_repeat:
            must_repeat = self._follow_moves(now_ms)
            must_repeat |= self._maintain_shards(now_ms)
            self._dispatch(now_ms, may_dispatch, is_single)
            must_repeat |= self._announce_finished(now_ms)
            must_repeat |= self._replicate(now_ms)
            if self._pending_work.cluster or self._parts.courier.has_work:
                must_repeat |= self._parts.courier.process_pending(now_ms)
        self._pacing.must_flush = False
        if self._parts.call_order.forwarded:
            self._parts.call_order.release()
        if self._pending_work.assignments:
            self._parts.worker.process_pending(self._parts.dispatcher.has_local_work)
        if self._parts.scheduler.skipped:
            self._notify_skipped()
        if self._pending_work.cluster and self._parts.waiters.upcoming:
            for caller, job, cancel in self._parts.waiters.take_stranded(self._parts.scheduler.next_occurrence):
                self._parts.calls.reroute(caller, job, cancel, now_ms)
        if self._watched.touched:
            self._parts.watches.process_pending()

    def _decide_pace(self, now_ms: int) -> bool:
        """Decide whether steady load postpones work (see `pacing.py`). Return whether to assign jobs now."""
        pacing = self._pacing
        # A caller that follows a job also waits for its result, but a few milliseconds do not matter to it.
        if pacing.has_waiters and len(self._parts.waiters.by_job) <= len(self._watched.seen):
            pacing.has_waiters = False
        pacing.has_postponed = not self._pending_work.cluster and pacing.is_steady(now_ms)
        return not pacing.has_postponed or pacing.is_dispatch_due(now_ms)

    def _release_new_jobs(self, now_ms: int) -> bool:
        """Queue the newly committed jobs, so that they are assigned with the rest.

        Return whether only one job is ready, and `Dispatcher.dispatch_single` has handled it.
        """
        pending_work, shards = self._pending_work, self._parts.shards
        if pending_work.cluster and self._parts.members.others:
            return False  # While the cluster changes, it is not known yet which backups count.
        is_single, is_busy = False, pending_work.dispatch or pending_work.cluster or self._pacing.has_postponed
        if shards.own.shard.queue.uncommitted.queues and not is_busy:
            is_single = self._parts.dispatcher.dispatch_single(now_ms)
        for log in shards.logs:
            if log.commit_waiters or log.shard.queue.uncommitted.queues:
                log.release_committed()
        return is_single

    def _follow_moves(self, now_ms: int) -> bool:
        """Report local runs to the new primaries of their shards, and transfer misplaced jobs to the owner."""
        if self._pending_work.cluster:
            self._parts.results.repeat_local_reports(now_ms)
        elif not self._parts.shards.own.shard.queue.misplaced:
            return False
        return self._parts.transfers.process_pending(now_ms)

    def _maintain_shards(self, now_ms: int) -> bool:
        """Evict old results, merge duplicates, expire late jobs and advance workflows."""
        must_repeat = False
        for log in self._parts.shards.logs:
            shard = log.shard
            if shard.jobs.headers.renames:
                self._parts.learn_renames(log, now_ms)
            if shard.results.bytes:
                must_repeat |= self._parts.eviction.process_pending(now_ms)
            if shard.unique.is_dirty:
                self._parts.unique.process_pending(log, now_ms)
            if shard.queue.has_deadlines and not self._parts.readiness.why_not_assign:
                self._parts.expiry.process_pending(log, now_ms)
                if shard.unique.standby:  # The job for which they stand by may have expired.
                    self._parts.unique.process_pending(log, now_ms)
            if shard.steps.changed or shard.steps.deferred:
                self._parts.workflows.process_pending(log, now_ms)
        return must_repeat

    def _dispatch(self, now_ms: int, may_dispatch: bool, is_single: bool) -> None:
        """Assign the ready jobs to workers."""
        for log in self._parts.shards.logs:
            shard = log.shard
            has_work = shard.queue.has_queued or (shard.queue.uncommitted.queues and not is_single)
            # A finished job has freed a slot, which the backlog gets at once, even under steady load.
            if has_work and (may_dispatch or (shard.endings.finished and self._pacing.has_backlog)):
                self._pending_work.dispatch = True
        if self._pending_work.dispatch and self._parts.readiness.why_not_assign:
            self._parts.sender.decline_offers()
        elif self._pending_work.dispatch:
            self._parts.fanout.process_pending(now_ms)
            self._parts.dispatcher.process_pending(now_ms)
            self._pacing.record_dispatch(now_ms, has_backlog=self._parts.shards.has_queued)

    def _announce_finished(self, now_ms: int) -> bool:
        """Notify the callers, broadcasts and schedules that wait for jobs that have finished or moved."""
        must_repeat = False
        for log in self._parts.shards.logs:
            if log.shard.endings.finished or log.shard.moved_jobs:
                must_repeat |= self._parts.finished.process_pending(log, now_ms)
        return must_repeat

    def _replicate(self, now_ms: int) -> bool:
        """Send the new log entries to the backups and the journal, and queue the jobs that are committed already."""
        pending_work, logs = self._pending_work, self._parts.shards.logs
        for log in logs:
            if log.shard.queue.requested_replica_counts != log.chosen_replica_counts:
                pending_work.cluster = True  # A job requests a new number of backups.
        if pending_work.cluster:
            return self._parts.replication.process_pending(now_ms)
        must_repeat = False
        must_flush = self._pacing.must_flush or not self._pacing.has_postponed
        for log in logs:
            if must_flush and log.unsent_entries:
                self._parts.replication.flush(log, now_ms)
            if must_flush and log.unjournaled_entries:
                pending_work.journal = True
            if log.shard.queue.uncommitted.queues:
                must_repeat |= log.release_committed()
        return must_repeat

    def _notify_skipped(self) -> None:
        """Answer the callers that are waiting for the result of a periodic task's run that was skipped.

        The answer is sent as soon as the log entry for the skipped run is replicated.
        """
        skipped = list(self._parts.scheduler.skipped)
        self._parts.scheduler.skipped.clear()  # The cron scheduler shares this list.
        delayed = self._parts.shards.delayed
        if delayed is not None:
            for job in skipped:
                self._parts.waiters.upcoming.pop(job, None)
                delayed.when_committed(self._parts.limits.backups, partial(self._parts.waiters.handle_skipped, job))
