"""The API for dynamic schedules, which an application creates while it runs in order to enqueue a job repeatedly."""

from __future__ import annotations

import asyncio
import reprlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import field, fields, replace
from datetime import datetime
from functools import reduce
from typing import Any, Unpack
from weakref import WeakSet

from zhero._core.shard import schedule_rules as rules
from zhero._core.shard.schedule_rules import new_record
from zhero._model.codec.dynamic_schedules import decode_request, request_call
from zhero._model.codec.values import decode
from zhero._model.cron.expressions import (
    find_surprises,
    in_zone,
    next_occurrence_ms,
    parse_expression,
    parse_zone,
    split_zone,
    with_zone,
)
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.limits import NAME_MAX_LENGTH
from zhero._model.schema.requests import Answer, FindJob, JobList, ListJobs, Refusal, Refused
from zhero._model.schema.schedule_records import Action, ScheduleDefinition, ScheduleRecord, ScheduleRequest, Timing
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.tags import labels_of, tags_of
from zhero._model.schema.values import JobInfo, JobState
from zhero._model.views.models import to_json_value
from zhero._model.views.redaction import redact_params
from zhero._runtime.channel import Channel, blocking, channel_of, error_for, explain
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import JobNotFound, JobOutOfReach, NotAccepted, NotReached, ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from ...queries.jobs import LOOKUP_WAIT_S, find, require_within_reach
from .. import parsers
from ..enqueue import prepare, schedule_context
from ..job import Job
from ..job_options import NO_OPTIONS, JobKeywords
from ..template import HubBase, JobTemplate, template_for
from ..times import frequency_ms, require_unit, time_left_ms, timestamp_ms, until_ms
from ..transactions import blocking_enqueue, submit_or_defer
from .trigger import job_options_of, prepare_run, stored_options

TIMES_MAX = 2**64 - 1
"""The largest value of `times` that can be stored."""

_ADVICE = {
    "enqueue_on_commit": "remove it, and call `plan` after the commit",
    **dict.fromkeys(("max_late", "jitter"), "only a task that is declared with `cron` has this option"),
    **dict.fromkeys(("run_in", "run_at", "id", "unique"), "remove it, because the schedule times and names its jobs"),
    **dict.fromkeys(("queue", "expires"), "set it in the task's decorator"),
    "extra": "schedule a task that has no `frequency` or `cron` of its own",
}
"""What to do in place of each option that a dynamic schedule does not support."""

_warned_channels: WeakSet[Channel] = WeakSet()
"""The channels whose last list of schedules was empty without proof, which has been logged."""

_SHORT = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = NAME_MAX_LENGTH + 2  # a valid name is shown whole, with its quotes


@dataclass(frozen=True, slots=True)
class Plan:
    """A snapshot of a schedule that was created at runtime. `Node.plan` and `Node.plans` return such snapshots.

    Attributes:
        name: The name of the schedule.
        task: The name of the task that it enqueues.
        params: The arguments of each job, with "(hidden)" in place of values that have since become `sensitive`.
        cron: The cron expression, or None if the schedule uses `frequency`.
        tz: The time zone of `cron`, or None if the schedule uses `frequency`.
        frequency: The period in milliseconds, or 0 if the schedule uses `cron`.
        until: The time at which the schedule ends, or None.
        times: The number of remaining runs, or None for no maximum.
        next_at: The due time of the next job, or None if the schedule is paused or has ended.
        paused: Whether the schedule is paused.
        ended: Whether the schedule has reached `until` or `times`. `Node.plans` does not list such a schedule.
        tags: The tags of the schedule, which its jobs inherit.
    """

    name: str
    task: str
    params: dict[str, Any]
    cron: str | None
    tz: str | None
    frequency: int
    until: datetime | None
    times: int | None
    next_at: datetime | None
    paused: bool
    ended: bool
    tags: dict[str, str]
    _hub: HubBase = field(repr=False, compare=False)
    _template: JobTemplate | None = field(default=None, repr=False, compare=False)  # The task that `plan` received.

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a dict that can be serialized to JSON."""
        return {
            attribute.name: to_json_value(getattr(self, attribute.name))
            for attribute in fields(self)
            if not attribute.name.startswith("_")
        }

    async def pause(self) -> None:
        """Pause the schedule. Equivalent to `node.pause_plan(name)`."""
        await change(self._channel, "pause", self.name)

    async def resume(self) -> None:
        """Resume the schedule. Equivalent to `node.resume_plan(name)`."""
        await change(self._channel, "resume", self.name)

    async def run_now(self, **options: Unpack[JobKeywords]) -> Job[Any]:
        """Enqueue an extra job now, and return its handle. Equivalent to `node.run_plan(name)`."""
        return await run_now(self._hub, self.name, options, self._template)

    async def remove(self) -> None:
        """Remove the schedule. Equivalent to `node.remove_plan(name)`."""
        await change(self._channel, "remove", self.name)

    pause_sync = blocking(pause)
    resume_sync = blocking(resume)
    run_now_sync = blocking_enqueue(run_now)
    remove_sync = blocking(remove)

    @property
    def _channel(self) -> Channel:
        return channel_of(self._hub)


def _to_plan(record: ScheduleRecord, hub: HubBase, sensitive: Collection[str] = ()) -> Plan:
    name, definition, pause, cursor = record
    timing = definition.timing
    expression_text, zone = split_zone(timing.cron) if timing.cron else (None, None)

    def to_datetime(time_ms: int) -> datetime | None:
        return in_zone(time_ms, zone or "UTC") if time_ms else None

    return Plan(
        name,
        definition.task,
        redact_params(decode(definition.params), sensitive),
        expression_text,
        zone,
        timing.every_ms,
        to_datetime(cursor.end_ms),
        timing.times - cursor.done if timing.times else None,
        None if pause.is_paused else to_datetime(cursor.next_ms),
        pause.is_paused,
        not record.is_active,
        dict(definition.tags),
        hub,
    )


async def set_schedule(
    hub: HubBase, name: str, template: JobTemplate, params: Mapping[str, Any] | None, timing: Timing, until: object
) -> Plan:
    """Create or update a schedule. `until` is the argument as the caller has passed it, for warnings."""
    channel, arguments = channel_of(hub), _parse_params(name, params)
    if template.definition is not None:
        template.definition.refuse_sensitive(arguments, "a schedule")
    (data,) = prepare(hub, template._replace(options=NO_OPTIONS), [arguments]).params
    _check_options(name, template)
    labels = labels_of(carried := schedule_context(hub, template, name))
    headers = tuple([header for header in carried if header not in labels])
    options = stored_options(template.options._replace(headers=headers, tags=tags_of(labels)))
    definition = ScheduleDefinition(0, timing, template.task, data, options)
    wanted = new_record(name, definition, channel.time_of_day_ms(), next_occurrence_ms)
    record = await send_request(channel, ScheduleRequest("set", wanted), "" if template.definition else template.task)
    assert record is not None
    # This is no error, because a program that calls `plan` at startup must still start after the end time.
    if not (record.is_active or record.cursor.last):
        LOG.warning("! schedule will never run name=%r: it is not due before until=%s", name, until)
    return replace(_to_plan(record, hub), _template=template if template.definition else None)


async def change(channel: Channel, action: Action, name: str) -> ScheduleRecord:
    """Apply an action to an existing schedule and return its record, or raise `JobNotFound`."""
    try:
        parsers.name(name)
    except ValueError:
        record = None
    else:
        record = await send_request(channel, ScheduleRequest(action, ScheduleRecord(name)))
        if record is None:
            try:
                await require_within_reach(channel, name)
            except JobOutOfReach:
                raise JobOutOfReach(
                    f"cannot tell whether the dynamic schedule {_SHORT.repr(name)} exists: no member has it, but it "
                    "may be on an unreachable node or in an unused journal. See `zhero status`"
                ) from None
    if record is None:
        raise JobNotFound(f"there is no dynamic schedule named {_SHORT.repr(name)}")
    return record


async def run_now(hub: HubBase, name: str, job_options: JobKeywords, template: JobTemplate | None = None) -> Job[Any]:
    record = await change(channel_of(hub), "find", name)
    if template is None or template.task != record.definition.task:  # The schedule may have changed since `plan`.
        template = template_for(record.definition.task, hub)
    # Other code may have encoded the stored arguments, so they are not tied to this process's function.
    template = template._replace(function="", code="", options=job_options_of(record))
    (job,) = await submit_or_defer(hub, prepare_run(record, template.with_options(job_options)))
    return job


async def list_schedules(hub: HubBase) -> list[Plan]:
    """Return the schedules that the members have now."""
    return [_to_plan(record, hub, sensitive) for record, sensitive in await list_records(channel_of(hub))]


async def look_up_schedules(hub: HubBase) -> list[Plan]:
    """Return the schedules. If there are none, wait for a failover or a recovery, and warn if some may be missing."""
    channel, is_within_reach = channel_of(hub), True
    if not (found := await list_schedules(hub)):
        try:
            await require_within_reach(channel, SCHEDULE_TASK)
        except NotReached:  # Programs list their schedules at startup, so an error would keep them from starting.
            is_within_reach = False
        found = await list_schedules(hub)  # The lookup may have waited for a journal.
    if found or is_within_reach:
        _warned_channels.discard(channel)
    elif channel not in _warned_channels:
        _warned_channels.add(channel)
        LOG.warning(
            "plans() returns an empty list, but dynamic schedules may exist on a missing node or in an unused journal; "
            "see `zhero status`"
        )
    return found


def refuse_unsupported(name: str, unsupported: Collection[str]) -> None:
    """Raise `ParamsInvalid` if `Node.plan` has received options that it does not support."""
    if unsupported:
        option = next(iter(unsupported))
        advice = _ADVICE.get(option) or (
            "the options are `cron`, `tz`, `frequency`, `until`, `times`, `priority`, `announce`, `headers` and "
            "`tags`; pass job arguments in `params`"
        )
        raise ParamsInvalid(f"dynamic schedule {_SHORT.repr(name)}: `{option}` is not supported: {advice}")


def _check_options(name: str, template: JobTemplate) -> None:
    """Raise `ParamsInvalid` for a task or a job option that a schedule cannot honour."""
    given = template.options
    values = {"run_in": given.run_in_ms, "run_at": given.run_at_ms, "id": given.key, "unique": given.unique}
    values["enqueue_on_commit"] = given.enqueue_on_commit
    flags = {"queue": given.queue, "expires": given.expires_ms or given.expires_at_ms, "extra": given.is_extra}
    refuse_unsupported(name, [*filter(flags.get, flags), *[option for option in values if values[option] is not None]])
    if template.definition is not None and template.definition.options.spec.is_periodic:
        raise _invalid_argument(name, "task", template.task, _ADVICE["extra"])


def _invalid_argument(name: object, argument: str, value: object, problem: object) -> ParamsInvalid:
    """Return the error for an invalid argument of `Node.plan`. Long values are shortened."""
    subject = "dynamic schedule" if argument == "name" else f"dynamic schedule {_SHORT.repr(name)}"
    return ParamsInvalid(f"{subject}: {argument}={_SHORT.repr(value)}: {problem}")


def _parse_params(name: object, params: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the job arguments of a schedule as a dict.

    Raises:
        ParamsInvalid: `params` cannot be converted to a dict.
    """
    try:
        return dict(params or {})
    except TypeError, ValueError:
        # The message omits the value, which may contain a sensitive argument.
        raise ParamsInvalid(
            f"dynamic schedule {_SHORT.repr(name)}: params: expected a dict of keyword arguments, such as "
            f"{{'customer': 7}}, but got {type(params).__name__}"
        ) from None


def parse_timing(
    name: object, cron: object, tz: object, frequency: object, until: object, times: object, now_ms: int
) -> Timing:
    """Validate the name and the timing arguments of `Node.plan`.

    Raises:
        ParamsInvalid: An argument is invalid. The message names it.
    """
    field_name, value = "name", name
    try:
        parsers.name(name)
        field_name, value = "frequency", frequency
        require_unit(frequency)
        every_ms = frequency_ms(frequency)
        field_name, value = "cron", cron
        expression, prefix_zone = ("", None) if cron is None else parse_expression(cron)
        if bool(expression) == bool(every_ms):
            raise ValueError("a schedule needs either `cron` or `frequency`, but not both")
        field_name, value = "tz", tz
        zone = None if tz is None else parse_zone(tz)
        if every_ms and zone is not None:
            raise ValueError("a time zone does not apply to `frequency`: use `cron` for a time of day")
        cron_text = expression and with_zone(expression, prefix_zone, zone)
        field_name, value = "times", times
        if times is not None and (not isinstance(times, int) or isinstance(times, bool) or times < 1):
            raise ValueError("expected an integer of at least 1, or None for no maximum")
        if times is not None and times > TIMES_MAX:
            raise ValueError("the number is too large; pass None for no maximum")
        field_name, value = "until", until
        end_ms = duration_ms = 0
        if isinstance(until, datetime):  # It may have passed, because a program can call `plan` at each start.
            end_ms = max(1, timestamp_ms(until))
            until_ms(end_ms, now_ms)  # refuses a time that is too far away
        elif until is not None and (duration_ms := time_left_ms(until, now_ms)) < every_ms:
            raise ValueError("the schedule would end before its first run, which is due after one `frequency`")
    except ValueError as error:
        raise _invalid_argument(name, field_name, value, error) from None
    for surprise in find_surprises(cron_text) if cron_text else ():
        LOG.warning("! dynamic schedule %r: cron=%r: %s", name, cron, surprise)
    return Timing(cron_text, every_ms, times or 0, end_ms, duration_ms)


# --- requests ---------------------------------------------------------------------------------------------------------
# The caller's part of dynamic schedules: it sends requests to the owner, and reads the stored records.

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
