"""The API for dynamic schedules, which an application creates while it runs in order to enqueue a job repeatedly."""

from __future__ import annotations

import reprlib
from collections.abc import Collection, Mapping
from dataclasses import field, fields
from datetime import datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, Never

from ..codec.values import decode
from ..core.jobs.schedule_rules import new_record
from ..core.lazy_dataclass import dataclass
from ..core.limits import DURATION_MAX_MS, NAME_MAX_LENGTH, PRIORITY_MAX
from ..core.schema.payloads import NO_PARAMS
from ..core.schema.requests import Enqueue, Refusal, Refused
from ..core.schema.schedule_records import Action, ScheduleDefinition, ScheduleRecord, ScheduleRequest, Timing
from ..diagnostics.logger import LOG
from ..errors import JobNotFound, ParamsInvalid, TaskNotFound
from ..runtime.cron import (
    find_surprises,
    in_zone,
    next_occurrence_ms,
    parse_expression,
    parse_zone,
    split_zone,
    with_zone,
)
from ..views.models import to_json_value
from ..views.redaction import redact_params
from . import options
from .internals import internals
from .job import Channel, Job, encode_params, enqueue_encoded
from .schedule_jobs import job_options_of
from .schedule_requests import list_records, send_request

if TYPE_CHECKING:
    from .task import Task

TIMES_MAX = 2**64 - 1
"""The largest value of `times` that can be stored."""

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
    _hub: ScheduleApi = field(repr=False, compare=False)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a dict that can be serialized to JSON."""
        return {
            attribute.name: to_json_value(getattr(self, attribute.name))
            for attribute in fields(self)
            if attribute.name != "_hub"
        }

    async def pause(self) -> None:
        """Pause the schedule. Equivalent to `node.pause_plan(name)`."""
        await self._hub.pause_plan(self.name)

    async def resume(self) -> None:
        """Resume the schedule. Equivalent to `node.resume_plan(name)`."""
        await self._hub.resume_plan(self.name)

    async def run_now(self) -> Job[Any]:
        """Enqueue an extra job now, and return its handle. Equivalent to `node.run_plan(name)`."""
        return await self._hub.run_plan(self.name)

    async def remove(self) -> None:
        """Remove the schedule. Equivalent to `node.remove_plan(name)`."""
        await self._hub.remove_plan(self.name)


def _to_plan(record: ScheduleRecord, hub: ScheduleApi, sensitive: Collection[str] = ()) -> Plan:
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
        hub,
    )


class ScheduleApi(Channel):
    """The methods of nodes and clients that create, list and change dynamic schedules."""

    def find_task(self, name: str) -> Task | None:
        """Return the task with this name, or None if this node or client does not have the task."""
        return None

    async def plan(
        self,
        /,
        name: str,
        task: str | Task,
        params: Mapping[str, Any] | None = None,
        *,
        cron: str | None = None,
        tz: str | tzinfo | None = None,
        frequency: float | timedelta = 0,
        until: float | datetime | timedelta | None = None,
        times: int | None = None,
        **unsupported: Never,
    ) -> Plan:
        """Create or update a named schedule that enqueues a job repeatedly.

        At each due time, one job is enqueued for the whole cluster. The call is atomic and idempotent, so every process
        can make it at startup. With unchanged timing, the schedule keeps its timer and its remaining runs, and does not
        start again if it has ended. Changed timing takes effect at once. A paused schedule stays paused.

        The schedule is replicated and written to the journal. It survives as long as a running node or a journal has a
        copy of it.

        Example:
            ```python
            await node.plan("sync-acme", sync, {"customer": 7}, cron="0 * * * *")
            ```

        Args:
            name: The name of the schedule, at most 200 characters.
            task: A task or its name. The options `priority` and `announce` of `Task.options` apply to each job.
            params: The keyword arguments of each job. Sensitive arguments are not allowed.
            cron: A cron expression, as for the task option `cron`.
            tz: The time zone of `cron`, as a name or a `ZoneInfo`. Defaults to UTC.
            frequency: A period to use instead of `cron`, in milliseconds or as a `timedelta`. The first job is due
                after one period.
            until: When the schedule ends: an aware `datetime`, milliseconds since the Unix epoch, or a `timedelta` from
                the first call that passed it. No run starts after that time.
            times: The number of jobs after which the schedule ends.
            **unsupported: Any other option, such as `max_late` or `jitter`, is rejected.

        Returns:
            A snapshot of the schedule.

        Raises:
            TaskNotFound: No node has the task.
            ParamsInvalid: An argument is invalid. The message names it.
        """
        if unsupported:
            option = next(iter(unsupported))
            advice = (
                "only a task that is declared with `cron` has this option"
                if option in ("max_late", "jitter")
                else "the options are `cron`, `tz`, `frequency`, `until` and `times`; pass job arguments in `params`"
            )
            raise ParamsInvalid(f"dynamic schedule {_SHORT.repr(name)}: `{option}` is not supported: {advice}")
        local_task = self.find_task(task) if isinstance(task, str) else task
        task_name = task if isinstance(task, str) else task.name
        arguments = _parse_params(name, params)
        if local_task is None:
            await self._require_task(task_name)
        else:
            internals(local_task).refuse_sensitive(arguments, "a schedule")
            arguments = dict(internals(local_task).plain_params(arguments))
        data, now_ms = encode_params(self, task_name, arguments), self.time_of_day_ms()
        timing = _parse_timing(name, cron, tz, frequency, until, times, now_ms)
        job_options = () if local_task is None else _check_task(name, local_task)
        wanted = new_record(
            name, ScheduleDefinition(0, timing, task_name, data, job_options), now_ms, next_occurrence_ms
        )
        record = await self._request_schedule("set", wanted)
        # This is no error, because a program that calls `plan` at startup must still start after the end time.
        if not record.is_active and isinstance(until, int | float) and until <= DURATION_MAX_MS:
            LOG.warning(
                "! schedule has ended name=%r: until=%s is read as milliseconds since 1970; for a duration, pass a "
                "timedelta, such as timedelta(seconds=%s)",
                name,
                until,
                until,
            )
        elif not (record.is_active or record.cursor.last):
            LOG.warning("! schedule will never run name=%r: it is not due before until=%s", name, until)
        return _to_plan(record, self)

    async def plans(self) -> list[Plan]:
        """Return a snapshot of every dynamic schedule that has not ended, sorted by name."""
        return [_to_plan(record, self, sensitive) for record, sensitive in await list_records(self)]

    async def pause_plan(self, name: str) -> None:
        """Pause a dynamic schedule. Runs that become due during the pause are skipped.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
        """
        await self._request_schedule("pause", ScheduleRecord(name))

    async def resume_plan(self, name: str) -> None:
        """Resume a paused dynamic schedule. Its next job is enqueued at the first due time after now.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
        """
        await self._request_schedule("resume", ScheduleRecord(name))

    async def run_plan(self, name: str) -> Job[Any]:
        """Enqueue a schedule's task with the schedule's arguments now. The regular runs are not affected.

        Args:
            name: The name of the schedule.

        Returns:
            A handle to the job.

        Raises:
            JobNotFound: No schedule has this name.
        """
        record = await self._request_schedule("find", ScheduleRecord(name))
        return await enqueue_encoded(self, record.definition.task, record.definition.params, job_options_of(record))

    async def remove_plan(self, name: str) -> None:
        """Remove a dynamic schedule. A job that it has already enqueued still runs, unless you cancel it.

        A schedule that has ended can be removed too. `plan` then starts it again from the beginning.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
        """
        await self._request_schedule("remove", ScheduleRecord(name))

    # --- private ------------------------------------------------------------------------------------------------------

    async def _require_task(self, task: str) -> None:
        """Raise `TaskNotFound` if no node in the cluster has a task with this name."""
        # Without this check, a schedule for an unknown task would be stored and would silently run nothing.
        (job,) = self.take_ids(1)
        # the invalid priority ensures a refusal
        answer = await self.ask(Enqueue(task, [(job, NO_PARAMS)], PRIORITY_MAX + 1))
        if isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_TASK:
            raise TaskNotFound(f"no task {task!r} in the cluster")

    async def _request_schedule(self, action: Action, record: ScheduleRecord) -> ScheduleRecord:
        try:
            options.name(record.name)
        except ValueError:
            result = None
        else:
            result = await send_request(self, ScheduleRequest(action, record))
        if result is None:
            raise JobNotFound(f"there is no dynamic schedule named {_SHORT.repr(record.name)}")
        return result


def _check_task(name: str, task: Task) -> tuple[tuple[str, int], ...]:
    """Return the task's job options that apply to a schedule, and warn about whatever a schedule cannot honour."""
    if internals(task).job_options.routing is not None:
        raise ParamsInvalid(
            f"dynamic schedule {name!r}: `queue`, `expires`, `headers` and `extra` cannot be set with `options` here: "
            "set `queue` and `expires` in the task's decorator"
        )
    # These are warnings and not errors, because zhero 0.2.0 accepted such calls.
    if internals(task).spec.is_periodic:
        LOG.warning(
            "! schedule cannot run name=%r task=%s: the task has its own `frequency` or `cron` option; remove it, or "
            "schedule another task",
            name,
            task.name,
        )
    given = internals(task).job_options
    unusable = {"run_in": given.run_in_ms, "run_at": given.run_at_ms, "id": given.key, "unique": given.unique}
    if ignored := [option for option, value in unusable.items() if value is not None]:
        LOG.warning(
            "! schedule ignores job options name=%r options=%s: it chooses the time and the id of each job itself",
            name,
            ",".join(ignored),
        )
    usable = (("announce", given.announce), ("priority", given.priority))
    return tuple((option, int(value)) for option, value in usable if value is not None)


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
    except (TypeError, ValueError):
        # The message omits the value, which may contain a sensitive argument.
        raise ParamsInvalid(
            f"dynamic schedule {_SHORT.repr(name)}: params: expected a dict of keyword arguments, such as "
            f"{{'customer': 7}}, but got {type(params).__name__}"
        ) from None


def _parse_timing(
    name: object, cron: object, tz: object, frequency: object, until: object, times: object, now_ms: int
) -> Timing:
    """Validate the name and the timing arguments of `Node.plan`.

    Raises:
        ParamsInvalid: An argument is invalid. The message names it.
    """
    field_name, value = "name", name
    try:
        options.name(name)
        field_name, value = "frequency", frequency
        if not isinstance(frequency, int | float | timedelta) or isinstance(frequency, bool):
            raise ValueError("expected a number of milliseconds or a timedelta, such as timedelta(hours=1)")
        every_ms = options.frequency_ms(frequency)
        field_name, value = "cron", cron
        expression, prefix_zone = ("", None) if cron is None else parse_expression(cron)
        if bool(expression) == bool(every_ms):
            raise ValueError("a schedule needs either `cron` or `frequency`, but not both")
        field_name, value = "tz", tz
        zone = None if tz is None else parse_zone(tz)
        cron_text = expression and with_zone(expression, prefix_zone, zone)
        field_name, value = "times", times
        if times is not None and (not isinstance(times, int) or isinstance(times, bool) or times < 1):
            raise ValueError("expected an integer of at least 1, or None for no maximum")
        if times is not None and times > TIMES_MAX:
            raise ValueError("the number is too large; pass None for no maximum")
        field_name, value = "until", until
        until_ms = duration_ms = 0
        if isinstance(until, timedelta):
            duration_ms = options.time_left_ms(until, now_ms)
        elif until is not None:
            until_ms = max(1, options.timestamp_ms(until))
            options.until_ms(until_ms, now_ms)  # refuses a timestamp in the wrong unit
    except ValueError as error:
        raise _invalid_argument(name, field_name, value, error) from None
    for surprise in find_surprises(cron_text) if cron_text else ():
        LOG.warning("! dynamic schedule %r: cron=%r: %s", name, cron, surprise)
    if every_ms and zone is not None:
        LOG.warning(
            "! dynamic schedule %r: tz=%r has no effect with `frequency`: use `cron` for a time of day", name, zone
        )
    return Timing(cron_text, every_ms, times or 0, until_ms, duration_ms)
