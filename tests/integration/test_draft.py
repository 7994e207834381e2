"""Tests of the two forms of the constructor of `Draft`."""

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


async def test_both_forms_work_by_position_and_by_name(node: zhero.Node) -> None:
    for draft in (
        zhero.Draft(node, FIELDS),
        zhero.Draft(hub=node, fields=FIELDS),
        zhero.Draft(node, node.tasks.get, FIELDS),
        zhero.Draft(node, node.tasks.get, fields=FIELDS),
        zhero.Draft(hub=node, find=node.tasks.get, fields=FIELDS),
    ):
        assert await draft.run() == 42
        assert await (await draft.enqueue()).result(PATIENCE_S) == 42


async def test_find_gives_a_client_the_task(node: zhero.Node) -> None:
    async with zhero.Client("drafts") as client:
        draft = zhero.Draft(client, {"twice": double}.get, FIELDS | {"name": "twice", "run_in": 3600})
        view = await node.job((await draft.enqueue()).id)
        assert (view.name, view.params, view.state) == ("double", {"number": 21}, "delayed")
        assert await draft.cancel() is True
        with pytest.raises(zhero.ParamsInvalid, match="number"):
            zhero.Draft(client, {"double": double}.get, {"name": "double"})


async def test_find_replaces_the_tasks_of_the_node(node: zhero.Node) -> None:
    with pytest.raises(zhero.TaskNotFound, match="double"):
        zhero.Draft(node, lambda name: None, FIELDS)


async def test_options_of_the_found_task_are_ignored(node: zhero.Node) -> None:
    draft = zhero.Draft(node, lambda name: double.options(run_in=3600), FIELDS)
    assert await (await draft.enqueue()).result(PATIENCE_S) == 42
