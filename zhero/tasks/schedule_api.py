"""The API for runtime schedules, which an application creates while it runs in order to enqueue a job repeatedly."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import field, fields, replace
from datetime import datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, cast

from ..codec.values import decode
from ..core.lazy_dataclass import dataclass
from ..core.limits import PRIORITY_MAX
from ..core.schema.ids import NO_JOB, JobId
from ..core.schema.payloads import NO_PARAMS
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
from ..core.schema.schedules import SCHEDULE_TASK
from ..core.schema.values import JobInfo, JobState
from ..diagnostics.logger import LOG
from ..errors import Bug, JobNotFound, NoMajority, NotAccepted, ParamsInvalid, QueueFull, Snooze, TaskNotFound
from ..runtime.cron import in_zone, parse_expression, parse_zone, split_zone
from ..views.models import to_json_value
from ..views.refusals import error_from_refusal
from . import options
from .internals import internals
from .job import Channel, Job, JobOptions, encode_params, enqueue_encoded
from .schedules import RuntimeSchedule

if TYPE_CHECKING:
    from .task import Task

BUSY_POLL_S = 0.05
"""How often a lookup of a schedule is repeated while the schedule is enqueueing a job and updating its state."""
BUSY_POLL_MAX_COUNT = 100
SCHEDULES_PER_ITERATION = 200
"""The number of schedules that `ScheduleApi.plans` decodes at a time before it lets other coroutines run."""
RETRY_MAX_S = 30
"""The maximum time that a schedule waits before it retries, after the cluster has refused the schedule's job."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A snapshot of a schedule that was created at runtime. `Node.plan` and `Node.plans` return such snapshots.

    Attributes:
        name: The name of the schedule.
        task: The name of the task that it enqueues.
        params: The arguments of each job.
        cron: The cron expression, or None if the schedule uses `frequency`.
        tz: The time zone of `cron`, or None if the schedule uses `frequency`.
        frequency: The period in milliseconds, or 0 if the schedule uses `cron`.
        until: The time at which the schedule ends, or None.
        times: The number of remaining runs, or None for no maximum.
        next_at: The due time of the next job, or None if the schedule is paused.
        paused: Whether the schedule is paused.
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


def _to_plan(schedule: RuntimeSchedule, hub: ScheduleApi) -> Plan:
    expression_text, zone = split_zone(schedule.cron) if schedule.cron else (None, None)

    def to_datetime(time_ms: int) -> datetime:
        return in_zone(time_ms, zone or "UTC")

    return Plan(
        schedule.name,
        schedule.task,
        schedule.params,
        expression_text,
        zone,
        schedule.every_ms,
        to_datetime(schedule.until_ms) if schedule.until_ms else None,
        schedule.times - schedule.done if schedule.times else None,
        None if schedule.paused else to_datetime(schedule.at_ms),
        schedule.paused,
        hub,
    )


class ScheduleApi(Channel):
    """The methods of nodes and clients that create, list and change runtime schedules."""

    def find_task(self, name: str) -> Task | None:
        """Return the task with this name, or None if this node or client does not have the task."""
        return None

    async def plan(
        self,
        name: str,
        task: str | Task,
        params: Mapping[str, Any] | None = None,
        *,
        cron: str | None = None,
        tz: str | tzinfo = "UTC",
        frequency: float | timedelta = 0,
        until: float | datetime | timedelta | None = None,
        times: int | None = None,
    ) -> Plan:
        """Create or replace a named schedule that enqueues a job repeatedly.

        At each due time, one job is enqueued for the whole cluster. Calling this method again with the same arguments
        changes nothing. A call with the same name but other arguments replaces the schedule. If the old schedule was
        paused, the new schedule is paused too.

        The schedule is replicated and written to the journal like a delayed job. It survives as long as a running node
        or a journal has a copy of it.

        Example:
            ```python
            await node.plan("sync-acme", sync, {"customer": 7}, cron="0 * * * *")
            ```

        Args:
            name: The name of the schedule, at most 200 characters.
            task: A task or its name.
            params: The keyword arguments of each job. Sensitive arguments are not allowed.
            cron: A cron expression, as for the task option `cron`.
            tz: The time zone of `cron`, as a name or a `ZoneInfo`.
            frequency: A period to use instead of `cron`, in milliseconds or as a `timedelta`. The first job is due
                after one period.
            until: When the schedule ends: an aware `datetime`, milliseconds since the Unix epoch, or a `timedelta` from
                now.
            times: The number of jobs after which the schedule ends.

        Returns:
            A snapshot of the schedule.

        Raises:
            TaskNotFound: No node has the task.
            ParamsInvalid: An argument is invalid. The message names it.
        """
        now_ms = self.time_of_day_ms()
        local_task = self.find_task(task) if isinstance(task, str) else task
        task_name = task if isinstance(task, str) else task.name
        arguments = dict(params or {})
        if local_task is None:
            await self._require_task(task_name)
        else:
            internals(local_task).refuse_sensitive(arguments, "a schedule")
            arguments = dict(internals(local_task).plain_params(arguments))
        encode_params(self, task_name, arguments)
        schedule = _parse_schedule(name, task_name, arguments, cron, tz, frequency, times)
        try:
            end_ms = 0 if until is None else now_ms + options.time_left_ms(until, now_ms)
        except ValueError as error:
            raise ParamsInvalid(f"plan {name}: until={until!r}: {error}") from None
        schedule = replace(schedule, at_ms=now_ms + schedule.every_ms, until_ms=end_ms)
        found = await self._find_schedule(name)
        if found is not None:
            existing = found[1]
            # A relative `until` yields a different end time on every call, which must not count as a change.
            schedule = (
                replace(schedule, until_ms=existing.until_ms)
                if isinstance(until, timedelta) and existing.until_ms
                else schedule
            )
            if schedule.without_progress == existing.without_progress:
                return _to_plan(existing, self)
            schedule = replace(schedule, paused=existing.paused, last=existing.last)
        if schedule.cron:
            at_ms = schedule.next_time_after(now_ms)
            if at_ms is None:
                raise ParamsInvalid(f"plan {name}: cron={cron!r} is never due before until={until!r}")
            schedule = replace(schedule, at_ms=at_ms)
        await self._store_schedule(schedule)
        return _to_plan(schedule, self)

    async def plans(self) -> list[Plan]:
        """Return a snapshot of every runtime schedule, sorted by name."""
        answer = await self.ask(ListJobs(SCHEDULE_TASK))
        if not isinstance(answer, JobList):
            raise _error_for(answer)
        found: dict[str, Plan] = {}
        for number, info in enumerate(answer.jobs, 1):
            schedule = _decode_schedule(info)
            if schedule is not None:
                found[schedule.name] = _to_plan(schedule, self)
            if number % SCHEDULES_PER_ITERATION == 0:
                await asyncio.sleep(0)  # let the application's other coroutines run
        return [found[name] for name in sorted(found)]

    async def pause_plan(self, name: str) -> None:
        """Pause a runtime schedule. Runs that become due during the pause are skipped.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
        """
        schedule = (await self._get_schedule(name))[1]
        if not schedule.paused:
            await self._store_schedule(replace(schedule, paused=True, params_were_stored=True))

    async def resume_plan(self, name: str) -> None:
        """Resume a paused runtime schedule. Its next job is enqueued at the first due time after now.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
        """
        schedule = (await self._get_schedule(name))[1]
        if schedule.paused:
            at_ms = schedule.next_time_after(self.time_of_day_ms())
            if at_ms is None:
                await self.remove_plan(name)
            else:
                await self._store_schedule(replace(schedule, paused=False, at_ms=at_ms, params_were_stored=True))

    async def run_plan(self, name: str) -> Job[Any]:
        """Enqueue a schedule's task with the schedule's arguments now. The regular runs are not affected.

        Args:
            name: The name of the schedule.

        Returns:
            A handle to the job.

        Raises:
            JobNotFound: No schedule has this name.
        """
        schedule = (await self._get_schedule(name))[1]
        return await enqueue_encoded(
            self, schedule.task, encode_params(self, schedule.task, schedule.params), JobOptions()
        )

    async def remove_plan(self, name: str) -> None:
        """Remove a runtime schedule. Jobs that it has already enqueued still run.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
        """
        job, _ = await self._get_schedule(name)
        answer = await self.ask(CancelJob(job))
        if not isinstance(answer, ActionResult):
            raise _error_for(answer)

    async def follow_plan(self, order: RuntimeSchedule, job: JobId) -> None:
        """Enqueue the job that is due for a schedule, and store the schedule with its next due time. For internal use.

        Each schedule is stored as a delayed job of the built-in task `runPlan`, which calls this method.

        Args:
            order: The current state of the schedule.
            job: The id of the `runPlan` job that calls this method.

        Raises:
            Snooze: The `runPlan` job must be postponed, because the schedule is not due yet or the cluster cannot
                accept jobs now.
        """
        now_ms = self.time_of_day_ms()
        if order.at_ms > now_ms:
            raise Snooze("the schedule is not due yet", run_in=timedelta(milliseconds=order.at_ms - now_ms))
        time_ms, last = order.latest_due_time(now_ms), order.last
        should_run = not (last and await self._is_unfinished(last))
        if not should_run:
            LOG.warning(
                "! scheduled run skipped id=%r previous=%r: the previous job has not finished",
                order.job_id(time_ms),
                last,
            )
        else:
            last = order.job_id(time_ms)
            data = encode_params(self, order.task, order.params)
            try:
                await enqueue_encoded(self, order.task, data, JobOptions(key=last))
            except (TaskNotFound, QueueFull, NoMajority, NotAccepted) as error:
                period_s = order.every_ms / 1000 or RETRY_MAX_S
                raise Snooze(str(error), run_in=min(period_s, RETRY_MAX_S)) from error
        successor = order.successor(time_ms, last, should_run)
        if successor is not None:
            await self._store_schedule(successor, job)

    async def _is_unfinished(self, job_id: str) -> bool:
        answer = await self.ask(FindJob(NO_JOB, job_id))
        finished_states = (JobState.ABSENT, JobState.DEAD)
        return isinstance(answer, JobList) and any(info.state not in finished_states for info in answer.jobs)

    # --- private ------------------------------------------------------------------------------------------------------

    async def _require_task(self, task: str) -> None:
        """Raise `TaskNotFound` if no node in the cluster has a task with this name."""
        # Without this check, a schedule for an unknown task would be stored and would silently run nothing.
        (job,) = self.take_ids(1)
        # the invalid priority ensures a refusal
        answer = await self.ask(Enqueue(task, [(job, NO_PARAMS)], PRIORITY_MAX + 1))
        if isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_TASK:
            raise TaskNotFound(f"no task {task!r} in the cluster")

    async def _get_schedule(self, name: str) -> tuple[JobId, RuntimeSchedule]:
        found = await self._find_schedule(name)
        if found is None:
            raise JobNotFound(f"there is no runtime schedule named {name!r}")
        return found

    async def _find_schedule(self, name: str) -> tuple[JobId, RuntimeSchedule] | None:
        """Look up a schedule by name.

        Return the id of the internal job that stores the schedule, and the schedule's state. Return None if no schedule
        has this name.
        """
        found: list[JobInfo] = []
        waiting: list[JobInfo] = []
        # While the internal job is running, it is about to be replaced by a job with the next state. Wait for that job.
        for _ in range(BUSY_POLL_MAX_COUNT):
            answer = await self.ask(FindJob(NO_JOB, name))
            found = [info for info in answer.jobs if info.task == SCHEDULE_TASK] if isinstance(answer, JobList) else []
            waiting = [info for info in found if info.state in (JobState.DELAYED, JobState.READY)]
            if waiting or not found:
                break
            await asyncio.sleep(BUSY_POLL_S)
        if not found:
            return None
        info = (waiting or found)[0]
        schedule = _decode_schedule(info)
        return None if schedule is None else (info.job, schedule)

    async def _store_schedule(self, schedule: RuntimeSchedule, follows: JobId = NO_JOB) -> bool:
        """Store a schedule as a delayed internal job, and replace any stored schedule that has the same name.

        If `follows` is given, store the schedule only if `follows` is still the id of the job that holds it. This check
        detects that the schedule has been changed or removed in the meantime.

        Returns:
            Whether the schedule was stored.
        """
        (job,) = self.take_ids(1)
        data = encode_params(self, SCHEDULE_TASK, schedule.to_params())
        delay_ms = schedule.delay_ms(self.time_of_day_ms())
        call = Enqueue(
            SCHEDULE_TASK, [(job, data)], delay_ms=delay_ms, key=schedule.name, replaces=True, follows=follows
        )
        answer = await self.ask(call)
        if isinstance(answer, Refused) and answer.reason is Refusal.ALREADY_QUEUED and follows:
            return False
        if not isinstance(answer, Accepted):
            raise _error_for(answer)
        return True


def _parse_schedule(
    name: object, task: str, params: dict[str, Any], cron: object, tz: object, frequency: object, times: object
) -> RuntimeSchedule:
    """Validate the arguments of `Node.plan`, and return a schedule whose due time and end time are not set yet.

    Raises:
        ParamsInvalid: An argument is invalid. The message names it.
    """
    field_name, value = "name", name
    try:
        checked_name = options.name(name)
        field_name, value = "frequency", frequency
        every_ms = options.frequency_ms(frequency)
        field_name, value = "cron", cron
        fields = "" if cron is None else parse_expression(cron)
        if bool(fields) == bool(every_ms):
            raise ValueError("a schedule needs either `cron` or `frequency`, but not both")
        field_name, value = "tz", tz
        zone = parse_zone(tz)
        field_name, value = "times", times
        if times is not None and (not isinstance(times, int) or isinstance(times, bool) or times < 1):
            raise ValueError("expected an integer of at least 1, or None for no maximum")
    except ValueError as error:
        raise ParamsInvalid(f"plan {name}: {field_name}={value!r}: {error}") from None
    return RuntimeSchedule(checked_name, task, params, f"{fields} {zone}" if fields else "", every_ms, times=times or 0)


def _decode_schedule(info: JobInfo) -> RuntimeSchedule | None:
    params: Any = decode(info.params)
    return (
        RuntimeSchedule.from_params(cast("dict[str, Any]", params))
        if isinstance(params, dict) and "order" in params
        else None
    )


def _error_for(answer: object) -> Exception:
    return error_from_refusal(answer) if isinstance(answer, Refused) else Bug(f"unexpected reply: {answer}")
