"""The tasks that zhero defines for its own use. Lists of an application's tasks leave them out."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from ..core.rules.search import is_bookkeeping
from ..core.schema.exports import RESTORE_TASK
from ..core.schema.schedules import SCHEDULE_TASK
from ..core.schema.workflows import WORKFLOW_TASK
from .outboxes import TASK_PREFIX

_WRAPPERS = frozenset(("runAction", "zhero.function", "zhero.coroutine"))
"""The built-in tasks that call a function of the application."""
_LABELS = {WORKFLOW_TASK: "(workflow)", SCHEDULE_TASK: "(schedule)"}


def task_label(name: str) -> str:
    """Return the name of a task, or what its jobs represent if they run no code of the application."""
    return _LABELS.get(name, name)


def is_internal_task(name: str) -> bool:
    """Return whether zhero, and not the application, has defined the task."""
    return name in _WRAPPERS or name == RESTORE_TASK or is_bookkeeping(name) or name.startswith(TASK_PREFIX)


def has_history(name: str) -> bool:
    """Return whether the history records a task's jobs. It leaves out those that the application has not enqueued."""
    return name in _WRAPPERS or name == WORKFLOW_TASK or not is_internal_task(name)


def fold_internal_tasks(counters: Mapping[str, Mapping[str, int]]) -> dict[str, Mapping[str, int]]:
    """Sort the job counters of tasks by name. The internal tasks are summed in a last entry, so that totals add up."""
    folded = {task: counters[task] for task in sorted(counters) if not is_internal_task(task)}
    internal = Counter[str]()
    for task in counters.keys() - folded.keys():
        internal.update(counters[task])
    return folded | {"(internal)": internal} if internal.total() else folded
