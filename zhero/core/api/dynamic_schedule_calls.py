"""The owner's handlers of the calls that create, change and remove dynamic schedules.

Each call reads and replaces the record in one step, so concurrent calls cannot create two copies of a schedule. A call
has the form of an enqueue call with `replaces` (see `codec/schedules.py`).
"""

from __future__ import annotations

from ...errors import TaskInvalid
from ..dispatch.dynamic_scheduler import DynamicScheduler
from ..replication.log import ShardLog
from ..schema.effects import Caller
from ..schema.requests import Accepted, Answer, Enqueue, JobList, Refusal, Refused
from ..schema.schedule_records import ScheduleRecord, ScheduleRequest
from ..schema.schedules import SCHEDULE_TASK
from .admission import Admission
from .replies import Replies

_NO_SPACE = (Refusal.QUEUE_FULL, Refusal.DISK_FULL)


class DynamicScheduleCalls:
    """The handlers of calls about dynamic schedules. Use them only on the owner."""

    def __init__(self, scheduler: DynamicScheduler, admission: Admission, replies: Replies) -> None:
        self._scheduler = scheduler
        self._admission = admission
        self._replies = replies

    def handle(self, log: ShardLog, caller: Caller, call: Enqueue, now_ms: int) -> None:
        """Apply a validated call to the delayed shard `log`, and answer the caller when the change is replicated."""
        request = self._scheduler.parse(call.jobs[0][1], now_ms)
        answer: Answer
        if request is None or call.task != SCHEDULE_TASK or not call.key or request.record.name != call.key:
            answer = Refused(Refusal.PARAMS_INVALID, "the call does not contain a valid schedule")
        else:
            try:
                if request.action is None:
                    answer = self._store_successor(log, call, request.record, now_ms)
                else:
                    answer = self._apply(log, call, request, now_ms)
            except TaskInvalid as error:
                answer = Refused(Refusal.PARAMS_INVALID, f"the owner cannot evaluate the schedule: {error}")
        if isinstance(answer, Refused):
            self._replies.send(caller, answer)
        else:
            self._replies.send_when_replicated(log, caller, answer)

    def _apply(self, log: ShardLog, call: Enqueue, request: ScheduleRequest, now_ms: int) -> Answer:
        (job, params), index = call.jobs[0], log.shard.dynamic_schedules
        stored = self._scheduler.load(log, call.key, now_ms)
        # The id of a call becomes the id of its row. A repeated "remove" must not report that the schedule is missing.
        record = stored if index.name_of(job) else self._scheduler.preview(stored, request, now_ms)
        if record is not None and (record != stored or len(index.rows(call.key)) > 1):
            refused = self._admission.check_capacity(1, len(params), log)
            is_growing = record.is_active and (stored is None or record.definition != stored.definition)
            if refused is not None and (is_growing or refused.reason not in _NO_SPACE):
                return refused
            self._scheduler.store(log, record, now_ms, row=job)
        rows = [] if record is None else [log.shard.info(row.job) for row in index.rows(call.key)]
        return JobList([info for info in rows if info is not None], len(rows))

    def _store_successor(self, log: ShardLog, call: Enqueue, successor: ScheduleRecord, now_ms: int) -> Answer:
        """Store the record that a worker has computed by running the row `call.follows`.

        A worker runs a row if an owner could not evaluate its cron expression, or if a journal of zhero 0.2.0 has
        it as assigned.
        """
        row = log.shard.jobs.record(call.follows)
        if row is None or row.cancel_requested or (row.header.task, row.header.key) != (SCHEDULE_TASK, call.key):
            return Refused(Refusal.ALREADY_QUEUED, call.key)  # the schedule has changed in the meantime
        log.shard.dynamic_schedules.add(row)  # a row that was a dead letter is not in the index
        record = self._scheduler.load(log, call.key, now_ms, successor) or successor
        # A row in the format of zhero 0.2.0 lacks the fields that rank the cursor.
        if record.cursor.timing == successor.cursor.timing:
            cursor = successor.cursor._replace(generation=record.cursor.generation, handled_ms=record.cursor.next_ms)
            record = record._replace(cursor=cursor)
        self._scheduler.store(log, record, now_ms)
        return Accepted([call.jobs[0][0]])
