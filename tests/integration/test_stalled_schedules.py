"""When a schedule of each kind counts as stalled. The limits are shortened, and the schedules are real."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

import zhero
from tests.support.waiting import until
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._model.views import health
from zhero._runtime.channel import channel_of

pytestmark = pytest.mark.anyio
every_kind = pytest.mark.parametrize("kind", ["interval", "dynamic"])


@pytest.fixture(autouse=True)
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "WAITING_MAX_MS", 50)
    monkeypatch.setattr(health, "RUNNING_MAX_MS", 50)


@asynccontextmanager
async def scheduled(kind: str, gate: asyncio.Event, workers: int = 4, **options: Any) -> AsyncIterator[zhero.Node]:
    """Start a node with a schedule "poll", whose runs wait for `gate`."""

    @zhero.task(name="poll", **options, **({"frequency": "50ms"} if kind == "interval" else {}))
    async def poll() -> None:
        await gate.wait()

    async with zhero.Node([poll], workers=workers, drain_timeout=0.1) as node:
        if kind == "dynamic":
            await node.plan("poll", poll, frequency="100ms")
        yield node


async def until_stalls(node: zhero.Node, *causes: str) -> None:
    async def has_them() -> bool:
        stalls = (await node.status()).stalled_schedules
        return [(item.name, item.cause) for item in stalls] == [("poll", cause) for cause in causes]

    await until(has_them)


@every_kind
async def test_run_that_never_finishes_stalls_its_schedule(kind: str) -> None:
    async with scheduled(kind, gate := asyncio.Event()) as node:
        await until_stalls(node, "not_finished")
        assert ("stalled_schedule", "poll") in [(item.kind, item.subject) for item in await node.problems()]
        gate.set()
        await until_stalls(node)


@every_kind
async def test_paused_or_stopped_schedule_is_not_stalled(kind: str) -> None:
    async with scheduled(kind, asyncio.Event()) as node:
        await until_stalls(node, "not_finished")
        await node.pause("poll")
        assert not (await node.status()).stalled_schedules
        await node.resume("poll")
        await until_stalls(node, "not_finished")
        await (node.pause_plan("poll") if kind == "dynamic" else node.stop_task("poll"))
        assert not (await node.status()).stalled_schedules


async def test_run_that_never_starts_stalls_its_schedule_unless_its_queue_is_paused() -> None:
    async with scheduled("interval", asyncio.Event(), workers=0) as node:
        await until_stalls(node, "not_started")
        await node.pause(queue="default")
        assert not (await node.status()).stalled_schedules


@every_kind
async def test_long_run_within_its_timeout_stalls_nothing(kind: str) -> None:
    async with scheduled(kind, asyncio.Event(), timeout=600) as node:

        async def is_late() -> bool:
            runs = (await channel_of(node).request(GetStatus(), ClusterStatus)).unfinished_runs
            return any(run.is_late and run.has_started and run.for_ms > 50 for run in runs)

        await until(is_late)
        assert not (await node.status()).stalled_schedules
