"""Separation of a workflow step's options from its task's arguments, which share the keywords of `Flow.add`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

from ..core.schema.definitions import parse_definition
from ..diagnostics.logger import LOG
from ..errors import ParamsInvalid
from .task import Task
from .template import definition_of


def take_step_options(
    task: object, args: Sequence[Any], kwargs: dict[str, Any], names: Sequence[str]
) -> dict[str, Any]:
    """Remove the options of a step from `kwargs`, and return them.

    A keyword that names a parameter of the task's function stays in `kwargs`, unless `args` already has a value for it.
    """
    options = {name: kwargs.pop(name) for name in names if name in kwargs}
    if not options or not isinstance(task, Task):
        return options  # The cluster checks a task that is given by name.
    definition = parse_definition(task.__zhero__.code)
    declared = {name: options[name] for name in options if name in (*definition.required, *definition.optional)}
    for name in _unbound(task, args, kwargs, declared):
        kwargs[name] = options.pop(name)
        _warn_once(task.name, name, "is passed to the task, and is not an option of the step")
    for name in options if definition.takes_any else ():
        if name not in declared:
            _warn_once(task.name, name, "is an option of the step, and is not passed to the task")
    return options


def may_take(task: Task | str, name: str) -> bool:
    """Return whether a task may have a parameter `name`. Only the cluster can check a task that is given by name."""
    if isinstance(task, str) or not (text := task.__zhero__.code):
        return True
    definition = parse_definition(text)
    return definition.takes_any or name in (*definition.required, *definition.optional)


def _unbound(task: Task, args: Sequence[Any], kwargs: dict[str, Any], declared: dict[str, Any]) -> list[str]:
    """Return the parameters in `declared` that have no value in `args`."""
    for names in ([*declared], *[[name] for name in declared], []):
        try:
            definition_of(task).bind(args, {**kwargs, **{name: declared[name] for name in names}})
        except ParamsInvalid:
            continue
        return names
    return []  # The call is invalid in any case, and the caller reports why.


@lru_cache(maxsize=1_000)
def _warn_once(task: str, name: str, meaning: str) -> None:
    LOG.warning("! ambiguous workflow argument task=%s: %s %s. Use flow.add_step to be explicit", task, name, meaning)
