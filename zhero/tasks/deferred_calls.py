"""Prepare the call of a task or a workflow whose job is enqueued when a database transaction commits."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ..core.schema.ids import format_job_id
from ..errors import ParamsInvalid, TaskInvalid
from .enqueue import Prepared, prepare
from .flow import Flow
from .running_nodes import any_hub
from .task import Task
from .template import HubBase, definition_of


def prepare_call(caller: str, task: object, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[HubBase, Prepared]:
    """Return the node or producer that enqueues the job, and the job. `caller` names the function in errors.

    Raises:
        TaskInvalid: `task` is neither a task nor a workflow.
        ParamsInvalid: The arguments do not match the task, cannot be encoded or are too large.
    """
    if isinstance(task, Flow):
        if args or kwargs:
            raise ParamsInvalid(f"{task!r} takes no arguments: pass them to flow.add")
        hub = task._any_hub()
        return hub, task._prepare(hub)
    if not isinstance(task, Task):
        raise TaskInvalid(f"{caller} needs a task, not {task!r}: decorate the function with @zhero.task")
    hub = task.__zhero__.hub or any_hub(task.name, task)
    return hub, prepare(hub, task.__zhero__, [definition_of(task).bind(tuple(args), dict(kwargs))])


def reserve_id(hub: HubBase, prepared: Prepared) -> str:
    """Choose the id of a prepared job now, unless it has a custom id, and return it."""
    if (key := prepared.template.options.key) is not None:
        return key
    prepared.job = prepared.job or next(hub._channel.ids)
    return format_job_id(prepared.job)
