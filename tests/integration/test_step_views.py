"""Tests of what operators see of suspended jobs, durable steps and messages, against a real node."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.counts import job_count
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from zhero._cli.main import main
from zhero._dashboard.actions import run_action
from zhero._dashboard.metrics import render_metrics
from zhero._dashboard.screens import SCREENS
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero.testing import TestNode

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

CLUSTER = "step-views"

Cli = Callable[..., str]

approval = zhero.Message("approval", bool)
note = zhero.Message("note", str)
calls: list[object] = []
outages: list[str] = []


@zhero.step(retries=1, backoff=0)
async def pay(order: int) -> str:
    calls.append(order)
    if order < 0:
        raise LookupError("confidential text")
    return "receipt of 20 chars."


@zhero.step
async def download(size: int, part: int) -> bytes:
    calls.append(part)
    return bytes(size)


@zhero.task
async def refund(order: int, days: float = 0) -> bool:
    await pay(order)
    with suppress(LookupError):
        await pay(-order)
    is_approved = await approval.receive()
    await zhero.sleep(timedelta(days=days))
    if outages:
        raise OSError(outages.pop())
    return is_approved


@zhero.task(sensitive=("token",))
async def confirm(token: str) -> bool:
    return await approval.receive(key=token, timeout=3600)


@zhero.task
async def archive(size: int, parts: int) -> str:
    for part in range(parts):
        await download(size, part)
    await approval.receive()
    return await note.receive()


@zhero.task
async def poll(rounds: int) -> None:
    for _ in range(rounds):
        await zhero.sleep(60)


TASKS = [refund, confirm, archive, poll]


def start_node(folder: Path) -> zhero.Node:
    node = zhero.Node(TASKS, cluster=CLUSTER, data_dir=folder, drain_timeout=0.1)
    node.start()
    return node


@pytest.fixture(autouse=True)
def no_calls() -> None:
    calls.clear()
    outages.clear()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[zhero.Node]:
    node = start_node(tmp_path / "first")
    yield node
    node.stop()


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Cli:
    """Return a function that runs a command, checks its exit code, and returns what it has printed."""

    def run(*argv: str, code: int = 0) -> str:
        actual = main([*argv, "--cluster", CLUSTER])
        captured = capsys.readouterr()
        assert actual == code, captured.err
        return captured.out + captured.err

    return run


def suspended(node: zhero.Node, task: Any, params: dict[str, Any], **options: Any) -> zhero.Job[Any]:
    job = node.enqueue_sync(task, params, **options)
    until_sync(lambda: job.view_sync().is_suspended)
    return job


def outcomes(view: zhero.JobView) -> list[tuple[str, str, str]]:
    return [(step.kind, step.label, step.outcome) for step in view.steps]


async def test_suspended_job_is_neither_failed_nor_retrying(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "zhero")
    async with TestNode(TASKS) as node:
        events = node.events()
        job = await refund.enqueue(1, days=7)
        await node.advance()
        view = await job.view()
        assert (view.status, view.error, view.traceback, view.run_at) == ("suspended", None, None, None)
        assert view.reason == zhero.WaitReason("message", "waiting for approval")
        assert {(attempt.status, attempt.error) for attempt in view.attempts} == {("suspended", None)}
        assert [*await node.all_jobs(stage="suspended")] == [job.id]
        assert not await node.all_jobs(stage="retrying")
        assert not await node.failure_groups(attempts=True)
        assert (await node.stats()).totals["retried"] == 0
        last = [event for event in events.take() if isinstance(event, zhero.JobEvent)][-1]
        assert (last.kind, last.error) == ("suspended", None)
        assert re.search(r"job suspended task=refund id=\w+ attempt=\d: waiting for approval", caplog.text)

        await approval.send(job.id, True)
        await node.advance()
        view = await job.view()
        assert view.reason is not None
        assert (view.reason.kind, view.reason.text, view.reason.until) == ("sleep", "sleeping", view.run_at)
        assert view.run_at is not None
        assert view.run_at - datetime.now(UTC) > timedelta(days=6)


@pytest.mark.release
async def test_suspended_workflow_step_has_no_error() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("nightly")
        flow.add(poll, 1)
        job = await flow.enqueue()
        await node.advance()
        (step,) = (await node.workflow(job.id)).steps
        assert (step.state, step.error, str(step.reason)) == ("suspended", None, "sleeping")


@pytest.mark.release
async def test_message_jobs_are_hidden_and_spared_by_filters() -> None:
    async with TestNode(TASKS) as node:
        events = node.events()
        job = await archive.enqueue(1, 1)
        await note.send(job.id, "early")
        await node.advance()
        status, stats = await node.status(), await node.stats()
        assert (await node.all_jobs(limit=10)).total == sum(status.queues.values()) == stats.totals["enqueued"] == 1
        assert await job_count(node, "delayed") == 1
        assert MESSAGE_TASK not in await render_metrics(node)
        assert MESSAGE_TASK not in repr(
            (status, stats, events.take(), await node.timeline(), await node.search("note"))
        )
        assert await node.cancel_waiting(stage="retrying") == await node.cancel_waiting(text="note") == 0
        with pytest.raises(zhero.ParamsInvalid, match="cannot be cancelled by filter"):
            await node.cancel_waiting(MESSAGE_TASK)
        with pytest.raises(zhero.ParamsInvalid, match="reserved"):
            await run_action(node, "enqueue", json.dumps({"task": MESSAGE_TASK}).encode(), "ann")
        await approval.send(job.id, True)
        await node.advance()
        assert await job.result(1) == "early"
        assert [view.name for view in await node.history()] == ["archive"]


async def test_steps_are_listed_and_kept_in_the_history() -> None:
    async with TestNode(TASKS) as node:
        job = await refund.enqueue(1, days=7)
        await node.advance(1)
        paid, refused, waiting = (await job.view()).steps
        assert (paid.name, paid.outcome, paid.tries, paid.size_bytes) == ("pay", "succeeded", 1, 21)
        assert (paid.value, refused.value, waiting.ended_at) == ("'receipt of 20 chars.'", None, None)
        assert (refused.outcome, refused.tries, refused.error) == ("failed", 2, "LookupError")
        assert (waiting.kind, waiting.outcome, waiting.until) == ("message", "waiting", None)
        assert (await node.all_jobs())[job.id].steps == ()
        await approval.send(job.id, True)
        await node.advance()
        assert outcomes(await job.view())[2:] == [("message", "approval", "received"), ("sleep", "", "sleeping")]
        await node.advance(timedelta(days=7))
        view = await job.view()
        assert (view.state, view.steps[:2]) == ("succeeded", (paid, refused))
        assert outcomes(view)[3] == ("sleep", "", "succeeded")
        assert "confidential" not in json.dumps(view.to_dict())
        times = [step.ended_at for step in view.steps]
        assert times == sorted(times)
        assert times[3] - times[2] >= timedelta(days=7) > times[2] - times[0]


async def test_sensitive_results_of_steps_are_hidden_in_the_queue_and_in_the_history() -> None:
    @zhero.step(sensitive=True)
    async def create_key() -> str:
        return "new secret"

    @zhero.step
    async def greet(password: str) -> str:
        return f"{'x' * 190} {password}"

    @zhero.task(sensitive=("password",))
    async def register(password: str) -> None:
        assert (await create_key(), password in await greet(password)) == ("new secret", True)
        await approval.receive()

    async with TestNode([register]) as node:
        job = await register.enqueue("hunter2-and-more")
        await node.advance()
        waiting = await job.view()
        await approval.send(job.id, True)
        await node.advance()
        assert await job.result(1) is None
        for view in (waiting, await job.view()):
            assert [step.value for step in view.steps[:2]] == ["(hidden)"] * 2


@pytest.mark.release
@pytest.mark.parametrize("fails", [True, False])
async def test_result_of_a_sensitive_step_is_hidden_wherever_the_job_repeats_it(
    fails: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @zhero.step(sensitive=True)
    async def log_in() -> dict[str, str]:
        return {"token": "hunter2"[::-1]}

    @zhero.step
    async def use(token: str) -> str:
        return f"used {token}"

    @zhero.task
    async def sync_account() -> str:
        text = await use((await log_in())["token"])
        logging.getLogger("shop").warning(text)
        if fails:
            raise ValueError(text)
        return text

    async with TestNode([sync_account]) as node:
        job = await sync_account.enqueue()
        await node.advance()
        view = await job.view()
    assert (view.steps[1].value, view.attempts[0].log) == ("'used (hidden)'", ("WARNING shop: used (hidden)",))
    assert (view.error or view.result).endswith("used (hidden)")
    assert "2retnuh" not in repr(view) + "".join(item.getMessage() for item in caplog.records if item.name == "zhero")


@pytest.mark.release
def test_step_secret_is_hidden_in_progress_and_a_hidden_key_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    @zhero.step(sensitive=True)
    async def log_in() -> str:
        return "hunter2"

    @zhero.task
    async def sync_account() -> None:
        zhero.current().progress(1, 2, f"using {await log_in()}")
        await asyncio.Event().wait()

    node = zhero.Node([sync_account], cluster=CLUSTER, data_dir=tmp_path)
    node.start()
    try:
        job = node.enqueue_sync(sync_account)
        assert until_sync(lambda: node.job_sync(job.id).progress).text == "using (hidden)"
        assert main(["send", job.id, "approval", "true", "--key", "(hidden)", "--cluster", CLUSTER]) != 0
        assert "send the real key" in capsys.readouterr().err
    finally:
        node.stop(0)


@pytest.mark.release
def test_step_in_which_the_job_has_timed_out_is_marked(tmp_path: Path) -> None:
    @zhero.step
    async def hang() -> None:
        await asyncio.Event().wait()

    @zhero.task(timeout=1)
    async def fetch() -> None:
        await hang()

    node = zhero.Node([fetch], data_dir=tmp_path)
    node.start()
    try:
        job = node.enqueue_sync(fetch)
        until_sync(lambda: node.job_sync(job.id).stage == "failed")
        assert [(step.outcome, step.error) for step in node.job_sync(job.id).steps] == [("failed", "JobTimedOut")]
    finally:
        node.stop()


@pytest.mark.release
async def test_step_that_has_failed_the_job_is_marked_and_runs_again_in_a_retry() -> None:
    @zhero.step
    async def upload() -> None:
        if outages:
            raise PermissionError(outages.pop())

    @zhero.task
    async def publish(order: int) -> None:
        await pay(order)
        await upload()

    def shown(view: zhero.JobView) -> list[tuple[str, int, str | None]]:
        return [(step.outcome, step.tries, step.error) for step in view.steps]

    async with TestNode([publish]) as node:
        refused = await publish.enqueue(-1)
        await node.advance(1)
        assert shown(await refused.view()) == [("failed", 2, "LookupError")]
        outages.append("the bucket is closed")
        job = await publish.enqueue(1)
        await node.advance(1)
        assert shown(await job.view()) == [("succeeded", 1, None), ("failed", 1, "PermissionError")]
        await node.retry(job.id)
        await node.advance(1)
        assert shown(await job.view()) == [("succeeded", 1, None), ("succeeded", 2, None)]


@pytest.mark.release
async def test_sensitive_key_is_hidden_also_after_cancellation() -> None:
    async with TestNode(TASKS) as node:
        job = await confirm.enqueue("hunter2")
        await node.advance()
        view = await job.view()
        assert view.reason is not None
        assert (view.reason.text, view.reason.until is None) == ("waiting for approval[(hidden)]", False)
        assert "hunter2" not in repr(view)
        await job.cancel()
        await node.advance()
        assert outcomes(await job.view()) == [("message", "approval[(hidden)]", "abandoned")]


@pytest.mark.release
async def test_long_job_is_paged_and_its_history_is_bounded() -> None:
    async with TestNode(TASKS) as node:
        job = await archive.enqueue(1, 400)
        await node.advance()
        assert len((await job.view()).steps) == 401
        last = await SCREENS["job"](node, {"id": job.id})
        assert (last["job"]["steps"][-1]["outcome"], last["step_counts"]["earlier"]) == ("waiting", 351)
        first = await SCREENS["job"](node, {"id": job.id, "before": "3"})
        assert [step["number"] for step in first["job"]["steps"]] == [1, 2]
        await job.cancel()
        await node.advance()
        assert [step.number for step in (await job.view()).steps] == [*range(1, 51), *range(252, 402)]


async def test_retry_keeps_the_steps_and_run_again_starts_afresh() -> None:
    async with TestNode(TASKS) as node:
        outages.append("bank is down")
        job = await refund.enqueue(1)
        await approval.send(job.id, True)
        await node.advance(1)
        view = await job.view()
        assert (view.state, len(view.steps), calls) == ("dead", 4, [1, -1, -1])
        await node.retry(job.id)
        await node.advance(1)
        assert (await job.result(1), calls) == (True, [1, -1, -1])
        again = await node.run_again(job.id)
        await node.advance(1)
        assert (str((await again.view()).reason), calls) == ("waiting for approval", 2 * [1, -1, -1])


@pytest.mark.release
def test_messages_stay_with_their_job_after_a_handoff(node: zhero.Node, tmp_path: Path) -> None:
    job = suspended(node, archive, {"size": 1, "parts": 1})
    for key in range(3):
        note.send_sync(job.id, "text", key=key, hub=node)
    successor = start_node(tmp_path / "second")
    try:
        until_sync(lambda: len(node.status_sync().members) == 2)
        node.stop()
        until_sync(lambda: sum(successor.status_sync().queues.values()) == 1)
        assert not any(note.send_sync(job.id, "again", key=key, hub=successor) for key in range(3))
        assert [*successor.all_jobs_sync()] == [job.id]
    finally:
        successor.stop()


def test_commands_show_a_waiting_job_and_send_its_message(node: zhero.Node, cli: Cli) -> None:
    job = suspended(node, refund, {"order": 1}, id="refund-1")
    shown = cli("job", job.id)
    for pattern in ("state +suspended\n", "reason +waiting for approval\n", "2 +step +pay +failed +2 .* LookupError"):
        assert re.search(pattern, shown), shown
    assert re.search("refund-1 +refund +suspended .* waiting for approval\n", cli("jobs", "--stage", "suspended"))
    assert json.loads(cli("job", job.id, "--json"))["steps"][2]["outcome"] == "waiting"
    assert "cannot be parsed as bool" in cli("send", job.id, "approval", "perhaps", code=2)
    assert "waits for approval, not for aproval" in cli("send", job.id, "aproval", "true")
    assert "already has the message aproval" in cli("send", job.id, "aproval", "true", code=1)
    assert "not known" in cli("send", "refund-2", "approval", "true", code=1)
    assert MESSAGE_TASK not in cli("status", "--long") + cli("stats") + cli("jobs")
    assert cli("send", job.id, "approval", "true") == "sent approval to job refund-1\n"
    assert job.result_sync(10) is True
    assert "finished" in cli("send", job.id, "approval", "true", code=1)


@pytest.mark.release
def test_command_and_dashboard_add_to_a_queue_and_show_children(node: zhero.Node, cli: Cli) -> None:
    orders = zhero.Message("orders", int, queued=True)

    @zhero.task
    def clerk() -> list[object]:
        taken = [orders.receive_sync() for _ in range(3)]
        return [*taken, refund.invoke_sync(7)]

    node.set_tasks([clerk, refund])
    job = suspended(node, clerk, {}, id="clerk-1")
    assert "cannot be parsed as int" in cli("send", job.id, "orders", "x", code=2)
    assert cli("send", job.id, "orders", "1", "--key", "a") == "sent orders[a] to job clerk-1\n"
    assert "already has" in cli("send", job.id, "orders", "1", "--key", "a", code=1)
    for _ in range(2):
        payload = {"id": job.id, "name": "orders", "key": "", "value": "2"}
        assert asyncio.run(run_action(node, "send", json.dumps(payload).encode(), "ann")) == {"done": True}
    child = until_sync(lambda: job.view_sync().steps[-1].child_id)
    until_sync(lambda: job.view_sync().state == "delayed")
    shown = cli("job", job.id)
    assert re.search(r"3 +queued message +orders +received", shown), shown
    assert re.search(rf"4 +child +refund +waiting .* job {child}", shown), shown
    assert asyncio.run(SCREENS["job"](node, {"id": job.id}))["awaited"] == []
    cli("send", child, "approval", "true")
    assert job.result_sync(10) == [1, 2, 2, True]


def test_command_retries_a_job_from_a_step(node: zhero.Node, cli: Cli) -> None:
    outages.append("no connection")
    job = suspended(node, refund, {"order": 7})
    approval.send_sync(job.id, True, hub=node)
    until_sync(lambda: job.view_sync().state == "dead")
    assert "its last saved step has the number 4" in cli("retry", job.id, "--from-step", "9", code=2)
    cli("retry", job.id, "--from-step", "1")
    assert job.result_sync(10) is True
    assert calls.count(7) == 2


@pytest.mark.parametrize("source", variants(["cluster", "journals"], in_ci=["cluster"]))
def test_export_keeps_steps_and_messages(node: zhero.Node, cli: Cli, tmp_path: Path, source: str) -> None:
    file, size = tmp_path / "jobs.jsonl", 104_000  # Ten results almost fill the record.
    jobs = [suspended(node, archive, {"size": size, "parts": 10}, id=id) for id in ("archive-1", None)]
    for job in jobs:
        assert note.send_sync(job.id, "before", hub=node)
    if source == "journals":
        node.stop()
        assert MESSAGE_TASK not in cli("jobs", "--data-dir", str(tmp_path / "first"))
    options = ["--data-dir", str(tmp_path / "first")] if source == "journals" else []
    assert "exported 2 jobs, 0 failed jobs" in cli("export", str(file), *options)
    node.stop()
    calls.clear()
    target = start_node(tmp_path / "second")
    try:
        imported = cli("import", str(file), "--paused")
        assert "paused archive:" in imported
        assert "no member defines" not in imported
        assert target.all_jobs_sync().total == 2
        cli("resume", "archive")
        for job in jobs:
            assert len(target.job_sync(job.id).steps) == 11
            assert not note.send_sync(job.id, "after", hub=target)
            assert approval.send_sync(job.id, True, hub=target)
            assert target.result_sync(job.id, 10) == "before"
        assert not calls
    finally:
        target.stop()
