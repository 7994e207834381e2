"""The shard: a set of jobs that changes only by applying log entries in order.

All nodes that apply the same log entries have identical copies of the shard. `transitions.py` lists the state changes
that an entry may cause. `Shard.apply` raises `Bug` for any other state change.

A job's state can change while a message about the job is in transit. Before the primary appends an entry for such a
message, it calls `Shard.allows` to check that the entry is still valid.

This module defines the effect of each entry on the parts of the shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sized
from dataclasses import replace
from itertools import filterfalse, groupby

from ..dynamic_schedules.rows import ScheduleIndex
from ..limits import UNPACKED_BYTES, Limits
from ..rules.search import is_suspension
from ..schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    Done,
    Due,
    Entry,
    FailedJobRemoved,
    HoldEnded,
    Imported,
    MarkedFailed,
    Moved,
    Orphaned,
    PrimaryRejoined,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    StepCompleted,
    TransferStarted,
    Unassigned,
    WorkerRejoined,
)
from ..schema.exports import RESTORE_TASK
from ..schema.ids import NO_JOB, JobId, child_job_id, is_derived
from ..schema.members import NO_TERM, Incarnation, ShardName
from ..schema.payloads import NO_PARAMS
from ..schema.records import (
    PREFIX_BYTES,
    BroadcastState,
    Chunk,
    FinishedJob,
    InFlightBatch,
    InterruptedRun,
    Interruption,
    JobProgress,
    JobRecord,
)
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import MESSAGE_TASK, Header, JobInfo, JobState, Outcome, Status
from ..schema.versions import NO_VERSION, Version
from ..schema.waits import Wait
from ..schema.workflows import PROVISIONAL, is_never
from .crashes import is_suspect
from .endings import Endings
from .job_info import describe
from .lineage import Lineage
from .queue import JobQueue
from .restores import RestoreTable
from .result_store import ResultStore
from .schedules import ScheduleTable
from .steps import StepIndex
from .store import JobStore
from .unique import UniqueJobs


class Shard:
    """The jobs and schedules of one primary, built by applying the entries of its log.

    Attributes:
        jobs: Stores the jobs by id.
        queue: Orders the waiting jobs.
        results: Stores the outcomes of finished jobs.
        endings: Finishes jobs.
    """

    def __init__(
        self, name: ShardName, primary: Incarnation, epoch: int, limits: Limits, *, can_dispatch: bool = True
    ) -> None:
        """Create an empty shard. Pass `can_dispatch=False` for a replica, which needs no ready queues."""
        self.name: ShardName = name
        self.primary = primary
        self.epoch = epoch
        self.limits = limits
        self.last_index: int = 0  # index of the last applied entry
        self.jobs = JobStore(name)
        self.schedule_table = ScheduleTable()
        self.lineage = Lineage()
        self.unique = UniqueJobs(self.jobs.stored_records)
        self.steps = StepIndex()
        self.dynamic_schedules = ScheduleIndex(self.jobs.stored_records)
        self.restores = RestoreTable(self.jobs.stored_records)
        self.queue = JobQueue(self, can_dispatch=can_dispatch)
        self.results = ResultStore(limits, lambda: self.last_index)
        self.endings = Endings(
            self.jobs, self.queue, self.lineage, self.unique, self.steps, self.schedule_table, self.results, limits
        )
        # Short names for the members of the parts that code outside the core reads too.
        self.dead, self.broadcasts = self.jobs.dead, self.jobs.broadcasts
        self.schedules, self.occurrences = self.schedule_table.by_task, self.schedule_table.occurrences
        self.live, self.record_of, self.is_transferring = self.jobs.live, self.jobs.record_of, self.jobs.is_transferring
        self._checked_state: tuple[int, ...] = ()  # summary of the state at the last `check`
        self.moved_jobs: list[JobId] = []  # jobs moved to other primaries since the engine last read this list
        self.failure_jobs: list[tuple[JobId, Header]] = []  # `on_failure` jobs that the engine has not counted yet
        self._open_batch: list[Put] = []  # the entries of a batch whose last entry has not arrived yet
        self._handlers: dict[type[Entry], Callable[..., None]] = {
            Put: self._apply_put,
            Due: self._apply_due,
            Assigned: self._apply_assigned,
            Unassigned: self._apply_unassigned,
            HoldEnded: self._apply_hold_ended,
            Orphaned: self._apply_orphaned,
            Adopted: self._apply_adopted,
            Done: self._apply_done,
            RetryAt: self._apply_retry,
            StepCompleted: self._apply_step_completed,
            MarkedFailed: self._apply_marked_failed,
            CancelRequested: self._apply_cancel_requested,
            Replaced: self._apply_replaced,
            CheckpointSaved: self._apply_checkpoint,
            Revived: self._apply_revived,
            FailedJobRemoved: self._apply_failed_job_removed,
            BroadcastStarted: self._apply_broadcast,
            ScheduleSet: self._apply_schedule_set,
            ScheduleStopped: self._apply_schedule_stopped,
            ScheduleAdvanced: self._apply_schedule_advanced,
            Imported: self._apply_imported,
            Moved: self._apply_moved,
            TransferStarted: self._apply_transfer_started,
            PrimaryRejoined: self._apply_primary_rejoined,
            WorkerRejoined: self._apply_worker_rejoined,
        }

    # --- questions that concern several parts -------------------------------------------------------------------------

    def __contains__(self, job: JobId) -> bool:
        return job in self.jobs

    def __len__(self) -> int:
        return len(self.jobs)

    @property
    def is_blank(self) -> bool:
        """Whether the shard has no jobs, schedules or results, and no record of jobs that have finished."""
        return not (len(self) or self.dead or self.schedules or len(self.results) or self.lineage.known)

    @property
    def live_bytes(self) -> int:
        """The size of the data that must not be evicted: the unfinished jobs, and all jobs of unfinished workflows."""
        return self.jobs.bytes + self.steps.live_offset_bytes

    @property
    def total_bytes(self) -> int:
        """The size of all data that counts towards `max_bytes`: jobs, failed jobs and results."""
        return self.jobs.bytes + self.endings.dead_bytes + self.results.bytes

    def resolve(self, job: JobId) -> JobId:
        """Return the job that `job` refers to if `job` is an alias, and otherwise `job` itself."""
        target = self.unique.aliases.jobs.get(job) or self.results.aliases.jobs.get(job)
        return job if target is None or job in self.jobs else target

    def known_jobs(self, jobs: Collection[JobId]) -> list[JobId]:
        """Return the ids in `jobs` that this shard has stored as unfinished jobs, failed jobs or finished jobs."""
        if len(jobs) > 1 and self.jobs.contains_none(jobs) and self.results.contains_none(jobs):
            return []
        return [job for job in jobs if job in self.jobs or job in self.results]

    def knows_none(self, jobs: Collection[JobId]) -> bool:
        """Return True if this shard has no information about any job in `jobs`.

        This is faster than checking the jobs one by one.
        """
        return (
            self.jobs.contains_none(jobs)
            and self.results.contains_none(jobs)
            and self.results.imported.contains_none(jobs)
        )

    def is_gone(self, job: JobId) -> bool:
        """Return whether `job` was in this shard earlier and has since been removed.

        A failed job counts as still being in the shard.
        """
        return job not in self.jobs and (job in self.results or job in self.results.imported)

    def has_finished(self, job: JobId, log_id: int, index: int) -> bool:
        """Return whether the job with this origin has finished here, and has certainly not been transferred."""
        has_had = index <= self.lineage.known.get(log_id, 0)
        return has_had and job not in self.jobs and self.lineage.transferred.excludes(job, log_id)

    def hidden_rows(self) -> set[JobId]:
        """Return the entries of the job table that are not jobs to a user, and that listings and counts leave out."""
        failed_messages = [job for job, record in self.dead.items() if record.header.task == MESSAGE_TASK]
        return self.jobs.messages.live().union(
            self.dynamic_schedules.inactive_rows(), self.restores.rows(), failed_messages
        )

    def finished_step_count(self) -> int:
        """Count the workflow steps that will not run again but are still stored in the shard.

        Either such a step has succeeded, or its workflow has failed.
        """
        steps, live = self.steps, self.jobs.stored_records
        finished = {job for flow, jobs in steps.jobs.items() if flow in self.dead for job in jobs if job in live}
        return len(finished.union(steps.completed))

    def info(self, job: JobId, wait: Wait | None = None) -> JobInfo | None:
        """Return a description of a live job or a failed job, or None if the shard does not have `job`."""
        record = self.jobs.find_record(job)
        if record is None:
            return None
        number = self.schedule_table.occurrence_of(record)
        return describe(record, self.jobs, self.steps, self.queue.policies, self.primary, number, wait)

    # --- applying entries ---------------------------------------------------------------------------------------------

    def allows(self, job: JobId, entry: type[Entry]) -> bool:
        """Return whether a log entry of this type may be applied to `job`.

        False means that the job's state has changed in the meantime, so that the entry is obsolete.

        Raises:
            Bug: `TRANSITIONS` has no row for the state of the job and this entry type.
        """
        return self.jobs.next_state(job, entry) is not None

    def apply(self, entry: Entry) -> None:
        """Apply the next entry of the log.

        Raises:
            Bug: The entry is not valid for the job's state: `TRANSITIONS` has no row for it, or marks it as obsolete.
        """
        self.last_index += 1
        self._handlers[type(entry)](entry)

    @property
    def open_batch(self) -> list[Put]:
        """The log entries received so far for an incomplete batch of jobs.

        A batch is atomic, so its jobs are added to the shard only when its last entry arrives.
        """
        return list(self._open_batch)

    # --- job life cycle -----------------------------------------------------------------------------------------------

    def _apply_put(self, entry: Put) -> None:
        if entry.more:
            self._open_batch.append(entry)
            return
        if self._open_batch:
            self._close_batch()
        if entry.jobs:
            self._insert(entry)
        elif entry.position:
            self.lineage.claim(entry.log_id, entry.position)

    def _close_batch(self) -> None:
        """Add the jobs of the open batch. A failure closes a batch too; see `dispatch/failure_handlers.py`."""
        batch, self._open_batch = self._open_batch, []
        for part in batch:
            self._insert(part)

    def _insert(self, entry: Put) -> None:
        header, due_at_ms = entry.header, entry.due_at_ms
        if entry.log_id:
            self.lineage.record_put(entry, entry.position or self.last_index)
        # Packing would copy large arguments. A job above `LARGE_BYTES` is the only job of its entry.
        if header.is_unshared or (entry.jobs and len(entry.jobs[0][1]) > UNPACKED_BYTES):
            self._insert_records(entry)
            return
        prefix = self.jobs.headers.intern(header).to_bytes(4) + entry.at_ms.to_bytes(6) + due_at_ms.to_bytes(6)
        table = self.jobs.delayed if due_at_ms else self.jobs.ready
        new = dict(entry.jobs)
        if len(new) < len(entry.jobs):
            raise self.jobs.bug(f"a job id appears twice in {entry}")
        if not self.jobs.contains_none(new):
            for job in new:
                self.jobs.require_transition(job, entry)
        for job, params in entry.jobs:
            table[job] = prefix + params
        self.jobs.celery_ids.add(entry.jobs)
        if header.task == MESSAGE_TASK:
            self.jobs.messages.add(new)
        self.jobs.bytes += sum(map(len, new.values()))
        jobs = list(new)
        if entry.keyed:
            self.jobs.keyed.update(jobs)
        if due_at_ms:
            self.queue.enqueue_delayed(due_at_ms, jobs)
        else:
            self.queue.enqueue_ready(header, jobs)

    def _insert_records(self, entry: Put) -> None:
        """Insert the jobs of `entry` into the shard, and create a `JobRecord` for each job.

        Use this method if the jobs have options that no other enqueue call shares.
        """
        # Other jobs are stored as bytes that refer to the shard's table of headers. That table never shrinks, so a
        # header that is used only once must not be added to it.
        due_at_ms = entry.due_at_ms
        state = _queued_state(entry.header, due_at_ms)
        for job, params in entry.jobs:
            if job in self.jobs:
                self.jobs.require_transition(job, entry)
            self._import_record(JobRecord(job, entry.header, params, entry.at_ms, state, due_at_ms=due_at_ms))
            if entry.keyed:
                self.jobs.keyed.add(job)
        self.queue.prune_if_needed()

    def _apply_due(self, entry: Due) -> None:
        delayed, ready = self.jobs.delayed, self.jobs.ready
        for job in entry.jobs if entry.is_woken else ():
            self.jobs.require_transition(job, entry)
            record = self.jobs.ensure_record(job)
            if self.jobs.is_retrying(job):  # In a record of zhero 0.3.0, only the due time may show that.
                record.has_turn = True
            # The version makes a merge prefer this copy to one that is still delayed.
            record.due_at_ms, record.progress_version = 0, Version(self.epoch, self.last_index)
        # A packed job begins with the number of its header. A job that has a record is not in `delayed`.
        for header_number, group in groupby(entry.jobs, lambda job: delayed.get(job, b"")[:4]):
            jobs = list(group)
            if header_number:
                for job in jobs:
                    ready[job] = delayed.pop(job)
                self.queue.enqueue_ready(self.jobs.headers.header_of(header_number), jobs)
                continue
            for job in jobs:
                self.jobs.require_transition(job, entry)
                record = self.jobs.records[job]
                self.jobs.set_state(record, JobState.READY)
                self.queue.enqueue_ready(record.header, [job], record.target)

    def _apply_assigned(self, entry: Assigned) -> None:
        if entry.limiter_states:
            self.queue.limiter_states.add(entry.limiter_states, entry.at_ms)
            self.queue.limiter_states.merge(entry.starts)
        ready, occurrences, worker = self.jobs.ready, self.occurrences, entry.worker
        in_flight_batches, in_flight_jobs = self.jobs.in_flight_batches, self.jobs.in_flight_jobs
        prefix, in_flight = b"", None  # jobs that were enqueued together have the same prefix
        batched_count = 0
        try:
            for job in entry.jobs:
                packed = None if job in occurrences else ready.pop(job, None)
                if packed is None:
                    self._assign_record(job, entry)
                    continue
                if in_flight is None or packed[:PREFIX_BYTES] != prefix:
                    prefix = packed[:PREFIX_BYTES]
                    in_flight = InFlightBatch(*self.jobs.read_prefix(prefix), worker)
                in_flight_batches[job] = in_flight
                in_flight_jobs[job] = packed
                batched_count += 1
        finally:  # replay of a damaged journal skips an invalid entry, so count the jobs that were already assigned
            if batched_count:
                self.jobs.count_assigned(worker, batched_count)

    def _assign_record(self, job: JobId, entry: Assigned) -> None:
        """Assign a job to a worker, and store the assignment in the job's `JobRecord`."""
        self.jobs.require_transition(job, entry)
        record = self.jobs.record(job) or self.jobs.ensure_record(job)
        record.attempt += 1
        self.jobs.assign_to(record, entry.worker)
        self.jobs.set_state(record, JobState.ASSIGNED)

    def _apply_unassigned(self, entry: Unassigned) -> None:
        for job in entry.jobs:
            self.jobs.require_transition(job, entry)
            record = self.jobs.record_of(job)
            record.attempt -= 1
            self.queue.limiter_states.undo_starts(job)
            self._unassign_for_retry(record, has_started=False)
            # an at-most-once job from an unreachable primary
            if record.target is not None and record.header.scope == "any":
                self.jobs.set_state(record, JobState.HELD)
                continue
            self.jobs.set_state(record, JobState.READY)
            self.queue.enqueue_ready(record.header, [job], record.target, front=True)

    def _unassign_for_retry(self, record: JobRecord, *, has_started: bool = True) -> None:
        """Remove a job from its worker so that the job can run again.

        This also updates the counts of the job's concurrency and rate limits.
        """
        if self.queue.limiter is not None:
            self.queue.limiter.release(record.job, will_retry=True, has_started=has_started)
        if record.job in self.unique.keys:
            self.unique.check_later(record, is_unassigned=True)
        record.has_turn = True
        self.jobs.unassign(record)

    def _apply_hold_ended(self, entry: HoldEnded) -> None:
        self.queue.last_import_index = self.last_index  # No later job may overtake these before they are committed.
        for job in entry.jobs:
            self.jobs.require_transition(job, entry)
            record = self.jobs.records[job]
            record.forget_hold()
            self.unique.check_later(record, is_unassigned=True)
            if self.queue.limiter is not None:
                self.queue.limiter.adopt(job)
            self._queue_by_due_time(record)

    def _queue_by_due_time(self, record: JobRecord) -> None:
        """Give an unassigned job the state that matches its due time, and add the job to the queue of that state."""
        self.jobs.set_state(record, _queued_state(record.header, record.due_at_ms))
        if record.state is JobState.READY:
            self.queue.enqueue_ready(record.header, [record.job], record.target)
        elif record.state is JobState.DELAYED:
            self.queue.enqueue_delayed(record.due_at_ms, [record.job])
        self.steps.update(record)

    def _apply_done(self, entry: Done) -> None:
        self.endings.finish_jobs(entry)
        for job, successor in entry.successors:
            if job in self.jobs:
                self._supersede(job, successor)
            else:
                self.endings.add_alias(job, successor)
        if self._open_batch:
            self._close_batch()

    def _supersede(self, job: JobId, successor: JobId) -> None:
        record = self.dead.get(job) or self.jobs.ensure_record(job)
        record.superseded_by = max(record.superseded_by, successor)  # Any newer job will do, and merges need one rule.
        if successor:
            self.unique.mark_superseded(record)

    def _apply_retry(self, entry: RetryAt) -> None:
        job = entry.job
        self.jobs.require_transition(job, entry)
        record = self.jobs.records[job]
        self.queue.limiter_states.add(entry.limiter_states)
        self.jobs.set_state(record, JobState.DELAYED)
        self.jobs.bytes -= record.size
        record.tries += entry.uses_retry
        if entry.has_recovered:
            self.jobs.set_crash_count(record, 0)
        # A run that a stopping worker has given up before its start has the status SKIPPED.
        record.never_expires |= not entry.uses_retry and entry.outcome.status is not Status.SKIPPED
        record.started_at_ms = 0
        record.due_at_ms = entry.due_at_ms
        if not _keeps_last_error(record, entry.outcome):
            record.outcome = entry.outcome
        record.progress_version = Version(self.epoch, self.last_index)
        self.jobs.bytes += record.size
        self._unassign_for_retry(record)
        self.queue.note_if_misplaced(record)
        self.steps.update(record)
        self.queue.enqueue_delayed(entry.due_at_ms, [job])

    def _apply_step_completed(self, entry: StepCompleted) -> None:
        job = entry.job
        self.jobs.require_transition(job, entry)
        record = self.jobs.records[job]
        step = record.header.step
        if step is None:
            raise self.jobs.bug(f"job {job:032x} is not a workflow step")
        self.endings.finished.append(FinishedJob(replace(record), entry.outcome, entry.at_ms, None, 0))
        if self.queue.limiter is not None:
            self.queue.limiter.release(job)
        self.jobs.unassign(record)
        self.jobs.set_state(record, JobState.COMPLETED)
        self.jobs.bytes -= record.size
        record.outcome, record.checkpoint = entry.outcome, b""
        record.due_at_ms = record.started_at_ms = 0
        record.checkpoint_version = record.progress_version = Version(self.epoch, self.last_index)
        # A step whose result is unusable can still fail and be retried, and needs its arguments for that.
        may_fail = entry.outcome.failure is not None and step.is_result_used is None
        if not (step.each or may_fail or PROVISIONAL in record.header.carried):
            record.params = NO_PARAMS
        self.jobs.bytes += record.size
        self.steps.update(record)

    def _apply_marked_failed(self, entry: MarkedFailed) -> None:
        job = entry.job
        self.jobs.require_transition(job, entry)
        record = self.jobs.records[job]
        record.tries = min(entry.tries, record.attempt) if entry.tries > 0 else record.tries + 1
        keyed, origin = job in self.jobs.keyed, self.lineage.export([job])
        ending = self.endings.finish(record, entry.outcome, entry.at_ms)
        self.lineage.import_origins(origin)
        ending.evicted = self.endings.add_failed_job(
            replace(record, state=JobState.DEAD, outcome=entry.outcome, keyed=keyed, ended_at_ms=entry.at_ms)
        )
        self._close_batch()

    def _apply_cancel_requested(self, entry: CancelRequested) -> None:
        self.jobs.require_transition(entry.job, entry)
        self.jobs.records[entry.job].cancel_requested = True

    def _apply_checkpoint(self, entry: CheckpointSaved) -> None:
        self.jobs.require_transition(entry.job, entry)
        record = self.jobs.record_of(entry.job)
        if entry.offset not in (0, len(record.checkpoint)):  # A damaged journal can lack an earlier append.
            raise self.jobs.bug(f"job {entry.job:032x} lacks the checkpoint that an append continues")
        checkpoint = record.checkpoint + entry.state if entry.offset else entry.state
        self.jobs.bytes += len(checkpoint) - len(record.checkpoint)
        record.checkpoint = checkpoint
        if entry.state or not entry.offset:  # In a merge, an empty append must not win over steps saved elsewhere.
            record.checkpoint_version = record.progress_version = Version(self.epoch, self.last_index)
        # A job that makes progress between deaths is never poisoned. Until it recovers, it waits after each of them.
        record.crash_count = min(record.crash_count, 1)
        if entry.has_recovered:
            self.jobs.set_crash_count(record, 0)

    def has_recovered(self, record: JobRecord, now_ms: int, *, until_ms: int = 0) -> bool:
        """Return whether a running job's progress makes the shard forget the job's deaths (see `crashes.py`).

        Args:
            until_ms: The end of the job's suspension or its wait in memory, or 0 if it has saved a checkpoint.
        """
        if not record.crash_count:
            return False
        return max(now_ms, until_ms) - self.jobs.rerun_at_ms(record, now_ms) >= self.limits.crash_delay_ms

    def _apply_replaced(self, entry: Replaced) -> None:
        job, due_at_ms = entry.job, entry.due_at_ms
        self.jobs.require_transition(job, entry)
        record = self.jobs.ensure_record(job)
        # The job is queued again only when this entry is committed. No later job may overtake it meanwhile.
        self.queue.withdraw(record, keeps_position=not due_at_ms)
        self.jobs.bytes -= record.size
        record.params, record.due_at_ms, record.checkpoint = entry.params, due_at_ms, b""
        if record.outcome is not None and is_suspension(record.outcome.failure):  # Its steps no longer exist.
            record.outcome = None
        self.jobs.celery_ids.add([(job, entry.params)])
        if entry.header is not None:
            record.header, record.tries, record.crash_count, record.never_expires = entry.header, 0, 0, False
            self.jobs.headers.note_rename(record.header)
            self.queue.enqueue_unblocked(self.unique.update_header(record))
        self.jobs.bytes += record.size
        record.params_version = Version(self.epoch, self.last_index) if entry.version is None else entry.version
        record.checkpoint_version = record.progress_version = NO_VERSION
        self._queue_by_due_time(record)

    def _apply_revived(self, entry: Revived) -> None:
        job = entry.job
        self.jobs.require_transition(job, entry)
        record = self.endings.take_failed_job(job)
        record.state = JobState.READY
        record.tries, record.never_expires, record.has_turn = 0, True, False
        record.worker = None
        if entry.target is not None:
            record.target = entry.target
        record.started_at_ms = 0
        record.due_at_ms = record.ended_at_ms = 0
        record.parent = NO_JOB
        record.cancel_requested = False
        record.progress_version = Version(self.epoch, self.last_index)
        self.lineage.origins.pop(job, None)
        if entry.log_id:
            self.lineage.import_origins([(job, entry.log_id, self.last_index)])
            self.lineage.claim(entry.log_id, self.last_index)
        self.jobs.add_record(record)
        self.unique.add(record)
        self.queue.withdraw_blocked(record)
        self.steps.update(record)
        self.results.revive(job)
        if record.keyed:
            self.jobs.keyed.add(job)  # remember the keyed id again when the job finishes for the second time
        self.queue.enqueue_ready(record.header, [job], record.target)

    def _apply_failed_job_removed(self, entry: FailedJobRemoved) -> None:
        self.jobs.require_transition(entry.job, entry)
        self.endings.remove_failed_job(entry.job)

    def _apply_schedule_set(self, entry: ScheduleSet) -> None:
        self.schedule_table.put(entry, Version(self.epoch, self.last_index))

    def _apply_schedule_stopped(self, entry: ScheduleStopped) -> None:
        self.schedule_table.stop(entry, Version(self.epoch, self.last_index))

    def _apply_schedule_advanced(self, entry: ScheduleAdvanced) -> None:
        self.jobs.require_transition(entry.job, entry)
        self.schedule_table.advance(entry)
        self._insert(Put(entry.header, [(entry.job, NO_PARAMS)], entry.at_ms, log_id=entry.log_id))

    def _apply_broadcast(self, entry: BroadcastStarted) -> None:
        self.jobs.require_transition(entry.job, entry)
        record = self.jobs.ensure_record(entry.job)
        self.jobs.set_state(record, JobState.BROADCAST)
        skipped = Outcome(Status.SKIPPED)
        broadcast = self.broadcasts[entry.job] = BroadcastState({}, dict.fromkeys(entry.skipped, skipped))
        header = record.header
        if header.key or header.unique is not None:
            header = replace(header, key="", unique=None)  # the key and the unique key belong to the parent only
        for member in entry.members:
            job = child_job_id(entry.job, member.node)
            child = JobRecord(job, header, record.params, record.enqueued_at_ms, JobState.READY)
            child.parent, child.target = entry.job, member
            if job in self.dead:  # a failed job of an earlier broadcast with the same keyed id
                self.endings.remove_failed_job(job)
            self.lineage.origins.pop(job, None)
            self.jobs.add_record(child)
            broadcast.pending[job] = member
            self.queue.enqueue_ready(child.header, [job], member)

    # --- membership changes and moves between shards ------------------------------------------------------------------

    def _apply_adopted(self, entry: Adopted) -> None:
        for job, attempt in zip(entry.jobs, entry.attempts, strict=True):
            self.jobs.require_transition(job, entry)
            record = self.jobs.ensure_record(job)
            record.attempt, record.is_transferring = max(record.attempt, attempt), False
            record.tries = min(record.tries, record.attempt - 1)  # an attempt that two workers ran counts once
            if record.state is JobState.HELD:  # The worker is known now, so the hold ends.
                record.forget_hold()
            self.jobs.assign_to(record, entry.worker)
            if self.queue.limiter is not None:
                self.queue.limiter.adopt(job)
            if job in self.unique.keys:
                self.unique.check_later(record)
            self.jobs.set_state(record, JobState.ASSIGNED)
            self.steps.update(record)

    def _apply_orphaned(self, entry: Orphaned) -> None:
        killed = set(entry.killed)
        for job in entry.jobs:
            self.jobs.require_transition(job, entry)
            record = self.jobs.records[job]
            self.endings.finished.append(InterruptedRun(replace(record), Interruption.DIED if job in killed else None))
            if job in killed:
                self.jobs.set_crash_count(record, record.crash_count + 1)
            record.never_expires = True
            record.started_at_ms = 0
            self._unassign_for_retry(record)
            self.jobs.set_state(record, JobState.READY)
            self.queue.enqueue_ready(record.header, [job], record.target, front=True)

    def _apply_primary_rejoined(self, entry: PrimaryRejoined) -> None:
        old, self.primary = self.primary, entry.primary
        if entry.restarted:
            self._retarget_after_restart(old)
        else:
            self._rename_member(old, self.primary)

    def _apply_worker_rejoined(self, entry: WorkerRejoined) -> None:
        self._rename_member(entry.old, entry.new)

    def _rename_member(self, old: Incarnation, new: Incarnation) -> None:
        """Replace a member's `old` incarnation with its `new` incarnation in all jobs that refer to the member.

        These are the jobs that are assigned to the member or reserved for it.
        """
        if old in self.jobs.assigned_counts:
            self.jobs.assigned_counts[new] = self.jobs.assigned_counts.pop(old) + self.jobs.assigned_counts.get(new, 0)
        for record in (*self.jobs.records.values(), *self.dead.values()):
            if record.worker == old:
                record.worker = new
            if record.target == old:
                record.target = new
        for broadcast in self.broadcasts.values():
            broadcast.pending.update({job: new for job, member in broadcast.pending.items() if member == old})
        self.queue.rename_member(old, new)

    def _retarget_after_restart(self, old: Incarnation) -> None:
        """Update the shard after its primary has restarted.

        The shard's epoch increases. Unassigned jobs that were reserved for the `old` process are now reserved for the
        new process.
        """
        # Fencing tokens are derived from the epoch, and must increase after a restart.
        self.epoch += 1
        # The reserved jobs belong to broadcasts.
        for record in (*self.jobs.records.values(), *self.dead.values()):
            if record.target == old and record.worker is None:
                record.target = self.primary
                broadcast = self.broadcasts.get(record.parent)
                if broadcast is not None and record.job in broadcast.pending:
                    broadcast.pending[record.job] = self.primary
        self.queue.rename_member(old, self.primary)

    def _apply_imported(self, entry: Imported) -> None:
        chunk = entry.chunk
        self.epoch = max(self.epoch, entry.source.term, chunk.epoch + 1)
        # A merged shard may have transferred jobs without a record, unless the chunk lists their log as complete.
        if entry.source.term != NO_TERM:
            self.lineage.transferred.complete_logs.difference_update([log_id for log_id, _ in chunk.known_logs])
        self.import_chunk(chunk)
        for progress in chunk.progress:
            self._import_progress(progress)
        keyed = {*chunk.keyed, *[job for job, _ in chunk.keyed_ids]}
        finished_ids = [*[result.job for result in chunk.results], *[job for job, _ in chunk.tombstones]]
        imported = [*filterfalse(keyed.__contains__, chunk.jobs + finished_ids)] if keyed else chunk.jobs + finished_ids
        if imported:
            self.results.imported.add(imported)

    def import_chunk(self, chunk: Chunk) -> None:
        """Add the jobs and other state in `chunk`, which comes from another shard, to this shard, and queue the jobs.

        Raises:
            Bug: A job in the chunk is already in this shard.
        """
        jobs = chunk.jobs
        if not self.jobs.contains_none(jobs):
            raise self.jobs.bug("cannot add a job from another shard: the job is already in this shard")
        self.epoch = max(self.epoch, chunk.epoch)  # The fencing token of a job must never decrease.
        if chunk.ready or chunk.records:
            self.queue.last_import_index = self.last_index
        ready, delayed = self.jobs.import_packed(chunk)
        for record in filter(_was_returned, chunk.records):  # These are older than the jobs that were never assigned.
            self._import_record(record.copy())
        for number, group in groupby(ready, lambda item: item[1][:4]):
            self.queue.enqueue_ready(self.jobs.headers.header_of(number), [job for job, _ in group])
        self.queue.due.push_packed(delayed)
        self.unique.add_packed(chunk)
        for item in chunk.broadcasts:
            self.broadcasts[item.job] = BroadcastState(dict(item.pending), dict(item.finished))
        for record in filterfalse(_was_returned, chunk.records):
            self._import_record(record.copy())
        if chunk.origins:
            self.lineage.import_origins(chunk.origins_of([*jobs, *[dead.job for dead in chunk.dead]]))
        self.lineage.transferred.import_chunk(chunk)
        if chunk.known_logs:
            self.lineage.absorb(chunk.known_logs, chunk.forgotten_logs)
        for dead in chunk.dead:
            self.endings.add_failed_job(dead.copy())
        self.schedule_table.merge(chunk.schedules, chunk.occurrences)
        self.queue.limiter_states.add(chunk.limiter_states)
        self.queue.limiter_states.merge(chunk.limit_histories)
        if self.queue.limiter is not None:
            self.queue.limiter.reload_states(
                [(item.name, item.value) for items in (chunk.limiter_states, chunk.limit_histories) for item in items]
            )
        for call in chunk.finished_calls:
            self.unique.record_call(call)
        if chunk.restores:
            self.restores.merge(chunk.restores)
        self.jobs.keyed.update(chunk.keyed)
        self.results.merge(chunk.results, chunk.keyed_ids, chunk.tombstones)
        self.queue.prune_if_needed()

    def _import_record(self, record: JobRecord) -> None:
        self.jobs.add_record(record)
        if record.header.task == SCHEDULE_TASK:
            self.dynamic_schedules.add(record)
        elif record.header.task == RESTORE_TASK:
            self.restores.add_row(record)
        self.unique.add(record)
        self.queue.withdraw_blocked(record)
        self.steps.update(record)
        if record.worker is not None:
            self.jobs.assign_to(record, record.worker)
        if self.queue.limiter is not None and (
            record.worker is not None or record.attempt or self.jobs.is_held_in_line(record.job)
        ):
            self.queue.limiter.adopt(record.job)
        if record.state is JobState.READY:
            self.queue.enqueue_ready(record.header, [record.job], record.target)
        elif record.state is JobState.DELAYED:
            self.queue.due.push(record.due_at_ms, record.job)
        if self.name == "own" or record.is_transferring:
            self.queue.note_if_misplaced(record)

    def _import_progress(self, progress: JobProgress) -> None:
        record = self.jobs.ensure_record(progress.job)
        self.jobs.bytes -= record.size
        record.checkpoint, record.checkpoint_version = progress.checkpoint, progress.checkpoint_version
        record.progress_version = progress.version
        record.outcome = progress.outcome or record.outcome
        self.jobs.bytes += record.size
        if record.worker is None:  # The report of a run in progress must still match the attempt number.
            record.tries, record.attempt = progress.tries, max(record.attempt, progress.attempt)
        else:
            record.tries = min(progress.tries, record.attempt - 1)

    def _apply_transfer_started(self, entry: TransferStarted) -> None:
        for job in entry.jobs:
            self.jobs.require_transition(job, entry)
            record = self.jobs.ensure_record(job)
            self.queue.withdraw(record)
            record.is_transferring = True
            self.queue.note_if_misplaced(record)

    def _apply_moved(self, entry: Moved) -> None:
        if self.queue.can_dispatch:
            self.moved_jobs += entry.jobs
        for job in entry.jobs:
            self.jobs.require_transition(job, entry)
        records = filter(None, map(self.jobs.stored_records.get, entry.jobs))
        self.lineage.transferred.record(self.lineage.export([item.job for item in records if item.is_transferring]))
        self.remove_jobs(entry.jobs)
        self.results.evict(entry.evicted_results)

    def remove_jobs(self, jobs: Iterable[JobId]) -> None:
        """Remove jobs that now belong to another primary.

        Call this method only while applying a log entry, or on a replica that will be discarded after a takeover.
        """
        for job in jobs:
            if job in self.dead:
                self.endings.remove_failed_job(job)
                continue
            self.lineage.origins.pop(job, None)
            if self.queue.limiter is not None:
                self.queue.limiter.release(job)
            packed = self.jobs.ready.pop(job, None) or self.jobs.delayed.pop(job, None)
            if packed is not None:
                self.jobs.bytes -= len(packed) - PREFIX_BYTES
            else:
                record = self.jobs.records[job]
                self.jobs.unassign(record)
                self.jobs.remove_record(record)
                self.broadcasts.pop(job, None)
                self.queue.release_next_unique(record)
                self.steps.remove(record)
            self.schedule_table.remove_job(job)
            self.jobs.keyed.discard(job)

    def discard_exported(self, jobs: list[JobId]) -> None:
        """Like `remove_jobs`, for a replica that is being merged. If one of the jobs is packed, all are, and alike."""
        table = self.jobs.ready if jobs[0] in self.jobs.ready else self.jobs.delayed
        if jobs[0] not in table or self.occurrences or self.queue.limiter is not None:
            self.remove_jobs(jobs)
            return
        self.jobs.bytes -= sum(map(len, map(table.pop, jobs))) - PREFIX_BYTES * len(jobs)
        self.lineage.discard(jobs)
        self.jobs.keyed.difference_update(jobs)

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise `Bug` if an invariant of any part does not hold. Do nothing if the shard has not changed."""
        jobs, queue = self.jobs, self.queue
        tables: tuple[Sized, ...] = (jobs.ready, jobs.delayed, jobs.in_flight_batches, jobs.stored_records, jobs.dead)
        sizes = (*map(len, tables), len(queue.ready_queues), len(queue.due), len(queue.uncommitted))
        state = (self.last_index, jobs.bytes, jobs.count(JobState.RUNNING), *sizes)
        if state != self._checked_state:
            for part in (self.schedule_table, jobs, self.endings, queue):
                part.check()
            self._check_indexes()
            self._checked_state = state

    def _check_indexes(self) -> None:
        if any(not self.jobs.is_live(job) or job in self.jobs.in_flight_batches for job in self.occurrences):
            raise self.jobs.bug("`occurrences` contains a job that is not live, or is in `in_flight_batches`")
        if len(self.jobs.present_jobs(self.lineage.origins)) < len(self.lineage.origins):
            raise self.jobs.bug("`lineage.origins` contains a job that is no longer in the shard")
        indexed = (*self.unique.keys, *self.unique.superseded, *self.unique.aliases.jobs.values())
        if any(job not in self.jobs for job in indexed):
            raise self.jobs.bug("the deduplication index contains a job that is not in the shard")


def _keeps_last_error(record: JobRecord, outcome: Outcome) -> bool:
    """Return whether a stopping worker has given up a run, after which the job can still expire with its last error."""
    if record.outcome is None or is_suspect(record):
        return False
    # An interrupted job has no deadline until a duplicate replaces it, which cannot happen to a derived id. A scheduled
    # run has such an id, and would give way to the next run if it counted as failing.
    return outcome.status is Status.SKIPPED or (outcome.status is Status.CANCELLED and not is_derived(record.job))


def _queued_state(header: Header, due_at_ms: int) -> JobState:
    """Return the state of an unassigned job that has this due time."""
    if not due_at_ms:
        return JobState.READY
    return JobState.WAITING if header.step is not None and is_never(due_at_ms) else JobState.DELAYED


def _was_returned(record: JobRecord) -> bool:
    """Return whether an ordinary job was assigned, and is ready again without having started."""
    is_ordinary = record.target is None and record.header.step is None and record.header.unique is None
    return bool(record.has_turn) and not record.attempt and record.state is JobState.READY and is_ordinary
