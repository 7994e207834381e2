"""The caller's part of dynamic schedules: it sends requests to the owner, and reads the stored records."""

import asyncio
from collections.abc import Iterable
from functools import reduce

from zhero._core.shard import schedule_rules as rules
from zhero._model.codec.dynamic_schedules import decode_request, request_call
from zhero._model.cron.expressions import next_occurrence_ms
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.requests import Answer, FindJob, JobList, ListJobs, Refusal, Refused
from zhero._model.schema.schedule_records import ScheduleRecord, ScheduleRequest
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.values import JobInfo, JobState
from zhero._runtime.channel import Channel, error_for, explain
from zhero._system.errors import NotAccepted, NotReached

from ...queries.jobs import LOOKUP_WAIT_S, find

RETRY_S = 0.05
"""How long a request waits before it is repeated, while its schedule is moving to the owner."""
RETRY_MAX_COUNT = 200
ROWS_PER_ITERATION = 200
"""The number of rows that `list_records` decodes before it lets other coroutines run."""


async def send_request(channel: Channel, request: ScheduleRequest, required_task: str = "") -> ScheduleRecord | None:
    """Have the owner apply a request. Return the resulting record, or None if there is no such schedule.

    Raises:
        ZheroError: The cluster has refused the request.
    """
    name = request.record.name
    for attempt in range(RETRY_MAX_COUNT):
        answer = await channel.ask(request_call(request, next(channel.ids), required_task))
        if isinstance(answer, JobList) and answer.jobs:
            return _merge_rows(channel, answer.jobs)
        if not isinstance(answer, JobList):
            return await _require_unchanged(channel, request, answer)
        if not await _find_rows(channel, name):
            return None
        # The schedule is on its way to the owner, or has just arrived.
        await asyncio.sleep(RETRY_S if attempt else 0)
    raise NotAccepted(f"the schedule {name!r} is moving to another node: repeat the call")


async def _require_unchanged(channel: Channel, request: ScheduleRequest, refusal: Answer) -> ScheduleRecord:
    """Return the stored record if a refused request would not have changed it, and raise the refusal otherwise."""
    # A process that calls `plan` at startup must not fail because the cluster cannot accept changes at that moment.
    try:
        stored = _merge_rows(channel, await _find_rows(channel, request.record.name, wait_s=0))
    except NotReached:
        raise error_for(refusal) from None
    is_temporary = isinstance(refusal, Refused) and refusal.reason in (Refusal.NO_MAJORITY, Refusal.LEAVING)
    if stored is None or not is_temporary:
        raise await explain(channel, refusal)
    if rules.apply_request(stored, request, channel.time_of_day_ms(), next_occurrence_ms) != stored:
        raise error_for(refusal)
    return stored


async def list_records(channel: Channel) -> list[tuple[ScheduleRecord, set[str]]]:
    """Return the active schedules, sorted by name, each with the names of its task's sensitive parameters."""
    answer = await channel.request(ListJobs(SCHEDULE_TASK), JobList)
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


async def _find_rows(channel: Channel, name: str, wait_s: float = LOOKUP_WAIT_S) -> list[JobInfo]:
    """Ask all members for the rows of a schedule."""
    jobs = await find(channel, FindJob(NO_JOB, name), wait_s)
    return [info for info in jobs if info.task == SCHEDULE_TASK and info.state not in (JobState.ABSENT, JobState.DEAD)]


def _merge_rows(channel: Channel, rows: Iterable[JobInfo]) -> ScheduleRecord | None:
    requests = [decode_request(row.params, row.enqueued_at_ms) for row in rows if row.key]  # a trigger has no key
    records = [request.record for request in requests if request is not None]
    if not records:
        return None
    return rules.align_cursor(reduce(rules.merge_records, records), channel.time_of_day_ms(), next_occurrence_ms)
