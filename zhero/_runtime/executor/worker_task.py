"""An asyncio task that is reused for many jobs, but never carries state from one job to the next.

Libraries attach state to `asyncio.current_task()`, such as database sessions, transactions and timeouts. After each
job, the worker checks whether the job has changed the asyncio task or kept a reference to it. If so, the asyncio task
ends, and a new one runs the next job.

Reuse saves time: the check takes 0.1 microseconds, and creating an asyncio task takes 13 microseconds.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from sys import getrefcount
from typing import Any, Self
from weakref import getweakrefcount

from zhero._model.schema.ids import format_job_id

from .context import RUNNING


class WorkerTask(asyncio.Task[None]):
    """An asyncio task that runs many jobs, and detects whether a job has changed it or kept a reference to it."""

    __slots__ = ("_has_name", "_is_modified", "_references", "_weak_references")

    def record_baseline(self) -> None:
        """Record the reference counts with which `is_untouched` compares. Call this before the first job."""
        self._has_name = self._is_modified = False
        self._weak_references = getweakrefcount(self)
        # Add 1 for the reference that the executor holds for each running job.
        self._references = getrefcount(self) + 1

    def is_untouched(self) -> bool:
        """Return whether this asyncio task can be reused for the next job.

        Reuse is safe if no job has kept a reference to the asyncio task, added a callback, or set its name or an
        attribute.
        """
        # Code that stores `id(asyncio.current_task())` cannot be detected. It may see the same id again, as with any
        # freed object.
        return (
            getrefcount(self) == self._references
            and getweakrefcount(self) == self._weak_references
            and not self._is_modified
        )

    def add_done_callback(self, function: Callable[[Self], object], /, *, context: Context | None = None) -> None:
        """Add a callback, which makes this asyncio task end together with the current job."""
        self._is_modified = True
        super().add_done_callback(function, context=context)

    def set_name(self, value: object, /) -> None:
        """Rename this asyncio task. It then ends with the current job, so that later jobs do not inherit the name."""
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
