"""Sentry integration, which reports errors, queue spans and cron check-ins: `zhero.Node(middleware=[Sentry()])`.

Each run of a job has its own Sentry scope, so its tags and breadcrumbs do not leak into other jobs. A job continues the
trace of the request that enqueued it.

The middleware captures the exceptions that tasks raise. Other failures, such as timeouts and crashes, are reported
through `views.failure_reports`.
"""

import functools
import json
import math
import re
import time
import uuid
import zlib
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

from zhero._system.integrations import require_version

require_version("sentry-sdk")

try:
    import sentry_sdk
    from sentry_sdk.scope import add_global_event_processor
    from sentry_sdk.utils import current_stacktrace, event_from_exception
except ImportError as error:
    raise ImportError(f"{error}: pip install sentry-sdk", name=error.name) from error

from zhero._api.tasks.middleware import EnqueueContext, Middleware
from zhero._api.tasks.template import template_for
from zhero._model.codec.dynamic_schedules import decode_request
from zhero._model.cron.expressions import split_zone
from zhero._model.schema.schedule_records import ScheduleRecord
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.values import Status
from zhero._model.views.failure_reports import JOB_FINISHED, REPORTERS, FailureReport
from zhero._model.views.redaction import Redactor
from zhero._runtime.executor.batch_calls import headers_of_items
from zhero._runtime.executor.batch_results import item_errors
from zhero._runtime.executor.context import RUNNING, Context, RunningJob, current
from zhero._system.errors import Signal

__all__ = ["Sentry"]

_sdk: Any = sentry_sdk  # its span API differs between major versions
_HAS_TRANSACTIONS = hasattr(sentry_sdk, "start_transaction")  # version 2
_ORIGIN = "auto.queue.zhero"
_MONITOR_HEADER = "sentry-monitor"
_SLUG_MAX_LENGTH = 50
_MARGIN_MAX_MINUTES = 10_080  # the highest `max_runtime` that Sentry accepts
_FRAME = re.compile(r'^  File "(.+)", line (\d+), in (.+)$', re.MULTILINE)
_FREE_FORM_FIELDS = ("message", "logentry", "extra", "tags", "user", "request", "fingerprint")


class Sentry(Middleware):
    """Middleware that reports each failed run to Sentry once. The application must call `sentry_sdk.init(...)`.

    `docs/production/monitoring.md` lists the tags, the spans, and the outcomes that are not reported.

    Example:
        ```python
        node = zhero.Node(tasks, middleware=[Sentry()])
        ```

    Args:
        monitors: Whether runs of periodic tasks and of `node.plan` schedules send check-ins to Sentry Crons. The
            monitor is named after the task or the dynamic schedule. Sentry creates it for a cron expression or an
            interval of whole minutes.
    """

    def __init__(self, *, monitors: bool = True) -> None:
        self._monitors = monitors
        _install()

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        """Record a `queue.publish` span and attach the trace to the jobs."""
        data: dict[str, object] = {"messaging.system": "zhero", "messaging.destination.name": context.task}
        if len(context.job_ids) == 1:
            data["messaging.message.id"] = context.job_ids[0]
        else:
            data["messaging.batch.message_count"] = len(context.job_ids)
        is_traced = sentry_sdk.get_current_span() is not None
        with _span("queue.publish", context.task, data) if is_traced else nullcontext():
            if parent := sentry_sdk.get_traceparent():
                context.add_trace({"sentry-trace": parent})
            context.add_baggage(sentry_sdk.get_baggage() or "")
            if self._monitors and (schedule := _running_schedule()) is not None:
                # The job of a dynamic schedule is an ordinary job, so its worker cannot look the schedule up.
                timing = schedule.definition.timing
                monitor = _monitor(schedule.name, timing.cron, timing.every_ms)
                context.add_trace({_MONITOR_HEADER: json.dumps(monitor)})
            yield

    @contextmanager
    def run(self) -> Generator[None]:
        """Run the job in its own Sentry scope and `queue.process` span, and report any exception that it raises."""
        job, running = current(), RUNNING.get()
        with _job_scope(job.task, job.job_id, job.attempt) as scope:
            scope.add_event_processor(functools.partial(_redact_event, running))
            if running.is_sensitive():
                _redact_streamed_spans()
            monitor = _monitor_of(job) if self._monitors else None
            with _process_span(job, running), _check_in(monitor) if monitor else nullcontext():
                try:
                    yield
                except (Exception, BaseExceptionGroup) as error:
                    if running.stop is not Status.TIMED_OUT:  # the worker reports the timeout instead
                        _capture(error, running)
                    raise


@functools.cache
def _install() -> None:
    REPORTERS.add(_capture_report)
    add_global_event_processor(_drop_job_log)


def _drop_job_log(event: Any, hint: Any) -> Any:
    """Drop a Sentry event that was created from the log line of a failed job.

    The middleware reports the failure itself, so the event would be a duplicate. zhero's other error log lines still
    become Sentry events.
    """
    return None if hint and hasattr(hint.get("log_record"), JOB_FINISHED) else event


@contextmanager
def _job_scope(task: str, job_id: str, attempt: int) -> Generator[Any]:
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        sentry_sdk.get_current_scope().span = None  # a span that was open when the node started
        scope.set_transaction_name(task, source="task")
        sentry_sdk.get_current_scope().set_transaction_name(task, source="task")
        scope.set_tags({"zhero.task": task, "zhero.job_id": job_id, "zhero.attempt": str(attempt)})
        yield scope


def _capture(error: BaseException, running: RunningJob) -> None:
    client = sentry_sdk.get_client()
    if running.reported or not client.is_active():  # the node and the task may both have this middleware
        return
    options = {"client_options": client.options} if _HAS_TRANSACTIONS else {}
    event, hint = event_from_exception(error, mechanism={"type": "zhero", "handled": False}, **options)
    running.reported = True
    sentry_sdk.capture_event(event, hint=hint)
    if running.node is None:  # a child process can be killed as soon as it has replied
        sentry_sdk.flush()


def _capture_report(report: FailureReport) -> None:
    failure = report.failure
    exception: dict[str, Any] = {
        "type": failure.kind,
        "value": failure.message,
        "mechanism": {"type": "zhero", "handled": False},
    }
    last_traceback = failure.traceback.rpartition("Traceback (most recent call last):")[2]
    frames = [
        {"filename": frame[0], "lineno": int(frame[1]), "function": frame[2]}
        for frame in _FRAME.findall(last_traceback)
    ]
    if frames:
        exception["stacktrace"] = {"frames": frames}
    with _job_scope(report.task, report.job_id, report.attempt):
        sentry_sdk.continue_trace(dict(report.headers))
        sentry_sdk.capture_event(
            {
                "level": "error",
                "exception": {"values": [exception]},
                "extra": {"traceback": failure.traceback} if failure.traceback else {},
                "fingerprint": ["{{ default }}", report.task],  # all timeouts have the same text
            }
        )


def _redact_event(running: RunningJob, event: Any, hint: Any) -> Any:
    """Remove sensitive argument values from a Sentry event.

    Delete the local variables of all stack frames, and redact the fields that hold text from the application.
    """
    has_stack = event.keys() & {"exception", "stacktrace", "threads"}
    if not has_stack and sentry_sdk.get_client().options["attach_stacktrace"]:
        # The SDK would add this stack, with its variables, after all processors have run.
        event["threads"] = {"values": [{"stacktrace": current_stacktrace(), "crashed": False, "current": True}]}
    exceptions = event.get("exception", {}).get("values", [])
    for holder in (event, *exceptions, *event.get("threads", {}).get("values", [])):
        for frame in holder.get("stacktrace", {}).get("frames", []):
            frame.pop("vars", None)
    redactor = running.redactor()
    if redactor is None:
        return event
    _redact_fields(redactor, event, _FREE_FORM_FIELDS)
    _redact_fields(redactor, event.get("contexts", {}), tuple(event.get("contexts", {}).keys() - {"trace", "runtime"}))
    for exception in exceptions:
        _redact_fields(redactor, exception, ("value",))
    if "breadcrumbs" in event:  # copied, because the scope keeps the originals
        event["breadcrumbs"]["values"] = [dict(crumb) for crumb in event["breadcrumbs"]["values"]]
        for crumb in event["breadcrumbs"]["values"]:
            _redact_fields(redactor, crumb, ("message", "data"))
    for span in event.get("spans", []):
        _redact_fields(redactor, span, ("description", "data", "tags"))
    return event


def _redact_streamed_spans() -> None:
    """Install a `before_send_span` hook that redacts spans in the current Sentry client.

    The hook is needed because version 3 of the Sentry SDK does not pass spans to event processors.
    """
    client = sentry_sdk.get_client()
    options: dict[str, Any] = client.options
    user_hook = options.get("before_send_span") or options.get("_experiments", {}).get("before_send_span")
    if client.is_active() and getattr(user_hook, "func", None) is not _redact_span:
        options["before_send_span"] = functools.partial(_redact_span, user_hook)


def _redact_span(user_hook: Callable[[Any, Any], Any] | None, span: Any, hint: Any) -> Any:
    """Redact a span that ends inside a job, then pass it to the application's own `before_send_span`."""
    running = RUNNING.get(None)
    if running is not None and (redactor := running.redactor()) is not None:
        _redact_fields(redactor, span, ("name",))
        attributes = span.get("attributes", {})
        _redact_fields(redactor, attributes, tuple(key for key in attributes if not key.startswith("sentry.")))
    return span if user_hook is None else user_hook(span, hint)


def _redact_fields(redactor: Redactor, holder: dict[str, Any], names: tuple[str, ...]) -> None:
    for name in holder.keys() & names:
        holder[name] = redactor.redact_data(holder[name])


@contextmanager
def _span(op: str, name: str, data: Mapping[str, object], **options: Any) -> Generator[Any]:
    if not _HAS_TRANSACTIONS:
        with _sdk.start_span(
            name=name, attributes={"sentry.op": op, "sentry.origin": _ORIGIN, **data}, **options
        ) as span:
            yield span
        return
    with _sdk.start_span(op=op, name=name, origin=_ORIGIN) as span:
        for key, value in data.items():
            span.set_data(key, value)
        yield span


class _ItemsFailed(Exception):
    """Marks the span of a batch call as failed, in every version of the SDK. The worker reports the jobs' errors."""


@contextmanager
def _process_span(job: Context, running: RunningJob) -> Generator[None]:
    data: dict[str, object] = {
        "messaging.system": "zhero",
        "messaging.destination.name": job.task,
        "messaging.message.body.size": len(running.run.params),
        "messaging.message.retry.count": job.attempt - 1,
        "messaging.message.receive.latency": max(0, time.time_ns() // 1_000_000 - job.enqueued_at_ms),
    }
    if items := headers_of_items(running.run):
        data["messaging.batch.message_count"] = len(items)
    else:
        data["messaging.message.id"] = job.job_id
    root: AbstractContextManager[Any] = nullcontext()
    if _HAS_TRANSACTIONS:
        root = _sdk.start_transaction(_sdk.continue_trace(job.headers, op="queue.task", name=job.task, source="task"))
    else:
        sentry_sdk.continue_trace(job.headers)
        data["sentry.segment.name.source"] = "task"
    signal: Signal | None = None
    with suppress(_ItemsFailed), root, _span("queue.process", job.task, data, parent_span=None):
        try:
            yield
            if items and item_errors(running):
                raise _ItemsFailed
        except Signal as raised:  # raised again outside, or the span would count as failed
            signal = raised
    if signal is not None:
        raise signal


@contextmanager
def _check_in(monitor: Mapping[str, object]) -> Generator[None]:
    # Not `capture_checkin`: unless "threads" is set, version 2 can attach the stack, with arguments in its variables.
    check_in: dict[str, Any] = {**monitor, "type": "check_in", "check_in_id": uuid.uuid4().hex, "threads": {}}
    _sdk.capture_event({**check_in, "status": "in_progress"})
    started, is_ok = time.monotonic(), False
    try:
        yield
        is_ok = True
    except Signal:
        is_ok = True
        raise
    finally:
        status = "ok" if is_ok else "error"
        _sdk.capture_event({**check_in, "status": status, "duration": time.monotonic() - started})


def _running_schedule() -> ScheduleRecord | None:
    """If the current job is the internal job of a `node.plan` schedule, return that schedule. Otherwise return None."""
    running = RUNNING.get(None)
    if running is None or running.run.header.task != SCHEDULE_TASK:
        return None
    request = decode_request(running.run.params)
    return None if request is None else request.record


def _monitor_of(job: Context) -> dict[str, object] | None:
    """Return the fields of the Sentry Crons monitor for a job that a schedule created, or None for any other job."""
    header = job.headers.get(_MONITOR_HEADER)
    if not header and not job.number:
        return None
    if (definition := template_for(job.task, job.node).definition) is None:
        return json.loads(header) if header else _monitor(job.task)
    spec, timeout_ms = definition.spec, definition.options.timeout_ms
    monitor: dict[str, Any] = json.loads(header) if header else _monitor(job.task, spec.cron, spec.frequency_ms)
    # By default, Sentry reports a run as missed after one minute, and as timed out after 30. An option that the task
    # does not set is not sent, so that it can be set in Sentry.
    for name, time_ms in (("checkin_margin", spec.jitter_ms), ("max_runtime", timeout_ms)):
        if time_ms and "monitor_config" in monitor:
            monitor["monitor_config"][name] = min(math.ceil(time_ms / 60_000) + 1, _MARGIN_MAX_MINUTES)
    return monitor


def _monitor(name: str, cron: str = "", frequency_ms: int = 0) -> dict[str, object]:
    """Return the fields that identify a Sentry Crons monitor in a check-in.

    If the schedule is a cron expression or a whole number of minutes, the fields include it. Sentry can then create the
    monitor automatically.
    """
    slug = re.sub(r"[^a-z0-9_-]+", "-", name.lower()).strip("-")
    if not slug or len(slug) > _SLUG_MAX_LENGTH or not name.isascii():  # a checksum keeps such names apart
        slug = f"{slug}-{zlib.crc32(name.encode(errors='replace')):08x}"[-_SLUG_MAX_LENGTH:].lstrip("-")
    monitor: dict[str, object] = {"monitor_slug": slug}
    expression, zone = split_zone(cron)
    minutes, rest_ms = divmod(frequency_ms, 60_000)
    if expression:
        monitor["monitor_config"] = {"schedule": {"type": "crontab", "value": expression}, "timezone": zone}
    elif minutes and not rest_ms:
        monitor["monitor_config"] = {"schedule": {"type": "interval", "value": minutes, "unit": "minute"}}
    return monitor
