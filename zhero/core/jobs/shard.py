"""The shard: a set of jobs that changes only by applying log entries in order.

All nodes that apply the same log entries have identical copies of the shard. `transitions.py` lists the state changes
that an entry may cause. `Shard.apply` raises `Bug` for any other state change.

A job's state can change while a message about the job is in transit. Before the primary appends an entry for such a
message, it calls `Shard.allows` to check that the entry is still valid.

This module defines the effect of each entry. `store.py` stores the jobs, and `queue.py` orders them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from ..limits import UNPACKED_BYTES, Limits
from ..schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    DeadLettered,
    DeadLetterRemoved,
    Done,
    DoubtCleared,
    Due,
    Entry,
    Imported,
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
from ..schema.ids import NO_JOB, JobId, child_job_id
from ..schema.members import Incarnation, ShardName
from ..schema.payloads import NO_PARAMS
from ..schema.records import (
    PREFIX_BYTES,
    BroadcastState,
    FinishedBatch,
    FinishedJob,
    InFlightBatch,
    JobProgress,
    JobRecord,
)
from ..schema.values import SUCCEEDED, Header, JobState, Outcome, Status
from ..schema.versions import NO_VERSION, Version
from ..schema.workflows import PROVISIONAL, is_never
from .queue import JobQueue
from .transitions import TRANSITIONS

_NO_GROUP = FinishedBatch([], None, None, [], 0)
"""The batch from which `Shard._finish_jobs` starts. No job fits into it, so it stays empty."""


class Shard(JobQueue):
    """The jobs and schedules of one primary, built by applying the entries of its log."""

    def __init__(
        self, name: ShardName, primary: Incarnation, epoch: int, limits: Limits, *, can_dispatch: bool = True
    ) -> None:
        """Create an empty shard. Pass `can_dispatch=False` for a replica, which needs no ready queues."""
        super().__init__(name, primary, epoch, limits, can_dispatch=can_dispatch)
        self.moved_jobs: list[JobId] = []  # jobs moved to other primaries since the engine last read this list
        self.failure_jobs: list[tuple[JobId, Header]] = []  # `on_failure` jobs that the engine has not counted yet
        self._open_batch: list[Put] = []  # the entries of a batch whose last entry has not arrived yet
        self._handlers: dict[type[Entry], Callable[..., None]] = {
            Put: self._apply_put,
            Due: self._apply_due,
            Assigned: self._apply_assigned,
            Unassigned: self._apply_unassigned,
            DoubtCleared: self._apply_doubt_cleared,
            Orphaned: self._apply_orphaned,
            Adopted: self._apply_adopted,
            Done: self._apply_done,
            RetryAt: self._apply_retry,
            StepCompleted: self._apply_step_completed,
            DeadLettered: self._apply_dead_lettered,
            CancelRequested: self._apply_cancel_requested,
            Replaced: self._apply_replaced,
            CheckpointSaved: self._apply_checkpoint,
            Revived: self._apply_revived,
            DeadLetterRemoved: self._apply_dead_letter_removed,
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

    def allows(self, job: JobId, entry: type[Entry]) -> bool:
        """Return whether a log entry of this type may be applied to `job`.

        False means that the job's state has changed in the meantime, so that the entry is obsolete.

        Raises:
            Bug: `TRANSITIONS` has no row for the state of the job and this entry type.
        """
        return self._next_state(job, entry) is not None

    def _next_state(self, job: JobId, entry: type[Entry]) -> JobState | None:
        state = self.state(job)
        try:
            return TRANSITIONS[state, entry]
        except KeyError:
            raise self._bug(f"cannot apply {entry.__name__} to job {job:032x} in state {state.value}") from None

    def apply(self, entry: Entry) -> None:
        """Apply the next entry of the log.

        Raises:
            Bug: The entry is not valid for the job's state: `TRANSITIONS` has no row for it, or marks it as obsolete.
        """
        self.last_index += 1
        self._handlers[type(entry)](entry)

    def extend_last_put(self, entry: Put) -> None:
        """Add the jobs of `entry` to the shard without advancing the log index.

        The jobs become part of the last log entry, which must be a `Put` with the same header and timestamps.
        """
        self._insert(entry)

    @property
    def open_batch(self) -> list[Put]:
        """The log entries received so far for an incomplete batch of jobs.

        A batch is atomic, so its jobs are added to the shard only when its last entry arrives.
        """
        return list(self._open_batch)

    def _require_transition(self, job: JobId, entry: Entry) -> JobState:
        next_state = self._next_state(job, type(entry))
        if next_state is None:
            raise self._bug(f"the log contains {entry}, which is not valid in the current state of job {job:032x}")
        return next_state

    # --- job life cycle -----------------------------------------------------------------------------------------------

    def _apply_put(self, entry: Put) -> None:
        if entry.more:
            self._open_batch.append(entry)
            return
        if self._open_batch:
            self._close_batch()
        if entry.jobs:
            self._insert(entry)

    def _close_batch(self) -> None:
        """Add the jobs of the open batch. A failure closes a batch too; see `dispatch/failure_handlers.py`."""
        batch, self._open_batch = self._open_batch, []
        for part in batch:
            self._insert(part)

    def _insert(self, entry: Put) -> None:
        header, due_at_ms = entry.header, entry.due_at_ms
        if entry.log_id:
            self.lineage.record_put(entry, self.last_index)
        # Packing would copy large arguments. A job above `LARGE_BYTES` is the only job of its entry.
        if header.is_unshared or (entry.jobs and len(entry.jobs[0][1]) > UNPACKED_BYTES):
            self._insert_records(entry)
            return
        prefix = self.headers.intern(header).to_bytes(4) + entry.at_ms.to_bytes(6) + due_at_ms.to_bytes(6)
        table = self.delayed if due_at_ms else self.ready
        if len(entry.jobs) == 1:  # fast path: a third of the cost of the general case
            ((job, params),) = entry.jobs
            if job in self:
                self._require_transition(job, entry)
            table[job] = prefix + params
            self.bytes += len(params)
            jobs = [job]
        else:
            new = dict(entry.jobs)
            if len(new) < len(entry.jobs):
                raise self._bug(f"a job id appears twice in {entry}")
            if not self._contains_none(new):
                for job in new:
                    self._require_transition(job, entry)
            for job, params in new.items():
                table[job] = prefix + params
            self.bytes += sum(map(len, new.values()))
            jobs = list(new)
        if entry.keyed:
            self.keyed.update(jobs)
        if due_at_ms:
            for job in jobs:
                self._due.push(due_at_ms, job)
            self._prune_if_needed()
        else:
            self._enqueue_ready(header, jobs)

    def _insert_records(self, entry: Put) -> None:
        """Insert the jobs of `entry` into the shard, and create a `JobRecord` for each job.

        Use this method if the jobs have options that no other enqueue call shares.
        """
        # Other jobs are stored as bytes that refer to the shard's table of headers. That table never shrinks, so a
        # header that is used only once must not be added to it.
        due_at_ms = entry.due_at_ms
        state = _queued_state(entry.header, due_at_ms)
        for job, params in entry.jobs:
            if job in self:
                self._require_transition(job, entry)
            self._import_record(JobRecord(job, entry.header, params, entry.at_ms, state, due_at_ms=due_at_ms))
            if entry.keyed:
                self.keyed.add(job)
        self._prune_if_needed()

    def _apply_due(self, entry: Due) -> None:
        header_number, group = b"", list[JobId]()  # consecutive jobs with the same header are queued together
        for job in entry.jobs:
            packed = self.delayed.pop(job, None)
            if packed is not None and packed[:4] == header_number:
                group.append(job)
                self.ready[job] = packed
                continue
            if group:
                self._enqueue_ready(self.headers.header_of(header_number), group)
                header_number, group = b"", []
            if packed is not None:
                header_number, group = packed[:4], [job]
                self.ready[job] = packed
                continue
            self._require_transition(job, entry)
            record = self.records[job]
            self._set_state(record, JobState.READY)
            self._enqueue_ready(record.header, [job], record.target)
        if group:
            self._enqueue_ready(self.headers.header_of(header_number), group)

    def _apply_assigned(self, entry: Assigned) -> None:
        if entry.limiter_states:
            self.limiter_states.add(entry.limiter_states, entry.at_ms)
        ready, occurrences, worker = self.ready, self.occurrences, entry.worker
        in_flight_batches, in_flight_jobs = self.in_flight_batches, self.in_flight_jobs
        prefix, in_flight = b"", None  # jobs that were enqueued together have the same prefix
        batched_count = 0
        try:
            for job in entry.jobs:
                packed = ready.pop(job, None)
                if packed is None or job in occurrences:
                    self._assign_record(job, packed, entry)
                    continue
                if in_flight is None or packed[:PREFIX_BYTES] != prefix:
                    prefix = packed[:PREFIX_BYTES]
                    in_flight = InFlightBatch(*self._read_prefix(prefix), worker)
                in_flight_batches[job] = in_flight
                in_flight_jobs[job] = packed
                batched_count += 1
        finally:  # replay of a damaged journal skips an invalid entry, so count the jobs that were already assigned
            if batched_count:
                self._state_counts[JobState.ASSIGNED] += batched_count
                self.assigned_counts[worker] = self.assigned_counts.get(worker, 0) + batched_count

    def _assign_record(self, job: JobId, packed: bytes | None, entry: Assigned) -> None:
        """Assign a job to a worker, and store the assignment in the job's `JobRecord`.

        Args:
            packed: The job encoded as bytes, from which a new record is created. None if the job already has a record.
        """
        if packed is None:
            self._require_transition(job, entry)
            record = self.record_of(job)
        else:
            record = self.records[job] = self._unpack(job, packed, JobState.READY)
            self._state_counts[JobState.READY] += 1
        record.attempt += 1
        self._assign_to(record, entry.worker)
        self._set_state(record, JobState.ASSIGNED)

    def _apply_unassigned(self, entry: Unassigned) -> None:
        for job in entry.jobs:
            self._require_transition(job, entry)
            record = self.record_of(job)
            record.attempt -= 1
            self._unassign_for_retry(record, has_started=False)
            # an at-most-once job from an unreachable primary
            if record.target is not None and record.header.scope == "any":
                self._set_state(record, JobState.DOUBTFUL)
                continue
            self._set_state(record, JobState.READY)
            self._enqueue_ready(record.header, [job], record.target, front=True)

    def _apply_doubt_cleared(self, entry: DoubtCleared) -> None:
        for job in entry.jobs:
            self._require_transition(job, entry)
            record = self.records[job]
            record.target = None
            self._queue_by_due_time(record)

    def _queue_by_due_time(self, record: JobRecord) -> None:
        """Give an unassigned job the state that matches its due time, and add the job to the queue of that state."""
        self._set_state(record, _queued_state(record.header, record.due_at_ms))
        if record.state is JobState.READY:
            self._enqueue_ready(record.header, [record.job], record.target)
        elif record.state is JobState.DELAYED:
            self._due.push(record.due_at_ms, record.job)
            self._prune_if_needed()
        self.steps.update(record)

    def _apply_done(self, entry: Done) -> None:
        self._finish_jobs(entry)
        for job, successor in entry.successors:
            if job in self:
                self._supersede(job, successor)
            else:
                self._add_alias(job, successor)
        if self._open_batch:
            self._close_batch()

    def _finish_jobs(self, entry: Done) -> None:
        in_flight_batches, in_flight_jobs, occurrences, at_ms = (
            self.in_flight_batches,
            self.in_flight_jobs,
            self.occurrences,
            entry.at_ms,
        )
        group, status = _NO_GROUP, SUCCEEDED.status
        in_flight: InFlightBatch | None = None  # shared by the jobs in `group`; None if they have records
        size = 0
        for job, outcome in zip(entry.jobs, entry.outcomes, strict=True):
            current = in_flight_batches.pop(job, None)
            if current is not None:
                if (
                    in_flight is None
                    or outcome.status is not status
                    or (
                        current is not in_flight
                        and (current.header is not in_flight.header or current.worker != in_flight.worker)
                    )
                ):
                    if group.jobs:
                        self._finish_batch(group, size)
                    in_flight, size, status = current, 0, outcome.status
                    group = FinishedBatch([], current.header, current.worker, [], at_ms)
                group.jobs.append(job)
                group.outcomes.append(outcome)
                size += len(in_flight_jobs.pop(job)) - PREFIX_BYTES
                continue
            record = self._records.get(job)
            if (
                record is None
                or record.worker is None
                or record.parent
                or job in occurrences
                or record.header.step is not None
            ):
                self._finish_batch(group, size)
                in_flight, size, group = None, 0, _NO_GROUP
                self._require_transition(job, entry)
                self._finish(self._ensure_record(job), outcome, at_ms)
                continue
            if (
                in_flight is not None
                or outcome.status is not status
                or (record.header is not group.header and not _finish_alike(record.header, group.header))
                or record.worker != group.worker
            ):
                self._finish_batch(group, size)
                in_flight, size, status = None, 0, outcome.status
                group = FinishedBatch([], record.header, record.worker, [], at_ms)
            del self._records[job]
            group.jobs.append(job)
            group.outcomes.append(outcome)
            group.records.append(record)
            size += record.size
        self._finish_batch(group, size)

    def _apply_retry(self, entry: RetryAt) -> None:
        job = entry.job
        self._require_transition(job, entry)
        record = self.records[job]
        self.limiter_states.add(entry.limiter_states)
        self._set_state(record, JobState.DELAYED)
        self.bytes -= record.size
        record.tries += entry.uses_retry
        # A run that a stopping worker has given up before its start has the status SKIPPED.
        record.never_expires |= not entry.uses_retry and entry.outcome.status is not Status.SKIPPED
        record.started_at_ms = 0
        record.due_at_ms = entry.due_at_ms
        record.outcome = entry.outcome
        record.progress_version = Version(self.epoch, self.last_index)
        self.bytes += record.size
        self._unassign_for_retry(record)
        self._note_if_misplaced(record)
        self.steps.update(record)
        self._due.push(entry.due_at_ms, job)
        self._prune_if_needed()

    def _apply_step_completed(self, entry: StepCompleted) -> None:
        job = entry.job
        self._require_transition(job, entry)
        record = self.records[job]
        step = record.header.step
        if step is None:
            raise self._bug(f"job {job:032x} is not a workflow step")
        self.finished.append(FinishedJob(replace(record), entry.outcome, entry.at_ms, None, 0))
        if self._limiter is not None:
            self._limiter.release(job)
        self._unassign(record)
        self._set_state(record, JobState.COMPLETED)
        self.bytes -= record.size
        record.outcome, record.checkpoint = entry.outcome, b""
        record.due_at_ms = record.started_at_ms = 0
        record.progress_version = Version(self.epoch, self.last_index)
        # A step whose result is unusable can still fail and be retried, and needs its arguments for that.
        may_fail = entry.outcome.failure is not None and step.is_result_used is None
        if not (step.each or may_fail or PROVISIONAL in record.header.carried):
            record.params = NO_PARAMS
        self.bytes += record.size
        self.steps.update(record)

    def _apply_dead_lettered(self, entry: DeadLettered) -> None:
        job = entry.job
        self._require_transition(job, entry)
        record = self.records[job]
        record.tries += 1
        keyed, origin = job in self.keyed, self.lineage.export([job])
        ending = self._finish(record, entry.outcome, entry.at_ms)
        self.lineage.import_origins(origin)
        ending.evicted = self._add_dead_letter(
            replace(record, state=JobState.DEAD, outcome=entry.outcome, keyed=keyed, ended_at_ms=entry.at_ms)
        )
        self._close_batch()

    def _apply_cancel_requested(self, entry: CancelRequested) -> None:
        self._require_transition(entry.job, entry)
        self.records[entry.job].cancel_requested = True

    def _apply_checkpoint(self, entry: CheckpointSaved) -> None:
        self._require_transition(entry.job, entry)
        record = self.record_of(entry.job)
        self.bytes += len(entry.state) - len(record.checkpoint)
        record.checkpoint, record.progress_version = entry.state, Version(self.epoch, self.last_index)
        # A job that makes progress between crashes is never poisoned. It still waits after each further crash.
        record.crash_count = min(record.crash_count, 1)

    def _apply_replaced(self, entry: Replaced) -> None:
        job, due_at_ms = entry.job, entry.due_at_ms
        self._require_transition(job, entry)
        record = self._ensure_record(job)
        # The job is queued again only when this entry is committed. No later job may overtake it meanwhile.
        self._withdraw(record, keeps_position=not due_at_ms)
        self.bytes -= record.size
        record.params, record.due_at_ms, record.checkpoint = entry.params, due_at_ms, b""
        if entry.header is not None:
            record.header, record.tries, record.crash_count, record.never_expires = entry.header, 0, 0, False
            self._enqueue_unblocked(self.unique.update_header(record))
        self.bytes += record.size
        record.params_version = Version(self.epoch, self.last_index) if entry.version is None else entry.version
        record.progress_version = NO_VERSION
        self._queue_by_due_time(record)

    def _apply_revived(self, entry: Revived) -> None:
        job = entry.job
        self._require_transition(job, entry)
        record = self._take_dead_letter(job)
        record.state = JobState.READY
        record.tries, record.never_expires = 0, True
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
            self.lineage.absorb([(entry.log_id, self.last_index)])
        self.records[job] = record
        self.unique.add(record)
        self._withdraw_blocked(record)
        self.steps.update(record)
        self._state_counts[JobState.READY] += 1
        self.bytes += record.size
        self.results.revive(job)
        if record.keyed:
            self.keyed.add(job)  # remember the keyed id again when the job finishes for the second time
        self._enqueue_ready(record.header, [job], record.target)

    def _apply_dead_letter_removed(self, entry: DeadLetterRemoved) -> None:
        self._require_transition(entry.job, entry)
        self._remove_dead_letter(entry.job)

    def _apply_schedule_set(self, entry: ScheduleSet) -> None:
        self.schedule_table.put(entry, Version(self.epoch, self.last_index))

    def _apply_schedule_stopped(self, entry: ScheduleStopped) -> None:
        self.schedule_table.stop(entry, Version(self.epoch, self.last_index))

    def _apply_schedule_advanced(self, entry: ScheduleAdvanced) -> None:
        self._require_transition(entry.job, entry)
        self.schedule_table.advance(entry)
        self._insert(Put(entry.header, [(entry.job, NO_PARAMS)], entry.at_ms, log_id=entry.log_id))

    def _apply_broadcast(self, entry: BroadcastStarted) -> None:
        self._require_transition(entry.job, entry)
        record = self._ensure_record(entry.job)
        self._set_state(record, JobState.BROADCAST)
        skipped = Outcome(Status.SKIPPED)
        broadcast = self.broadcasts[entry.job] = BroadcastState({}, dict.fromkeys(entry.skipped, skipped))
        header = record.header
        if header.key or header.unique is not None:
            header = replace(header, key="", unique=None)  # the key and the unique key belong to the parent only
        for member in entry.members:
            job = child_job_id(entry.job, member.node)
            child = JobRecord(job, header, record.params, record.enqueued_at_ms, JobState.READY)
            child.parent, child.target = entry.job, member
            if job in self.dead:  # a dead letter of an earlier broadcast with the same keyed id
                self._remove_dead_letter(job)
            self.lineage.origins.pop(job, None)
            self.records[job] = child
            self._state_counts[JobState.READY] += 1
            self.bytes += child.size
            broadcast.pending[job] = member
            self._enqueue_ready(child.header, [job], member)

    # --- membership changes and moves between shards ------------------------------------------------------------------

    def _apply_adopted(self, entry: Adopted) -> None:
        for job, attempt in zip(entry.jobs, entry.attempts, strict=True):
            self._require_transition(job, entry)
            record = self._ensure_record(job)
            record.attempt, record.is_transferring = max(record.attempt, attempt), False
            record.tries = min(record.tries, record.attempt - 1)  # an attempt that two workers ran counts once
            if record.state is JobState.DOUBTFUL:
                record.target = None  # the worker is known now, so the job is no longer in doubt
            self._assign_to(record, entry.worker)
            if self._limiter is not None:
                self._limiter.adopt(job)
            self._set_state(record, JobState.ASSIGNED)
            self.steps.update(record)

    def _apply_orphaned(self, entry: Orphaned) -> None:
        killed = set(entry.killed)
        for job in entry.jobs:
            self._require_transition(job, entry)
            record = self.records[job]
            record.crash_count += job in killed
            record.never_expires = True
            record.started_at_ms = 0
            self._unassign_for_retry(record)
            self._set_state(record, JobState.READY)
            self._enqueue_ready(record.header, [job], record.target, front=True)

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
        if old in self.assigned_counts:
            self.assigned_counts[new] = self.assigned_counts.pop(old) + self.assigned_counts.get(new, 0)
        for record in (*self.records.values(), *self.dead.values()):
            if record.worker == old:
                record.worker = new
            if record.target == old:
                record.target = new
        for broadcast in self.broadcasts.values():
            broadcast.pending.update({job: new for job, member in broadcast.pending.items() if member == old})
        self._ready_queues.rename_member(old, new)
        self.uncommitted.rename_member(old, new)

    def _retarget_after_restart(self, old: Incarnation) -> None:
        """Update the shard after its primary has restarted.

        The shard's epoch increases. Unassigned jobs that were reserved for the `old` process are now reserved for the
        new process.
        """
        # Fencing tokens are derived from the epoch, and must increase after a restart.
        self.epoch += 1
        # The reserved jobs belong to broadcasts.
        for record in (*self.records.values(), *self.dead.values()):
            if record.target == old and record.worker is None:
                record.target = self.primary
                broadcast = self.broadcasts.get(record.parent)
                if broadcast is not None and record.job in broadcast.pending:
                    broadcast.pending[record.job] = self.primary
        self._ready_queues.rename_member(old, self.primary)
        self.uncommitted.rename_member(old, self.primary)

    def _apply_imported(self, entry: Imported) -> None:
        chunk = entry.chunk
        self.epoch = max(self.epoch, entry.source.term, chunk.epoch + 1)
        self.import_chunk(chunk)
        for progress in chunk.progress:
            self._import_progress(progress)
        keyed = {*chunk.keyed, *[job for job, _ in chunk.keyed_ids]}
        finished_ids = [*[result.job for result in chunk.results], *[job for job, _ in chunk.tombstones]]
        imported = [job for job in (*chunk.jobs, *finished_ids) if job not in keyed]
        if imported:
            self.results.mark_imported(imported)

    def _import_progress(self, progress: JobProgress) -> None:
        record = self._ensure_record(progress.job)
        self.bytes += len(progress.checkpoint) - len(record.checkpoint)
        record.checkpoint, record.progress_version = progress.checkpoint, progress.version
        if record.worker is None:  # The report of a run in progress must still match the attempt number.
            record.tries, record.attempt = progress.tries, max(record.attempt, progress.attempt)
        else:
            record.tries = min(progress.tries, record.attempt - 1)

    def _apply_transfer_started(self, entry: TransferStarted) -> None:
        for job in entry.jobs:
            self._require_transition(job, entry)
            record = self._ensure_record(job)
            self._withdraw(record)
            record.is_transferring = True
            self._note_if_misplaced(record)

    def _apply_moved(self, entry: Moved) -> None:
        if self._can_dispatch:
            self.moved_jobs += entry.jobs
        for job in entry.jobs:
            self._require_transition(job, entry)
        self.remove_jobs(entry.jobs)
        self.results.evict(entry.evicted_results)

    def remove_jobs(self, jobs: Iterable[JobId]) -> None:
        """Remove jobs that now belong to another primary.

        Call this method only while applying a log entry, or on a replica that will be discarded after a takeover.
        """
        for job in jobs:
            if job in self.dead:
                self._remove_dead_letter(job)
                continue
            self.lineage.origins.pop(job, None)
            if self._limiter is not None:
                self._limiter.release(job)
            packed = self.ready.pop(job, None) or self.delayed.pop(job, None)
            if packed is not None:
                self.bytes -= len(packed) - PREFIX_BYTES
            else:
                record = self.records.pop(job)
                self._unassign(record)
                self._state_counts[record.state] -= 1
                self.bytes -= record.size
                self.broadcasts.pop(job, None)
                self._release_next_unique(record)
                self.steps.remove(record)
            self.schedule_table.remove_job(job)
            self.keyed.discard(job)


def _finish_alike(header: Header, other: Header | None) -> bool:
    """Return whether jobs with different headers, such as jobs with custom ids, can share a `FinishedBatch`."""
    return other is not None and header.task == other.task and header.result_ttl_ms == other.result_ttl_ms


def _queued_state(header: Header, due_at_ms: int) -> JobState:
    """Return the state of an unassigned job that has this due time."""
    if not due_at_ms:
        return JobState.READY
    return JobState.WAITING if header.step is not None and is_never(due_at_ms) else JobState.DELAYED
