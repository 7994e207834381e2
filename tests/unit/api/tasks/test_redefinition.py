"""Tests that redefining a task replaces it on running nodes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import pytest

from tests.support.fake_hub import FakeHub, handler_of
from zhero._api.tasks.decorator import task
from zhero._api.tasks.running_nodes import running_nodes
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import definition_of


class FakeNode(FakeHub):
    def __init__(self) -> None:
        super().__init__()
        self.tasks: dict[str, Task] = {}

    def set_tasks(self, tasks: Iterable[Any]) -> None:
        self.tasks = {loaded.name: loaded for loaded in tasks}
        for loaded in self.tasks.values():
            handler_of(loaded, self)


@pytest.fixture
def node() -> Iterator[FakeNode]:
    created = FakeNode()
    running_nodes.extend([FakeHub(), created])
    yield created
    running_nodes.clear()


CELL = """
@task(name="price"{options})
def price(net):
    return {result}
"""


def run_cell(namespace: dict[str, Any], result: int, options: str = "") -> Task:
    exec(CELL.format(result=result, options=options), namespace)
    created: Task = namespace["price"]
    return created


def notebook() -> dict[str, Any]:
    return {"__name__": "a_notebook", "task": task}


def test_rerun_notebook_cell_replaces_the_task(node: FakeNode) -> None:
    namespace = notebook()
    node.set_tasks([run_cell(namespace, 119), task(name="other")(notebook)])
    run_cell(namespace, 107, ", retries=2")
    assert definition_of(node.tasks["price"]).call({"net": 1}, None) == 107
    assert definition_of(node.tasks["price"]).options.retries == 2
    assert list(node.tasks) == ["price", "other"]


def test_defining_a_new_task_does_not_add_it_to_the_node(node: FakeNode) -> None:
    run_cell(notebook(), 107)
    assert node.tasks == {}


def test_task_with_the_same_name_defined_elsewhere_does_not_replace_the_original(node: FakeNode) -> None:
    namespace = notebook()
    first = run_cell(namespace, 119)
    node.set_tasks([first])
    run_cell(notebook(), 107)  # like a reloaded file, which may still fail further down
    task(name="price")(namespace["price"].__wrapped__)
    exec("def make():\n  @task\n  def price(net):\n    return 1\n  return price\nmake()", namespace)
    assert node.tasks["price"] is first
