"""Soft time limits: raise an exception in the task's code when the node asks a child process to stop its job.

The node sends an "interrupt" message with the reason. The child's reader thread records it and signals the main thread,
whose handler raises the exception. The node also sends the signal itself, because a job that holds the GIL, for example
in a regular expression, runs signal handlers but lets no other thread run.

A child runs no further job after an interrupt, so a late interrupt cannot reach another job.
"""

import asyncio
import signal
import threading
import time
from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from zhero._system.concurrency.background import call_on_loop
from zhero._system.errors import Interrupted, InterruptReason
from zhero._system.os.interrupts import JOB_SIGNAL, interrupt_thread

from ..context import INTERRUPT_WITH

_READER_TURN_S = 0.01


class Interrupter:
    """The component of a child process that raises `Interrupted` in the main thread, at most once."""

    def __init__(self) -> None:
        self._main_thread = threading.get_ident()
        self._reason: InterruptReason | None = None
        self._has_raised = False
        self._is_allowed = False
        self._coroutine_task: asyncio.Task[Any] | None = None

    def request(self, reason: InterruptReason) -> None:
        """Interrupt the current job. Call this from the reader thread."""
        self._reason = reason
        interrupt_thread(self._main_thread, JOB_SIGNAL)
        if (task := self._coroutine_task) is not None:  # On Windows, a signal does not wake every event loop.
            call_on_loop(task.get_loop(), lambda: None)

    @contextmanager
    def allowed(self) -> Generator[None]:
        """Let an interrupt raise an exception in the `with` block. Outside such a block, the signal has no effect."""
        signal.signal(JOB_SIGNAL, self._on_signal)  # an import or an earlier job may have replaced the handler
        self._is_allowed = True
        try:
            self._raise_if_requested()
            yield
        except BaseException as error:
            _drop_handler_frames(error)
            raise
        finally:
            self._is_allowed = False

    @contextmanager
    def deferred(self) -> Generator[None]:
        """Delay an interrupt until the end of the `with` block, for example to avoid sending half of a message."""
        if not self._is_allowed or threading.get_ident() != self._main_thread:
            yield
            return
        self._is_allowed = False
        try:
            yield
        finally:
            self._is_allowed = True
        self._raise_if_requested()

    async def run_coroutine(self, awaitable: Awaitable[Any]) -> Any:
        """Await an async task function. An interrupt cancels it if it is suspended at that moment."""
        self._coroutine_task = asyncio.current_task()
        try:
            return await awaitable
        finally:
            self._coroutine_task = None

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._reason is None:
            time.sleep(_READER_TURN_S)  # release the GIL, so that the reader thread can receive the reason
        if self._is_allowed:
            self._raise_if_requested()

    def _raise_if_requested(self) -> None:
        if self._reason is None or self._has_raised:
            return
        self._has_raised = True
        task = self._coroutine_task
        if task is not None and (current := asyncio.current_task(task.get_loop())) is not task:
            task.get_loop().call_soon_threadsafe(task.cancel)
            if current is None:  # an exception would reach the event loop's own code
                return
        convert = INTERRUPT_WITH.get(None)
        error = Interrupted(self._reason) if convert is None else convert(Interrupted(self._reason))
        if error is not None:
            raise error


def _drop_handler_frames(error: BaseException) -> None:
    """Make the traceback end at the line that was interrupted, instead of in the signal handler."""
    trace = error.__traceback__
    while trace is not None and (inner := trace.tb_next) is not None:
        if inner.tb_frame.f_code.co_qualname == "Interrupter._on_signal":
            trace.tb_next = None
        trace = trace.tb_next
