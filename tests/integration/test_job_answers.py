"""What the commands and the dashboard report about jobs that are cancelled, suspended, overdue or broadcast."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.waiting import until
from zhero._api.queries.stage_counts import count_by_stage
from zhero._cli.main import main
from zhero._dashboard import screens
from zhero._runtime.channel import channel_of

pytestmark = pytest.mark.anyio

CLUSTER = "answers"
RELEASED = threading.Event()
MEMBER = f"""
import asyncio, zhero

@zhero.task(name="flush", scope="all")
async def flush() -> None:
    await asyncio.Event().wait()

@zhero.task(name="remote")
async def remote() -> None:
    await asyncio.Event().wait()

async def main():
    async with zhero.Node([flush, remote], cluster="{CLUSTER}", name="second", durability="memory"):
        await asyncio.Event().wait()

asyncio.run(main())
"""


@zhero.task
async def fail() -> None:
    raise ValueError("broken")


@zhero.task
async def nap(after: None = None) -> None:
    await zhero.sleep(3_600)


@zhero.task
def block() -> None:
    RELEASED.wait()


@zhero.task(timeout=0.1, retries=1)
def hang() -> None:
    RELEASED.wait()


@zhero.task(name="flush", scope="all")
async def flush() -> None: ...


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[zhero.Node]:
    RELEASED.clear()
    tasks = [fail, nap, block, hang, flush]
    async with zhero.Node(tasks, cluster=CLUSTER, name="first", data_dir=tmp_path, drain_timeout=0) as node:
        yield node
        RELEASED.set()


@pytest.fixture
async def member(node: zhero.Node) -> AsyncIterator[asyncio.subprocess.Process]:
    async def has_joined() -> bool:
        return any("remote" in member.tasks for member in (await node.status()).members)

    process = await asyncio.create_subprocess_exec(sys.executable, "-c", MEMBER)
    try:
        await until(has_joined)
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def cli(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str]:
    code = await asyncio.to_thread(main, [*argv, "--cluster", CLUSTER])
    return code, "".join(capsys.readouterr())


async def wait_for_stage(node: zhero.Node, name: str, stage: Any) -> str:
    (job_id,) = await until(lambda: node.all_jobs(name, stage=stage))
    return job_id


async def test_step_behind_a_failed_step_is_cancelled_everywhere(node: zhero.Node, capsys) -> None:
    flow = zhero.Flow("night")
    flow.add(nap, flow.add(fail))
    with pytest.raises(zhero.JobFailed):
        await (await flow.enqueue()).result()
    (step,) = (await node.all_jobs("nap")).values()
    assert (step.stage, (await node.job(step.id)).stage) == ("cancelled", "cancelled")
    assert not await node.all_jobs(stage="waiting")
    counts = await count_by_stage(channel_of(node), await node.status())
    assert (counts["waiting"], counts["scheduled"]) == (0, 0)
    assert "(workflow)" in (await cli(capsys, "failed", "--group"))[1]


async def test_wake_reports_that_a_job_stays_suspended(node: zhero.Node, capsys) -> None:
    await node.enqueue(nap, id="nap")
    await wait_for_stage(node, "nap", "suspended")
    assert not await node.wake("nap")
    await wait_for_stage(node, "nap", "suspended")
    code, output = await cli(capsys, "wake", "nap")
    assert (code, "it is still sleeping until" in output) == (1, True)


async def test_cancelled_thread_is_shown_as_stopping(node: zhero.Node, capsys) -> None:
    await node.enqueue(block)
    job_id = await wait_for_stage(node, "block", "running")
    assert (await screens.job(node, {"id": job_id}))["stopping"] is None
    assert "may still succeed" in (await cli(capsys, "cancel", job_id))[1]
    assert "it was cancelled and will not start again" in (await cli(capsys, "job", job_id))[1]


async def test_overdue_thread_can_still_succeed(node: zhero.Node, capsys) -> None:
    async def is_overdue() -> bool:
        return (await job.view()).is_overdue

    job = await node.enqueue(hang)
    await until(is_overdue)
    assert (
        "unless the function returns, the attempt has timed out"
        in (await screens.job(node, {"id": job.id}))["stopping"]
    )
    assert "may still succeed" in (await cli(capsys, "cancel", job.id))[1]
    assert "unless the function returns, it is cancelled" in (await cli(capsys, "job", job.id))[1]


async def test_cancelling_a_workflow_names_its_running_step(node: zhero.Node, capsys) -> None:
    flow = zhero.Flow("night")
    flow.add(block)
    job = await flow.enqueue()
    step = await wait_for_stage(node, "block", "running")
    assert f"the step block ({step}) has not stopped yet" in (await cli(capsys, "cancel", job.id))[1]


@pytest.mark.release
async def test_broadcast_shows_the_outcome_on_each_member(node: zhero.Node, member, capsys) -> None:
    async def has_members(*expected: tuple[str, str]) -> bool:
        members = (await screens.job(node, {"id": "all"}))["members"]
        return tuple((job["node"], job["stage"]) for job in members) == expected

    job = await node.enqueue(flush, id="all")
    await until(lambda: has_members(("first", "succeeded"), ("second", "running")))
    member.kill()
    await job.outcomes()
    await until(lambda: has_members(("first", "succeeded"), ("second", "failed")))
    output = (await cli(capsys, "job", "all"))[1]
    assert [line.split()[0] for line in output.splitlines() if "JobLost" in line] == ["error", "second"]


@pytest.mark.release
async def test_frozen_member_is_named(node: zhero.Node, member, capsys) -> None:
    await node.enqueue("remote")
    job_id = await wait_for_stage(node, "remote", "running")
    member.send_signal(signal.SIGSTOP)
    view, (_, output) = await asyncio.gather(node.job(job_id), cli(capsys, "job", job_id, "--stack"))
    assert (view.silent, view.node in ("second", None)) == (("second",), True)
    assert "no reply from second" in output


def test_zero_duration_is_out_of_range(capsys) -> None:
    assert main(["failed", "--since", "0s"]) == 2
    assert "use a duration above 0" in capsys.readouterr().err
