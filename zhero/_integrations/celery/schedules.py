"""Run `beat_schedule` without a beat process: each entry becomes a periodic task that sends the entry's message."""

import copy
import logging
import sys
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from datetime import datetime, timedelta
from functools import partial
from hashlib import blake2b
from typing import Any, cast

from zhero._api.tasks.decorator import task as zhero_task
from zhero._api.tasks.task import Task
from zhero._runtime.executor.context import current
from zhero._system.errors import ConfigError, Skip

from .contract import backends, beat, celery, defaults, schedules
from .messages import default_queue
from .sending import JOB_ID, PRIORITY_MAX

_NAME_LENGTH = 150
_SEND_RETRIES = 5
_CLOCK_DIFFERENCE = timedelta(minutes=1)
"""How far the time from a `nowfun` may be from the real time."""

_log = logging.getLogger("zhero")


class _Sender(beat.Scheduler):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """Sends one entry through `Scheduler.apply_entry`, which monitoring tools such as Sentry wrap."""

    outcome: Any = ""

    def send(self: Any, entry: Any) -> str:
        """Send the entry's task, and return its id."""
        entry = copy.copy(entry)  # A tool adds the headers of this run to the entry.
        entry.options = {**entry.options, "headers": {**(entry.options.get("headers") or {}), "celery_beat_task": True}}
        sentry: Any = sys.modules.get("sentry_sdk")
        # Sentry marks its scope as that of beat, and the node may share that scope with a web application.
        with getattr(sentry, "isolation_scope", nullcontext)():
            self.apply_entry(entry)
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return str(getattr(self.outcome, "id", ""))

    def apply_async(self: Any, entry: Any, *_: Any, **__: Any) -> Any:
        target = self.app.tasks.get(entry.task)
        send = partial(self.app.send_task, entry.task) if target is None else target.apply_async
        try:
            args, kwargs = beat._evaluate_entry_args(entry.args), beat._evaluate_entry_kwargs(entry.kwargs)
            self.outcome = send(args, kwargs, **entry.options)
        except Exception as error:  # `apply_entry` would only log the error, and the job would not be retried.
            self.outcome = error
        return self.outcome


def runs_schedule(app: Any) -> bool:
    """Return whether the nodes run `beat_schedule`. Other schedulers read it too, and both would send each task."""
    if (chosen := app.conf.get("zhero_beat")) is not None:
        return bool(chosen)
    has_own_scheduler = app.conf.beat_scheduler != defaults.DEFAULTS["beat_scheduler"]
    return not has_own_scheduler and "django_celery_beat.models" not in sys.modules


def define_schedules(app: Any) -> list[Task]:
    """Return a periodic task for each entry of `beat_schedule`, and for the cleanup that beat would add.

    Raises:
        ConfigError: An entry is invalid, or has a kind of schedule that only `celery beat` can run.
    """
    entries: dict[str, Mapping[str, Any]] = dict(app.conf.beat_schedule)
    has_backend = not isinstance(app.backend, backends.DisabledBackend)
    if has_backend and app.conf.result_expires and not app.backend.supports_autoexpire:
        cleanup = {"task": "celery.backend_cleanup", "schedule": schedules.crontab(0, 4), "options": {"expires": 43200}}
        entries.setdefault("celery.backend_cleanup", cleanup)
    return [task for name, fields in entries.items() if (task := _define(app, name, fields)) is not None]


def _define(app: Any, name: str, fields: Mapping[str, Any]) -> Task | None:
    if not fields.get("task") or not isinstance(
        fields.get("schedule"), int | float | timedelta | schedules.BaseSchedule
    ):
        raise ConfigError(
            f"beat_schedule[{name!r}] needs a `task`, and a `schedule` that is a number of seconds, a timedelta or a "
            "crontab"
        )
    try:
        entry = beat.ScheduleEntry(**{**fields, "name": name, "app": app})
    except (TypeError, AttributeError) as error:
        raise ConfigError(f"beat_schedule[{name!r}]: {error}") from None
    schedule, target = entry.schedule, app.tasks.get(entry.task)
    if (timing := _timing(app, name, schedule)) is None:
        _log.error(
            "! beat_schedule[%r] does not run: zhero cannot follow the clock or the time zone of its nowfun. Remove "
            "nowfun and set Celery's `timezone`, or set zhero_beat = False and keep `celery beat` running",
            name,
        )
        return None

    def send() -> str:
        job = current()
        if job.planned_at is not None and job.planned_at.isoweekday() % 7 not in schedule.day_of_week:
            raise Skip("the day of the week does not match")
        JOB_ID.set(f"{job.job_id} {job.number if job.planned_at else job.enqueued_at_ms}")
        return _Sender(app, lazy=True).send(entry)

    send.__doc__ = f"Send {entry.task}: {schedule!r}"
    # The nodes that serve the task's queue also send it. Another queue might have no node.
    queue = entry.options.get("queue") or (app.conf.task_default_queue if target is None else default_queue(target))
    options: dict[str, Any] = {"queue": getattr(queue, "name", queue), **timing}
    options.update(name=_task_name(name), priority=PRIORITY_MAX, announce=False, retries=_SEND_RETRIES)
    return cast("Task", zhero_task(**options)(send))


def _task_name(entry: str) -> str:
    name = " ".join(entry.split())
    if name != entry or len(name) > _NAME_LENGTH:
        name = f"{name[:_NAME_LENGTH]} {blake2b(entry.encode(), digest_size=4).hexdigest()}"
    return f"beat:{name}"


def _timing(app: Any, name: str, schedule: Any) -> dict[str, Any] | None:
    """Return zhero's options for a schedule, or None if they cannot express its `nowfun`."""
    is_due = getattr(schedule.__class__, "is_due", None)
    if is_due is schedules.crontab.is_due:
        if (zone := _zone_of(name, schedule)) is None:
            return None
        return {"cron": cron_expression(schedule), "tz": zone, "max_late": app.conf.beat_cron_starting_deadline or None}
    if is_due is schedules.schedule.is_due and not schedule.relative and schedule.run_every > timedelta(0):
        return {"frequency": schedule.run_every, "fixed_rate": True}
    raise ConfigError(
        f"beat_schedule[{name!r}]: zhero runs only `crontab` schedules and plain intervals, and not {schedule!r}. "
        "Replace it, or set zhero_beat = False and keep `celery beat` running"
    )


def _zone_of(name: str, crontab: Any) -> str | None:
    """Return the name of the time zone in which Celery evaluates a `crontab`, or None if there is no such zone."""
    zone: str = getattr(crontab.tz, "key", None) or str(crontab.tz)
    if crontab.nowfun is None:
        return zone
    now, real = crontab.maybe_make_aware(crontab.now()), datetime.now(crontab.tz)
    if abs(now - real) > _CLOCK_DIFFERENCE:
        return None
    own = getattr(now.tzinfo, "key", None) or getattr(now.tzinfo, "zone", None)  # from zoneinfo or from pytz
    if tuple(celery.VERSION[:2]) < (5, 7):
        hours, rest = divmod(now.utcoffset(), timedelta(hours=1))
        # A zone without a name, such as one from dateutil, may have daylight saving time.
        is_fixed = now.tzinfo.utcoffset(None) is not None and not rest and -12 <= hours <= 14
        return own or (f"Etc/GMT{-hours:+d}" if is_fixed else zone if now.utcoffset() == real.utcoffset() else None)
    if now.utcoffset() != real.utcoffset():
        _log.warning("! beat_schedule[%r] runs in %s, because Celery 5.7 ignores the time zone of nowfun", name, zone)
    return zone


def cron_expression(crontab: Any) -> str:
    """Convert a `crontab` to a cron expression that matches at least the same times."""
    day, weekday = _field(crontab.day_of_month, 31), _field(crontab.day_of_week, 7)
    # Celery requires both day fields to match, and cron either. In that case, the task checks the weekday.
    weekday = weekday if day == "*" else "*"
    written = crontab.__reduce__()[1]  # the arguments of the constructor, which begin with the minute and the hour
    minute, hour = _time_field(crontab.minute, 60, written[0]), _time_field(crontab.hour, 24, written[1])
    return f"{minute} {hour} {day} {_field(crontab.month_of_year, 12)} {weekday}"


def _time_field(values: Collection[int], count: int, written: object) -> str:
    """Return the minute or hour field. It keeps a `*/N`, with which a schedule follows real time when clocks change."""
    step = written.strip().removeprefix("*/") if isinstance(written, str) and "*/" in written else ""
    is_step = step.isdecimal() and 1 < int(step) < count and set(values) == set(range(0, count, int(step)))
    return f"*/{step}" if is_step else _field(values, count)


def _field(values: Collection[int], count: int) -> str:
    return "*" if len(values) == count else ",".join(map(str, sorted(values)))
