"""Tests of pausing and resuming tasks from a node, a client and the command line."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero._system.errors import ParamsInvalid, TaskNotFound

CLUSTER = "pause-test"

pytestmark = pytest.mark.anyio


@zhero.task
async def send(customer: int, text: str = "hi") -> str:
    return f"{text} {customer}"


@zhero.task(sensitive=["token"])
def log_in(token: str) -> None: ...


@pytest.fixture
async def node() -> AsyncIterator[zhero.Node]:
    async with zhero.Node([send, log_in], cluster=CLUSTER, profile="fast", data_dir="none") as node:
        yield node


async def paused(node: zhero.Node) -> list[str]:
    return [str(pause) for pause in (await node.status()).pauses]


async def test_pausing_a_task_for_one_argument_value_blocks_only_matching_jobs(node: zhero.Node) -> None:
    assert await node.pause(send, {"customer": 7}) == []
    seven, eight = await send.enqueue_many([{"customer": 7}, {"customer": 8}])
    assert await eight.result(10) == "hi 8"
    assert await paused(node) == ["send (customer=7)"]
    assert (await node.job(seven.id)).state == "ready"
    assert not await node.resume("send")
    assert await node.resume("send", {"customer": 7})
    assert await seven.result(10) == "hi 7"
    assert await paused(node) == []


async def test_pause_rule_expires_after_its_duration(node: zhero.Node) -> None:
    await node.pause("send", until=timedelta(milliseconds=50))
    assert await (await send.enqueue(1)).result(10) == "hi 1"


@pytest.mark.slow
async def test_client_and_cli_can_pause_and_resume(node: zhero.Node) -> None:
    async with zhero.Client(CLUSTER) as client:
        await client.pause("send", {"customer": 7})
        assert await client.resume("send", {"customer": 7})

    def run_cli(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "zhero", *arguments, "--cluster", CLUSTER]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    done = await asyncio.to_thread(run_cli, "pause", "send", "-p", "text=7", "--for", "1h")
    assert done.returncode == 0, done.stderr
    assert await paused(node) == ["send (text='7')"]  # parsed as a string, following the task's annotation
    status = await asyncio.to_thread(run_cli, "status")
    assert status.stdout.splitlines()[1].startswith("PAUSED send (text='7') until 20")
    done = await asyncio.to_thread(run_cli, "pause", "send", "-p", "custome=7")
    assert (done.returncode, "did you mean 'customer'" in done.stderr) == (2, True)
    done = await asyncio.to_thread(run_cli, "resume", "send", "-p", "text=7")
    assert done.returncode == 0, done.stderr
    done = await asyncio.to_thread(run_cli, "resume", "send")
    assert (done.returncode, "is not paused" in done.stderr) == (1, True)


@pytest.mark.parametrize(
    ("name", "where", "until", "error", "message"),
    variants(
        [
            ("sned", None, None, TaskNotFound, "sned"),
            ("send", {"customr": 7}, None, ParamsInvalid, "did you mean 'customer'"),
            ("send", {"customer": object()}, None, ParamsInvalid, "customer"),
            ("log_in", {"token": "x"}, None, ParamsInvalid, "token is sensitive"),
            ("send", None, datetime(2020, 1, 1, tzinfo=UTC), ParamsInvalid, "has already passed"),
            ("send", None, datetime(2040, 1, 1), ParamsInvalid, "no time zone"),
            ("send", None, timedelta(0), ParamsInvalid, "has already passed"),
            ("send", "customer=7", None, ParamsInvalid, "pass a dict"),
            ("send", None, 60, ParamsInvalid, "expected an aware datetime"),
            ("send", None, "soon", ParamsInvalid, "until='soon'"),
        ],
        in_ci=[("sned", None, None, TaskNotFound, "sned")],
    ),
)
async def test_invalid_pause_is_refused_with_a_reason(
    node: zhero.Node, name: str, where: dict[str, Any] | None, until: Any, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        await node.pause(name, where, until=until)
    assert await paused(node) == []
