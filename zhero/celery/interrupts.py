"""Keep Celery from handling the errors that a task raises while zhero interrupts it.

A `finally` block or a bare `except` can replace `Interrupted` with another exception, or send a retry. If Celery
handled that, it would report an outcome for a run that zhero counts as unfinished, and the task would run again.
"""

from __future__ import annotations

from typing import Any

from ..errors import Interrupted
from ..runtime.execution.context import Context, current
from .contract import trace


def raise_if_interrupted(job: Context) -> None:
    """Raise `Interrupted` again if the job runs in a child process and has been asked to stop."""
    if job.node is None and job.cancelled:
        raise Interrupted("cancel")  # The node knows the real reason, and decides about the job.


def create_trace_info(state: str, error: BaseException | None = None) -> Any:
    """Replace Celery's class `TraceInfo`, which the tracer calls before it handles any exception of a task."""
    raise_if_interrupted(current())
    return trace.TraceInfo(state, error)
