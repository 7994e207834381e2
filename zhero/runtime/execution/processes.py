"""A pool of child processes for jobs that need their own CPU core or must be killable.

`concurrent.futures` does not fit: a job that times out must be killed on its own, but that pool breaks as a whole when
one child dies. Here a child is started when none is idle, and the most recently used child is reused first. Each caller
of `run` holds an executor slot, so there are at most as many children as slots.

One long-lived *spawner* thread starts all children, because Linux sends the parent-death signal when the *thread* that
started a process exits. The spawner also reaps children, so the loop never blocks on them.

Each child has its own process group, so Ctrl-C does not reach it, and killing it also kills its job's subprocesses.
`child.py` describes the protocol.

    idle --request--> busy --result--> idle
    busy: connection closed  ->  the job has crashed, and the exit code says how
    idle or busy: kill       ->  the connection is aborted, and the spawner reaps the process
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from typing import cast

from ...core.schema.values import Failure, Outcome, Progress, Status
from ...logger import LOG
from ..blocking import WorkerThread, in_thread
from .child import (
    CODE_DELETED,
    HEAD_BYTES,
    ToKeep,
    pack_kept,
    pack_request,
    pack_welcome,
    snooze_if_deleted,
    unpack_told,
)
from .handlers import MESSAGE_MAX_LENGTH, TRACEBACK_MAX_BYTES, Ending, Keep, Raised, Report, Running, Source

END_MAX_S = 1.0
"""Time for a child that has closed its connection to exit with its own exit code before it is killed."""
ANSWER_EXTRA_BYTES = TRACEBACK_MAX_BYTES + 4 * MESSAGE_MAX_LENGTH + 4 * 1024
"""Space in a child's message beyond the result, for an error message and a traceback."""

_START = "from zhero.runtime.execution.child import main; main()"

Process = subprocess.Popen[bytes]


class Processes:
    """The child processes of one executor. Use it only on that executor's loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, result_max_bytes: int) -> None:
        self._loop = loop
        self._result_max_bytes = result_max_bytes
        self._directory = _working_directory(os.sep)
        self._interpreter = _find_interpreter()
        self._has_warned_of_deletion = False
        self._keeper: WorkerThread | None = None
        self._processes: set[Process] = set()  # started and not yet reaped; used only by the spawner thread
        self._children: set[_Child] = set()
        self._idle: list[_Child] = []
        self._outdated: set[_Child] = set()
        self._closed = False

    async def run(self, source: Source, running: Running, report: Report, keep: Keep) -> Ending:
        """Run a job in a child process. Cancellation kills the child.

        If a deploy has deleted the task's code or the interpreter, the job is snoozed so that another node can run it.

        Args:
            on_progress: Receives the job's progress updates.
            on_save: Stores the job's checkpoints.

        Raises:
            OSError: No process can be started.
        """
        snooze = None if self._idle else snooze_if_deleted(self._interpreter)
        ending = snooze or await self._run_in_child(source, running, report, keep)
        if isinstance(ending, Raised) and ending.failure.kind == CODE_DELETED and not self._has_warned_of_deletion:
            self._has_warned_of_deletion = True
            LOG.warning(
                "! cannot start process jobs of %s: %s. They go back to the queue for another node and use no retry. "
                "Stop or restart this node",
                source.name,
                ending.failure.message,
            )
        return ending

    async def _run_in_child(self, source: Source, running: Running, report: Report, keep: Keep) -> Ending:
        child = self._idle.pop() if self._idle else await self._start()
        try:
            ending = await child.ask(pack_request(running, source, self._result_max_bytes), running, report, keep)
        except BaseException:
            child.kill()
            raise
        if child in self._outdated:
            child.kill()
        elif child in self._children:
            self._idle.append(child)
        return ending

    def renew(self) -> None:
        """Kill the existing children, which hold outdated code. Busy ones finish their current job first."""
        self._outdated.update(self._children)
        for child in self._idle:
            child.kill()
        self._idle.clear()

    async def close(self) -> None:
        """Kill all children, and wait until they and the spawner thread have exited."""
        self._closed = True
        if self._keeper is None:
            return
        self._idle.clear()
        if not self._loop.is_closed():
            for child in self._children:
                child.kill()
        await in_thread("zhero-children-end", partial(self._keeper.stop, self._end_all))

    async def _start(self) -> _Child:
        if self._keeper is None:
            self._keeper = WorkerThread("zhero-children")
        starting = self._keeper.run(self._spawn)
        try:
            process, connection = await asyncio.shield(starting)
        except asyncio.CancelledError:
            starting.add_done_callback(self._unwanted)
            raise
        child = _Child(self._loop, process, self._lost, self._result_max_bytes + ANSWER_EXTRA_BYTES)
        self._children.add(child)
        try:
            await self._loop.create_unix_connection(lambda: child, sock=connection)
        except BaseException:
            child.kill()
            self._lost(child)
            connection.close()
            raise
        child.tell(pack_welcome())
        return child

    def _unwanted(self, starting: asyncio.Future[tuple[Process, socket.socket]]) -> None:
        """Kill a child whose start completed after its caller was cancelled."""
        if starting.cancelled() or starting.exception() is not None:
            return
        process, connection = starting.result()
        connection.close()
        _kill(process)
        if not self._closed and self._keeper is not None:
            self._keeper.run(partial(self._bury, process))

    def _lost(self, child: _Child) -> None:
        """Remove and reap a child whose connection has closed."""
        if child not in self._children:
            return
        self._children.discard(child)
        self._outdated.discard(child)
        if child in self._idle:
            self._idle.remove(child)
        if not self._closed and self._keeper is not None:
            ended = self._keeper.run(partial(self._bury, child.process))
            ended.add_done_callback(lambda ended: child.crashed(ended.result()))

    # --- in the spawner thread ----------------------------------------------------------------------------------------

    def _spawn(self) -> tuple[Process, socket.socket]:
        # A deploy tool may have deleted the working directory, or replaced it with a new one at the same path.
        self._directory = directory = _working_directory(self._directory)
        import_path = os.pathsep.join(os.path.join(directory, entry) if entry else directory for entry in sys.path)
        ours, theirs = socket.socketpair()
        try:
            process = subprocess.Popen(
                [self._interpreter, "-P", "-c", _START, str(theirs.fileno()), str(os.getpid())],
                stdin=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                env={**os.environ, "PYTHONPATH": import_path},
                cwd=directory if os.path.isdir(directory) else os.sep,
                process_group=0,
            )
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        self._processes.add(process)
        return process, ours

    def _bury(self, process: Process) -> int:
        """Wait for a process, killing it if it lingers. Return its exit code, or minus the number of its signal."""
        try:
            process.wait(END_MAX_S)
        except subprocess.TimeoutExpired:
            _kill(process)
        code = process.wait()
        self._processes.discard(process)
        return code

    def _end_all(self) -> None:
        for process in self._processes:
            _kill(process)
        for process in self._processes:
            process.wait()
        self._processes.clear()


class _Child(asyncio.Protocol):
    """The node's end of the connection to one child, which runs at most one job at a time."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        process: Process,
        lost: Callable[[_Child], None],
        answer_max_bytes: int,
    ) -> None:
        self.process = process
        self._loop = loop
        self._tell_lost = lost
        self._answer_max_bytes = answer_max_bytes
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._answer: asyncio.Future[Ending] | None = None
        self._asked: tuple[Running, Report, Keep] | None = None  # the current job and its callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass

    def tell(self, frame: bytes) -> None:
        if self._transport is not None:
            self._transport.write(frame)

    async def ask(self, frame: bytes, running: Running, report: Report, keep: Keep) -> Ending:
        self._answer, self._asked = self._loop.create_future(), (running, report, keep)
        self.tell(frame)
        return await self._answer

    def kill(self) -> None:
        _kill(self.process)
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._received += data
        while len(self._received) >= HEAD_BYTES:
            end = HEAD_BYTES + int.from_bytes(self._received[:HEAD_BYTES])
            if len(self._received) < end <= self._answer_max_bytes:
                return
            try:
                if len(self._received) < end or self._answer is None or self._asked is None:
                    raise ValueError("oversized or unexpected message from the child")
                told = unpack_told(bytes(self._received[HEAD_BYTES:end]))
                if len(self._received) != end and isinstance(told, Outcome | Raised):
                    raise ValueError("extra data after the job's result")
            except (ValueError, TypeError):  # a job has written to the connection's descriptor
                self.kill()
                return
            del self._received[:end]
            running, report, keep = self._asked
            if isinstance(told, Progress):
                report(running, told)
                continue
            if isinstance(told, ToKeep):
                keep(running, told.state).add_done_callback(partial(self._on_kept, told.number))
                continue
            answer, self._answer = self._answer, None
            if not answer.done():
                answer.set_result(told)

    def _on_kept(self, number: int, kept: concurrent.futures.Future[str]) -> None:
        """Send the outcome of a save request to the child. This may be called from any thread."""
        error = kept.exception()
        answer = pack_kept(number, kept.result() if error is None else str(error) or type(error).__name__)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self.tell, answer)

    def connection_lost(self, exc: Exception | None) -> None:
        self._tell_lost(self)

    def crashed(self, code: int) -> None:
        """Report the current job, if there is one, as crashed because the process has exited."""
        if self._answer is not None and not self._answer.done():
            text = f"the child process that ran the job {_told(code)}"
            self._answer.set_result(Raised(Failure("JobCrashed", text), status=Status.CRASHED))


def _find_interpreter() -> str:
    """Return the path of Python. A server that embeds Python, such as uWSGI, sets `sys.executable` to itself."""
    if os.path.basename(sys.executable or "").startswith(("python", "pypy")):
        return sys.executable
    name = f"python{sys.version_info.major}.{sys.version_info.minor}{sys.abiflags}"
    candidates = (os.path.join(prefix, "bin", name) for prefix in (sys.exec_prefix, sys.base_exec_prefix))
    return next((path for path in candidates if os.access(path, os.X_OK)), sys.executable)


def _working_directory(last_known: str) -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return last_known


def _kill(process: Process) -> None:
    """Kill a process and its process group, unless the process has already exited."""
    if process.poll() is None:
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except (ProcessLookupError, PermissionError):  # it has no process group yet, or has just exited
            process.kill()


def _told(code: int) -> str:
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
