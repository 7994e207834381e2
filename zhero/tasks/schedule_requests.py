"""The caller's part of runtime schedules: it sends requests to the owner, and reads the stored records.

An owner that runs zhero 0.2.0 cannot apply a request. The caller then applies the same rules to the row that it finds,
and replaces that row on condition that it is still the current one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import reduce

from ..codec.schedules import decode_request, encode_record, request_call
from ..core.jobs import schedule_rules as rules
from ..core.schema.ids import NO_JOB, JobId
from ..core.schema.requests import (
    Accepted,
    ActionResult,
    CancelJob,
    Enqueue,
    FindJob,
    JobList,
    ListJobs,
    Refusal,
    Refused,
)
from ..core.schema.schedule_records import ScheduleRecord, ScheduleRequest
from ..core.schema.schedules import SCHEDULE_TASK
from ..core.schema.values import JobInfo, JobState
from ..errors import Bug, NotAccepted
from ..runtime.cron import next_occurrence_ms
from ..views.refusals import error_from_refusal
from .job import Channel

RETRY_S = 0.05
"""How long a request waits before it is repeated, while its schedule is moving or is being changed by another node."""
RETRY_MAX_COUNT = 200
ROWS_PER_ITERATION = 200
"""The number of rows that `list_records` decodes before it lets other coroutines run."""


async def send_request(channel: Channel, request: ScheduleRequest) -> ScheduleRecord | None:
    """Have the owner apply a request. Return the resulting record, or None if there is no such schedule.

    Raises:
        ZheroError: The cluster has refused the request.
    """
    name = request.record.name
    for attempt in range(RETRY_MAX_COUNT):
        answer = await channel.ask(request_call(request, *channel.take_ids(1)))
        if isinstance(answer, JobList) and answer.jobs:
            return _merge_rows(channel, answer.jobs)
        is_old_owner = isinstance(answer, Refused) and answer.reason is Refusal.ALREADY_QUEUED
        rows = await _find_rows(channel, name)
        if not (is_old_owner or isinstance(answer, JobList)):
            return _require_unchanged(channel, request, rows, answer)
        if not is_old_owner:
            if not rows:  # otherwise the schedule is on its way to the owner, or has just arrived
                return None
        elif not rows or any(row.state in (JobState.DELAYED, JobState.READY) for row in rows):
            stored = _merge_rows(channel, rows)
            record = rules.apply_request(stored, request, channel.time_of_day_ms(), next_occurrence_ms)
            if record is None or record == stored:
                return record
            if await replace_row(channel, rows[0].job if rows else NO_JOB, record, is_checked=request.action != "set"):
                return record
        await asyncio.sleep(RETRY_S if attempt else 0)
    raise NotAccepted(f"the schedule {name!r} is busy or is moving to another node: repeat the call")


def _require_unchanged(
    channel: Channel, request: ScheduleRequest, rows: list[JobInfo], refusal: object
) -> ScheduleRecord:
    """Return the stored record if a refused request would not have changed it, and raise the refusal otherwise."""
    # A process that calls `plan` at startup must not fail because the cluster cannot accept changes at that moment.
    stored = _merge_rows(channel, rows)
    is_temporary = isinstance(refusal, Refused) and refusal.reason in (Refusal.NO_MAJORITY, Refusal.LEAVING)
    if stored is None or not is_temporary:
        raise _error_for(refusal)
    if rules.apply_request(stored, request, channel.time_of_day_ms(), next_occurrence_ms) != stored:
        raise _error_for(refusal)
    return stored


async def replace_row(channel: Channel, row: JobId, record: ScheduleRecord, *, is_checked: bool = True) -> bool:
    """Store a record under an owner that runs zhero 0.2.0. Return False if `row` is no longer the schedule's row.

    Args:
        is_checked: Whether the job arguments come from the stored schedule. The node then accepts them from a client
            even if the task has marked one of them as sensitive since.
    """
    (job,) = channel.take_ids(1)
    data = encode_record(record, params_were_stored=is_checked)
    delay_ms = rules.row_delay_ms(record, channel.time_of_day_ms())
    answer = await channel.ask(
        Enqueue(SCHEDULE_TASK, [(job, data)], delay_ms=delay_ms, key=record.name, replaces=True, follows=row)
    )
    if isinstance(answer, Refused) and answer.reason is Refusal.ALREADY_QUEUED:
        return False
    if isinstance(answer, Refused) and not record.is_active:
        # A node refuses such a row from a client, and when its queue is full. The schedule must end all the same.
        answer = await channel.ask(CancelJob(row)) if row else ActionResult(True)
    if not isinstance(answer, Accepted | ActionResult):
        raise _error_for(answer)
    return isinstance(answer, Accepted) or answer.done


async def list_records(channel: Channel) -> list[tuple[ScheduleRecord, set[str]]]:
    """Return the active schedules, sorted by name, each with the names of its task's sensitive parameters."""
    answer = await channel.ask(ListJobs(SCHEDULE_TASK))
    if not isinstance(answer, JobList):
        raise _error_for(answer)
    rows: dict[str, list[JobInfo]] = {}
    for info in answer.jobs:
        rows.setdefault(info.key, []).append(info)
    records: list[tuple[ScheduleRecord, set[str]]] = []
    for number, name in enumerate(sorted(rows), 1):
        record = _merge_rows(channel, rows[name])
        if record is not None and record.is_active:
            records.append((record, {param for row in rows[name] for param in row.sensitive}))
        if number % ROWS_PER_ITERATION == 0:
            await asyncio.sleep(0)
    return records


async def _find_rows(channel: Channel, name: str) -> list[JobInfo]:
    """Ask all members for the rows of a schedule."""
    answer = await channel.ask(FindJob(NO_JOB, name))
    jobs = answer.jobs if isinstance(answer, JobList) else []
    return [info for info in jobs if info.task == SCHEDULE_TASK and info.state not in (JobState.ABSENT, JobState.DEAD)]


def _merge_rows(channel: Channel, rows: Iterable[JobInfo]) -> ScheduleRecord | None:
    requests = [decode_request(row.params, row.enqueued_at_ms) for row in rows if row.key]  # a trigger has no key
    records = [request.record for request in requests if request is not None]
    if not records:
        return None
    return rules.align_cursor(reduce(rules.merge_records, records), channel.time_of_day_ms(), next_occurrence_ms)


def _error_for(answer: object) -> Exception:
    return error_from_refusal(answer) if isinstance(answer, Refused) else Bug(f"unexpected reply: {answer}")
