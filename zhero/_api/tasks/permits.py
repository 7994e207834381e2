"""The implementation of `Limit.take`, with which code outside a job can share a rate or concurrency limit with jobs.

`Limit.take` enqueues a *permit request*, which is a job that is subject to the limit, and waits until it has finished.
The limit therefore counts these calls and real jobs together. The owner finishes a permit request as soon as
the limit allows, without a worker.
"""

import time
import weakref
from collections.abc import Container, Generator, Iterable
from contextlib import contextmanager, suppress
from functools import partial

from zhero._model.schema.constraints import HOLDS_PERMIT
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import PRIORITY_MAX
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import CancelJob, Enqueue
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._runtime.channel import Channel, HasChannel, channel_of
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.settings.process_kind import fixture_hint
from zhero._system.errors import NotBound, NotRunning

from .decorator import task
from .job import Job
from .limits import Limit
from .task import Task


class NodePermitSource:
    """The implementation of `Limit.take` for one limit and one node. `tasks` names its tasks that have the limit."""

    def __init__(self, node: HasChannel[Channel], limit: str, tasks: Container[str]) -> None:
        self._node = weakref.ref(node)  # a limit lasts as long as its module, and must not keep the node alive
        self._limit = limit
        self._tasks = tasks

    def _channel(self) -> Channel:
        node = self._node()
        if node is None:
            raise NotBound(
                f"limit {self._limit!r} is unusable: the node that had a task with this limit no longer exists"
                f"{fixture_hint()}"
            )
        return channel_of(node)

    @contextmanager
    def _request_permits(self, count: int) -> Generator[list[Job[None]]]:
        """Enqueue permit requests, and cancel them if the caller stops waiting."""
        channel, running = self._channel(), RUNNING.get(None)
        # Jobs that hold all permits of a concurrency limit would otherwise wait for themselves.
        carried = (HOLDS_PERMIT,) if running is not None and running.run.header.task in self._tasks else ()
        name = f"{TAKE_TASK_PREFIX}{self._limit}"
        requests = {
            job: channel.ask_soon(Enqueue(name, [(job, NO_PARAMS)], carried=carried)) for job in channel.take_ids(count)
        }
        try:
            yield [Job(channel, name, job, pending=accepted) for job, accepted in requests.items()]
        except BaseException:
            for job, accepted in requests.items():  # The cancellation must not overtake the request.
                accepted.add_done_callback(partial(_withdraw, channel, job))
            raise

    async def take(self, cost: int) -> None:
        with self._request_permits(cost) as jobs:
            for job in jobs:
                await job.result()

    def take_sync(self, cost: int, timeout: float | None) -> None:
        deadline_s = None if timeout is None else time.monotonic() + timeout
        with self._request_permits(cost) as jobs:
            for job in jobs:
                job.result_sync(None if deadline_s is None else max(0, deadline_s - time.monotonic()))


def _withdraw(channel: Channel, request: JobId, _accepted: object) -> None:
    with suppress(NotRunning):
        channel.ask_soon(CancelJob(request))


def permit_tasks_for(tasks: Iterable[Task]) -> dict[str, Task]:
    """Return the internal tasks whose jobs are the permit requests, by task name.

    There is one internal task for each named cluster-wide limit that any of `tasks` uses.
    """
    limits = [limit for owner in tasks for limit in owner.limits if limit.per == "cluster"]
    return {f"{TAKE_TASK_PREFIX}{limit.name}": _permit_task(limit) for limit in limits}


def _permit_task(limit: Limit) -> Task:
    async def begin() -> None:
        """Do nothing. Each job of this task counts one call of Limit.take() against the limit."""
        # The owner finishes these jobs itself, so no worker calls this function.

    return task(name=f"{TAKE_TASK_PREFIX}{limit.name}", limits=[limit], announce=False, priority=PRIORITY_MAX)(begin)


def bind_limits(node: HasChannel[Channel], tasks: Iterable[Task]) -> None:
    """Connect each named limit of `tasks` to `node`, so that `Limit.take` sends its requests to that node."""
    users: dict[str, set[str]] = {}
    for owner in tasks:
        for limit in owner.limits:
            users.setdefault(limit.name, set()).add(owner.name)
            limit._permits = NodePermitSource(node, limit.name, users[limit.name])  # pyright: ignore[reportPrivateUsage]
