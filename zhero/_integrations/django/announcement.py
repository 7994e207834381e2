"""Ordering of Django's signals: send `task_enqueued` before `task_started`, even if the job starts at once.

The order matters only when a job runs in the process that enqueued it.
"""

import threading
from typing import Any, Self

from zhero._runtime.settings.process_kind import is_test

from .contract import task_enqueued
from .results import from_timestamp, update

# Without a limit, a signal receiver that waits for the job's result would cause a deadlock.
SIGNAL_TIMEOUT_S = 5.0
"""How long a new job waits for Django's `task_enqueued` signal to be handled before the job starts anyway."""

_pending: dict[str, Announcement] = {}


class Announcement:
    """An object that sends Django's `task_enqueued` signal for one job.

    Use the object as a context manager around the enqueue call.
    """

    def __init__(self, sender: type, result: Any, enqueued_at_s: float) -> None:
        self._sender = sender
        self._result = result
        self._job_id: str = result.id
        self._enqueued_at_s = enqueued_at_s
        self._unsent = threading.Lock()
        self.done = threading.Event()

    def __enter__(self) -> Self:
        _pending[self._job_id] = self
        return self

    def __exit__(self, *_: object) -> None:
        del _pending[self._job_id]
        self.done.set()

    def send(self) -> None:
        """Send Django's `task_enqueued` signal for the job, unless it has already been sent."""
        if self._unsent.acquire(blocking=False):
            try:
                update(self._result, enqueued_at=from_timestamp(self._enqueued_at_s))
                task_enqueued.send(self._sender, task_result=self._result)
            finally:
                self.done.set()


def wait_until_announced(job_id: str) -> None:
    """If this process has just enqueued the job, block until Django's `task_enqueued` signal for it has been sent."""
    announcement = _pending.get(job_id)
    if announcement is not None:
        if is_test():  # with `zhero_inline` the enqueue returns only after the job has finished
            announcement.send()
        announcement.done.wait(SIGNAL_TIMEOUT_S)
