"""Tests of the order in which the steps of a workflow run when their task has a limit."""

from __future__ import annotations

from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

COUNT = 12
RUNS: list[int] = []


@zhero.task
async def numbers() -> list[int]:
    return list(range(COUNT))


@zhero.task(in_order=True)
async def ordered(number: int) -> None:
    RUNS.append(number)


@zhero.task(max_running=1)
async def single(number: int) -> None:
    RUNS.append(number)


@pytest.mark.parametrize("is_mapped", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("task", variants([ordered, single], in_ci=[ordered]), ids=["in_order", "max_running"])
async def test_limited_steps_run_in_the_order_of_the_workflow(task: Any, is_mapped: bool) -> None:
    RUNS.clear()
    async with TestNode([numbers, ordered, single]):
        flow = zhero.Flow("ordered")
        if is_mapped:
            flow.map(task, flow.add(numbers))
        else:
            for number in range(COUNT):
                flow.add(task, number)
        await (await flow.enqueue()).result(30)
    assert list(range(COUNT)) == RUNS
