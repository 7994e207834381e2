"""The tasks that zhero defines for its own use. Lists of an application's tasks leave them out."""

from __future__ import annotations

from ..core.schema.exports import RESTORE_TASK
from ..core.schema.search import is_bookkeeping

_WRAPPERS = frozenset(("runAction", "zhero.function", "zhero.coroutine"))
"""The built-in tasks that call a function of the application."""


def is_internal_task(name: str) -> bool:
    """Return whether zhero, and not the application, has defined the task."""
    return name in _WRAPPERS or name == RESTORE_TASK or is_bookkeeping(name)
