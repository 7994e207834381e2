"""Tests of the spans and metrics that the `Tracing` middleware records."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.propagators import textmap
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import zhero
from zhero.opentelemetry import Tracing
from zhero.testing import TestNode


@zhero.task
async def charge(order: int) -> None:
    await send_receipt.enqueue(order)


@zhero.task
def send_receipt(order: int) -> None: ...


@zhero.task(retries=1, backoff=0)
async def flaky() -> None:
    if zhero.current().attempt == 1:
        raise ConnectionError("no mail server")


@zhero.task(frequency="30s")
async def tick() -> None: ...


@zhero.task
async def gives_up() -> None:
    raise zhero.Discard("not wanted any more")


def spans_of(work: Callable[[TestNode], Awaitable[Any]]) -> dict[str, list[ReadableSpan]]:
    """Run `work` inside a request span, and return the finished spans by name, in the order in which they ended."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    async def main() -> None:
        tracer, tasks = provider.get_tracer("test"), [charge, send_receipt, flaky, gives_up, tick]
        async with AsyncExitStack() as stack:
            with tracer.start_as_current_span("start"):
                node = await stack.enter_async_context(TestNode(tasks, middleware=[Tracing(provider)]))
            with tracer.start_as_current_span("request"):
                await work(node)
            await node.advance(70)

    asyncio.run(main())
    spans: dict[str, list[ReadableSpan]] = {}
    for span in exporter.get_finished_spans():
        spans.setdefault(span.name, []).append(span)
    return spans


def trace_of(span: ReadableSpan) -> int:
    return span.get_span_context().trace_id


def parent_of(span: ReadableSpan) -> int:
    return 0 if span.parent is None else span.parent.span_id


def test_job_without_a_delay_continues_the_trace_of_the_caller() -> None:
    spans = spans_of(lambda node: charge.enqueue(17))
    span_names = ["request", "enqueue charge", "process charge", "enqueue send_receipt", "process send_receipt"]
    ordered = [span for name in span_names for span in spans[name]]
    assert len(ordered) == len(span_names)
    assert {trace_of(span) for span in ordered} == {trace_of(ordered[0])}
    assert [parent_of(span) for span in ordered[1:]] == [span.get_span_context().span_id for span in ordered[:-1]]
    sent, run_span = ordered[1], ordered[2]
    assert (sent.kind, run_span.kind) == (trace.SpanKind.PRODUCER, trace.SpanKind.CONSUMER)
    assert [link.context.span_id for link in run_span.links] == [sent.get_span_context().span_id]
    attributes = {**(run_span.attributes or {})}
    assert attributes.pop("messaging.message.id") == (sent.attributes or {})["messaging.message.id"]
    assert attributes == {
        "messaging.system": "zhero",
        "messaging.operation.type": "process",
        "messaging.operation.name": "process",
        "messaging.destination.name": "charge",
        "zhero.attempt": 1,
    }


@pytest.mark.parametrize(
    "work",
    [
        lambda node: send_receipt.options(run_in=30).enqueue(17),
        lambda node: send_receipt.enqueue_many([{"order": 17}, {"order": 18}]),
    ],
)
def test_delayed_or_batched_job_starts_a_new_trace_linked_to_the_caller(
    work: Callable[[TestNode], Awaitable[Any]],
) -> None:
    spans = spans_of(work)
    (sent,) = spans["enqueue send_receipt"]
    for run_span in spans["process send_receipt"]:
        assert run_span.parent is None
        assert trace_of(run_span) != trace_of(sent)
        assert [link.context.span_id for link in run_span.links] == [sent.get_span_context().span_id]


def test_call_of_a_batch_task_links_to_each_enqueue_call() -> None:
    @zhero.batch(size=3)
    async def index(numbers: list[int]) -> None: ...

    async def work(node: TestNode) -> None:
        node.set_tasks([index])
        await index.enqueue(1)
        await index.enqueue_many([2, 3])

    spans = spans_of(work)
    (call,) = spans["process index"]
    sent = [span.get_span_context().span_id for span in spans["enqueue index"]]
    assert (call.parent, [link.context.span_id for link in call.links]) == (None, sent)


def test_error_is_recorded_and_the_retry_starts_a_linked_trace() -> None:
    first, second = spans_of(lambda node: flaky.enqueue())["process flaky"]
    assert first.status.status_code is trace.StatusCode.ERROR
    assert (first.attributes or {})["error.type"] == "builtins.ConnectionError"
    assert first.parent is not None
    assert (second.parent, len(second.links), second.status.is_ok) == (None, 1, True)


def test_discarded_job_is_not_reported_as_an_error() -> None:
    (run_span,) = spans_of(lambda node: gives_up.enqueue())["process gives_up"]
    assert run_span.status.is_ok
    assert not run_span.events


def test_periodic_run_starts_its_own_trace() -> None:
    runs = spans_of(lambda node: node.stats())["process tick"]
    assert len({trace_of(run_span) for run_span in runs}) == len(runs) == 2
    assert {(run_span.parent, len(run_span.links)) for run_span in runs} == {(None, 0)}


@zhero.task
async def read_baggage() -> dict[str, object]:
    return dict(baggage.get_all())


class Padding(zhero.Middleware):
    def enqueue(self, context: zhero.EnqueueContext) -> Any:
        context.headers["padding"] = "x" * 2_000
        return super().enqueue(context)


def test_oversized_baggage_is_trimmed_by_dropping_whole_entries() -> None:
    sent = {f"key{number}": "a" * 240 for number in range(20)} | {"tenant": "7"}

    async def main() -> dict[str, object]:
        async with TestNode([read_baggage], middleware=[Tracing(TracerProvider()), Padding()]) as node:
            context.attach(propagate.extract({"baggage": ",".join(map("=".join, sent.items()))}))
            job = await read_baggage.enqueue()
            await node.advance()
            return await job.result()

    received = asyncio.run(main())
    assert {("key0", "a" * 240), ("tenant", "7")} <= received.items() < sent.items()


@zhero.task(timeout=0.05)
async def slow_coroutine() -> None:
    await asyncio.Event().wait()


@zhero.task(timeout=0.05)
def slow_thread() -> None:
    while not zhero.current().cancelled:
        time.sleep(0.01)
    raise ConnectionError


@pytest.mark.parametrize("task", [slow_coroutine, slow_thread])
def test_job_timeout_is_recorded_as_an_error(task: Any) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    def run_spans():
        return [item for item in exporter.get_finished_spans() if item.kind is trace.SpanKind.CONSUMER]

    async def main() -> None:
        async with asyncio.timeout(30), zhero.Node(tasks=[task], middleware=[Tracing(provider)], data_dir="none"):
            while not run_spans():  # A job that times out before its thread begins does not run, and has no span.
                with pytest.raises(zhero.JobTimedOut):
                    await (await task.enqueue()).result()

    asyncio.run(main())
    assert {span.status.status_code for span in run_spans()} == {trace.StatusCode.ERROR}
    assert all(span.attributes["error.type"].endswith(".JobTimedOut") for span in run_spans())


def test_metrics_count_enqueued_and_executed_jobs() -> None:
    reader = InMemoryMetricReader()

    async def main() -> None:
        async with TestNode([flaky], middleware=[Tracing(meter_provider=MeterProvider([reader]))]) as node:
            await flaky.enqueue()
            await node.advance(5)

    asyncio.run(main())
    (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
    points = {metric.name: metric.data.data_points for metric in scope.metrics}
    assert [item.value for item in points["messaging.client.sent.messages"]] == [1]
    assert [item.value for item in points["messaging.client.consumed.messages"]] == [2]
    assert [item.count for item in points["messaging.client.operation.duration"]] == [1]
    runs = {item.attributes.get("error.type"): item.count for item in points["messaging.process.duration"]}
    assert runs == {"builtins.ConnectionError": 1, None: 1}


class OtherFormat(textmap.TextMapPropagator):
    """A format with its own header for the span, and like Jaeger's with a header for each entry of the baggage."""

    @property
    def fields(self) -> set[str]:
        return {"x-span"}

    def inject(self, carrier: Any, context: Any = None, setter: Any = None) -> None:
        carrier["x-span"] = str(trace.get_current_span(context).get_span_context().span_id)
        carrier.update({f"x-baggage-{name}": value for name, value in baggage.get_all(context).items()})

    def extract(self, carrier: Any, context: Any = None, getter: Any = None) -> Any:
        return context


def test_any_trace_format_shares_a_batch_call_but_other_baggage_does_not(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(partial(propagate.set_global_textmap, propagate.get_global_textmap()))
    propagate.set_global_textmap(OtherFormat())
    calls: list[tuple[list[int], dict[str, str]]] = []

    @zhero.batch(size=10, wait="1h")
    async def index(items: list[int]) -> None:
        calls.append((items, zhero.current().headers))

    async def main() -> None:
        async with TestNode([index], middleware=[Tracing(TracerProvider())]) as node:
            for number in range(6):
                token = context.attach(baggage.set_baggage("tenant", "acme") if number % 2 else context.Context())
                await index.enqueue(number)
                context.detach(token)
            await node.advance("2h")

    asyncio.run(main())
    assert sorted(calls) == [([0, 2, 4], {}), ([1, 3, 5], {"x-baggage-tenant": "acme"})]


def test_failed_batch_item_marks_the_span_and_the_metric() -> None:
    exporter, provider, reader = InMemorySpanExporter(), TracerProvider(), InMemoryMetricReader()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracing, seen = Tracing(provider, meter_provider=MeterProvider([reader])), list[Any]()

    @zhero.batch(size=3)
    def index(items: list[int]) -> list[Any]:
        return [1, KeyError("missing"), zhero.Discard("unwanted")]

    @contextmanager
    def observe() -> Generator[None]:
        yield
        seen.extend(map(type, zhero.current().result))

    async def main() -> None:
        async with TestNode([index], middleware=[tracing, observe]) as node:
            events = node.events()
            await index.enqueue_many([1, 2, 3])
            await node.advance()
            assert [getattr(event, "kind", "") for event in events.take()].count("failed") == 1

    asyncio.run(main())
    assert seen == [int, KeyError, zhero.Discard]
    (span,) = [span for span in exporter.get_finished_spans() if span.name == "process index"]
    attributes = dict(span.attributes or {})
    assert span.status.status_code is trace.StatusCode.ERROR
    assert (attributes["error.type"], attributes["zhero.failed_count"]) == ("builtins.KeyError", 1)
    assert "messaging.message.id" not in attributes
    data: Any = reader.get_metrics_data()
    metrics = {metric.name: metric for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    (point,) = metrics["messaging.process.duration"].data.data_points
    assert point.attributes["error.type"] == "builtins.KeyError"
