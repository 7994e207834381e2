"""The handlers of the calls that change a schedule, whether that of a periodic task or a dynamic one."""

from dataclasses import dataclass

from zhero._model.rules.releases import Feature
from zhero._model.rules.tags import check_tags
from zhero._model.schema.effects import Caller
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.limits import NAME_MAX_LENGTH, Limits
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    ChangeSchedule,
    JobList,
    Refusal,
    Refused,
    StartTask,
    StopTask,
)
from zhero._model.schema.schedule_records import ScheduleRecord, ScheduleRequest
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.tags import tag_headers
from zhero._model.schema.waits import Blocker
from zhero._system.errors import TaskInvalid

from ..dispatch.schedules.dynamic_scheduler import DynamicScheduler
from ..dispatch.schedules.scheduler import Scheduler
from ..failover.owner import Ownership
from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.readiness import Readiness
from .admission import Admission
from .erasure_guard import BEING_ERASED
from .replies import Replies
from .routing import Routing


class ScheduleCalls:
    """The handlers of the calls that stop and restart a periodic task. The owner executes these calls."""

    def __init__(self, member_list: MemberList, shards: LocalShards, scheduler: Scheduler, replies: Replies) -> None:
        self._member_list = member_list
        self._shards = shards
        self._scheduler = scheduler
        self._replies = replies

    def stop_task(self, caller: Caller, call: StopTask, now_ms: int) -> None:
        """Stop the schedule of a periodic task, and answer the caller when the change is replicated."""
        refused = self._check_periodic(call.task)
        delayed = self._shards.delayed
        assert delayed is not None
        answer = refused or ActionResult(self._scheduler.stop(call.task, "stopped on request", now_ms))
        self._replies.send_when_replicated(delayed, caller, answer)

    def start_task(self, caller: Caller, call: StartTask, now_ms: int) -> None:
        """Restart the stopped schedule of a periodic task, and answer the caller when the change is replicated."""
        refused = self._check_periodic(call.task)
        delayed = self._shards.delayed
        assert delayed is not None
        if refused is not None:
            self._replies.send(caller, refused)
        else:
            started = self._scheduler.start(self._member_list.specs[call.task], 0, now_ms)
            self._replies.send_when_replicated(delayed, caller, ActionResult(started is not None))

    def _check_periodic(self, task: str) -> Refused | None:
        spec = self._member_list.specs.get(task)
        if spec is None:
            return Refused(Refusal.UNKNOWN_TASK, task)
        return None if spec.is_periodic else Refused(Refusal.NOT_PERIODIC, task)


# --- plan calls -------------------------------------------------------------------------------------------------------

_INVALID = Refused(Refusal.PARAMS_INVALID, "the call does not contain a valid schedule")
_NO_SPACE = (Refusal.QUEUE_FULL, Refusal.DISK_FULL)


@dataclass(eq=False, repr=False)
class DynamicScheduleCalls:
    """The handlers of `ChangeSchedule` calls, which create, change and remove dynamic schedules.

    Each call reads and replaces the record in one step, so concurrent calls cannot create two copies of a schedule.
    """

    _member_list: MemberList
    _majority: Majority
    _shards: LocalShards
    _readiness: Readiness
    _scheduler: DynamicScheduler
    _ownership: Ownership
    _limits: Limits
    _admission: Admission
    _routing: Routing
    _replies: Replies

    def route(self, caller: Caller, call: ChangeSchedule, now_ms: int) -> None:
        """Send a valid call to the owner."""
        refused = self._validate(call)
        if refused is None and type(caller) is tuple:
            refused = self._admission.check_client([(call.row, call.request)])
        if refused is None:
            self._routing.route(caller, call, now_ms, to_owner=True)
        else:
            self._replies.send(caller, refused)

    def handle_at_owner(self, caller: Caller, call: ChangeSchedule, now_ms: int) -> None:
        """Apply a call to the delayed shard, and answer the caller when the change is replicated."""
        log = self._shards.delayed
        assert log is not None
        answer = self._validate(call) or self._answer(log, call, now_ms)
        if isinstance(answer, Refused):
            self._replies.send(caller, answer)
        else:
            self._replies.send_when_replicated(log, caller, answer)

    def _validate(self, call: ChangeSchedule) -> Refused | None:
        # A schedule for an unknown task would silently run nothing. A new member leaves this check to the owner.
        knows_tasks = self._ownership.is_local or not self._member_list.awaits_task_tables
        if call.required_task and knows_tasks and call.required_task not in self._member_list.specs:
            return Refused(Refusal.UNKNOWN_TASK, call.required_task[:NAME_MAX_LENGTH])
        if self._readiness.why_not_accept is Blocker.NO_MAJORITY and self._shards.find_job(call.row) is None:
            return Refused(Refusal.NO_MAJORITY, self._majority.describe_missing_quorum())
        if call.has_tags and (problem := self._member_list.lacking(Feature.TAGS)):
            return Refused(Refusal.NOT_UPGRADED, problem)
        if len(call.request) > (max_bytes := self._limits.payload_max_bytes):
            return Refused(Refusal.TOO_LARGE, f"the schedule has {len(call.request)} bytes; the limit is {max_bytes}")
        has_valid_names = 0 < len(call.name) <= NAME_MAX_LENGTH and len(call.required_task) <= NAME_MAX_LENGTH
        return None if has_valid_names and call.row != NO_JOB else _INVALID

    def _answer(self, log: ShardLog, call: ChangeSchedule, now_ms: int) -> Answer:
        request = self._scheduler.parse(call.request)
        if request is None or request.record.name != call.name:
            return _INVALID
        if problem := check_tags(request.record.definition.tags):
            return Refused(Refusal.PARAMS_INVALID, f"tags: {problem}")
        try:
            if request.action is None:
                return self._store_successor(log, call, request.record, now_ms)
            return self._apply(log, call, request, now_ms)
        except TaskInvalid as error:
            return Refused(Refusal.PARAMS_INVALID, f"the owner cannot evaluate the schedule: {error}")

    def _apply(self, log: ShardLog, call: ChangeSchedule, request: ScheduleRequest, now_ms: int) -> Answer:
        if self._admission.erasure_guard.is_being_erased(tag_headers(request.record.definition.tags), now_ms):
            return BEING_ERASED
        index = log.shard.dynamic_schedules
        stored = self._scheduler.load(log, call.name, now_ms)
        # The id of a call becomes the id of its row. A repeated "remove" must not report that the schedule is missing.
        record = stored if index.name_of(call.row) else self._scheduler.preview(stored, request, now_ms)
        if record is not None and (record != stored or len(index.rows(call.name)) > 1):
            refused = self._admission.check_capacity(1, len(call.request), log)
            is_growing = record.is_active and (stored is None or record.definition != stored.definition)
            if refused is not None and (is_growing or refused.reason not in _NO_SPACE):
                return refused
            self._scheduler.store(log, record, now_ms, row=call.row)
        rows = [] if record is None else [log.shard.info(row.job) for row in index.rows(call.name)]
        return JobList([info for info in rows if info is not None], len(rows))

    def _store_successor(self, log: ShardLog, call: ChangeSchedule, successor: ScheduleRecord, now_ms: int) -> Answer:
        """Store the record that a worker has computed by running the row `call.follows`."""
        row = log.shard.jobs.record(call.follows)
        if row is None or row.cancel_requested or (row.header.task, row.header.key) != (SCHEDULE_TASK, call.name):
            return Refused(Refusal.ALREADY_QUEUED, call.name)  # the schedule has changed in the meantime
        log.shard.dynamic_schedules.add(row)  # a row that was a failed job is not in the index
        has_other_rows = len(log.shard.dynamic_schedules.rows(call.name)) > 1
        merged = self._scheduler.load(log, call.name, now_ms, successor) if has_other_rows else None
        self._scheduler.store(log, merged or successor, now_ms)
        return Accepted([call.row])
