"""A reusable asyncio task that looks to each job like a new one.

Libraries attach state to `asyncio.current_task()`, such as scoped sessions, transactions and timeouts. That state must
end with the job, but a new task per job would cost more than all the other work for a short job. So a worker keeps its
task only if the job has left nothing on it: no strong or weak reference, callback, attribute or name. Otherwise the
task ends with the job, and a new task takes over the slot.

Code that stores `id(asyncio.current_task())` cannot be detected and may see the id again, as with any freed object.

The check costs 0.1 us per job; a new task costs 13 us.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from sys import getrefcount
from typing import Any, Self
from weakref import getweakrefcount

from ...core.schema.ids import format_job_id
from .context import RUNNING


class WorkerTask(asyncio.Task[None]):
    """An asyncio task that detects whether a job has attached anything to it."""

    __slots__ = ("_has_name", "_is_modified", "_references", "_weak_references")

    def record_baseline(self) -> None:
        """Record how many references to this asyncio task normally exist.

        A higher count later shows that a job has kept a reference. The recorded count includes the one reference that
        the executor adds for each running job.
        """
        self._has_name = self._is_modified = False
        self._weak_references = getweakrefcount(self)
        self._references = getrefcount(self) + 1

    def is_untouched(self) -> bool:
        """Return whether the last job left nothing attached to this asyncio task, so the next job can reuse it."""
        return (
            getrefcount(self) == self._references
            and getweakrefcount(self) == self._weak_references
            and not self._is_modified
        )

    def add_done_callback(self, function: Callable[[Self], object], /, *, context: Context | None = None) -> None:
        """Add a callback that runs when this asyncio task ends.

        The task is then not reused for another job, so the callback runs when the current job ends.
        """
        self._is_modified = True
        super().add_done_callback(function, context=context)

    def set_name(self, value: object, /) -> None:
        """Set the name of this asyncio task. The task is then not reused, so the next job does not inherit the name."""
        self._is_modified = self._has_name = True
        super().set_name(value)

    def get_name(self) -> str:
        """Return the name of this asyncio task, which appears as `taskName` in log records.

        While a job runs, the default name consists of the job's task name and the job id.
        """
        running: Any = RUNNING.get(None)
        if running is None or running.worker is not self or self._has_name:
            return super().get_name()
        return f"{running.run.header.task} {format_job_id(running.run.job)}"

    def __setattr__(self, name: str, value: object) -> None:
        if name not in WorkerTask.__slots__:
            self._is_modified = True
        super().__setattr__(name, value)
