"""Validation of the job arguments that a client sends to this node, before the jobs are queued.

A client may have only the name of a task and not its function. Such a client cannot check the arguments, so the node
checks them. The node also converts command-line arguments to the types in the function's annotations.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

from zhero._model.codec.values import decode, encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ChangeSchedule, Enqueue, PauseJobs
from zhero._runtime.driver.driver_setup import CallWithParams
from zhero._system.errors import ParamsInvalid

from .task import Task
from .template import definition_of


def validate_client_call(call: CallWithParams, tasks: Mapping[str, Task]) -> CallWithParams:
    """Check the task arguments in a client's request against the task's function.

    Return the request, with its command-line arguments converted from text to their annotated types. If this node does
    not have the task, the arguments are returned unchecked.

    Raises:
        ParamsInvalid: The arguments do not match the task.
    """
    if isinstance(call, ChangeSchedule):
        _check_schedule(call, tasks)
        return call
    task = tasks.get(call.task)
    for step in call.steps if isinstance(call, Enqueue) else ():
        step_task = tasks.get(step.task)
        if step_task is not None:
            params = _decode_params(step.params)
            definition_of(step_task).dump(params, is_partial=True, is_sent=False)
            definition_of(step_task).bind_and_check(
                (), {**params, **{dependency.name: None for dependency in step.step.inputs}}
            )
    return _validate_pause(call, task) if isinstance(call, PauseJobs) else _validate_jobs(call, task)


def _check_schedule(call: ChangeSchedule, tasks: Mapping[str, Task]) -> None:
    """Raise `ParamsInvalid` if a client tries to store a schedule with sensitive or invalid arguments."""
    # The node must check this, because a client that has only the task's name does not have its `sensitive` option.
    params = _decode_params(call.request)
    match params:
        case {"order": {"task": str(name), "params": dict()}} if name in tasks:
            definition_of(tasks[name]).refuse_sensitive(params["order"]["params"], "a schedule")
            if call.required_task:  # A client with the task has checked them against its own code, which can be newer.
                definition_of(tasks[name]).dump(params["order"]["params"], is_sent=False)
        case _:
            pass


def _validate_pause(call: PauseJobs, task: Task | None) -> PauseJobs:
    where = _decode_params(call.where)
    if task is None:
        return call
    # A deploy may have marked an argument as sensitive after the jobs were paused.
    selection = definition_of(task).select(where, "" if call.is_lifted else "a pause", call.typed)
    if selection.problem and not call.is_lifted:
        raise ParamsInvalid(selection.problem)
    return replace(call, where=selection.where, typed=None, defaults=selection.defaults)


def _validate_jobs(call: Enqueue, task: Task | None) -> Enqueue:
    if task is not None and call.unique is not None and not call.definition:
        call = replace(call, unique=definition_of(task).complete_rule(call.unique, call.is_extra))
    jobs: list[tuple[JobId, bytes]] = []
    for job, encoded in call.jobs:
        params = _decode_params(encoded)
        if task is not None and call.typed is not None:
            definition = definition_of(task)
            params = definition.signature.read_typed(call.task, params, call.typed, definition.sensitive)
            encoded = encode(definition.dump(params), "params")
        elif task is not None:
            definition_of(task).dump(params, is_sent=False)
        jobs.append((job, encoded))
    return call if call.typed is None else replace(call, jobs=jobs, typed=None)


def _decode_params(encoded: bytes) -> dict[str, Any]:
    params = decode(encoded)
    if not isinstance(params, dict):
        raise ParamsInvalid("the arguments of a job must be a mapping of names to values")
    return cast("dict[str, Any]", params)
