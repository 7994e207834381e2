"""The node's end of the connection to one child process."""

import asyncio
import concurrent.futures
from collections import Counter, deque
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Any, cast

from zhero._model.codec.encodings import WireError
from zhero._model.codec.values import encode
from zhero._model.schema.requests import AwaitResult, Call
from zhero._model.schema.values import Failure, Progress, Status
from zhero._system.concurrency.blocking import running_loop
from zhero._system.concurrency.loops import call_on_loop
from zhero._system.errors import InterruptReason, NotRunning
from zhero._system.os.processes import describe_exit

from ...channel import channel_of
from ..context import ON_OUTPUT, ON_PROGRESS, ON_SAVE, ON_TIMEOUT, ON_WAIT, RUNNING, RunningJob, WaitReply, WaitRequest
from ..handlers import TaskSource
from ..output import OutputChange
from ..results import CallResult, Raised
from .launcher import EXIT_TIMEOUT_S, ChildProcess
from .logs import handle_record, write_line
from .protocol import FrameReader, Message, Usage, pack_answer, unpack_call, unpack_result

WITHDRAWN = Raised(Failure("Withdrawn", "the job was withdrawn before its code began"))
"""The result of a job that was not allowed to begin when its child process was ready."""

_CHUNK_BYTES = 256 * 1024


class Child(asyncio.Protocol):
    """The node's connection to one child process. A child process runs at most one job at a time.

    Args:
        node: The node, which answers the child's calls.
        context: The context in which jobs run, with `ON_PROGRESS` and `ON_SAVE` set.
        on_lost: Called when the connection has closed.

    Attributes:
        usage: The resource use that the child reported with its latest result.
        job_counts: The number of jobs that the child has finished, by task.
        imported: The tasks for which the child has been ready.
        ended: Completes when the process has exited and all its messages have been read.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        process: ChildProcess,
        node: Any,
        context: Context,
        on_lost: Callable[[Child], None],
    ) -> None:
        self.process = process
        self.usage = Usage()
        self.job_counts: Counter[str] = Counter()
        self.imported: set[TaskSource] = set()
        self.is_usable = True
        self.ended: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._node = node
        self._idle_context = self._context = context
        self._on_lost = on_lost
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader()
        self._unsent: deque[memoryview] = deque()
        self._is_paused = False
        self._is_closed = False
        self._result: asyncio.Future[CallResult] | None = None
        self._running: RunningJob | None = None
        self._try_begin: Callable[[], bool] | None = None  # set until the child is ready for its job
        self._waits: dict[int, asyncio.Task[Any]] = {}  # the child's `AwaitResult` calls, by number
        self._kill_timer: asyncio.TimerHandle | None = None
        process.exit_code.add_done_callback(lambda _: self._on_exit())

    @property
    def is_busy(self) -> bool:
        """Whether the child has a job without a result."""
        return self._result is not None and not self._result.done()

    async def run(self, request: Message, running: RunningJob, try_begin: Callable[[], bool] | None) -> CallResult:
        """Send a job to the child, and wait for its result.

        Args:
            try_begin: Called when the child is ready to call the task. If it returns False, the result is `WITHDRAWN`.
                None if the request includes the permission to begin.
        """
        self._context = self._idle_context.copy()
        self._context.run(RUNNING.set, running)
        self._result, self._running, self._try_begin = self._loop.create_future(), running, try_begin
        self.send(request)
        self._report_crash()
        try:
            return await self._result
        finally:
            self._context, self._result, self._running, self._try_begin = self._idle_context, None, None, None

    def interrupt(self, reason: InterruptReason) -> None:
        """Raise `Interrupted` in the child's job."""
        self.is_usable = False  # the exception may have left any state of the process inconsistent
        self.send(Message(["interrupt", reason]))
        self.process.interrupt()

    def retire(self, timeout_s: float) -> None:
        """Ask an idle child to exit, and kill it if it has not exited after `timeout_s`."""
        self.is_usable = False
        self.send(Message(["exit"]))
        self._kill_after(timeout_s)

    def kill(self, result: CallResult | None = None) -> None:
        """Kill the process and its descendants. If the child has a job, `result` becomes the job's result."""
        self.is_usable = False
        self.process.kill()
        if result is not None:
            self._finish(result)
        if self._transport is not None:
            self._transport.abort()

    def _kill_after(self, timeout_s: float) -> None:
        if self._kill_timer is None and not self.process.exit_code.done():
            self._kill_timer = self._loop.call_later(timeout_s, self.kill)

    def _finish(self, result: CallResult) -> None:
        if self._result is not None and not self._result.done():
            self._result.set_result(result)

    # --- sending ------------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass

    def send(self, message: Message) -> None:
        """Send a message. A large payload is written in chunks, as fast as the child reads them."""
        if len(message.payload) <= _CHUNK_BYTES:
            self._unsent.append(memoryview(message.head() + message.payload))
        else:
            self._unsent += memoryview(message.head()), memoryview(message.payload)
        self._write()

    def _write(self) -> None:
        if self._transport is None or self._transport.is_closing():
            self._unsent.clear()
        elif self._unsent and not self._is_paused:
            data = self._unsent.popleft()
            if len(data) > _CHUNK_BYTES:
                self._unsent.appendleft(data[_CHUNK_BYTES:])
            self._transport.write(data[:_CHUNK_BYTES])
            if self._unsent:
                self._loop.call_soon(self._write)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._loop.call_soon(self._write)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        try:
            for message in self._reader.feed(data):
                self._handle(message)
        except ValueError, TypeError, WireError:  # a job has written to the connection's descriptor
            self.kill()

    def _handle(self, message: Message) -> None:
        running = self._running if self.is_busy else None
        match message.fields:
            case ["ready"] if running is not None and self._try_begin is not None:
                try_begin, self._try_begin = self._try_begin, None
                if try_begin():
                    self.send(Message(["begin"]))
                else:
                    self.send(Message(["skip"]))
                    self._finish(WITHDRAWN)
            case ["returned" | "raised", *_] if running is not None:
                result, self.usage = unpack_result(message)
                task = running.run.header.task
                self.job_counts[task] += 1
                self._finish(result)
            case ["progress", done, total, text] if running is not None:
                self._context[ON_PROGRESS](running, Progress(done, total, text))
            case ["output", kept_count, is_truncated] if running is not None:
                running.open_output().apply_change(OutputChange(kept_count, is_truncated, message.payload))
                self._context[ON_OUTPUT](running)
            case ["timeout", timeout_ms] if running is not None:
                self._context[ON_TIMEOUT](running, timeout_ms)
            case ["save", number, offset] if running is not None:
                saved = self._context[ON_SAVE](running, message.payload, offset)
                saved.add_done_callback(partial(self._in_loop, partial(self._on_saved, number, running)))
            case ["wait", number, request] if running is not None:
                replied = self._context[ON_WAIT](running, request and WaitRequest(*request))
                replied.add_done_callback(partial(self._on_wait_reply, number))
            case ["log", is_of_job]:
                context = self._context if is_of_job and running is not None else self._idle_context
                # In a separate callback, an exception from a handler's filter does not close the connection.
                self._loop.call_soon(handle_record, message.payload, context=context.copy())
            case ["line", path]:
                self._loop.call_soon(write_line, path, message.payload)
            case ["call", number]:
                self._context.copy().run(self._start_call, number, unpack_call(message.payload))
            case ["relay", number]:
                relayed = self._node._on_relay(message.payload)
                relayed.add_done_callback(partial(self._in_loop, lambda _: self.send(Message(["reply", number, ""]))))
            case ["abandon", number]:
                if (wait := self._waits.get(number)) is not None:
                    self._loop.call_soon(wait.cancel)
            case _:
                raise ValueError("the child process sent an unexpected message")

    def _in_loop(self, callback: Callable[[Any], None], future: concurrent.futures.Future[Any]) -> None:
        if running_loop() is self._loop:  # this saves the system calls that wake the loop
            self._loop.call_soon(callback, future)
            return
        call_on_loop(self._loop, callback, future)

    def _on_saved(self, number: int, running: RunningJob, saved: concurrent.futures.Future[str]) -> None:
        self.send(Message(["reply", number, _error_of(saved) or saved.result()], b"yield" * running.must_yield))

    def _on_wait_reply(self, number: int, replied: concurrent.futures.Future[WaitReply]) -> None:
        self.send(Message(["reply", number, ""], encode([*replied.result()], "reply")))

    def _start_call(self, number: int, call: Call) -> None:
        if isinstance(call, AwaitResult):
            wait = self._waits[number] = asyncio.Task(
                self._await_result(call), loop=self._loop, name="zhero-child-wait", context=copy_context()
            )
            wait.add_done_callback(lambda _: self._waits.pop(number))
            wait.add_done_callback(partial(self._on_answer, number))
            return
        try:
            answered = channel_of(self._node).ask_soon(call)
        except NotRunning as error:
            self.send(Message(["reply", number, str(error)]))
        else:
            answered.add_done_callback(partial(self._in_loop, partial(self._on_answer, number)))

    async def _await_result(self, call: AwaitResult) -> Any:
        # The job gives up its worker slot, and the child gets the answer only when the job has a slot again.
        async with channel_of(self._node).waiting():
            return await channel_of(self._node).ask(call)

    def _on_answer(self, number: int, answered: concurrent.futures.Future[Any] | asyncio.Future[Any]) -> None:
        error = _error_of(answered)
        self.send(Message(["reply", number, error], b"" if error else pack_answer(answered.result())))

    # --- the end of the process ---------------------------------------------------------------------------------------

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_usable, self._is_closed = False, True
        self._unsent.clear()
        for wait in self._waits.values():
            wait.cancel()
        self._on_lost(self)
        self._kill_after(EXIT_TIMEOUT_S)
        self._report_crash()

    def _on_exit(self) -> None:
        self.is_usable = False
        if self._kill_timer is not None:
            self._kill_timer.cancel()
        if not self._is_closed:
            # The last messages may be unread. A process that has left the group can keep the connection open.
            self._kill_timer = self._loop.call_later(EXIT_TIMEOUT_S, self.kill)
        self._report_crash()

    def _report_crash(self) -> None:
        """Fail the current job if the process has exited and all its messages have been read."""
        if self._is_closed and self.process.exit_code.done():
            if self._kill_timer is not None:
                self._kill_timer.cancel()
            if not self.ended.done():
                self.ended.set_result(None)
            text = f"the child process that ran the job {describe_exit(self.process.exit_code.result())}"
            self._finish(Raised(Failure("JobCrashed", text), status=Status.CRASHED))


def _error_of(future: concurrent.futures.Future[Any] | asyncio.Future[Any]) -> str:
    """Return the error of a completed future as text, or "" if it has a result."""
    error = concurrent.futures.CancelledError() if future.cancelled() else future.exception()
    return "" if error is None else str(error) or type(error).__name__
