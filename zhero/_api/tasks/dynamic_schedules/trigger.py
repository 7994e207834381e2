"""The worker's part of dynamic schedules: the code of the built-in task `runPlan`.

A job of that task is normally a *trigger*, which enqueues the job for one run through the node's enqueue middleware
(see `_core/dispatch/schedules/dynamic_scheduler.py`). An owner that cannot evaluate the schedule's cron expression
assigns the schedule's row instead, and the worker must then advance the schedule as well.
"""

from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from urllib.parse import quote, unquote

from zhero._core.shard import schedule_rules as rules
from zhero._model.codec.dynamic_schedules import decode_request, encode_record, run_key
from zhero._model.cron.expressions import next_occurrence_ms, split_zone
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.requests import ChangeSchedule, FindJob, Refusal, Refused
from zhero._model.schema.schedule_records import TAG_OPTION, ScheduleRecord
from zhero._model.schema.schedules import EXTRA_RUN_HEADER, SCHEDULED_RUN_HEADER, ScheduledRun
from zhero._model.schema.values import JobState, Run
from zhero._model.views.refusals import error_from_refusal
from zhero._runtime.channel import Channel, channel_of
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import Discard, NoMajority, NotAccepted, QueueFull, Snooze, TaskNotFound

from ...queries.jobs import find
from ..enqueue import Prepared, submit
from ..job_context import StoredContext
from ..job_options import JobOptions
from ..middleware import EnqueueContext, Middleware
from ..template import HubBase, JobTemplate

RETRY_MAX_S = 30
"""The maximum time that a trigger waits before it retries, after the cluster has refused the schedule's job."""
_HEADER_OPTION = "header:"


async def run_schedule_job(hub: HubBase, run: Run) -> None:
    """Run a trigger or a row.

    Raises:
        Snooze: The schedule is not due yet, or the cluster cannot accept its job now.
        Discard: The job's arguments are not a schedule.
    """
    request = decode_request(run.params, run.enqueued_at_ms)
    if request is None:
        raise Discard("the arguments are not a dynamic schedule; create schedules with `plan`")
    channel = channel_of(hub)
    record, now_ms = request.record, channel.time_of_day_ms()
    if record.cursor.next_ms > now_ms or record.pause.is_paused:
        raise Snooze("the schedule is not due yet", run_in=timedelta(milliseconds=rules.row_delay_ms(record, now_ms)))
    if not run.header.key:
        await _enqueue_run(hub, record, record.cursor.next_ms)
        return
    due_ms, last = rules.latest_due_ms(record, now_ms, next_occurrence_ms), record.cursor.last
    key = run_key(record, due_ms)
    if last and await _is_unfinished(channel, last):
        LOG.warning("! scheduled run skipped id=%r previous=%r: the previous job has not finished", key, last)
        key = ""
    else:
        await _enqueue_run(hub, record, due_ms)
    await _replace_row(channel, run.job, rules.advance(record, due_ms, next_occurrence_ms, key))


def stored_options(options: JobOptions) -> tuple[tuple[str, int], ...]:
    """Return the options for the jobs of a schedule as `ScheduleDefinition.options`."""
    stored = {"announce": options.announce, "priority": options.priority}
    # The stored options have only integer values, so the name of an option holds the whole header.
    for name, value in options.headers:
        stored[f"{_HEADER_OPTION}{quote(name)}={value}"] = 1
    for name, value in options.tags:
        stored[f"{TAG_OPTION}{name}={value}"] = 1
    return tuple(sorted((option, int(value)) for option, value in stored.items() if value is not None))


def job_options_of(record: ScheduleRecord) -> JobOptions:
    """Return the options for the jobs of a schedule."""
    options = dict(record.definition.options)
    announce = options.get("announce")
    headers = [name.removeprefix(_HEADER_OPTION).partition("=") for name in options if name.startswith(_HEADER_OPTION)]
    return JobOptions(
        priority=options.get("priority"),
        announce=None if announce is None else bool(announce),
        headers=tuple((unquote(name), value) for name, _, value in headers),
        tags=record.definition.tags,
    )


def prepare_run(record: ScheduleRecord, template: JobTemplate, *, is_regular: bool = False) -> Prepared:
    """Prepare a job with the arguments of a schedule, and with the headers and tags in `template` as its context."""
    # Only a regular run has no caller whose context a hook could add.
    context = StoredContext(template.options, is_complete=not is_regular)
    if not is_regular:
        template = template._replace(middleware=(*template.middleware, _AddHeader(EXTRA_RUN_HEADER, record.name)))
    return Prepared(template, [record.definition.params], stored=context)


async def _enqueue_run(hub: HubBase, record: ScheduleRecord, due_ms: int) -> None:
    definition = record.definition
    times = ScheduledRun(
        due_ms, rules.start_deadline_ms(record, due_ms), split_zone(definition.timing.cron)[1] or "UTC"
    )
    options = job_options_of(record)._replace(key=run_key(record, due_ms))
    template = JobTemplate(definition.task, middleware=(_AddHeader(SCHEDULED_RUN_HEADER, times.text),), options=options)
    try:
        await submit(hub, prepare_run(record, template, is_regular=True))
    except (TaskNotFound, QueueFull, NoMajority, NotAccepted) as error:
        period_s = definition.timing.every_ms / 1000 or RETRY_MAX_S
        raise Snooze(str(error), run_in=min(period_s, RETRY_MAX_S)) from error


async def _replace_row(channel: Channel, row: JobId, record: ScheduleRecord) -> None:
    """Have the owner store `record` in place of `row`, unless the schedule has changed while the row was running."""
    answer = await channel.ask(ChangeSchedule(record.name, encode_record(record), next(channel.ids), follows=row))
    if isinstance(answer, Refused) and answer.reason is not Refusal.ALREADY_QUEUED:
        raise error_from_refusal(answer)


async def _is_unfinished(channel: Channel, key: str) -> bool:
    jobs = await find(channel, FindJob(NO_JOB, key), wait_s=None)
    finished_states = (JobState.ABSENT, JobState.DEAD)
    return any(info.state not in finished_states for info in jobs)


class _AddHeader(Middleware):
    """Middleware that describes a run of a schedule in a header of its job."""

    def __init__(self, name: str, value: str) -> None:
        self._name = name
        self._value = value

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        context.headers[self._name] = self._value
        context.optional.add(self._name)  # the application's own headers may need all the space
        yield
