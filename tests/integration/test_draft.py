"""Tests of the constructor of `Draft`."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import zhero
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.anyio

FIELDS = {"name": "double", "params": {"number": 21}}


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@pytest.fixture
async def node() -> AsyncIterator[zhero.Node]:
    async with zhero.Node([double], cluster="drafts", data_dir="none") as node:
        yield node


async def test_constructor_takes_its_arguments_by_position_and_by_name(node: zhero.Node) -> None:
    for draft in (
        zhero.Draft(node, FIELDS),
        zhero.Draft(hub=node, fields=FIELDS),
    ):
        assert await draft.run() == 42
        assert await (await draft.enqueue()).result(PATIENCE_S) == 42


async def test_options_of_the_found_task_are_ignored(node: zhero.Node) -> None:
    node.set_tasks([double.options(run_in=3600)])
    draft = zhero.Draft(node, FIELDS)
    assert await (await draft.enqueue()).result(PATIENCE_S) == 42
