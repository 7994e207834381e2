"""The dashboard's JSON API and `/metrics` for queues, history and failure groups, against a real node."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import pytest
from pydantic import SecretStr

import zhero
from tests.support.seeds import variants
from zhero._dashboard.messages import Request
from zhero._dashboard.metrics import render_metrics
from zhero._dashboard.site import Dashboard
from zhero._model.views.outboxes import TASK_PREFIX
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


@zhero.task(queue="video", expires=60)
async def transcode(data: bytes = b"") -> None: ...


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@zhero.task
async def fail(why: str) -> None:
    raise ValueError(why)


@zhero.task(retries=1, backoff=3_600)
async def flaky() -> None:
    raise OSError("try later")


@zhero.task
async def ask() -> int:
    return await zhero.Message("amount", int).receive(key="k3y")


@zhero.task(cron="0 9 1 1 *")
async def nightly() -> str:
    return "ran"


@pytest.fixture
async def node() -> AsyncIterator[TestNode]:
    async with TestNode([transcode, double, fail, flaky, ask]) as node:
        yield node


async def send(node: zhero.Node, request: Request, status: int) -> Any:
    response = await Dashboard(node, lambda _: "ann").handle(request)
    assert response.status == status, response.body
    return json.loads(response.body)


async def get(node: zhero.Node, endpoint: str, expect: int = 200, **query: str) -> Any:
    return await send(node, Request("GET", f"/api/{endpoint}", query), expect)


async def post(node: zhero.Node, action: str, expect: int = 200, **payload: Any) -> Any:
    headers = {"content-type": "application/json"}
    return await send(node, Request("POST", f"/api/{action}", {}, headers, json.dumps(payload).encode()), expect)


async def metrics(node: zhero.Node) -> set[str]:
    return set((await render_metrics(node)).splitlines())


async def test_enqueue_runs_a_periodic_task_and_leaves_its_schedule_stopped() -> None:
    async with zhero.Node([nightly], cluster="periodic") as other:
        await other.stop_task("nightly")
        assert await other.result((await post(other, "enqueue", task="nightly"))["done"], 10) == "ran"
        assert [plan.stopped for plan in (await other.status()).plans] == [True]


async def test_message_is_checked_sent_once_and_logged_without_its_value(
    node: TestNode, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "zhero")
    job = await ask.enqueue()
    await node.advance(1)
    assert (await get(node, "job", id=job.id))["awaited"] == [{"name": "amount", "key": "k3y", "is_queued": False}]
    message = {"id": job.id, "name": "amount", "key": "k3y"}
    assert "cannot be parsed as int" in (await post(node, "send", 400, **message, value="many"))["error"]
    assert "must be strings" in (await post(node, "send", 400, **message, value=7))["error"]
    body, headers = json.dumps(message | {"value": "1"}).encode(), {"content-type": "application/json"}
    await send(node, Request("POST", "/api/send", {}, headers | {"origin": "http://other.test"}, body), 403)
    read_only = Dashboard(node, lambda _: "bob", read_only=True)
    assert (await read_only.handle(Request("POST", "/api/send", {}, headers, body))).status == 403
    assert await post(node, "send", **message, value="86753090") == {"done": True}
    assert await job.result(10) == 86753090
    (line,) = [line for line in caplog.messages if "dashboard action" in line]
    assert ("user=ann action=send" in line, "86753090" in line, "k3y" in line) == (True, False, False)


@pytest.mark.parametrize("listed_max_count", variants([1, 1_000], in_ci=[1_000]))
async def test_jobs_are_counted_by_stage(
    node: TestNode, listed_max_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zhero._api.queries.stage_counts.LISTED_MAX_COUNT", listed_max_count)
    await ask.enqueue()
    await node.enqueue_many(flaky, [{}] * 2)
    await node.enqueue_many(double, [{"number": 1}] * 3, run_in=3_600)
    flow = zhero.Flow("later")
    flow.add(double, number=flow.add(double.options(run_in=3_600), number=1))
    await flow.enqueue()
    await node.advance(1)
    expected = {"waiting": 1, "scheduled": 4, "retrying": 2, "suspended": 1}
    assert (await get(node, "stage-counts"))["stages"] == expected
    assert (await get(node, "counts"))["stages"] == expected | {"running": 0, "held": 0, "failed": 0}
    assert (await get(node, "stage-counts", task="flaky"))["stages"] == dict.fromkeys(expected, 0) | {"retrying": 2}
    tasks = (await get(node, "tasks"))["tasks"]
    assert {task["name"]: task["retrying"] for task in tasks if task["retrying"]} == {"flaky": 2}
    assert (await get(node, "task", name="double"))["waiting"] == 1


async def test_failed_workflow_has_its_error_and_cancelled_steps(node: TestNode) -> None:
    flow = zhero.Flow("broken")
    flow.then(flow.add(fail, why="no disk"), flow.add(double, number=1))
    job = await flow.enqueue()
    await node.advance(1)
    shown = (await get(node, "workflow", id=job.id))["workflow"]
    assert [step["state"] for step in shown["steps"]] == ["failed", "cancelled"]
    assert (shown["can_retry"], "no disk" in shown["error"]) == (True, True)


async def test_paused_queue_is_shown_as_a_queue_and_in_the_metrics(node: TestNode) -> None:
    await post(node, "pause", queue="video")
    await transcode.enqueue()
    await node.advance(1)
    queues = {queue["name"]: queue for queue in (await get(node, "queues"))["queues"]}
    assert (queues["video"]["waiting"], queues["video"]["is_paused"]) == (1, True)
    assert (await get(node, "overview"))["paused_queues"] == ["video"]
    assert [task["name"] for task in (await get(node, "tasks"))["tasks"]] == [
        "ask",
        "double",
        "fail",
        "flaky",
        "transcode",
    ]
    assert await metrics(node) >= {
        'zhero_queue_jobs{queue="video",state="paused"} 1',
        'zhero_queue_jobs{queue="video",state="ready"} 0',
        'zhero_queue_paused{queue="video"} 1',
        'zhero_queue_paused{queue="default"} 0',
    }
    assert await post(node, "resume", queue="video") == {"done": True}
    assert 'zhero_queue_paused{queue="video"} 0' in await metrics(node)


async def test_queue_that_no_node_serves_is_reported() -> None:
    async with zhero.Node(tasks=[transcode, double], queues={"default": 3}) as node:
        await transcode.enqueue()
        assert (await get(node, "overview"))["unserved_queues"] == ["video"]
        assert await metrics(node) >= {
            'zhero_queue_unserved{queue="video"} 1',
            'zhero_queue_slots{queue="video"} 0',
            'zhero_queue_slots{queue="default"} 3',
        }


async def test_expired_job_is_counted_and_listed_apart_from_cancelled_jobs(node: TestNode) -> None:
    await node.pause(queue="video")
    job = await transcode.enqueue()
    await node.advance(120)
    series = f'zhero_jobs_ended_total{{task="transcode",node="{node.members()[0].name}",status="%s"}} %d'
    assert await metrics(node) >= {series % ("expired", 1), series % ("cancelled", 0)}
    assert [row["id"] for row in (await get(node, "history", outcome="expired"))["jobs"]] == [job.id]
    assert (await get(node, "history", outcome="cancelled"))["jobs"] == []


async def test_group_with_a_long_error_can_be_discarded_alone(node: TestNode) -> None:
    for why in ("no stamp " * 30, "no stamp " * 30, "no address"):
        await fail.enqueue(why)
    await node.advance(1)
    largest, _ = (await get(node, "failure-groups"))["groups"]
    assert (await get(node, "failure-groups", error=largest["error"]))["job_count"] == 2
    assert await post(node, "discard", all=True, task=largest["name"], error=largest["error"]) == {"done": 2}
    assert [row["error"] for row in (await get(node, "failed"))["jobs"]] == ["ValueError: no address"]


async def test_finished_job_runs_again_as_a_new_job(node: TestNode) -> None:
    job = await double.enqueue(21)
    await node.advance(1)
    again = (await post(node, "run-again", id=job.id))["done"]
    await node.advance(1)
    assert again["id"] != job.id
    assert not again["existed"]
    assert (await get(node, "job", id=again["id"]))["job"]["result"] == 42


async def test_internal_tasks_are_hidden(node: TestNode) -> None:
    flow = zhero.Flow("twice")
    flow.add(double, flow.add(double, 1))
    await flow.enqueue()
    await node.plan("often", double, {"number": 1}, frequency="1s")
    await node.advance(2)
    assert [task["name"] for task in (await get(node, "tasks"))["tasks"]] == [
        "ask",
        "double",
        "fail",
        "flaky",
        "transcode",
    ]
    assert [*(await get(node, "timeline"))["tasks"]] == ["double"]


async def test_large_binary_argument_is_cut(node: TestNode) -> None:
    job = await transcode.options(run_in=10).enqueue(bytes(500_000))
    (row,) = (await get(node, "jobs"))["jobs"]
    assert row["params"]["data"] == f"{bytes(120)!r}… (500,000 bytes)"
    assert len((await get(node, "job", id=job.id))["job"]["params"]["data"]) < 100_000


@pytest.mark.parametrize(
    ("endpoint", "query"),
    variants(
        [
            ("history", {"outcome": "fine"}),
            ("history", {"since": "yesterday"}),
            ("history", {"until": "2026-01-01T00:00"}),
            ("history", {"after": "nonsense"}),
            ("timeline", {"period": "1y"}),
            ("jobs", {"stage": "asleep"}),
            ("jobs", {"queue": " "}),
            ("search", {"text": "7", "after": "nonsense"}),
        ],
        in_ci=[("history", {"outcome": "fine"})],
    ),
)
async def test_invalid_query_gets_400_with_a_reason(node: TestNode, endpoint: str, query: dict[str, Any]) -> None:
    assert (await get(node, endpoint, 400, **query))["error"]


@pytest.mark.parametrize("action", variants(["pause", "resume"], in_ci=["pause"]))
@pytest.mark.parametrize("payload", variants([{}, {"task": "double", "tags": {}}, {"queue": 7}], in_ci=[{}]))
async def test_pause_needs_a_valid_filter(node: TestNode, action: str, payload: dict[str, Any]) -> None:
    assert (await post(node, action, 400, **payload))["error"]


async def test_minutes_count_the_finished_jobs_of_the_last_hour(node: zhero.Node) -> None:
    await (await double.enqueue(1)).result()
    for screen in (await get(node, "overview"), await get(node, "task", name="double")):
        minutes = screen["minutes"]
        assert (len(minutes), sum(minutes[:6:2]), sum(minutes)) == (120, 1, 1)
    assert (await get(node, "overview", minutes="no"))["minutes"] == []


async def fail_once(node: TestNode) -> str:
    await node.advance(1)
    job = await fail.enqueue("declined")
    with pytest.raises(zhero.JobFailed):
        await job.result(30)
    return job.id


@pytest.mark.parametrize("action", variants(["retry", "discard"], in_ci=["retry"]))
async def test_bulk_action_leaves_out_jobs_that_failed_after_the_count(node: TestNode, action: str) -> None:
    await fail_once(node)
    await fail_once(node)
    shown = await get(node, "failure-groups")
    later = await fail_once(node)
    assert await post(node, action, until=shown["last_at"], max_count=shown["job_count"]) == {"done": 2}
    assert (await node.job(later)).attempt == 1


async def test_bulk_action_changes_nothing_if_more_jobs_match_than_were_counted(node: TestNode) -> None:
    ids = {await fail_once(node), await fail_once(node)}
    until = (await get(node, "failure-groups"))["last_at"]
    assert "2 failed jobs match now" in (await post(node, "discard", 400, until=until, max_count=1))["error"]
    for wrong in (None, "", "yesterday", "2030-01-31T12:00", 5):
        await post(node, "discard", 400, until=wrong)
    await post(node, "discard", 400, until=until, max_count="2")
    await post(node, "discard", 400, all=True, untill=until)
    assert set(await node.failed_jobs()) == ids


async def test_methods_for_all_failed_jobs_take_a_cut_off_time(node: TestNode) -> None:
    await fail_once(node)
    (group,) = await node.failure_groups()
    later = await fail_once(node)
    assert await node.retry_failed(until=timedelta(hours=1)) == 0
    assert await node.discard_failed(group.name, error=group.error, until=group.last_at) == 1
    assert list(await node.failed_jobs()) == [later]


@pytest.mark.parametrize("action", variants(["retry", "discard", "cancel"], in_ci=["retry"]))
async def test_id_with_a_lone_surrogate_matches_no_job(node: TestNode, action: str) -> None:
    assert await post(node, action, ids=["\ud800"]) == {"done": 0}


@pytest.mark.parametrize("timing", variants([{"frequency": "1m"}, {"cron": "* * * * *"}], in_ci=[{"frequency": "1m"}]))
async def test_schedule_without_a_next_run_shows_the_reason(timing: dict[str, Any]) -> None:
    started, may_finish = asyncio.Event(), asyncio.Event()

    @zhero.task(name="report", queue="reports", **timing)
    async def report() -> None:
        started.set()
        await may_finish.wait()

    async def state() -> str | None:
        return (await get(node, "schedules"))["tasks"][0]["state"]

    async with TestNode([report]) as node:
        await node.pause(queue="reports")
        await node.advance(61)
        assert await state() == "paused"
        await node.stop_task("report")
        assert await state() == "stopped"
        await node.start_task("report")
        await node.resume(queue="reports")
        await asyncio.wait_for(started.wait(), 30)
        assert await state() == "running"
        may_finish.set()


@pytest.mark.parametrize(
    ("name", "kind", "shown"),
    variants(
        [("note", str, "'hunter2'"), ("password", str, "(hidden)"), ("pin", SecretStr, "(hidden)")],
        in_ci=[("note", str, "'hunter2'")],
    ),
)
@pytest.mark.parametrize("queued", variants([False, True], in_ci=[True]))
async def test_received_value_is_shown_unless_it_is_secret(name: str, kind: type, shown: str, queued: bool) -> None:
    message = zhero.Message(name, kind, queued=queued)

    @zhero.task(name="listen")
    async def listen() -> None:
        await message.receive()

    async with TestNode([listen]) as node:
        job = await listen.enqueue()
        await message.send(job.id, kind("hunter2"))
        await job.result(10)
        assert [step["value"] for step in (await get(node, "job", id=job.id))["job"]["steps"]] == [shown]


@pytest.mark.parametrize("ending", variants(["raise", "return"], in_ci=["raise"]))
async def test_cleanup_that_ends_normally_is_not_counted_as_a_job(ending: str) -> None:
    @zhero.step
    async def release() -> None:
        cleanups.append(ending)

    @zhero.task
    async def order() -> None:
        try:
            await zhero.sleep(3_600)
        except asyncio.CancelledError:
            await release()
            if ending == "raise":
                raise

    cleanups: list[str] = []
    async with TestNode([order]) as node:
        jobs = await node.enqueue_many(order, [{}] * 3)
        await node.advance(1)
        for job in jobs:
            await job.cancel()
        await node.advance(1)
        assert cleanups == [ending] * 3
        counts = (await get(node, "history-counts"))["outcomes"]
        assert counts == {"all": 3, "succeeded": 0, "failed": 0, "cancelled": 3, "expired": 0}
        totals = (await node.stats()).totals
        assert (totals["enqueued"], totals["cancelled"], totals["succeeded"]) == (3, 3, 0)
        assert not await node.failure_groups(attempts=True)


async def test_failed_cleanup_and_its_retry_name_the_cancelled_job_in_the_history() -> None:
    @zhero.step
    async def refund() -> None:
        if errors:
            raise errors.pop()

    @zhero.task(retries=0)
    async def order() -> None:
        try:
            await zhero.sleep(3_600)
        finally:
            await refund()

    errors = [OSError("no refund")]
    async with TestNode([order]) as node:
        job = await order.enqueue()
        await node.advance(1)
        await job.cancel()
        await node.advance(1)
        (cleanup_id,) = await node.failed_jobs()
        await node.retry(cleanup_id)
        await node.advance(1)
        rows = [(row["stage"], row["cleanup_of"]) for row in (await get(node, "history"))["jobs"]]
        assert rows == [("skipped", job.id), ("failed", job.id), ("cancelled", None)]
        assert (await node.stats()).totals["dead"] == 1


async def test_overview_totals_leave_out_the_outbox_relay_like_the_chart() -> None:
    @zhero.task(name=f"{TASK_PREFIX}default")
    async def relay() -> None: ...

    async with zhero.Node([double, relay], cluster="relay") as node:
        for job in (await double.enqueue(1), await relay.enqueue()):
            await job.result(10)
        assert (await node.stats()).totals["succeeded"] == 2
        assert (await get(node, "overview"))["totals"]["succeeded"] == 1
        assert (await get(node, "timeline"))["summary"]["succeeded"] == 1


async def test_attempt_that_raises_continue_is_labelled_continued() -> None:
    @zhero.task
    async def poll(page: int = 1) -> None:
        if page == 1:
            await zhero.sleep(60)
            raise zhero.Continue(page=2)

    async with TestNode([poll]) as node:
        job = await poll.enqueue()
        await node.advance(120)
        attempts = (await get(node, "job", id=job.id))["job"]["attempts"]
        assert [attempt["status"] for attempt in attempts] == ["suspended", "continued", "succeeded"]
        assert not await node.failure_groups(attempts=True)
