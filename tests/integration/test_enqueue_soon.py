"""Tests of the errors that `enqueue_soon` raises at the call."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import zhero

TIMEOUT_S = 30


@zhero.task
def add(a: int, b: int) -> int:
    return a + b


@zhero.task
def other() -> str:
    return "other"


@zhero.task(frequency="1d")
def daily() -> None: ...


@contextmanager
def running(*tasks: Any, **settings: Any) -> Iterator[zhero.Node]:
    node = zhero.Node(tasks, **settings)
    node.start()
    try:
        node.enqueue_sync(add, {"a": 1, "b": 2})  # returns once the node has joined
        yield node
    finally:
        node.stop(0)


def test_periodic_task_is_refused_unless_its_schedule_is_stopped() -> None:
    async def on_loop() -> None:
        daily.enqueue_soon()

    with running(add, daily) as node:
        with pytest.raises(zhero.AlreadyQueued):
            daily.enqueue_soon()
        with pytest.raises(zhero.AlreadyQueued):
            asyncio.run(on_loop())
        node.stop_task_sync("daily")
        assert daily.enqueue_soon().id in node.all_jobs_sync("daily")


def test_extra_job_of_a_periodic_task_is_accepted() -> None:
    async def on_loop() -> None:
        await daily.options(extra=True).enqueue_soon().result(TIMEOUT_S)

    with running(add, daily):
        asyncio.run(on_loop())


def test_task_that_no_member_has_is_refused() -> None:
    with running(add) as node:
        with pytest.raises(zhero.TaskNotFound):
            other.enqueue_soon()
        node.set_tasks([add, other])
        assert other.enqueue_soon().result_sync(TIMEOUT_S) == "other"


def test_task_that_only_another_member_has_is_accepted() -> None:
    with running(add, other), running(add) as node:
        assert other.on(node).enqueue_soon().result_sync(TIMEOUT_S) == "other"


def test_full_node_refuses_new_jobs_but_not_existing_ones() -> None:
    with running(add, workers=0, max_jobs=2):
        existing = add.options(id="sum")
        existing.enqueue_sync(3, 4)
        with pytest.raises(zhero.QueueFull):
            add.enqueue_soon(5, 6)
        existing.enqueue_soon(3, 4).wait_accepted(TIMEOUT_S)


def test_stopped_node_refuses_jobs_and_workflows() -> None:
    with running(add) as node:
        pass
    flow = zhero.Flow("sum")
    flow.add(add, 1, 2)
    for enqueue in (lambda: add.on(node).enqueue_soon(1, 2), flow.on(node).enqueue_soon):
        with pytest.raises(zhero.NotRunning):
            enqueue()
