"""Fixtures for the tests of an application: `pytest_plugins = ["zhero.pytest_plugin"]` in its `conftest.py`.

In a test that has one of them the application has no other node (`substitute`).

They are asked for there and not found by themselves: a plugin that pytest finds is imported in every run of everybody
who has zhero installed.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import pytest

from .node import Node
from .substitute import substituted
from .tasks.loader import load
from .testing import TestNode

Enqueued = Callable[..., list[dict[str, Any]]]
"""Takes a task (zhero's or Django's), the name of a task, or nothing."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """`zhero_tasks` in the configuration of pytest."""
    parser.addini("zhero_tasks", "modules, files or folders with the tasks of zhero_node", type="linelist", default=[])


def pytest_configure(config: pytest.Config) -> None:
    """The mark `zhero_tasks`."""
    config.addinivalue_line("markers", "zhero_tasks(tasks): a list of what the node of this test can run")


def _tasks(request: pytest.FixtureRequest) -> list[Any]:
    """Those of the mark `zhero_tasks`, else those of the configuration."""
    marked = request.node.get_closest_marker("zhero_tasks")
    if marked is not None:
        return [task for tasks in marked.args for task in tasks]  # pytest takes a mark of one function for a decorator
    return [task for place in request.config.getini("zhero_tasks") for task in load([_module_or_path(place)])]


def _module_or_path(place: str) -> Any:
    return place if os.sep in place or place.endswith(".py") or os.path.isdir(place) else import_module(place)


@contextmanager
def _started(
    request: pytest.FixtureRequest, workers: int | None = None, *, inline: bool = False
) -> Generator[TestNode]:
    node = TestNode(_tasks(request), workers=workers, inline=inline)
    if inspect.iscoroutinefunction(request.function):
        Node.start(node)  # plain functions run in threads: that of the test has a loop to turn
    else:
        node.start()
    try:
        with substituted(node):
            yield node
    finally:
        node.stop(0)


@pytest.fixture
def zhero_node(request: pytest.FixtureRequest) -> Iterator[TestNode]:
    """A node for this test, whose time is moved on with `advance`. See `zhero.testing.TestNode`."""
    with _started(request) as node:
        yield node


@pytest.fixture
def zhero_inline(request: pytest.FixtureRequest) -> Iterator[TestNode]:
    """Like `zhero_node`, but an enqueue runs its job and all jobs that it enqueues. Delayed jobs and retries wait."""
    with _started(request, inline=True) as node:
        yield node


@pytest.fixture
def zhero_enqueued(request: pytest.FixtureRequest) -> Iterator[Enqueued]:
    """Run no jobs, and return a function that lists the arguments of the enqueued jobs: all, or of one task."""
    with _started(request, 0) as node:

        def enqueued(name: Any = None) -> list[dict[str, Any]]:
            if hasattr(name, "module_path"):  # a Django task
                name.get_backend().process.hub()  # the test's node learns the tasks, even before the first enqueue
                name = name.module_path
            return node.enqueued(name)

        yield enqueued
