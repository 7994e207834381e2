"""The handlers of calls about a single job: cancel, wake, wait for the result, save a checkpoint, retry, discard."""

from dataclasses import dataclass, replace
from functools import partial

from zhero._model.rules.codec import Codec
from zhero._model.rules.policies import limits_of
from zhero._model.rules.releases import Feature
from zhero._model.rules.search import is_suspension, is_waiting_job
from zhero._model.schema.effects import Caller
from zhero._model.schema.entries import (
    Adopted,
    CancelRequested,
    CheckpointSaved,
    Done,
    Due,
    FailedJobRemoved,
    HoldEnded,
    Put,
    Replaced,
    RetryAt,
    Revived,
)
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import (
    CHECKPOINT_MAX_BYTES,
    DURATION_MAX_MS,
    PRIORITY_MAX,
    STEP_RECORD_MAX_BYTES,
    Limits,
)
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import RecallJobs
from zhero._model.schema.records import JobRecord
from zhero._model.schema.requests import (
    ActionResult,
    AwaitResult,
    Call,
    CancelJob,
    DiscardFailedJob,
    Refusal,
    Refused,
    RescheduleJob,
    RetryFailedJob,
    SaveCheckpoint,
    WakeJob,
)
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, SCHEDULE_TASK, stores_records
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import OVERLAP_BYTES, STEP_RECORD_PREFIX, JobState, Outcome, Status
from zhero._model.schema.workflows import NEVER_MS, is_never

from ..dispatch.final_entries import append_final
from ..dispatch.remains import append_with, pack_cancellation
from ..dispatch.schedules.scheduler import Scheduler
from ..dispatch.waiters import Waiters, Watches
from ..dispatch.worker.start_gate import StartGate
from ..dispatch.workflows.runner import has_nothing_to_retry, remove_failed_job, revive_flow
from ..effects.buffer import EffectBuffer
from ..failover.hold import is_decided_elsewhere
from ..failover.loss_detection import LossDetection
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import Role
from ..shard.crashes import is_suspect
from .replies import Replies
from .routing import Routing
from .unique import is_duplicate_retry

_CANCELLED = Outcome(Status.CANCELLED)


def _revive(log: ShardLog, entry: Revived, parcels: list[Put], now_ms: int) -> None:
    """Queue a failed job again. It is ready, unless it was lost while it waited for its due time or for other steps."""
    job, failed = entry.job, log.shard.dead[entry.job]
    outcome, due_at_ms = failed.outcome, failed.due_at_ms
    append_with(log, entry, parcels)
    if outcome is None or outcome.status is not Status.LOST or due_at_ms <= now_ms:
        return
    if is_never(due_at_ms):
        log.append(Replaced(job, failed.params, NEVER_MS))
    else:
        # `Replaced` would clear the checkpoint, and `RetryAt` delays only a job that is assigned.
        log.append(Adopted([job], [failed.attempt], log.primary))
        log.append(RetryAt(job, outcome, due_at_ms, uses_retry=False))


def _is_waiting(log: ShardLog, job: JobId) -> bool:
    return log.shard.jobs.is_live(job) and is_waiting_job(log.shard.jobs.header_of(job).task, log.shard.jobs.state(job))


def _is_delayed(log: ShardLog, record: JobRecord, attempt: int) -> bool:
    # A member with zhero 0.5.0 wakes its message jobs.
    can_wake = record.header.task == MESSAGE_TASK or _is_waiting(log, record.job)
    return record.state is JobState.DELAYED and attempt in (0, record.attempt) and can_wake


def _is_as_selected(log: ShardLog, call: CancelJob) -> bool:
    """Return whether a cancellation by filter applies to its job."""
    record = log.shard.jobs.find_record(call.job)
    if record is None or not _is_waiting(log, call.job):
        return False
    # New arguments are from a later enqueue, which the caller has not selected.
    return record.header.step is None and record.params_version == call.params_version


def _continues(record: JobRecord, call: SaveCheckpoint) -> bool:
    """Return whether a checkpoint comes from the job's current run and, if it is an append, fits the stored bytes."""
    if call.attempt not in (0, record.attempt):
        return False
    if (offset := call.offset) is None:
        return True
    stored = record.checkpoint
    # Without the whole overlap, the append could also fit a shorter record from the other side of a partition.
    has_overlap = offset == 0 or 0 < offset <= len(stored) - OVERLAP_BYTES
    return has_overlap and call.state.startswith(stored[offset : offset + len(call.state)])


def _begins_new_record(record: JobRecord, call: SaveCheckpoint) -> bool:
    return not record.checkpoint and call.state.startswith(STEP_RECORD_PREFIX)


@dataclass(eq=False, repr=False)
class JobCalls:
    """The handlers of calls about a single job. The calls are carried out on the job's primary."""

    _member_list: MemberList
    _shards: LocalShards
    _start_gate: StartGate
    _scheduler: Scheduler
    _waiters: Waiters
    _watches: Watches
    _loss_detection: LossDetection
    _codec: Codec
    _limits: Limits
    _effects: EffectBuffer
    _routing: Routing
    _replies: Replies

    def route(self, caller: Caller, call: Call, now_ms: int) -> None:
        """Pass a call about one job to the job's primary, which may be this node."""
        self._routing.route(caller, call, now_ms, to_owner=False)

    def cancel(self, caller: Caller, call: CancelJob, now_ms: int) -> None:
        """Cancel a job whose primary is this node. If the job is the next run of a schedule, skip that run.

        Cancelling the row of a dynamic schedule removes the schedule.
        """
        job = call.job
        log = self._shards.find_job(job)
        if log is None:
            skipped = not call.if_waiting and self._scheduler.skip(job, now_ms)
            delayed = self._shards.delayed
            if skipped and delayed is not None:
                self._replies.send_when_replicated(delayed, caller, ActionResult(True))
            elif call.is_resent and (holder := self._log_that_cancelled(job)) is not None:
                self._replies.send_when_replicated(holder, caller, ActionResult(True))
            else:
                self._replies.send(caller, ActionResult(False))
        elif call.if_waiting and not _is_as_selected(log, call):
            self._replies.send(caller, ActionResult(False))
        elif is_decided_elsewhere(log.shard, job):
            self._replies.send(caller, ActionResult(False, is_held=True))
        else:
            self._cancel_stored(caller, log, job, now_ms)

    def _cancel_stored(self, caller: Caller, log: ShardLog, job: JobId, now_ms: int) -> None:
        if self._scheduler.dynamic.remove_by_row(log, job, now_ms):
            self._replies.send_when_replicated(log, caller, ActionResult(True))
        elif not log.shard.allows(job, Done) or job in log.shard.steps.completed:
            self._replies.send(caller, ActionResult(False))
        elif self.cancel_now(log, job, now_ms):
            self._replies.send_when_replicated(log, caller, ActionResult(True))
        else:
            self._waiters.wait(caller, job, cancel=True)

    def _log_that_cancelled(self, job: JobId) -> ShardLog | None:
        """Return the log whose shard has a stored outcome that shows the job as cancelled, or None."""
        for log in self._shards:
            if (outcome := log.shard.results.outcome(job)) is not None and outcome.status is Status.CANCELLED:
                return log
        return None

    def cancel_now(self, log: ShardLog, job: JobId, now_ms: int) -> bool:
        """Cancel an unfinished job, and return whether the cancellation is already complete.

        A job that is waiting in a queue is cancelled at once. If the job is assigned to a worker, ask the worker to
        stop the job and return False. The worker's result then determines the job's final status.
        """
        shard = log.shard
        state = shard.jobs.state(job)
        if state in (JobState.READY, JobState.DELAYED, JobState.WAITING, JobState.HELD):
            append_final(log, Done([job], [_CANCELLED], now_ms))
            return True
        log.append(CancelRequested(job))
        # A broadcast job finishes only when its child jobs on all nodes have finished, so cancel each child job.
        if state is JobState.BROADCAST:
            for child in list(shard.broadcasts[job].pending):
                self.cancel_now(log, child, now_ms)
            return False
        worker = shard.jobs.records[job].worker
        if worker == self._member_list.local.incarnation:
            self._start_gate.stop(job)
        elif worker is not None:
            self._effects.send_reliable(worker, RecallJobs(log.id, [job]))
        return False

    def wake(self, caller: Caller, call: WakeJob, now_ms: int) -> None:
        """Make a delayed job due. Like any due job, it still waits for its limits, for pauses and for a worker."""
        log = self._shards.find_job(call.job)
        record = None if log is None else log.shard.jobs.find_record(call.job)
        if (upcoming := self._scheduler.next_occurrence(call.job)) is not None:
            problem = (
                f"the job is the next run of the periodic task {upcoming.task}, and keeps its time: for a run now, "
                "enqueue the task with `options(extra=True)` or `zhero enqueue --extra`"
            )
        elif record is not None and record.header.task == SCHEDULE_TASK:
            problem = "the job is a dynamic schedule: for a run now, use `run_plan` or `zhero plan NAME --run-now`"
        elif log is None or record is None or not _is_delayed(log, record, call.attempt):
            self._replies.send(caller, ActionResult(False))
            return
        elif is_suspect(record):  # Its due time also keeps it away from the last copy of a shard (see `reruns.py`).
            problem = "several workers have died while running the job, so it keeps its delay: wait, or cancel it"
        else:
            log.append(Due([call.job], is_woken=True))
            log.shard.jobs.mark_due_again(call.job, now_ms)
            self._replies.send_when_replicated(log, caller, ActionResult(True))
            return
        self._replies.send(caller, Refused(Refusal.PARAMS_INVALID, problem))

    def route_reschedule(self, caller: Caller, call: RescheduleJob, now_ms: int) -> None:
        if problem := self._member_list.lacking(Feature.RESCHEDULING):  # That member could not decode the call.
            self._replies.send(caller, Refused(Refusal.NOT_UPGRADED, problem))
        else:
            self.route(caller, call, now_ms)

    def reschedule(self, caller: Caller, call: RescheduleJob, now_ms: int) -> None:
        """Give a waiting job another due time or priority."""
        log = self._shards.find_job(call.job)
        record = None if log is None else log.shard.jobs.find_record(call.job)
        if self._scheduler.next_occurrence(call.job) is not None or (log and call.job in log.shard.occurrences):
            problem = "the job is a run of a periodic task, and keeps its time: cancel it, and enqueue an extra run"
            self._replies.send(caller, Refused(Refusal.PARAMS_INVALID, problem))
        elif record is not None and (problem := why_refused(record, call, now_ms)):
            self._replies.send(caller, Refused(Refusal.PARAMS_INVALID, problem))
        elif log is not None and record is not None and reschedule(log, record, call, now_ms):
            self._replies.send_when_replicated(log, caller, ActionResult(True))
        else:
            self._replies.send(caller, ActionResult(False))

    def route_await(self, caller: Caller, call: AwaitResult, now_ms: int) -> None:
        if call.seen and (problem := self._member_list.lacking(Feature.WATCHES)):  # That member would await the end.
            self._replies.send(caller, Refused(Refusal.NOT_UPGRADED, problem))
        else:
            self._routing.route(caller, call, now_ms, to_owner=False)

    def await_result(self, caller: Caller, call: AwaitResult, now_ms: int) -> None:
        """Send the job's result to the caller, either now or as soon as the job finishes."""
        if call.seen:
            self._watches.watch(caller, call.job, call.seen)
            return
        for log in self._shards.logs:
            if log.shard.steps.jobs and log.shard.jobs.step_outcome(call.job) is not None:
                break
            if log.shard.jobs.is_live(call.job) and call.job not in log.shard.results:  # The common case.
                if call.if_finished:
                    self._replies.send(caller, ActionResult(False))
                else:
                    self._waiters.wait(caller, call.job, cancel=False)
                return
        is_next_occurrence = self._scheduler.next_occurrence(call.job) is not None
        holder = next((log for log in self._shards if call.job in log.shard.results), None)
        backups = self._limits.backups
        # Later entries do not change a committed result, and a blocked backup can delay them until `stuck_after`.
        if holder is not None and holder.commit_index(backups) < holder.shard.results.index_of(call.job):
            # Register the caller, so that it is redirected if the shard moves before the commit.
            self._waiters.wait(caller, call.job, cancel=False)
            resume = partial(self._waiters.resume_await, caller, call.job, is_next_occurrence=is_next_occurrence)
            holder.when_committed(backups, resume)
            return
        self._waiters.handle_await(caller, call.job, is_next_occurrence=is_next_occurrence)

    def confirm_stored(self, caller: Caller, job: JobId) -> bool:
        """Answer `AwaitResult.sent_to` if this node serves a shard that knows the job. Return whether it does."""
        for log in self._shards:
            if log.role is Role.SERVING and log.shard.known_jobs([job]):
                # Only a repeated call to the owner shows which of the call's other jobs were duplicates.
                self._replies.send_when_replicated(log, caller, ActionResult(log.name != "delayed"))
                return True
        return False

    def save(self, caller: Caller, call: SaveCheckpoint, now_ms: int) -> None:
        """Store a running job's checkpoint (its saved progress), but only if the caller is the job's current run."""
        log = self._shards.find_job(call.job)
        record = None if log is None else log.shard.jobs.record(call.job)
        worker = self._member_list.local.incarnation if isinstance(caller, int) else caller[0]
        size = (call.offset or 0) + len(call.state)
        max_bytes = CHECKPOINT_MAX_BYTES if call.offset is None else STEP_RECORD_MAX_BYTES
        if size > max_bytes:
            problem = f"the checkpoint is {size} bytes; the limit is {max_bytes}"
            self._replies.send(caller, Refused(Refusal.TOO_LARGE, problem))
        elif log is None or record is None or record.worker != worker or not _continues(record, call):
            self._replies.send(caller, ActionResult(False))
        elif _begins_new_record(record, call) and (problem := self._member_list.lacking(Feature.STEP_RECORDS)):
            # The member has joined since the run chose the version. The next run chooses the old one.
            self._replies.send(caller, Refused(Refusal.NOT_UPGRADED, problem))
        else:
            if call.offset is None:
                has_recovered = call.state != record.checkpoint and log.shard.has_recovered(record, now_ms)
                log.append(CheckpointSaved(call.job, call.state, 0, has_recovered))
            elif size > (stored := len(record.checkpoint)):
                added = call.state[stored - call.offset :]
                log.append(CheckpointSaved(call.job, added, stored, log.shard.has_recovered(record, now_ms)))
            self._effects.pacing.must_flush = True
            self._replies.send_when_replicated(log, caller, ActionResult(True))

    def retry(self, caller: Caller, call: RetryFailedJob, now_ms: int) -> None:
        """Retry a failed job at a user's request, or allow a held job to run."""
        log = self._shards.find_job(call.job)
        if call.checkpoint is not None:
            self._retry_with_checkpoint(caller, call, call.checkpoint, now_ms)
        elif log is not None and log.shard.allows(call.job, HoldEnded):
            log.append(HoldEnded([call.job]))
            log.shard.jobs.mark_due_again(call.job, now_ms)
            self._replies.send_when_replicated(log, caller, ActionResult(True))
        elif log is not None and self._waits_for_lost_shard(log, call.job, now_ms):
            self._loss_detection.give_up_delayed_shard(now_ms)
            self._replies.send(caller, ActionResult(True))
        else:
            self._change_failed_job(caller, call.job, Revived, now_ms)

    def _retry_with_checkpoint(self, caller: Caller, call: RetryFailedJob, checkpoint: bytes, now_ms: int) -> None:
        log = self._shards.find_job(call.job)
        failed = None if log is None else log.shard.dead.get(call.job)
        if len(checkpoint) > STEP_RECORD_MAX_BYTES:
            problem = f"the checkpoint is {len(checkpoint)} bytes; the limit is {STEP_RECORD_MAX_BYTES}"
            self._replies.send(caller, Refused(Refusal.TOO_LARGE, problem))
        elif failed is not None and failed.attempt != call.attempt:  # The job has run since the caller read its steps.
            self._replies.send(caller, ActionResult(False))
        else:
            self._change_failed_job(caller, call.job, Revived, now_ms, checkpoint)

    def _waits_for_lost_shard(self, log: ShardLog, job: JobId, now_ms: int) -> bool:
        if log.name != "delayed" or log.shard.jobs.state(job) is not JobState.READY:
            return False
        is_ordered = any(limit.in_order for limit in limits_of(log.shard.jobs.header_of(job), log.shard.queue.policies))
        return is_ordered and self._loss_detection.awaits_delayed_shard(now_ms)

    def discard(self, caller: Caller, call: DiscardFailedJob, now_ms: int) -> None:
        """Delete a failed job, or cancel a job that waits for an operator's decision."""
        log = self._shards.find_job(call.job)
        if log is not None and log.shard.jobs.state(call.job) is JobState.HELD:
            self._cancel_stored(caller, log, call.job, now_ms)
        else:
            self._change_failed_job(caller, call.job, FailedJobRemoved, now_ms)

    def _change_failed_job(
        self,
        caller: Caller,
        job: JobId,
        entry: type[Revived] | type[FailedJobRemoved],
        now_ms: int,
        checkpoint: bytes | None = None,
    ) -> None:
        log = self._shards.find_job(job)
        if log is None:
            self._replies.send(caller, Refused(Refusal.UNKNOWN_JOB, f"{job:032x}"))
        elif not log.shard.allows(job, entry):
            self._replies.send(caller, ActionResult(False))
        elif entry is FailedJobRemoved:
            remove_failed_job(log, job)
            self._replies.send_when_replicated(log, caller, ActionResult(True))
        elif is_duplicate_retry(log.shard, log.shard.dead[job], now_ms) or has_nothing_to_retry(log, job):
            self._replies.send(caller, ActionResult(False))
        else:
            self.revive(log, job, checkpoint, now_ms)
            self._replies.send_when_replicated(log, caller, ActionResult(True))

    def revive(self, log: ShardLog, job: JobId, checkpoint: bytes | None, now_ms: int) -> None:
        """Queue a failed job again. With another checkpoint, it loses the children of the calls that are gone."""
        failed, parcels = log.shard.dead[job], list[Put]()
        if checkpoint is not None and (links := failed.mailbox.open_links()):
            used = self._codec.mail.use_of(replace(failed, checkpoint=checkpoint)).used
            parcels = pack_cancellation(log, failed, [letter for letter in links if letter.id not in used], now_ms)
        _revive(log, Revived(job, self._new_target(log, job), checkpoint=checkpoint), parcels, now_ms)
        log.shard.jobs.mark_due_again(job, now_ms)
        if (step := failed.header.step) is not None and job != step.flow:
            # Do this now, so that the next call for the workflow's result waits for the retry.
            revive_flow(log, step.flow)

    def _new_target(self, log: ShardLog, job: JobId) -> Incarnation | None:
        """Return the member that should retry a failed job, or None if the job's target member need not change.

        A broadcast task has one child job for each member. Such a child job needs a new target if its original member
        has left the cluster. Other jobs have no target member.
        """
        dead = log.shard.dead[job]
        if dead.target is None or dead.target in self._member_list:
            return None
        candidates = [
            member.incarnation
            for member in self._member_list
            if dead.header.task in member.specs and member.has_workers
        ]
        return candidates[0] if candidates else self._member_list.local.incarnation


# --- reschedule -------------------------------------------------------------------------------------------------------
# Change the due time or the priority of a waiting job.


def why_refused(record: JobRecord, call: RescheduleJob, now_ms: int) -> str:
    """Return why a job cannot be rescheduled like this, with the remedy, or ""."""
    if not (0 <= (call.delay_ms or 0) <= DURATION_MAX_MS and abs(call.priority or 0) <= PRIORITY_MAX):
        return "the delay or the priority is out of range"
    if record.header.step is not None or record.parent or stores_records(record.header.task):
        return "the job belongs to a workflow, a broadcast or a schedule, which decides when it runs"
    if is_suspect(record):  # Its due time also keeps it away from the last copy of a shard (see `reruns.py`).
        return "several workers have died while running the job, so it keeps its delay: wait, or cancel it"
    if call.delay_ms and 0 < record.expires_at_ms <= now_ms + call.delay_ms:
        return "the job expires before that time: choose an earlier one, or cancel the job and enqueue a new one"
    return ""


def reschedule(log: ShardLog, record: JobRecord, call: RescheduleJob, now_ms: int) -> bool:
    """Change a job for which `why_refused` has no reason. Return False if it is not waiting to start."""
    is_suspended = record.outcome is not None and is_suspension(record.outcome.failure)
    if is_suspended or not is_waiting_job(record.header.task, record.state):
        return False
    header, due_at_ms = record.header, record.due_at_ms if record.due_at_ms > now_ms else 0
    if call.priority is not None:
        header = replace(header, priority=call.priority, inherits_priority=False)
    if call.delay_ms is not None:
        due_at_ms = call.delay_ms and deadline_after(now_ms, call.delay_ms)
    # A ready job that stays as it is keeps its place in the queue.
    if header != record.header or due_at_ms or record.state is JobState.DELAYED:
        new_header = None if header == record.header else header
        log.append(Replaced(record.job, b"", due_at_ms, header=new_header, is_rescheduled=True))
        log.shard.jobs.mark_due_again(record.job, now_ms)
    return True
