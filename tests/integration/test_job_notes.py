"""What `zhero job`, `zhero send` and the dashboard's API say about results, removals, messages, waits and schedules."""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.released import CURRENT, Deployment
from tests.support.waiting import until
from zhero._cli.main import main
from zhero._dashboard import cluster_screens, screens
from zhero._dashboard.actions import run_action

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

CLUSTER = "notes"
SECRET = "4242-4242-4242"
Cli = Callable[..., Awaitable[str]]

approval = zhero.Message("approval", bool)
broken: set[str] = set()
released = threading.Event()


@zhero.task(sensitive=("card",))
async def echo(value: Any = None, card: str = "") -> Any:
    if "echo" in broken:
        raise OSError("down")
    return value


@zhero.task(history=False, result_ttl=0)
async def private() -> str:
    return SECRET


@zhero.task(scope="all")
async def everywhere() -> int:
    if "everywhere" in broken:
        raise OSError("down")
    return 3


@zhero.task(timeout=0.1, sensitive=("pin",))
def blocked(pin: int = 0) -> None:
    released.wait(30)


@zhero.step
async def pay(card: str) -> None:
    raise ValueError(f"{card} was declined")


@zhero.task(sensitive=("card",))
async def order(card: str, is_handled: bool = False) -> None:
    with suppress(*[ValueError] * is_handled):
        await pay(card)
    await zhero.sleep(0)


@zhero.task
async def refund() -> None:
    await approval.receive()


@zhero.task(cron="0 9 1 1 *")
async def yearly() -> None: ...


@zhero.task
async def headers() -> dict[str, str]:
    return dict(zhero.current().headers)


@zhero.task
async def hang() -> None:
    await asyncio.Event().wait()


@pytest.fixture
async def node(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> AsyncIterator[zhero.Node]:
    caplog.set_level(logging.INFO, "zhero")
    broken.clear()
    tasks = [echo, private, everywhere, order, refund, yearly, headers, hang, blocked]
    async with zhero.Node(tasks, cluster=CLUSTER, data_dir=tmp_path, drain_timeout=0) as node:
        yield node


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> Cli:
    """Return a function that runs a command, and returns its output with single spaces."""

    async def run(*argv: str) -> str:
        assert await asyncio.to_thread(main, [*argv, "--cluster", CLUSTER]) == 0
        return " ".join(" ".join(capsys.readouterr()).split())

    return run


async def finished(enqueue: Awaitable[zhero.Job[Any]]) -> str:
    job = await enqueue
    with suppress(zhero.JobFailed):
        await job.result(30)
    return job.id


def flow_of(task: Any, *args: Any) -> zhero.Flow:
    flow = zhero.Flow("checkout")
    flow.add(task, *args)
    flow.add(echo, "cleaned", run_on="ended")
    return flow


async def test_workflow_shows_the_redacted_result_of_its_step(node, cli, caplog) -> None:
    job_id = await finished(flow_of(echo, f"paid with {SECRET}", SECRET).enqueue())
    text = await cli("job", job_id)
    assert "task (workflow)" in text
    assert "result 'paid with (hidden)'" in text
    assert "None" not in await cli("history")
    assert f"job succeeded task=(workflow) id={job_id}\n" in caplog.text
    assert "runFlow" not in text + caplog.text


async def test_result_that_is_not_stored_differs_from_none(node, cli) -> None:
    assert "result None" in await cli("job", await finished(echo.enqueue()))
    assert "result None" in await cli("job", await finished(flow_of(echo).enqueue()))
    assert "result (each member's job has" in await cli("job", await finished(everywhere.enqueue()))
    for enqueue in (flow_of(private).enqueue(), echo.enqueue("x" * 300_000, SECRET)):
        job_id = await finished(enqueue)
        assert "result (not stored in the history)" in await cli("job", job_id)
        assert (await screens.job(node, {"id": job_id}))["missing_result"] == "not stored in the history"


@pytest.mark.release
async def test_retried_workflow_has_no_attempts_of_its_own(node, cli) -> None:
    broken.add("echo")
    job_id = await finished(flow_of(echo, 7).enqueue())
    broken.clear()
    assert await node.retry(job_id)
    await node.result(job_id, 30)
    text = await cli("job", job_id)
    assert "result 7" in text
    assert "attempt" not in text


@pytest.mark.release
async def test_cancelled_workflow_names_its_cleanup_step(node, cli) -> None:
    await node.pause(echo)
    job = await flow_of(hang).enqueue()
    text = await cli("cancel", job.id)
    assert "the cleanup step echo" in text
    assert "will not start again" not in text + await cli("job", job.id)


async def test_discarded_job_is_marked(node, cli) -> None:
    job_id = await finished(order.options(id="order-7").enqueue(SECRET))
    assert "discarded" not in await cli("job", job_id)
    await node.discard(job_id)
    assert "removed it was discarded" in await cli("job", job_id)
    assert "discarded" in (await screens.job(node, {"id": job_id}))["removal"]
    assert "FAILED includes the jobs that were later retried or discarded" in await cli("stats")


@pytest.mark.release
@pytest.mark.parametrize("is_handled", [False, True])
async def test_failed_step_shows_the_redacted_message_of_an_unhandled_error(is_handled, node, cli) -> None:
    job_id = await finished(order.enqueue(SECRET, is_handled))
    step = (await node.job(job_id)).steps[0]
    assert (step.error, step.error_message) == ("ValueError", None if is_handled else "(hidden) was declined")
    assert is_handled or " B ValueError: (hidden) was declined" in await cli("job", job_id)


@pytest.mark.release
async def test_send_notes_a_wrong_name_and_a_failed_job(node, cli) -> None:
    async def send(job_id: str, name: str) -> dict[str, Any]:
        return await run_action(node, "send", json.dumps({"id": job_id, "name": name, "value": "1"}).encode(), "ann")

    failed, waiting = await finished(order.enqueue(SECRET)), await refund.enqueue()
    later = await refund.options(run_in=3_600).enqueue()

    async def is_waiting() -> bool:
        return (await waiting.view()).is_suspended

    await until(is_waiting)
    assert "only if you retry it" in await cli("send", failed, "approval", "true")
    assert "has not asked for aproval" in await cli("send", later.id, "aproval", "true")
    assert "only if you retry it" in (await send(failed, "other"))["note"]
    assert "waits for approval, not for aproval" in (await send(waiting.id, "aproval"))["note"]
    assert await send(waiting.id, "approval") == {"done": True}


async def test_extra_run_is_the_last_run_of_its_schedule(node) -> None:
    await node.plan("nightly", headers, cron="0 9 1 1 *")
    extra = await node.run_plan("nightly")
    assert await extra.result(30) == {}
    await finished(headers.enqueue())
    periodic = await finished(yearly.options(extra=True).enqueue())
    assert {name: job.id for name, job in (await node.last_runs()).items()} == {
        "plan:nightly": extra.id,
        "yearly": periodic,
    }


@pytest.mark.release
async def test_overview_counts_the_scheduled_jobs_that_are_listed(node) -> None:
    for name in ("nightly", "paused"):
        await node.plan(name, echo, cron="0 9 1 1 *")
    await node.pause_plan("paused")
    await echo.options(run_in=3_600).enqueue()
    stages = (await cluster_screens.counts(node, {}))["stages"]
    assert stages["scheduled"] == (await node.all_jobs(stage="scheduled")).total == 2
    assert stages["waiting"] == 0


async def test_history_counts_its_jobs_by_outcome(node) -> None:
    for enqueue in (echo.enqueue(), echo.enqueue(), order.enqueue(SECRET)):
        await finished(enqueue)
    counts = {"all": 3, "succeeded": 2, "failed": 1, "cancelled": 0, "expired": 0}
    assert await screens.history_counts(node, {}) == {"outcomes": counts}
    assert (await screens.history_counts(node, {"task": "order"}))["outcomes"]["all"] == 1
    assert await screens.history_counts(node, {"text": "declined"}) == {"outcomes": {}}


async def test_only_member_is_safe_to_restart_only_with_a_journal(cli, tmp_path) -> None:
    async with zhero.Node(cluster=CLUSTER, durability="memory"):
        assert (await cli("status", "--check")).endswith("not safe to restart, because the only member has no journal")
        assert '"is_safe_to_restart": false' in await cli("status", "--json")
    async with zhero.Node(cluster=CLUSTER, data_dir=tmp_path):
        assert (await cli("status", "--check")).endswith("no jobs safe to restart")


APPLICATION = """
import os, sys, zhero

approval = zhero.Message("approval", bool)

@zhero.step
async def fetch() -> str:
    return "a token"

@zhero.step(retries=1, backoff=0.01)
async def pay() -> None:
    raise ValueError("a secret")

@zhero.task(name="order")
async def order() -> None:
    await fetch()
    try:
        await pay()
    except ValueError:
        await zhero.sleep(0.01)
    await approval.receive()
    await fetch()

name = sys.argv[1]
hub = zhero.Node([order], name=name, data_dir=name, workers=0 if name == "store" else 1)
"""


@pytest.mark.release
def test_steps_that_0_4_0_has_saved_are_listed(tmp_path: Path) -> None:
    fields = "s.name, s.outcome, s.tries, s.error, s.error_message, s.value, s.ended_at is not None"
    steps = f"[({fields}) for s in (await hub.job('order-7')).steps]"
    saved = [
        ["fetch", "succeeded", 1, None, None, None, False],
        ["pay", "failed", 2, "ValueError", None, None, False],
        ["", "succeeded", 0, None, None, None, True],
    ]
    with Deployment(tmp_path, APPLICATION) as deployment:
        old = deployment.start("0.4.0", "web")
        old("(await order.options(id='order-7').enqueue()).id")
        old.wait_until("getattr((await hub.job('order-7')).reason, 'kind', None) == 'message'")
        old.stop()
        new = deployment.start(CURRENT, "web")
        assert new(steps) == [*saved, ["approval", "waiting", 0, None, None, None, False]]
        new("await approval.send('order-7', True), await hub.result('order-7')")
        assert new(steps) == [
            *saved,
            ["approval", "received", 0, None, None, "True", True],
            ["fetch", "succeeded", 1, None, None, "'a token'", True],
        ]


@pytest.mark.release
def test_job_waits_for_a_frozen_worker_and_not_for_a_slot(tmp_path: Path) -> None:
    with Deployment(tmp_path, APPLICATION) as deployment:
        store, worker = deployment.start(CURRENT, "store"), deployment.start(CURRENT, "web")
        store.wait_until("sum(member.slots for member in hub.members()) == 1")
        for _ in range(5):
            store("(job := await order.options(run_in=1).enqueue()).id")
        store(f"os.kill({worker('os.getpid()')}, {signal.SIGSTOP})")
        store.wait_until("(await job.view()).reason.text.startswith('the nodes that can run it do not respond')")


async def act(node: zhero.Node, name: str, **payload: Any) -> dict[str, Any]:
    return await run_action(node, name, json.dumps(payload).encode(), "ann")


@pytest.mark.release
async def test_running_job_shows_its_overdue_thread(node, cli) -> None:
    released.clear()
    try:
        job_id = (await blocked.enqueue()).id
        await until(node.problems)
        assert "its thread has outlasted the timeout" in await cli("job", job_id)
        assert "released.wait" in await cli("job", job_id, "--stack")
        assert any(job_id in problem.text for problem in await node.problems())
        assert not await node.retry(job_id)
    finally:
        released.set()


@pytest.mark.release
async def test_workflow_with_discarded_steps_offers_no_retry(node, cli) -> None:
    broken.add("echo")
    job_id = await finished(flow_of(echo).enqueue())
    assert (await node.workflow(job_id)).can_retry
    await node.discard_failed("echo")
    assert not (await node.workflow(job_id)).can_retry
    assert "runs it again" not in await cli("job", job_id)
    assert "cancelled or discarded" in (await act(node, "retry", ids=[job_id]))["note"]
    assert "1 of the workflows cannot be retried" in (await act(node, "retry", all=True))["note"]


@pytest.mark.release
async def test_broadcast_shows_that_a_member_job_was_retried(node) -> None:
    broken.add("everywhere")
    job_id = await finished(everywhere.enqueue())
    (member,) = (await screens.job(node, {"id": job_id}))["members"]
    broken.clear()
    assert await node.retry(member["id"])
    await node.result(member["id"], 30)
    page = await screens.job(node, {"id": job_id})
    assert [item["stage"] for item in page["members"]] == ["succeeded"]
    assert "were retried" in page["member_retries"]


async def test_error_omits_an_invalid_sensitive_argument(node) -> None:
    with pytest.raises(zhero.ParamsInvalid, match="argument 'pin'") as caught:
        await act(node, "enqueue", task="blocked", params={"pin": SECRET})
    assert SECRET not in str(caught.value)


@pytest.mark.release
async def test_reversed_period_is_refused(node, capsys) -> None:
    for command in ("failed", "history"):
        assert await asyncio.to_thread(main, [command, "--since", "1s", "--until", "1h", "--cluster", CLUSTER])
        assert "must not be later" in capsys.readouterr().err


@pytest.mark.release
async def test_cancelling_the_next_periodic_run_prints_its_effect(node, cli) -> None:
    (job_id,) = await node.all_jobs("yearly")
    assert "this run of yearly is skipped" in await cli("cancel", job_id)
