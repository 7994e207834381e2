"""Tests of the traceback and the duration that a finished job reports."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import time
from contextlib import nullcontext
from typing import Any

import pytest

import zhero
from tests.integration import failing_tasks
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._system.errors import JobFailed

pytestmark = pytest.mark.anyio

BLOCKED_MS = 50


def first_files(text: str) -> set[str]:
    """Return the file of the first frame of each traceback in a text."""
    return set(re.findall(r'most recent call last\):\n\W*File "(.*?)"', text))


async def test_traceback_begins_in_the_code_of_the_application(caplog: pytest.LogCaptureFixture) -> None:
    async with zhero.Node(tasks=failing_tasks.TASKS) as node:
        for task in failing_tasks.TASKS:
            caplog.clear()
            job = await task.enqueue()
            with pytest.raises(JobFailed) as raised:
                await job.result(30)
            await until(lambda: "job failed" in caplog.text)
            stored = (await node.failed_jobs(task.name))[job.id].traceback
            for text in (raised.value.remote_traceback, stored, caplog.text):
                assert first_files(text or "") == {failing_tasks.__file__}, text


@zhero.task
async def block(then: str) -> None:
    time.sleep(BLOCKED_MS / 1000)
    if then == "await":
        await asyncio.sleep(0.01)
    elif then == "raise":
        raise ValueError


@pytest.mark.parametrize("is_remote", variants([False, True], in_ci=[True]))
async def test_logged_duration_includes_the_time_for_which_a_coroutine_blocked(
    is_remote: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "zhero")
    options: dict[str, Any] = {"tasks": [block], "profile": "fast"}
    async with zhero.Node(**options, workers=0) as idle, zhero.Node(**options) as worker:
        await until(lambda: len(idle.members()) == 2)
        for then in ("return", "await", "raise"):
            job = await block.on(idle if is_remote else worker).enqueue(then)
            found = await until(lambda job=job: re.search(rf"id={job.id} attempt=1 ran=([\d.]+)(m?s)", caplog.text))
            assert float(found[1]) * {"ms": 1, "s": 1000}[found[2]] >= BLOCKED_MS, then


async def test_node_does_not_report_a_port_check_when_it_stops(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "zhero")
    async with zhero.Node() as node:
        host, _, port = node.members()[0].endpoint.removeprefix("tcp://").rpartition(":")
        socket.create_connection((host, int(port))).close()

        async def is_counted() -> bool:
            return "unfinished handshake" in str(await node.stats())

        await until(is_counted)
    assert "dropped" not in caplog.text


def test_only_a_result_type_that_cannot_be_encoded_is_refused() -> None:
    model = pytest.importorskip("pydantic").create_model("Answer", text=(str, ...))
    for result_type, is_refused in ((model, False), (model | None, False), (socket.socket, True)):

        def ask() -> None: ...

        ask.__annotations__["return"] = result_type
        with pytest.raises(zhero.TaskInvalid, match="have no result") if is_refused else nullcontext():
            zhero.task(ask)
