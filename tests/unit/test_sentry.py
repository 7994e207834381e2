"""Events, spans and check-ins that Sentry receives, through an in-memory transport."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Iterator
from typing import Any

import pytest
import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

import zhero
from tests.support.waiting import until_sync
from zhero._dashboard.metrics import render_metrics
from zhero._model.schema.events import DiskFailed, JobFinished
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Failure, Status
from zhero._runtime.driver.log_limit import EventLogger
from zhero._system.diagnostics.logger import LOG
from zhero.sentry import Sentry
from zhero.testing import TestNode

EVENTS: list[Any] = []
CHECK_INS: list[Any] = []
SPANS: dict[str, dict[str, Any]] = {}


class RecordingTransport(Transport):
    def capture_envelope(self, envelope: Any) -> None:
        EVENTS.extend(item.payload.json for item in envelope.items if item.type == "event")
        for item in envelope.items:
            if item.type == "check_in":
                CHECK_INS.append(item.payload.json)
            elif item.type == "transaction":  # version 2
                SPANS.update(
                    {
                        item["op"]: {
                            **item["data"],
                            "trace": item["trace_id"],
                            "status": item.get("tags", {}).get("status"),
                        }
                        for item in item.payload.json["spans"]
                    }
                )
            elif item.type == "span":
                for span in item.payload.json["items"]:
                    data = {key: item["value"] for key, item in span["attributes"].items()}
                    SPANS[data.get("sentry.op")] = {**data, "trace": span["trace_id"], "status": span["status"]}


@pytest.fixture(autouse=True)
def client() -> Iterator[None]:
    for collected in (EVENTS, CHECK_INS, SPANS):
        collected.clear()
    logs = LoggingIntegration(event_level=logging.ERROR)
    sentry_sdk.init(
        dsn="http://key@127.0.0.1/1",
        transport=RecordingTransport,
        integrations=[logs],
        traces_sample_rate=1.0,
        attach_stacktrace=True,
    )
    yield
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@zhero.task
def charge(order: int) -> None:
    sentry_sdk.add_breadcrumb(message=f"charges {order}")
    raise ValueError("no money")


@zhero.task
async def gives_up() -> None:
    raise zhero.Discard("not wanted any more")


def test_error_is_reported_once_with_its_job_and_trace() -> None:
    async def main() -> None:
        async with TestNode([charge], workers=1, middleware=[Sentry()]) as node:
            for order in (17, 18):
                with sentry_sdk.isolation_scope():
                    sentry_sdk.continue_trace({"sentry-trace": f"{order:032x}-{order:016x}-1"})
                    jobs.append((await charge.enqueue(order)).id)
                await node.advance()

    jobs: list[str] = []
    asyncio.run(main())
    assert [event["exception"]["values"][-1]["value"] for event in EVENTS] == ["no money"] * 2
    for event, order, job in zip(EVENTS, (17, 18), jobs, strict=True):
        assert event["tags"] == {"zhero.task": "charge", "zhero.job_id": job, "zhero.attempt": "1"}
        assert event["transaction"] == "charge"
        assert event["contexts"]["trace"]["trace_id"] == f"{order:032x}"
        assert [item["message"] for item in event["breadcrumbs"]["values"]] == [f"charges {order}"]


def test_discarded_job_is_not_reported_as_an_error() -> None:
    async def main() -> None:
        async with TestNode([gives_up], middleware=[Sentry()]) as node:
            await gives_up.enqueue()
            assert [event.kind for event in await node.advance()] == ["discarded"]

    asyncio.run(main())
    assert EVENTS == []


@zhero.task(timeout=0.05)
async def coroutine_times_out() -> None:
    await asyncio.Event().wait()


@zhero.task(timeout=0.05)
def thread_times_out() -> None:
    until_sync(lambda: zhero.current().cancelled)
    raise ValueError("too late")


@zhero.task(executor="process")
def child_raises() -> None:
    raise ValueError("no")


@zhero.task(executor="process", retries=1, backoff=0)
def child_crashes() -> None:
    os._exit(3)


@zhero.task(retries=2, backoff=0)
async def runs_out_of_retries() -> None:
    raise zhero.Retry()


@zhero.task
def exits() -> None:
    raise SystemExit(1)


def reported() -> list[str]:
    return [event["exception"]["values"][-1]["type"] for event in EVENTS]


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (coroutine_times_out, ["JobTimedOut"]),
        (thread_times_out, ["JobTimedOut"]),
        (child_raises, ["ValueError"]),
        (child_crashes, ["JobCrashed", "JobCrashed"]),
        (runs_out_of_retries, ["Retry"]),
        (exits, ["SystemExit"]),
    ],
)
def test_timeouts_crashes_and_other_job_failures_are_reported_to_sentry(task: Any, expected: list[str]) -> None:
    async def main() -> None:
        async with zhero.Node(tasks=[task], middleware=[Sentry()], data_dir="none"):
            with pytest.raises(zhero.JobFailed):
                await (await task.enqueue()).result(timeout=30)

    asyncio.run(main())
    assert reported() == expected
    assert {event["tags"]["zhero.task"] for event in EVENTS} == {task.name}
    assert not EVENTS[-1]["exception"]["values"][-1]["mechanism"]["handled"]


def test_jobs_that_fail_because_nodes_died_are_reported_to_sentry() -> None:
    Sentry()
    log = EventLogger(LOG)
    log.log(JobFinished(JobId(1), "charge", True, 3, Status.CRASHED, 0, Failure("Poisoned", "3 members died")))
    log.log(JobFinished(JobId(2), "charge", True, 1, Status.LOST, 0, None))
    assert reported() == ["Poisoned", "JobLost"]


def test_errors_unrelated_to_jobs_are_still_sent_to_sentry() -> None:
    Sentry()
    EventLogger(LOG).log(DiskFailed("disk on fire"))
    (event,) = EVENTS
    assert "disk on fire" in event["logentry"]["message"]


def test_spans_for_enqueuing_and_running_a_job_belong_to_the_same_trace() -> None:
    async def main() -> str:
        async with TestNode([gives_up], middleware=[Sentry()]) as node:
            with getattr(sentry_sdk, "start_transaction", sentry_sdk.start_span)(name="request"):
                job = await gives_up.enqueue()
            await node.advance()
            return job.id

    job_id = asyncio.run(main())
    sentry_sdk.flush()
    published, processed = SPANS["queue.publish"], SPANS["queue.process"]
    assert published["trace"] == processed["trace"]
    for span in (published, processed):
        assert (span["messaging.message.id"], span["messaging.destination.name"]) == (job_id, "gives_up")
    assert processed["messaging.message.retry.count"] == 0


@zhero.task(cron="*/5 * * * *", tz="Europe/Berlin")
async def report() -> None: ...


@zhero.task(frequency="5m")
async def sweep() -> None:
    raise ValueError("no broom")


@pytest.mark.parametrize(
    ("task", "status", "config"),
    [
        (report, "ok", {"schedule": {"type": "crontab", "value": "*/5 * * * *"}, "timezone": "Europe/Berlin"}),
        (sweep, "error", {"schedule": {"type": "interval", "value": 5, "unit": "minute"}}),
    ],
)
@pytest.mark.parametrize("monitors", [True, False])
def test_periodic_task_reports_its_runs_to_a_sentry_monitor(
    task: Any, status: str, config: dict[str, Any], monitors: bool
) -> None:
    async def main() -> None:
        async with TestNode([task], middleware=[Sentry(monitors=monitors)]) as node:
            await node.advance(301)

    asyncio.run(main())
    assert not any(item.get("threads") for item in CHECK_INS)
    seen = [(item["monitor_slug"], item["status"], item["monitor_config"]) for item in CHECK_INS[:2]]
    assert seen == ([(task.name, "in_progress", config), (task.name, status, config)] if monitors else [])


@zhero.task
async def five() -> int:
    return 5


@pytest.mark.parametrize("monitors", [True, False])
def test_sentry_monitor_is_named_after_the_schedule_created_at_runtime(monitors: bool) -> None:
    async def main() -> None:
        async with TestNode([five], middleware=[Sentry(monitors=monitors)]) as node:
            await node.plan("Sync Acme", five, frequency="5m")
            await five.enqueue()
            await node.advance(301)

    asyncio.run(main())
    config = {"schedule": {"type": "interval", "value": 5, "unit": "minute"}}
    seen = [(item["monitor_slug"], item["status"], item["monitor_config"]) for item in CHECK_INS]
    assert seen == ([("sync-acme", "in_progress", config), ("sync-acme", "ok", config)] if monitors else [])


@pytest.mark.parametrize(
    ("options", "margins"),
    [
        ({"cron": "0 * * * *", "jitter": 900, "timeout": 7_200}, (16, 121)),
        ({"frequency": "1h", "timeout": 30 * 86_400}, (None, 10_080)),
        ({"timeout": 61}, (None, 3)),
    ],
    ids=["cron", "frequency", "dynamic schedule"],
)
def test_monitor_allows_for_jitter_and_timeout(options: dict[str, Any], margins: tuple[int | None, int]) -> None:
    @zhero.task(**options)
    async def hourly() -> None: ...

    async def main() -> None:
        async with TestNode([hourly], middleware=[Sentry()]) as node:
            if len(options) == 1:
                await node.plan("hourly", hourly, frequency="1h")
            await node.advance(4_501)

    asyncio.run(main())
    configs = [item["monitor_config"] for item in CHECK_INS]
    assert {(config.get("checkin_margin"), config["max_runtime"]) for config in configs} == {margins}


def test_long_or_non_ascii_schedule_names_become_valid_and_distinct_monitor_names() -> None:
    names = ["東京", "大阪", "a" + "x" * 60, "b" + "x" * 60]

    async def main() -> None:
        async with TestNode([five], middleware=[Sentry()]) as node:
            for name in names:
                await node.plan(name, five, frequency="5m")
            await node.advance(301)

    asyncio.run(main())
    slugs = {item["monitor_slug"] for item in CHECK_INS}
    assert len(slugs) == len(names)
    assert all(slug.isascii() and 0 < len(slug) <= 50 for slug in slugs)


def test_workflow_step_that_cannot_start_is_reported_to_sentry_once() -> None:
    async def main() -> None:
        async with TestNode([five, charge], middleware=[Sentry()]) as node:
            flow = zhero.Flow("maps over a number")
            flow.map(charge, flow.add(five))
            await flow.enqueue()
            await node.advance()

    asyncio.run(main())
    assert reported() == ["CanNotBegin"]
    assert EVENTS[0]["tags"]["zhero.task"] == "charge"


def test_failed_batch_item_is_reported_and_marks_the_span_of_its_call() -> None:
    @zhero.batch(size=3)
    async def index(items: list[int]) -> list[Any]:
        return [1, KeyError("missing"), zhero.Discard("unwanted")]

    async def main() -> tuple[str, str]:
        async with TestNode([index], middleware=[Sentry()]) as node:
            jobs = []
            for number in range(3):
                with sentry_sdk.isolation_scope():
                    sentry_sdk.continue_trace({"sentry-trace": f"{number + 1:032x}-{number + 1:016x}-1"})
                    jobs.append(await index.enqueue(number))
            await node.advance()
            return jobs[1].id, await render_metrics(node)

    failed_id, metrics = asyncio.run(main())
    sentry_sdk.flush()
    assert [event["tags"]["zhero.job_id"] for event in EVENTS] == [failed_id]
    span = SPANS["queue.process"]
    assert span["messaging.batch.message_count"] == 3
    assert "error" in span["status"]
    assert (
        'zhero_jobs_ended_total{task="index",node="test",status="failed"} 2' in metrics
    )  # A discarded job counts as failed.
