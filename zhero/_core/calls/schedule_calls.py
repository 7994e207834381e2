"""The handlers of the calls that stop and restart the schedule of a periodic task."""

from zhero._model.schema.effects import Caller
from zhero._model.schema.requests import (
    ActionResult,
    Refusal,
    Refused,
    StartTask,
    StopTask,
)

from ..dispatch.schedules.scheduler import Scheduler
from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from .replies import Replies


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
