"""Replacement of a task on a running node when the task's function is defined again.

A function is defined again when a notebook cell is run again or a module is reloaded. The node then uses the new code
for the next job. In all other cases, defining a task has no effect on any node.
"""

import inspect
from collections.abc import Callable, Iterable
from types import FunctionType
from typing import Any, Protocol, runtime_checkable

from zhero._system.diagnostics.logger import LOG

from .running_nodes import running_nodes
from .task import Task


@runtime_checkable
class HasTasks(Protocol):
    """The interface for listing and replacing the tasks of a node. `Node` implements it."""

    @property
    def tasks(self) -> dict[str, Task]: ...

    def set_tasks(self, tasks: Iterable[Any]) -> None: ...


def replace_redefined_task(new: Task, function: Callable[..., Any]) -> None:
    """Replace the old version of a task with `new` on every node that is running in this process.

    A node's task is replaced only if it has the same name and was made from an earlier definition of `function`.
    """
    for node in list(running_nodes):
        tasks = node.tasks if isinstance(node, HasTasks) else {}
        old = tasks.get(new.name)
        if old is not None and _is_redefinition(function, getattr(old, "__wrapped__", None)):
            node.set_tasks([new if existing is old else existing for existing in tasks.values()])  # type: ignore[attr-defined]
            LOG.info("task redefined task=%s: its next job runs the new code", new.name)


def _is_redefinition(new: object, old: object) -> bool:
    new, old = (inspect.unwrap(function) if callable(function) else function for function in (new, old))
    if new is old or not (isinstance(new, FunctionType) and isinstance(old, FunctionType)):
        return False
    # A nested function is created on every call of the outer one, so a second one is not a redefinition.
    has_same_name = new.__globals__ is old.__globals__ and new.__qualname__ == old.__qualname__
    return has_same_name and "<locals>" not in new.__qualname__
