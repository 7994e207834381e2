"""The second step of a routed call, on the member that is the owner or the job's primary."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.requests import (
    ActionResult,
    AreIdsUnused,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    DiscardFailedJob,
    Enqueue,
    PauseJobs,
    ReadMail,
    Refusal,
    Refused,
    RescheduleJob,
    RetryFailedJob,
    SaveCheckpoint,
    SendMail,
    StartTask,
    StopTask,
    TendChildren,
    WakeJob,
)
from zhero._model.schema.waits import Blocker

from ..dispatch.schedules.scheduler import Scheduler
from ..effects.buffer import EffectBuffer
from ..failover.hold import is_decided_elsewhere
from ..failover.owner import Ownership
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.readiness import Readiness
from ..replication.roles import Role
from .absence import Absence
from .handlers import RESTORE_CALLS, STORING_CALLS, CallHandlers
from .replies import Replies
from .reported_shards import ReportedShards
from .transfers import Transfers

_OWNER_CALLS = (*STORING_CALLS, StopTask, StartTask, PauseJobs, TendChildren, AreIdsUnused, *RESTORE_CALLS)
_ALIAS_CALLS = (AwaitResult, CancelJob, RetryFailedJob, DiscardFailedJob, WakeJob, RescheduleJob, SendMail)
"""The calls that accept the id of a duplicate in place of the id of the unique job."""


def is_for_owner(call: Call) -> bool:
    return isinstance(call, _OWNER_CALLS) or (type(call) is SendMail and call.can_start)


def _has_custom_id_of(log: ShardLog, job: JobId, first: JobId) -> bool:
    """Return whether an unfinished or failed job has the custom id that the job `first` has freed."""
    record = log.shard.jobs.find_record(job)
    return record is not None and keyed_id(record.header.task, record.header.key) == first


@dataclass(eq=False, repr=False)
class LocalCalls:
    """Decides whether this node is responsible for a call, and if so, passes the call to its handler."""

    _member_list: MemberList
    _shards: LocalShards
    _readiness: Readiness
    _scheduler: Scheduler
    _ownership: Ownership
    _effects: EffectBuffer
    _handlers: CallHandlers
    _reported: ReportedShards
    _absence: Absence
    _transfers: Transfers
    _replies: Replies
    _advance_courier: Callable[[int], object]

    def __post_init__(self) -> None:
        self._by_type: dict[type[Any], Callable[[Caller, Any, int], None]] = {
            Enqueue: self._handlers.enqueues.enqueue_at_owner,
            ChangeSchedule: self._handlers.dynamic_schedules.handle_at_owner,
            CancelJob: self._handlers.jobs.cancel,
            WakeJob: self._handlers.jobs.wake,
            RescheduleJob: self._handlers.jobs.reschedule,
            RetryFailedJob: self._handlers.jobs.retry,
            DiscardFailedJob: self._handlers.jobs.discard,
            AwaitResult: self._handlers.jobs.await_result,
            SaveCheckpoint: self._handlers.jobs.save,
            SendMail: self._send_mail,
            ReadMail: self._handlers.mail.read,
            TendChildren: self._handlers.children.tend,
            AreIdsUnused: self._check_ids,
            StopTask: self._handlers.schedules.stop_task,
            StartTask: self._handlers.schedules.start_task,
            PauseJobs: self._handlers.cluster.resume_limits,
            **dict.fromkeys(RESTORE_CALLS, self._handlers.restores.handle),
        }

    def handle_forwarded(self, caller: PeerCaller, call: Call, now_ms: int) -> None:
        """Handle a call from another member, or refuse it. It is never forwarded a second time."""
        to_owner, job = is_for_owner(call), JobId(getattr(call, "job", 0))
        if type(call) not in self._by_type:
            self._effects.reply(
                caller, Refused(Refusal.PARAMS_INVALID, "this type of call cannot be forwarded to a member")
            )
        elif not self.try_handle(caller, call, to_owner, now_ms):
            moving = to_owner or self.has_job(job)
            refused = Refused(Refusal.NOT_PRIMARY if moving else Refusal.UNKNOWN_JOB, f"{job:032x}")
            self._effects.reply(caller, self._absence.with_doubt(refused, caller.incarnation, now_ms))

    def try_handle(self, caller: Caller, call: Call, to_owner: bool, now_ms: int) -> bool:
        """Handle the call if this node is responsible for it, and return whether the call was handled.

        Args:
            to_owner: Whether the call is meant for the owner, and not for the primary of the job that it names.
        """
        if not to_owner:
            return self._try_as_primary(caller, call, now_ms)
        if not self._ownership.is_local or self._needs_newer_state(call):
            return False
        self._by_type[type(call)](caller, call, now_ms)
        return True

    def _send_mail(self, caller: Caller, call: SendMail, now_ms: int) -> None:
        if call.start is not None:  # The messages that an ended job has left come before this one.
            self._advance_courier(now_ms)
        self._handlers.mail.send(caller, call, now_ms)

    def _check_ids(self, caller: Caller, call: AreIdsUnused, now_ms: int) -> None:
        log = self._shards.delayed
        is_certain = log is not None and log.role is Role.SERVING and not (log.is_gated or self._may_lack_jobs())
        is_unused = is_certain and all(log.shard.knows_none(call.jobs) for log in self._shards)
        self._replies.send(caller, ActionResult(is_unused))

    def _may_lack_jobs(self) -> bool:
        """Return whether the owner's shard may still get jobs with custom ids from a journal, a merge or an import."""
        log = self._shards.delayed
        is_unconfirmed = self._readiness.why_not_confirm is not None or (log is not None and bool(log.arriving))
        return Blocker.HOST_JOURNALS in self._readiness or is_unconfirmed or not self._handlers.children.has_all_jobs()

    def _try_as_primary(self, caller: Caller, call: Call, now_ms: int) -> bool:
        if type(call) is AwaitResult and call.sent_to is not None:
            return self._handlers.jobs.confirm_stored(caller, call.job)
        job = JobId(getattr(call, "job", 0))
        delayed = self._shards.delayed
        if delayed is not None and (target := delayed.shard.resolve(job)) != job and isinstance(call, _ALIAS_CALLS):
            if isinstance(call, CancelJob) and call.if_waiting:  # The caller has not selected the newer job.
                self._replies.send(caller, ActionResult(False))
                return True
            if isinstance(call, CancelJob) and call.is_exact and _has_custom_id_of(delayed, target, job):
                if is_responsible := self._is_responsible(target, call):
                    self._replies.send(caller, ActionResult(False, successor=target))
                return is_responsible
            job, call = target, replace(call, job=target)
        if not self._is_responsible(job, call):
            return False
        self._by_type[type(call)](caller, call, now_ms)
        return True

    def _is_responsible(self, job: JobId, call: Call) -> bool:
        log = self._shards.find_job(job)
        if self._may_have_newer_holder(job):
            return False
        if log is None:  # The job may have finished, or be the next run of a periodic task.
            return self._has_result(job) or self._scheduler.next_occurrence(job) is not None
        return log.role is Role.SERVING and (isinstance(call, AwaitResult) or not self._must_not_change(log, job, call))

    def _may_have_newer_holder(self, job: JobId) -> bool:
        """Return whether a job has ended without success, and a later job with its id may be missing here."""
        log = self._shards.delayed
        if log is None or not (log.is_gated or log.arriving or Blocker.STALL in self._readiness):
            return False
        return job in log.shard.dead or log.shard.freed_at_ms(job) is not None

    def _must_not_change(self, log: ShardLog, job: JobId, call: Call) -> bool:
        """Return whether a change to a local job must wait, because another node may be deciding about the job."""
        # The owner may already have started a job that is being transferred, so only the owner can change it.
        if isinstance(call, CancelJob | WakeJob | RescheduleJob | SendMail) and log.shard.jobs.is_transferring(job):
            return True
        # A new message must not overtake those that zhero 0.5.0 has stored, or miss their keys.
        is_new_message = isinstance(call, SendMail) and any(it.name and not it.at_us for it in call.letters)
        stores = [other.shard.jobs for other in self._shards] if is_new_message else []
        if any(store.mail.has_unconverted(store.is_live) for store in stores):
            return True
        # The journal that ends the job's hold may be about to be opened.
        if isinstance(call, CancelJob) and Blocker.RECOVERY in self._readiness and is_decided_elsewhere(log.shard, job):
            return True
        return self._readiness.why_not_confirm is not None

    def _needs_newer_state(self, call: Call) -> bool:
        """Return whether the owner must not answer yet, because the answer depends on state that it may lack."""
        log = self._shards.delayed
        is_incomplete = Blocker.HOST_JOURNALS in self._readiness
        if isinstance(call, SendMail | TendChildren):
            return self._may_lack_jobs()
        if not (is_incomplete or Blocker.STALL in self._readiness or (log is not None and log.is_gated)):
            return False
        if not isinstance(call, Enqueue):
            return is_incomplete
        spec = self._member_list.specs.get(call.task)
        # A call that is taken for a duplicate would be lost if a member shows that the job has ended, or freed its id.
        has_id = call.keyed or bool(call.merged and any(call.merged.keys))
        if has_id or call.unique is not None or (spec is not None and spec.unique is not None):
            return True
        return is_incomplete and spec is not None and spec.is_periodic

    def has_job(self, job: JobId) -> bool:
        """Return whether the job or its result is in a local shard, or in one that is moving to or from this node."""
        is_moving = self._reported.is_unserved(job) or self._transfers.has_just_moved(job)
        return self._has_result(job) or is_moving or self._shards.find_job(job) is not None

    def _has_result(self, job: JobId) -> bool:
        return any(log.shard.results.outcome(job) is not None for log in self._shards)
