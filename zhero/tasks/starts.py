"""The implementation of `Limit.take`, with which code outside a job can share a rate or concurrency limit with jobs.

`Limit.take` enqueues a job that does nothing but is subject to the limit, and waits until that job has run. The limit
therefore counts these calls and real jobs together.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Iterable
from typing import Any

from ..core.limits import PRIORITY_MAX
from ..errors import NotBound
from .decorator import task
from .job import Channel, enqueue_all, enqueue_soon
from .limits import TAKE_TASK_PREFIX, Limit
from .task import Task


class NodePermitSource:
    """The implementation of `Limit.take` for one limit and one node.

    It waits for the limit by enqueueing jobs that do nothing but are subject to the limit.
    """

    def __init__(self, node: Channel, limit: str) -> None:
        self._node = weakref.ref(node)  # a limit lasts as long as its module, and must not keep the node alive
        self._limit = limit

    def _channel(self) -> Channel:
        node = self._node()
        if node is None:
            raise NotBound(
                f"limit {self._limit!r} is unusable: the node that had a task with this limit no longer exists"
            )
        return node

    async def take(self, cost: int) -> None:
        """Enqueue `cost` empty jobs that are subject to the limit, and wait until they have run."""
        no_params: dict[str, Any] = {}
        for job in await enqueue_all(self._channel(), f"{TAKE_TASK_PREFIX}{self._limit}", [no_params] * cost):
            await job.result()

    def take_sync(self, cost: int, timeout: float | None) -> None:
        """Enqueue `cost` empty jobs that are subject to the limit, and block the calling thread until they have run."""
        deadline_s = None if timeout is None else time.monotonic() + timeout
        for job in [enqueue_soon(self._channel(), f"{TAKE_TASK_PREFIX}{self._limit}", {}) for _ in range(cost)]:
            job.result_sync(None if deadline_s is None else max(0, deadline_s - time.monotonic()))


def permit_tasks_for(tasks: Iterable[Task]) -> dict[str, Task]:
    """Return the internal tasks whose empty jobs `Limit.take` enqueues, by task name.

    There is one internal task for each named limit that any of `tasks` uses.
    """
    return {f"{TAKE_TASK_PREFIX}{limit.name}": _start_of(limit) for owner in tasks for limit in owner.limits}


def _start_of(limit: Limit) -> Task:
    async def begin() -> None:
        """Do nothing. Each job of this task counts one call of Limit.take() against the limit."""

    return task(name=f"{TAKE_TASK_PREFIX}{limit.name}", limits=[limit], announce=False, priority=PRIORITY_MAX)(begin)


def bind_limits(node: Channel, tasks: Iterable[Task]) -> None:
    """Connect each named limit of `tasks` to `node`, so that `Limit.take` sends its requests to that node."""
    for owner in tasks:
        for limit in owner.limits:
            limit.starts = NodePermitSource(node, limit.name)
