"""The tasks that zhero defines for its own use. Lists of an application's tasks leave them out."""

from collections import Counter
from collections.abc import Mapping

from ..schema.stored_as_jobs import (
    kind_of,
    stores_records,
)
from .outboxes import TASK_PREFIX

_WRAPPERS = frozenset(("runAction", "zhero.function", "zhero.coroutine"))
"""The built-in tasks that call a function of the application."""


def task_label(name: str) -> str:
    """Return the name of a task, or what its jobs represent if they run no code of the application."""
    return kind_of(name).label or name


def is_internal_task(name: str) -> bool:
    """Return whether zhero, and not the application, has defined the task."""
    return name in _WRAPPERS or stores_records(name) or name.startswith(TASK_PREFIX)


def has_history(name: str) -> bool:
    """Return whether the history records a task's jobs. It leaves out those that the application has not enqueued."""
    return kind_of(name).has_history and not name.startswith(TASK_PREFIX)


def fold_internal_tasks(counters: Mapping[str, Mapping[str, int]]) -> dict[str, Mapping[str, int]]:
    """Sort the job counters of tasks by name. The internal tasks are summed in a last entry, so that totals add up."""
    folded = {task: counters[task] for task in sorted(counters) if not is_internal_task(task)}
    internal = Counter[str]()
    for task in counters.keys() - folded.keys():
        internal.update(counters[task])
    return folded | {"(internal)": internal} if internal.total() else folded
