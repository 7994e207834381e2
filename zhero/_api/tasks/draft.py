"""Job drafts: jobs that are described by a dict first, and then enqueued, run inline or cancelled."""

import asyncio
import functools
import inspect
from collections.abc import Mapping
from typing import Any, cast

from zhero._model.codec.values import decode
from zhero._model.schema.requests import Refusal, Refused
from zhero._model.views.refusals import error_from_refusal
from zhero._runtime.channel import Channel, blocking, channel_of
from zhero._runtime.executor.django_connections import with_connections
from zhero._system.errors import JobNotFound, ParamsInvalid

from . import options
from .enqueue import prepare
from .job import Job
from .job_options import JOB_OPTION_NAMES
from .template import HubBase, definition_of, template_by_name
from .transactions import submit_or_defer

_DRAFT_FIELDS = ("name", "params", *JOB_OPTION_NAMES)
_MAPPING = (dict, Mapping)  # `dict` comes first because checking it is much faster


# Cached, because a program passes the same few sets of field names many times.
@functools.lru_cache(maxsize=128)
def _normalize_names(*fields: str) -> tuple[str, ...]:
    return tuple(options.normalize_names(dict.fromkeys(fields), _DRAFT_FIELDS, "job field"))


class Draft:
    """A job described by a dict, which can be enqueued, run inline or cancelled. `Node.task` creates a draft.

    The fields are validated and the arguments are copied when the draft is created. Enqueueing a draft twice creates
    two jobs, unless it has an `id`.

    Example:
        ```python
        draft = node.task({"name": "send_email", "params": {"to": "ann"}, "run_in": 60})
        job = await draft.enqueue()
        ```

    Args:
        hub: The node or client that enqueues the job.
        fields: The task's `name` and, optionally, `params` and any option of `Task.options`. The aliases `runAt`,
            `runIn` and `toAnnounce` are also accepted.

    Raises:
        TaskNotFound: No task has the name that is given in `fields`.
        ParamsInvalid: A field is unknown or invalid, the name is missing, or the arguments do not match the task.
    """

    __slots__ = ("_definition", "_hub", "_job", "_prepared")

    def __init__(self, hub: HubBase, fields: Mapping[str, object]) -> None:
        if not isinstance(cast("object", fields), _MAPPING):
            hint = "; to turn a function into a task, decorate it with @zhero.task" if callable(fields) else ""
            type_name = type(fields).__name__
            raise ParamsInvalid(f"expected a dict with the job's `name` and `params`, not {type_name}{hint}")
        given = cast("Mapping[str, Any]", fields)
        try:
            job_fields = dict(zip(_normalize_names(*given), given.values(), strict=True))
        except ValueError as error:
            raise ParamsInvalid(str(error)) from None
        name, params = job_fields.pop("name", None), job_fields.pop("params", None)
        if not isinstance(name, str) or not name:
            raise ParamsInvalid(f"a job needs the name of its task as a string, but got name={name!r}")
        task = hub._find_task(name)  # pyright: ignore[reportPrivateUsage]
        if task is None:
            raise error_from_refusal(Refused(Refusal.UNKNOWN_TASK, name), tasks=hub._task_names())  # pyright: ignore[reportPrivateUsage]
        self._hub = hub
        self._definition = definition_of(task)
        self._prepared = prepare(
            hub, template_by_name(task).with_options(job_fields), [{} if params is None else params]
        )
        self._job: Job[Any] | None = None

    def __repr__(self) -> str:
        return f"<Draft of {self._definition.name}, {self._job if self._job is not None else 'not enqueued'}>"

    async def enqueue(self) -> Job[Any]:
        """Enqueue the job and wait until the cluster has accepted it.

        Returns:
            A handle to the job.

        Raises:
            NotAccepted: The job was stored but not replicated within `accept_timeout`. It may still run.
            ZheroError: The job was refused with another error that `Task.enqueue` lists.
        """
        (self._job,) = await submit_or_defer(self._hub, self._prepared)
        return self._job

    async def run(self) -> Any:
        """Run the task immediately in this process, without a queue.

        The task runs only in this process even if it is a broadcast task. The draft's start time is ignored.

        Returns:
            The task's return value. An exception raised by the task propagates to the caller.
        """
        params = decode(self._prepared.params[0])
        call = functools.partial(self._definition.call, api=self._hub)
        if self._definition.is_async or self._definition.mode == "async":
            result = call(params)
        else:
            result = await asyncio.to_thread(with_connections(call), params)
        return await result if inspect.isawaitable(result) else result

    async def cancel(self) -> bool:
        """Cancel the job that this draft enqueued last.

        Returns:
            True if the job will not start again, and False if it has finished. See `Job.cancel`.

        Raises:
            JobNotFound: The draft has not been enqueued, or the job's result has expired.
        """
        if self._job is None:
            raise JobNotFound(
                f"this job of task {self._definition.name} has not been enqueued, so it cannot be cancelled"
            )
        return await self._job.cancel()

    enqueue_sync = blocking(enqueue, needs_loop=False)
    cancel_sync = blocking(cancel)

    @property
    def _channel(self) -> Channel:
        return channel_of(self._hub)
