"""Schedules that are made at runtime, as nodes and clients make and change them. What one is, `tasks/plans.py` says."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import field, fields, replace
from datetime import datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, cast

from .codec.values import decode
from .core.lazy_dataclass import dataclass
from .core.limits import PRIORITY_MAX
from .core.schema.requests import Accepted, Cancel, Did, Enqueue, FindJob, Listed, ListJobs, Refusal, Refused
from .core.schema.values import NO_JOB, NO_PARAMS, PLANS, JobId, JobInfo, State
from .errors import Bug, JobNotFound, NoMajority, NotAccepted, ParamsInvalid, QueueFull, Snooze, TaskNotFound
from .logger import LOG
from .runtime.cron import expression, in_zone, parted, zone_name
from .tasks import options
from .tasks.job import Channel, Job, JobOptions, encode_params, enqueue_encoded
from .tasks.plans import Order
from .tasks.task import internals
from .views.models import plain
from .views.refusals import error_of

if TYPE_CHECKING:
    from .tasks.task import Task

BUSY_S = 0.05
"""How long a schedule may be at it, until it is looked at again."""
TRIES = 100
PLANS_PER_TURN = 200
"""So many are read in one turn of the loop."""
LATER_S = 30
"""The longest time that a schedule waits before it tries again to enqueue a job that was not accepted."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A schedule that was made at runtime, as it was when it was asked for.

    Attributes:
        name: of the schedule.
        task, params: what it enqueues.
        cron, tz: when, by the calendar; None: by `frequency`.
        frequency: in ms; 0: by `cron`.
        until: when it ends; None: never.
        times: how often it is still to run; None: without end.
        next_at: what its next job stands for; None: it is paused.
        paused: it enqueues nothing until it is resumed.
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
    _hub: Planning = field(repr=False, compare=False)

    def to_dict(self) -> dict[str, Any]:
        """The same for JSON."""
        return {it.name: plain(getattr(self, it.name)) for it in fields(self) if it.name != "_hub"}

    async def pause(self) -> None:
        """As `node.pause_plan(name)`."""
        await self._hub.pause_plan(self.name)

    async def resume(self) -> None:
        """As `node.resume_plan(name)`."""
        await self._hub.resume_plan(self.name)

    async def run_now(self) -> Job[Any]:
        """As `node.run_plan(name)`."""
        return await self._hub.run_plan(self.name)

    async def remove(self) -> None:
        """As `node.remove_plan(name)`."""
        await self._hub.remove_plan(self.name)


def _shown(order: Order, hub: Planning) -> Plan:
    fields, zone = parted(order.cron) if order.cron else (None, None)

    def at(instant_ms: int) -> datetime:
        return in_zone(instant_ms, zone or "UTC")

    return Plan(
        order.name,
        order.task,
        order.params,
        fields,
        zone,
        order.every_ms,
        at(order.until_ms) if order.until_ms else None,
        order.times - order.done if order.times else None,
        None if order.paused else at(order.at_ms),
        order.paused,
        hub,
    )


class Planning(Channel):
    """What can be done about schedules."""

    def find_task(self, name: str) -> Task | None:
        """The task of a name where it is at hand, so that params are checked before they are sent."""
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
        """Enqueue a job again and again, from now on: a schedule for the whole cluster, by its name.

        The same again changes nothing; anything else takes its place, and it stays paused if it was. It lives as a
        delayed job does: as long as a node does, or in a journal.

        Args:
            name: of the schedule, up to 200 characters.
            task: or its name.
            params: of each job.
            cron, tz: when, as the options of a task.
            frequency: in place of `cron`: in milliseconds or as a timedelta; the first job comes after one.
            until: when it ends: an aware datetime, ms since the Unix epoch, or a timedelta from now.
            times: it ends after so many jobs.

        Raises:
            TaskNotFound: nobody has such a task.
            ParamsInvalid: naming what is wrong.
        """
        now_ms = self.time_of_day_ms()
        known = self.find_task(task) if isinstance(task, str) else task
        meant = task if isinstance(task, str) else task.name
        plain = dict(params or {})
        if known is None:
            await self._must_be_known(meant)
        else:
            internals(known).refuse_sensitive(plain, "a schedule")
            plain = dict(internals(known).plain_params(plain))
        encode_params(self, meant, plain)
        order = _read(name, meant, plain, cron, tz, frequency, times)
        try:
            end_ms = 0 if until is None else now_ms + options.time_left_ms(until, now_ms)
        except ValueError as error:
            raise ParamsInvalid(f"plan {name}: until={until!r}: {error}") from None
        order = replace(order, at_ms=now_ms + order.every_ms, until_ms=end_ms)
        found = await self._find_plan(name)
        if found is not None:
            old = found[1]
            # What was said as a span is another instant each time; that alone is no other schedule.
            order = replace(order, until_ms=old.until_ms) if isinstance(until, timedelta) and old.until_ms else order
            if order.bare == old.bare:
                return _shown(old, self)
            order = replace(order, paused=old.paused, last=old.last)
        if order.cron:
            at_ms = order.after(now_ms)
            if at_ms is None:
                raise ParamsInvalid(f"plan {name}: cron={cron!r} has no time before until={until!r}")
            order = replace(order, at_ms=at_ms)
        await self._put_plan(order)
        return _shown(order, self)

    async def plans(self) -> list[Plan]:
        """All schedules that were made at runtime, by name."""
        answer = await self.ask(ListJobs(PLANS))
        if not isinstance(answer, Listed):
            raise _unexpected(answer)
        found: dict[str, Plan] = {}
        for number, info in enumerate(answer.jobs, 1):
            order = _order_of(info)
            if order is not None:
                found[order.name] = _shown(order, self)
            if number % PLANS_PER_TURN == 0:
                await asyncio.sleep(0)  # the program of this node goes on
        return [found[name] for name in sorted(found)]

    async def pause_plan(self, name: str) -> None:
        """Have a schedule enqueue nothing until it is resumed; what would have been due is left out.

        Raises:
            JobNotFound: there is no such schedule.
        """
        order = (await self._plan_of(name))[1]
        if not order.paused:
            await self._put_plan(replace(order, paused=True, params_were_stored=True))

    async def resume_plan(self, name: str) -> None:
        """Have a paused schedule go on with what comes next.

        Raises:
            JobNotFound: there is no such schedule.
        """
        order = (await self._plan_of(name))[1]
        if order.paused:
            at_ms = order.after(self.time_of_day_ms())
            if at_ms is None:
                await self.remove_plan(name)
            else:
                await self._put_plan(replace(order, paused=False, at_ms=at_ms, params_were_stored=True))

    async def run_plan(self, name: str) -> Job[Any]:
        """Enqueue a job of a schedule now, besides those that it enqueues itself.

        Raises:
            JobNotFound: there is no such schedule.
        """
        order = (await self._plan_of(name))[1]
        return await enqueue_encoded(self, order.task, encode_params(self, order.task, order.params), JobOptions())

    async def remove_plan(self, name: str) -> None:
        """End a schedule; a job that it has enqueued goes on.

        Raises:
            JobNotFound: there is no such schedule.
        """
        job, _ = await self._plan_of(name)
        answer = await self.ask(Cancel(job))
        if not isinstance(answer, Did):
            raise _unexpected(answer)

    async def follow_plan(self, order: Order, job: JobId) -> None:
        """What the job of a schedule does at its time.

        Args:
            job: its own.

        Raises:
            Snooze: not yet: its time has not come here, or nobody can take the job.
        """
        now_ms = self.time_of_day_ms()
        if order.at_ms > now_ms:
            raise Snooze("its time has not come", run_in=timedelta(milliseconds=order.at_ms - now_ms))
        instant_ms, last = order.latest(now_ms), order.last
        ran = not (last and await self._is_live(last))
        if not ran:
            LOG.warning("! left out %s: %s is not over", order.job_id(instant_ms), last)
        else:
            last = order.job_id(instant_ms)
            data = encode_params(self, order.task, order.params)
            try:
                await enqueue_encoded(self, order.task, data, JobOptions(key=last))
            except (TaskNotFound, QueueFull, NoMajority, NotAccepted) as error:
                period_s = order.every_ms / 1000 or LATER_S
                raise Snooze(str(error), run_in=min(period_s, LATER_S)) from error
        following = order.next(instant_ms, last, ran)
        if following is not None:
            await self._put_plan(following, job)

    async def _is_live(self, job_id: str) -> bool:
        answer = await self.ask(FindJob(NO_JOB, job_id))
        over = (State.ABSENT, State.DEAD)
        return isinstance(answer, Listed) and any(it.state not in over for it in answer.jobs)

    # --- inside ---------------------------------------------------------------------------------------------------

    async def _must_be_known(self, task: str) -> None:
        """A schedule of a task that nobody has would do nothing, and nobody would hear of it."""
        (job,) = self.take_ids(1)
        answer = await self.ask(Enqueue(task, [(job, NO_PARAMS)], PRIORITY_MAX + 1))  # refused in any case
        if isinstance(answer, Refused) and answer.why is Refusal.UNKNOWN_TASK:
            raise TaskNotFound(f"no task {task!r} in the cluster")

    async def _plan_of(self, name: str) -> tuple[JobId, Order]:
        found = await self._find_plan(name)
        if found is None:
            raise JobNotFound(f"there is no schedule {name!r} that was made at runtime")
        return found

    async def _find_plan(self, name: str) -> tuple[JobId, Order] | None:
        """The job of a schedule, and what it says; one that is just at it is waited for."""
        found: list[JobInfo] = []
        waiting: list[JobInfo] = []
        for _ in range(TRIES):
            answer = await self.ask(FindJob(NO_JOB, name))
            found = [it for it in answer.jobs if it.task == PLANS] if isinstance(answer, Listed) else []
            waiting = [it for it in found if it.state in (State.DELAYED, State.READY)]
            if waiting or not found:
                break
            await asyncio.sleep(BUSY_S)
        if not found:
            return None
        it = (waiting or found)[0]
        order = _order_of(it)
        return None if order is None else (it.job, order)

    async def _put_plan(self, order: Order, follows: JobId = NO_JOB) -> bool:
        """It is the schedule of that name from now on. False: another one is, which `follows` had not seen."""
        (job,) = self.take_ids(1)
        data = encode_params(self, PLANS, order.to_params())
        delay_ms = order.delay_ms(self.time_of_day_ms())
        call = Enqueue(PLANS, [(job, data)], delay_ms=delay_ms, key=order.name, only=True, follows=follows)
        answer = await self.ask(call)
        if isinstance(answer, Refused) and answer.why is Refusal.ALREADY_QUEUED and follows:
            return False
        if not isinstance(answer, Accepted):
            raise _unexpected(answer)
        return True


def _read(
    name: object, task: str, params: dict[str, Any], cron: object, tz: object, frequency: object, times: object
) -> Order:
    """What was said of a schedule.

    Raises:
        ParamsInvalid: naming the field.
    """
    field_name, value = "name", name
    try:
        read_name = options.name(name)
        field_name, value = "frequency", frequency
        every_ms = options.frequency_ms(frequency)
        field_name, value = "cron", cron
        fields = "" if cron is None else expression(cron)
        if bool(fields) == bool(every_ms):
            raise ValueError("give either cron or frequency")
        field_name, value = "tz", tz
        zone = zone_name(tz)
        field_name, value = "times", times
        if times is not None and (not isinstance(times, int) or isinstance(times, bool) or times < 1):
            raise ValueError("give a whole number of 1 or more; None: without end")
    except ValueError as error:
        raise ParamsInvalid(f"plan {name}: {field_name}={value!r}: {error}") from None
    return Order(read_name, task, params, f"{fields} {zone}" if fields else "", every_ms, times=times or 0)


def _order_of(info: JobInfo) -> Order | None:
    params: Any = decode(info.params)
    return Order.of(cast("dict[str, Any]", params)) if isinstance(params, dict) and "order" in params else None


def _unexpected(answer: object) -> Exception:
    return error_of(answer) if isinstance(answer, Refused) else Bug(f"an answer that nobody asked for: {answer}")
