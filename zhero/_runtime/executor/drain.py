"""How much time a job gets on a node that is stopping, and whether that is enough to start it."""

import time
from collections.abc import Mapping

from zhero._model.schema.definitions import name_among
from zhero._model.schema.values import Run

from .handlers import Handler

RUN_TIME_MARGIN = 1.5
"""During a shutdown, a job starts only if the time that it gets is at least this multiple of its mean run time."""


def time_before_interrupt_s(remaining_s: float, grace_s: float) -> float:
    """Return how long a job may run if it must have stopped within `remaining_s`, which includes its grace period."""
    # A short drain is shared equally, so that a long grace period does not interrupt jobs that could finish.
    return remaining_s - min(grace_s, remaining_s / 2)


class Drain:
    """The drain of a node whose jobs can wait for another node or for the next start. It begins when it is created.

    Args:
        handlers: The handler for each task name.
        run_times: A live view of `Runner.run_times`.
    """

    def __init__(
        self, duration_s: float, handlers: Mapping[str, Handler], run_times: Mapping[str, list[float]]
    ) -> None:
        self._duration_s = duration_s
        self._deadline = time.monotonic() + duration_s
        self._handlers = handlers
        self._run_times = run_times

    @property
    def remaining_s(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def has_time_for(self, run: Run) -> bool:
        """Return whether a job that begins now will probably finish before it is interrupted."""
        name = name_among(self._handlers, run.header.task, run.header.definition)
        total_s, *counts = self._run_times.get(name, [0.0])
        if not any(counts):  # A task that has not run here yet starts only in the first half of the drain.
            return self.remaining_s >= self._duration_s / 2
        handler = self._handlers.get(name)
        grace_s = handler.child.grace_ms / 1000 if handler is not None and handler.mode == "process" else 0.0
        return RUN_TIME_MARGIN * total_s / sum(counts) <= time_before_interrupt_s(self.remaining_s, grace_s)
