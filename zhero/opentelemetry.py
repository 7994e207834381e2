"""OpenTelemetry traces and metrics for jobs: `zhero.Node(middleware=[Tracing()])`.

Each enqueue call creates a span `enqueue NAME`, and each run of a job creates a span `process NAME`, following the
semantic conventions for messaging. The trace context is stored in the job's headers, in the format of the application's
propagator (`traceparent` by default).

A `process` span always links to its `enqueue` span. If the job runs immediately, its `process` span is also a child of
the `enqueue` span. A delayed job, a job of a batch and a retry start a new trace, because otherwise a trace could stay
open for days.
"""

from __future__ import annotations

import asyncio
import time
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from zhero._system.integrations import require_version

require_version("opentelemetry-api")

try:
    from opentelemetry import baggage, metrics, propagate, trace
    from opentelemetry import context as contexts
except ImportError as error:
    raise ImportError(f"{error}: pip install opentelemetry-api", name=error.name) from error

from zhero._api.tasks.middleware import EnqueueContext, Middleware
from zhero._model.schema.values import Status
from zhero._runtime.executor.batch_calls import headers_of_items
from zhero._runtime.executor.batch_results import item_errors
from zhero._runtime.executor.context import RUNNING, Context, current
from zhero._runtime.executor.failures import application_frames
from zhero._system.errors import JobTimedOut, Signal
from zhero._version import __version__

if TYPE_CHECKING:
    from opentelemetry.util.types import AttributeValue

__all__ = ["Tracing"]

NEW_TRACE_HEADER = "zhero-apart"
"""The name of a job header that makes the job start a new trace instead of continuing the caller's trace."""

_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)


class Tracing(Middleware):
    """Middleware that records OpenTelemetry spans and metrics for each enqueue call and each run of a job.

    `docs/production/monitoring.md` lists their names, and the jobs that continue the trace of the request that enqueued
    them.

    Example:
        ```python
        node = zhero.Node(tasks, middleware=[Tracing()])
        ```

    Args:
        provider: The tracer provider. Defaults to the global one.
        meter_provider: The meter provider. Defaults to the global one.
    """

    def __init__(
        self, provider: trace.TracerProvider | None = None, *, meter_provider: metrics.MeterProvider | None = None
    ) -> None:
        self._tracer = trace.get_tracer("zhero", __version__, provider)
        meter = metrics.get_meter("zhero", __version__, meter_provider)
        self._sent = meter.create_counter("messaging.client.sent.messages", "{message}", "Jobs sent for enqueueing.")
        self._consumed = meter.create_counter("messaging.client.consumed.messages", "{message}", "Runs started.")
        self._send_s = _histogram(meter, "messaging.client.operation.duration", "Duration of an enqueue call.")
        self._process_s = _histogram(meter, "messaging.process.duration", "Duration of a job's run.")

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        """Record a producer span that ends when the jobs are accepted."""
        count, labels = len(context.job_ids), _labels("send", "enqueue", context.task)
        details: dict[str, AttributeValue] = (
            {"messaging.message.id": context.job_ids[0]} if count == 1 else {"messaging.batch.message_count": count}
        )
        started = time.monotonic()
        try:
            with self._span(f"enqueue {context.task}", trace.SpanKind.PRODUCER, labels | details) as span:
                _inject(context)
                if context.delayed or count > 1:
                    context.headers[NEW_TRACE_HEADER] = "1"
                try:
                    yield
                except BaseException as error:
                    labels["error.type"] = _record_error(span, error)
                    raise
        finally:
            self._sent.add(count, labels)
            self._send_s.record(time.monotonic() - started, labels)

    @contextmanager
    def run(self) -> Generator[None]:
        """Record a consumer span that ends when the task returns or raises."""
        job, running = current(), RUNNING.get()
        labels = _labels("process", "process", job.task)
        details: dict[str, AttributeValue] = {"zhero.attempt": job.attempt}
        parent, links = _parent_and_links(job)
        if items := headers_of_items(running.run):  # The call of a batch task starts a new trace.
            producers = [trace.get_current_span(propagate.extract(item, contexts.Context())) for item in items]
            linked = {sent.span_id: sent for producer in producers if (sent := producer.get_span_context()).is_valid}
            links = tuple(map(trace.Link, linked.values()))
            details["messaging.batch.message_count"] = len(items)
        else:
            details["messaging.message.id"] = job.job_id
        self._consumed.add(len(items) or 1, dict(labels))
        token, started = contexts.attach(parent), time.monotonic()
        try:
            with self._span(f"process {job.task}", trace.SpanKind.CONSUMER, labels | details, links) as span:
                try:
                    yield
                except Signal:  # the task decides what happens to its job; nothing has gone wrong
                    raise
                except BaseException as error:
                    if running.stop is Status.CANCELLED and isinstance(error, asyncio.CancelledError):
                        span.set_attribute("zhero.cancelled", True)
                    elif running.stop is Status.TIMED_OUT:
                        labels["error.type"] = _set_error(span, JobTimedOut, "the job timed out")
                    else:
                        labels["error.type"] = _record_error(span, error)
                    raise
                if items and (errors := item_errors(running)):
                    span.set_attribute("zhero.failed_count", len(errors))
                    # One exception of each type, because a call can have thousands of jobs.
                    for failure in {type(item): item for item in errors}.values():
                        labels["error.type"] = _record_error(span, failure)
        finally:
            self._process_s.record(time.monotonic() - started, labels)
            contexts.detach(token)

    @contextmanager
    def _span(
        self, name: str, kind: trace.SpanKind, attributes: dict[str, AttributeValue], links: tuple[trace.Link, ...] = ()
    ) -> Generator[trace.Span]:
        with self._tracer.start_as_current_span(
            name, kind=kind, attributes=attributes, links=links, record_exception=False, set_status_on_exception=False
        ) as span:
            yield span


def _histogram(meter: metrics.Meter, name: str, description: str) -> metrics.Histogram:
    return meter.create_histogram(name, "s", description, explicit_bucket_boundaries_advisory=_BUCKETS_S)


def _labels(kind: str, name: str, task: str) -> dict[str, AttributeValue]:
    return {
        "messaging.system": "zhero",
        "messaging.operation.type": kind,
        "messaging.operation.name": name,
        "messaging.destination.name": task,
    }


def _inject(context: EnqueueContext) -> None:
    carrier: dict[str, str] = {}
    propagate.inject(carrier)
    context.add_baggage(carrier.pop("baggage", ""))
    of_trace = carrier
    if baggage.get_all():  # Some formats, such as Jaeger's, have a header for each entry. Those are context.
        of_trace = dict[str, str]()
        propagate.inject(of_trace, baggage.clear())
        of_trace.pop("baggage", None)
        context.headers.update(carrier)
        context.optional.update(carrier)
    context.add_trace(of_trace)


def _record_error(span: trace.Span, error: BaseException) -> str:
    """Record an exception on the span, with sensitive argument values redacted. Return the exception's class name."""
    try:
        message = str(error)
    except Exception:
        message = ""
    stack = "".join(traceback.format_exception(type(error), error, application_frames(error)))
    running = RUNNING.get(None)
    if running is not None and (redactor := running.redactor()) is not None:
        message, stack = redactor.redact(message), redactor.redact(stack)
    name = _set_error(span, type(error), message)
    # Not `record_exception`, which would export the original texts.
    event = {"exception.type": name.removeprefix("builtins."), "exception.message": message}
    span.add_event("exception", {**event, "exception.stacktrace": stack})
    return name


def _set_error(span: trace.Span, kind: type[BaseException], message: str) -> str:
    name = f"{kind.__module__}.{kind.__qualname__}"
    span.set_attribute("error.type", name)
    span.set_status(trace.Status(trace.StatusCode.ERROR, message))
    return name


def _parent_and_links(job: Context) -> tuple[contexts.Context, tuple[trace.Link, ...]]:
    """Return the parent trace context and the span links for the span that records one run of a job."""
    headers = job.headers
    # Use only the job's headers. The active context is the one in which the node started, and is unrelated to the job.
    sent = propagate.extract(headers, contexts.Context())
    producer = trace.get_current_span(sent).get_span_context()
    if not producer.is_valid:
        return sent, ()
    is_child = job.attempt == 1 and NEW_TRACE_HEADER not in headers
    return sent if is_child else trace.set_span_in_context(trace.INVALID_SPAN, sent), (trace.Link(producer),)
