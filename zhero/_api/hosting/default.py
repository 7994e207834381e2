"""The producer that `enqueue_sync` uses if no node runs in this process, and the function `zhero.enqueue_sync`."""

import functools
import os
import weakref
from collections.abc import Mapping
from typing import Any, Unpack, cast

from zhero._runtime.channel import channel_of, require_no_event_loop
from zhero._runtime.client.search import ZHERO_RUN
from zhero._runtime.settings.process_kind import fixture_hint, is_test
from zhero._runtime.settings.resolve import resolve
from zhero._system.errors import NotBound

from ..client.producer import Producer
from ..hub import Hub
from ..node.node import Node
from ..tasks import running_nodes
from ..tasks.job import Job
from ..tasks.job_options import JobKeywords
from ..tasks.task import Task
from ..tasks.template import template_for

_producers: weakref.WeakKeyDictionary[Node, Producer] = weakref.WeakKeyDictionary()


def enqueue_sync(task: str | Task, params: Mapping[str, Any] | None = None, **options: Unpack[JobKeywords]) -> Job[Any]:
    """Enqueue a job from any process, and block until it is accepted. This is `Task.enqueue_sync` for a task's name.

    Example:
        ```python
        job = zhero.enqueue_sync("send_email", {"to": "ann@example.com"}, run_in=timedelta(minutes=1))
        ```

    Args:
        task: A task or its name.
        params: The job's keyword arguments.
        **options: Job options, as for `Task.options`.

    Returns:
        A handle to the job.

    Raises:
        ZheroError: One of the errors that `Task.enqueue_sync` lists.
    """
    require_no_event_loop("enqueue_sync()", running_nodes.THREAD_HINT)
    template = template_for(task, None)
    hub = template.hub or running_nodes.any_hub(template.task, task if isinstance(task, Task) else None)
    return cast("Hub", hub).enqueue_sync(task, params, **options)


def get_hub() -> Hub:
    """Return the object through which this process reaches the cluster, in the way that `enqueue_sync` does.

    This is the node of this process. In a child process, or in a process without a node, it is an object with the same
    calls, such as `status_sync` and `cancel_sync`. It needs no opening or closing.

    Raises:
        NotBound: This process has several nodes.
    """
    return cast("Hub", running_nodes.any_hub("(any)", None))


def producer_of(node: Node, start_hint: str = ZHERO_RUN) -> Producer:
    """Return the producer that has the settings and the middleware of a node that is not running in this process."""
    producer = _producers.get(node)
    if producer is None:
        middleware = node._enqueue_middleware  # pyright: ignore[reportPrivateUsage]
        producer = _producers.setdefault(node, Producer(node.settings, middleware, start_hint))
        channel_of(producer).tasks.update(node.tasks)
    return producer


def _default_producer(name: str, task: Task | None) -> Producer:
    """Return the producer for a task, which is given by its name and, if this process has it, its definition."""
    variables = running_nodes.setting_variables()
    node = _configured_node(name, variables)
    producer = _project_producer(_working_directory(), tuple(variables.items())) if node is None else producer_of(node)
    if task is not None:
        channel_of(producer).tasks[name] = task
    return producer


@functools.lru_cache(maxsize=1)
def _project_producer(cwd: str, variables: tuple[tuple[str, str], ...]) -> Producer:
    """Return a producer with the settings of the project. The arguments are what these settings depend on."""
    return Producer(resolve())


def _working_directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:  # `resolve` explains the problem
        return ""


def _configured_node(task: str, variables: dict[str, str]) -> Node | None:
    """Return the node whose settings apply although it is not running, or None if the program has created no node.

    A script that imports the application often creates the application's node, whose arguments name the cluster. A
    node does not count if the program has changed the settings in its environment since.

    Raises:
        NotBound: The nodes that could run the task belong to different clusters.
    """
    nodes = [node for node in running_nodes.created_nodes(variables) if isinstance(node, Node)]
    unstopped = [node for node in nodes if node.state != "closed"]
    if not unstopped:  # In a test run, a stopped node belongs to an earlier test.
        return None if is_test() or not nodes else nodes[-1]
    nodes = [node for node in unstopped if task in node.tasks] or unstopped
    clusters = sorted({node.settings.cluster for node in nodes})
    if len(clusters) > 1:
        raise NotBound(
            f"task {task}: this process has nodes of several clusters ({', '.join(clusters)}), and none is running; "
            f"use a client of one cluster: task.on(client).enqueue_sync(...){fixture_hint()}"
        )
    return nodes[-1]


running_nodes.set_fallback(_default_producer)
