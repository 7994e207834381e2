"""Jobs as the origin made them: an object that is described first, and then enqueued, run or cancelled.

`node.task({"name": "sendEmail", "runAt": 1893456000000, "params": {"to": "ann"}, "toAnnounce": True})`
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, cast

from ..codec.values import decode
from ..core.schema.requests import Refusal, Refused
from ..errors import JobNotFound, ParamsInvalid
from ..views.refusals import error_of
from . import options
from .job import Channel, Job, encode_params, enqueue_encoded
from .task import Task, internals

_DRAFT_FIELDS = ("name", "params", "run_at", "run_in", "announce", "priority", "id")
_MAPPING = (dict, Mapping)  # the first is told apart much sooner


@functools.lru_cache(maxsize=128)
def _respelt(*fields: str) -> tuple[str, ...]:
    """These names in our spelling; a program writes a few lists of them, again and again.

    Raises:
        ValueError: as `options.respelt`.
    """
    return tuple(options.respelt(dict.fromkeys(fields), _DRAFT_FIELDS, "field of a job"))


class Draft:
    """A job as the origin made one: `node.task({"name": ..., "runAt": ..., "params": {...}, "toAnnounce": True})`.

    Everything is checked when it is made, and its params are as they were then. Enqueued twice, it is two jobs with two
    ids (unless it has an `id` of its own, which always is one job).

    Args:
        hub: what takes the job.
        find: the task of a name, or None.
        fields: `name`, and what else is to be said; `runAt` and `run_at` are the same.

    Raises:
        TaskNotFound: no task has that name.
        ParamsInvalid: a field is unknown or wrong, the name is missing, or the params do not fit the task.
    """

    __slots__ = ("_data", "_hub", "_job", "_options", "_task")

    def __init__(self, hub: Channel, find: Callable[[str], Task | None], fields: Mapping[str, object]) -> None:
        if not isinstance(fields, _MAPPING):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            hint = "; to make a task of a function, put @zhero.task above it" if callable(fields) else ""
            what = type(fields).__name__
            raise ParamsInvalid(f"a job is made of a dict with its name and params, not of a {what}{hint}")
        try:
            given: dict[str, Any] = dict(zip(_respelt(*fields), fields.values(), strict=True))
        except ValueError as error:
            raise ParamsInvalid(str(error)) from None
        name, params = given.pop("name", None), given.pop("params", None)
        if not isinstance(name, str) or not name:
            raise ParamsInvalid(f"a job needs the name of its task, as text; name={name!r}")
        task = find(name)
        if task is None:
            raise error_of(Refused(Refusal.UNKNOWN_TASK, name))
        if params is not None and not isinstance(params, _MAPPING):
            raise ParamsInvalid(f"task {name}: its params are a {type(params).__name__}: give a dict")
        values = internals(task).plain_params(cast("Mapping[str, Any]", params or {}))
        self._hub = hub
        self._task = task
        self._options = internals(task).job_options.of_task.given(**given)
        if self._options.run_at_ms is not None:
            self._options.delay_ms(hub.wall_ms())
        try:
            self._data = encode_params(hub, name, values)
        except ParamsInvalid:
            with internals(task).hiding(values):
                raise
        self._job: Job[Any] | None = None

    def __repr__(self) -> str:
        return f"<Draft of {self._task.name}, {self._job if self._job is not None else 'not enqueued'}>"

    async def enqueue(self) -> Job[Any]:
        """Enqueue it; accepted when this returns.

        Raises:
            AlreadyQueued, QueueFull, NotRunning: nothing was enqueued.
            NotAccepted: it is held, but its copies did not exist in time; it may run.
        """
        name = self._task.name
        self._job = await enqueue_encoded(self._hub, name, self._data, self._options)
        return self._job

    async def run(self) -> Any:
        """Run it here and now, whatever its `runAt` and the scope of its task; no queue knows of it.

        Returns:
            What the task returned. What it raises is raised here.
        """
        params = decode(self._data)
        if not internals(self._task).is_async:
            return await asyncio.to_thread(internals(self._task).call, params, self._hub)
        made = internals(self._task).call(params, self._hub)
        return await made if inspect.isawaitable(made) else made

    async def cancel(self) -> bool:
        """Cancel the job that was enqueued last: True if it will not run (any more).

        Raises:
            JobNotFound: it has not been enqueued, or ended longer ago than its result is kept.
        """
        if self._job is None:
            raise JobNotFound(f"this job of {self._task.name} has not been enqueued")
        return await self._job.cancel()
