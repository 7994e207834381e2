"""A child process's end of the connection to its node.

Any thread may send. One thread reads. When the connection closes, the node has exited or discarded this child, and the
child kills itself and its descendants at once, even during a job.
"""

import asyncio
import concurrent.futures
import itertools
import os
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue
from types import FrameType
from typing import Any

from zhero._model.codec.values import decode
from zhero._model.schema.requests import Answer, AwaitResult, Call
from zhero._model.schema.values import Progress, Status
from zhero._system.concurrency.futures import SignalSafeFuture
from zhero._system.concurrency.loops import call_on_loop
from zhero._system.errors import Interrupted, InterruptReason, NotRunning
from zhero._system.os.forks import call_in_forked_children
from zhero._system.os.interrupts import JOB_SIGNAL, interrupt_thread
from zhero._system.os.processes import kill_own_tree

from ..context import (
    INTERRUPT_WITH,
    PROGRESS_INTERVAL_S,
    RUNNING,
    RunningJob,
    WaitReply,
    WaitRequest,
    pending_reply,
    pending_save,
)
from .protocol import FrameReader, Message, pack_call, unpack_answer

_RECEIVE_BYTES = 64 * 1024
OUTPUT_INTERVAL_S = 0.01
"""The minimum time between two messages with the output of a job."""


class Link:
    """The connection from a child process to its node.

    Attributes:
        commands: The messages that the main thread must handle.
        running: The current job. Progress and checkpoints of any other job are dropped.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.commands: SimpleQueue[Message] = SimpleQueue()
        self.running: RunningJob | None = None
        self.interrupter = Interrupter()
        self._connection = connection
        self._pid = os.getpid()
        # Reentrant, because a signal handler or a finalizer may log while its thread is sending.
        self._lock = threading.RLock()
        self._unsent: deque[Message] = deque()
        self._is_sending = False
        self._latest_progress: Progress | None = None
        self._has_progress = threading.Event()
        self._has_progress_thread = False
        self._has_output: threading.Event | None = None  # None until the thread for output is started
        self._numbers = itertools.count(1)
        self._reply_handlers: dict[int, Callable[[str, bytes], None]] = {}
        self._unanswered: set[concurrent.futures.Future[Answer]] = set()  # calls other than `AwaitResult`
        self._abandoned: set[concurrent.futures.Future[None]] = set()
        threading.Thread(target=self._read, name="zhero-reader", daemon=True).start()
        # A process that a job forks, such as a pool worker, must not keep the connection open.
        call_in_forked_children(connection.close)

    @property
    def is_inherited(self) -> bool:
        """Whether the calling process was forked by a job, and therefore cannot use the connection."""
        return os.getpid() != self._pid

    def send(self, message: Message) -> None:
        """Send a message. Block while the node is not reading."""
        with self.interrupter.deferred(), self._lock:
            self._unsent.append(message)
            if self._is_sending:
                return
            self._is_sending = True
            try:
                while self._unsent:
                    message = self._unsent.popleft()
                    if len(message.payload) < _RECEIVE_BYTES:
                        self._connection.sendall(message.head() + message.payload)
                    else:
                        self._connection.sendall(message.head())
                        self._connection.sendall(message.payload)
            except ConnectionError:
                kill_own_tree()
            except OSError:  # closed by a job
                os._exit(1)
            finally:
                self._is_sending = False

    def send_result(self, message: Message) -> None:
        """Send the job's last output and progress, and then its result."""
        with self._lock:
            self._send_output()
            self._send_progress()
            self.running = None
            self.send(message)

    def send_log(self, record: bytes) -> None:
        """Send an encoded log record."""
        # A thread that the job has started without copying the context still belongs to the only job of this process.
        self.send(Message(["log", RUNNING.get(self.running) is self.running], record))

    # --- progress and checkpoints -------------------------------------------------------------------------------------

    def report(self, running: RunningJob, progress: Progress) -> None:
        """Queue a progress update for the node. Implements `ProgressCallback`."""
        if self.is_inherited:
            return
        with self.interrupter.deferred(), self._lock:
            if running is not self.running:
                return  # called from a thread that an earlier job left running
            self._latest_progress = progress
            if not self._has_progress_thread:
                self._has_progress_thread = True
                # Updates are rate-limited. A thread sends them, so that a delayed update reaches the node even if the
                # job never calls this method again.
                threading.Thread(target=self._forward_progress, name="zhero-progress", daemon=True).start()
            self._has_progress.set()

    def _forward_progress(self) -> None:
        while self._has_progress.wait():
            self._has_progress.clear()
            self._send_progress()
            time.sleep(PROGRESS_INTERVAL_S)

    def _send_progress(self) -> None:
        with self._lock:
            latest, self._latest_progress = self._latest_progress, None
            if latest is not None:
                self.send(Message(["progress", latest.done, latest.total, latest.text]))

    def report_output(self, running: RunningJob) -> None:
        """Have a thread send the output, so that the job never waits for the node. Implements `OutputCallback`."""
        if self.is_inherited or running is not self.running:
            return
        with self.interrupter.deferred():
            if self._has_output is None:
                self._has_output = event = threading.Event()
                threading.Thread(target=self._forward_output, args=[event], name="zhero-output", daemon=True).start()
            self._has_output.set()

    def _forward_output(self, has_output: threading.Event) -> None:
        while has_output.wait():
            has_output.clear()
            self._send_output()
            time.sleep(OUTPUT_INTERVAL_S)

    def _send_output(self) -> None:
        with self._lock:
            if self.running is not None and self.running.output is not None:
                change = self.running.output.take_change()
                self.send(Message(["output", change.kept_count, change.is_truncated], change.parts))

    def set_timeout(self, running: RunningJob, timeout_ms: int | None) -> None:
        """Ask the node to change the job's timeout. Implements `TimeoutCallback`."""
        if timeout_ms is None and self.is_inherited:  # The job has forked, and both processes have returned.
            return
        self._refuse_if_inherited()
        with self._lock:
            if running is self.running:
                self.send(Message(["timeout", timeout_ms]))

    def save(self, running: RunningJob, state: bytes, offset: int | None) -> concurrent.futures.Future[str]:
        """Ask the node to store a checkpoint. Implements `SaveCallback`."""
        self._refuse_if_inherited()
        future = pending_save()

        def on_reply(error: str, payload: bytes) -> None:
            if not error:
                running.store_checkpoint(state, offset)
                running.must_yield = bool(payload)
            future.set_result(error)

        with self._lock:
            if running is self.running:
                self._request("save", state, on_reply, offset)
            else:
                future.set_result("cannot save a checkpoint: this run of the job has already finished")
        return future

    def wait(self, running: RunningJob, request: WaitRequest | None) -> concurrent.futures.Future[WaitReply]:
        """Ask the node to begin, continue or end a wait in memory. Implements `WaitCallback`."""
        self._refuse_if_inherited()
        future = pending_reply()
        with self._lock:
            if running is self.running:
                self._request("wait", b"", lambda _, payload: future.set_result(WaitReply(*decode(payload))), request)
            else:
                future.set_result(WaitReply())
        return future

    # --- calls --------------------------------------------------------------------------------------------------------

    def call(self, call: Call) -> concurrent.futures.Future[Answer]:
        """Send a call to the node, and return a future for the answer. Cancelling the future abandons the call.

        Raises:
            NotRunning: The calling process was forked by a job.
        """
        self._refuse_if_inherited()
        future, replied = SignalSafeFuture[Answer](), SignalSafeFuture[None]()  # A timeout raises in a signal handler.

        def on_reply(error: str, payload: bytes) -> None:
            replied.set_result(None)
            if not future.set_running_or_notify_cancel():
                return
            if error:
                future.set_exception(NotRunning(error))
            else:
                future.set_result(unpack_answer(payload))

        number = self._request("call", pack_call(call), on_reply)
        if isinstance(call, AwaitResult):
            future.add_done_callback(partial(self._abandon_if_cancelled, number, replied))
        else:
            self._unanswered.add(future)
            future.add_done_callback(self._unanswered.discard)
        return future

    def relay(self, data: bytes) -> None:
        """Pass data to the node's method `_on_relay`, and block until that has returned."""
        self._refuse_if_inherited()
        replied = threading.Event()
        self._request("relay", data, lambda error, payload: replied.set())
        replied.wait()

    def _abandon_if_cancelled(
        self, number: int, replied: concurrent.futures.Future[None], future: concurrent.futures.Future[Answer]
    ) -> None:
        if future.cancelled():
            self._abandoned.add(replied)
            replied.add_done_callback(self._abandoned.discard)
            self.send(Message(["abandon", number]))

    def abandoned_waits(self) -> list[concurrent.futures.Future[None]]:
        """Return a future for each abandoned wait for a result. It completes when the job has its worker slot again."""
        return list(self._abandoned)

    def unanswered_calls(self) -> list[concurrent.futures.Future[Answer]]:
        """Return the calls that the node has not answered yet, apart from waits for results."""
        return list(self._unanswered)

    def _request(self, kind: str, payload: bytes, on_reply: Callable[[str, bytes], None], *fields: object) -> int:
        number = next(self._numbers)
        self._reply_handlers[number] = on_reply
        self.send(Message([kind, number, *fields], payload))
        return number

    def _refuse_if_inherited(self) -> None:
        if self.is_inherited:
            raise NotRunning("a process that a job has forked cannot use the job's node: use a zhero.Client there")

    # --- the reader thread --------------------------------------------------------------------------------------------

    def _read(self) -> None:
        reader = FrameReader()
        while True:
            try:
                data = self._connection.recv(_RECEIVE_BYTES)
            except ConnectionError:
                data = b""
            except OSError:  # closed by a job
                os._exit(1)
            if not data:
                kill_own_tree()
            for message in reader.feed(data):
                match message.fields:
                    case ["reply", number, error]:
                        self._reply_handlers.pop(number)(error, message.payload)
                    case ["interrupt", reason]:
                        self._interrupt(reason)
                    case _:
                        self.commands.put(message)

    def _interrupt(self, reason: InterruptReason) -> None:
        if (running := self.running) is not None:
            running.interrupted = reason == "shutdown"
            running.stop = Status.TIMED_OUT if reason == "timeout" else Status.CANCELLED
        self.interrupter.request(reason)


# --- interrupts -------------------------------------------------------------------------------------------------------
# Soft time limits: raise an exception in the task's code when the node asks a child process to stop its job.
#
# The node sends an "interrupt" message with the reason. The child's reader thread records it and signals the main
# thread, whose handler raises the exception. The node also sends the signal itself, because a job that holds the GIL,
# for example in a regular expression, runs signal handlers but lets no other thread run.
#
# A child runs no further job after an interrupt, so a late interrupt cannot reach another job.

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
