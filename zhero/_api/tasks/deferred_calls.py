"""Prepare the call of a task or a workflow whose job is enqueued when a database transaction commits."""

# pyright: reportPrivateUsage=false

from collections.abc import Mapping, Sequence
from typing import Any

from zhero._model.schema.ids import format_job_id
from zhero._runtime.executor.lost_context import note_unrecorded
from zhero._system.errors import ParamsInvalid, TaskInvalid

from .enqueue import Prepared, prepare
from .flow import Flow
from .running_nodes import any_hub
from .task import Task
from .template import HubBase, definition_of
from .transactions import AFTER_COMMIT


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
        prepared = task._prepare(hub)
    elif isinstance(task, Task):
        hub = task.__zhero__.hub or any_hub(task.name, task)
        prepared = prepare(hub, task.__zhero__, [definition_of(task).bind(tuple(args), dict(kwargs))])
    else:
        raise TaskInvalid(f"{caller} needs a task, not {task!r}: decorate the function with @zhero.task")
    if prepared.template.options.enqueue_on_commit is False:
        raise ParamsInvalid(f"{caller} always follows the commit: remove the option `enqueue_on_commit=False`")
    if prepared.template.options.key is None:
        note_unrecorded(AFTER_COMMIT)
    return hub, prepared


def reserve_id(hub: HubBase, prepared: Prepared) -> str:
    """Choose the id of a prepared job now, unless it has a custom id, and return it."""
    if (key := prepared.template.options.key) is not None:
        return key
    prepared.ids = prepared.ids or hub._channel.take_ids(1)
    return format_job_id(prepared.ids[0])
