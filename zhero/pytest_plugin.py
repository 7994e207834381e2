"""Pytest fixtures for an application's tests.

Enable them with `pytest_plugins = ["zhero.pytest_plugin"]` in `conftest.py`. The plugin does not register itself,
because pytest would then import it in every test run of every project that has zhero installed.

In a test that uses one of these fixtures, the application's own nodes are redirected to the test's node (see
`redirect_nodes_to`).

The fixtures are `zhero_node`, `zhero_inline` and `zhero_enqueued`. `docs/guides/testing.md` has their rules.
"""

import inspect
import os
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from zhero._system.integrations import require_version

require_version("pytest")

import pytest

from zhero._api.tasks.loader import load
from zhero.testing import TestNode, redirect_nodes_to

Enqueued = Callable[..., list[dict[str, Any]]]
"""The type of the `zhero_enqueued` fixture: a function that returns the arguments of each enqueued job.

Its optional argument selects one task, and is a zhero task, a Django task, a task name, or a function that was
passed to FastAPI's `add_task`.
"""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the `zhero_tasks` configuration option."""
    parser.addini(
        "zhero_tasks",
        "modules, files or folders that contain the tasks for the `zhero_node` fixture",
        type="linelist",
        default=[],
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the `zhero_tasks` marker."""
    config.addinivalue_line("markers", "zhero_tasks(tasks): the list of tasks that the node of this test can run")


def _tasks(request: pytest.FixtureRequest) -> list[Any]:
    """Return the tasks from the test's `zhero_tasks` marker, or else from the configuration."""
    marker = request.node.get_closest_marker("zhero_tasks")
    if marker is not None:
        # The marker takes a list, because pytest treats a marker called with a single function as a decorator.
        return [task for tasks in marker.args for task in tasks]
    return [task for source in request.config.getini("zhero_tasks") for task in load([_module_or_path(source)])]


def _module_or_path(source: str) -> Any:
    return source if os.sep in source or source.endswith(".py") or os.path.isdir(source) else import_module(source)


@contextmanager
def _run_test_node(
    request: pytest.FixtureRequest, workers: int | None = None, *, inline: bool = False
) -> Generator[TestNode]:
    node = TestNode(_tasks(request), workers=workers, inline=inline)
    # Django's `TestCase` runs an async test on a loop in another thread, and its queries in this one.
    if inspect.iscoroutinefunction(request.function) and not hasattr(request.instance, "databases"):
        node._start_for_async_test()  # pyright: ignore[reportPrivateUsage]
    else:
        node.start()
    try:
        with redirect_nodes_to(node):
            yield node
    finally:
        node.stop(0)


@pytest.fixture
def zhero_node(request: pytest.FixtureRequest) -> Iterator[TestNode]:
    """Provide a running `zhero.testing.TestNode`, whose clock the test can move with `advance`."""
    with _run_test_node(request) as node:
        yield node


@pytest.fixture
def zhero_inline(request: pytest.FixtureRequest) -> Iterator[TestNode]:
    """Provide a `TestNode` on which an enqueue call returns only after the job has run.

    The call also waits for any jobs that the job itself enqueues. Delayed jobs do not run before they are due.
    """
    with _run_test_node(request, inline=True) as node:
        yield node


@pytest.fixture
def zhero_enqueued(request: pytest.FixtureRequest) -> Iterator[Enqueued]:
    """Provide a function that lists the arguments of the enqueued jobs. No job runs during the test.

    Pass a task or its name to the function to list only the jobs of that task.
    """
    with _run_test_node(request, 0) as node:
        yield node.enqueued
