"""A pool of child processes for jobs that need their own CPU core or must be killable.

The pool can kill a single child when its job times out. `ProcessPoolExecutor` is not used, because it fails as a whole
when one child dies.

A job runs in the most recently used idle child. If no child is idle, a new child is started. Each running job occupies
a worker slot, so there are at most as many children as slots. `child.py` describes the protocol.

A child has these state transitions:

    idle --request--> busy --result--> idle
    busy: connection closed  ->  the job has crashed, and the exit code shows how
    idle or busy: kill       ->  the connection is aborted, and the process is reaped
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
from ...diagnostics.logger import LOG
from ..blocking import WorkerThread, in_thread
from .child import (
    CODE_DELETED,
    LENGTH_PREFIX_BYTES,
    SaveRequest,
    pack_init,
    pack_request,
    pack_save_reply,
    snooze_if_deleted,
    unpack_child_message,
)
from .context import ProgressCallback, RunningJob, SaveCallback
from .failures import MESSAGE_MAX_LENGTH, TRACEBACK_MAX_BYTES
from .handlers import TaskSource
from .results import CallResult, Raised

EXIT_TIMEOUT_S = 1.0
"""Time that a child process gets to exit after closing its connection. After that, the child is killed."""
REPLY_OVERHEAD_BYTES = TRACEBACK_MAX_BYTES + 4 * MESSAGE_MAX_LENGTH + 4 * 1024
"""Bytes that a reply from a child process may have beyond the result size limit, for an error and its traceback."""

_CHILD_COMMAND = "from zhero.runtime.execution.child import main; main()"

Process = subprocess.Popen[bytes]


class ProcessPool:
    """The pool of child processes that run jobs for one executor. Use it only on that executor's event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, result_max_bytes: int) -> None:
        self._loop = loop
        self._result_max_bytes = result_max_bytes
        self._directory = _working_directory(os.sep)
        self._interpreter = _find_interpreter()
        self._has_warned_of_deletion = False
        self._spawner: WorkerThread | None = None
        self._processes: set[Process] = set()  # started and not yet reaped; used only by the spawner thread
        self._children: set[_Child] = set()
        self._idle: list[_Child] = []
        self._outdated: set[_Child] = set()
        self._closed = False

    async def run(
        self, source: TaskSource, running: RunningJob, on_progress: ProgressCallback, on_save: SaveCallback
    ) -> CallResult:
        """Run a job in a child process and return its result. Cancelling this call kills the child process.

        If a deploy has deleted the task's code or the Python interpreter, the job is not started. It returns to the
        queue, so that another node can run it.

        Args:
            on_progress: Receives the job's progress updates.
            on_save: Stores the job's checkpoints.

        Raises:
            OSError: No process can be started.
        """
        snooze = None if self._idle else snooze_if_deleted(self._interpreter)
        result = snooze or await self._run_in_child(source, running, on_progress, on_save)
        if isinstance(result, Raised) and result.failure.kind == CODE_DELETED and not self._has_warned_of_deletion:
            self._has_warned_of_deletion = True
            LOG.warning(
                "! cannot start process jobs of task %s: %s. The jobs return to the queue so that another node can run "
                "them, and this does not count as a retry. Stop or restart this node",
                source.name,
                result.failure.message,
            )
        return result

    async def _run_in_child(
        self, source: TaskSource, running: RunningJob, on_progress: ProgressCallback, on_save: SaveCallback
    ) -> CallResult:
        child = self._idle.pop() if self._idle else await self._start()
        try:
            result = await child.run(
                pack_request(running, source, self._result_max_bytes), running, on_progress, on_save
            )
        except BaseException:
            child.kill()
            raise
        if child in self._outdated:
            child.kill()
        elif child in self._children:
            self._idle.append(child)
        return result

    def restart_children(self) -> None:
        """Kill the existing child processes, because their code is outdated. A busy child finishes its job first."""
        self._outdated.update(self._children)
        for child in self._idle:
            child.kill()
        self._idle.clear()

    async def close(self) -> None:
        """Kill all child processes and wait until they have exited. Also stop the thread that started them."""
        self._closed = True
        if self._spawner is None:
            return
        self._idle.clear()
        if not self._loop.is_closed():
            for child in self._children:
                child.kill()
        await in_thread("zhero-children-end", partial(self._spawner.stop, self._kill_all))

    async def _start(self) -> _Child:
        if self._spawner is None:
            # One long-lived spawner thread starts all children, because Linux sends the parent-death signal when the
            # *thread* that started a process exits. The spawner also reaps children, so the event loop never blocks on
            # them.
            self._spawner = WorkerThread("zhero-children")
        starting = self._spawner.run(self._spawn)
        try:
            process, connection = await asyncio.shield(starting)
        except asyncio.CancelledError:
            starting.add_done_callback(self._discard_late_child)
            raise
        child = _Child(self._loop, process, self._on_child_lost, self._result_max_bytes + REPLY_OVERHEAD_BYTES)
        self._children.add(child)
        try:
            await self._loop.create_unix_connection(lambda: child, sock=connection)
        except BaseException:
            child.kill()
            self._on_child_lost(child)
            connection.close()
            raise
        child.send(pack_init())
        return child

    def _discard_late_child(self, starting: asyncio.Future[tuple[Process, socket.socket]]) -> None:
        """Kill a newly started child process whose job was cancelled while the process was starting."""
        if starting.cancelled() or starting.exception() is not None:
            return
        process, connection = starting.result()
        connection.close()
        _kill(process)
        if not self._closed and self._spawner is not None:
            self._spawner.run(partial(self._reap, process))

    def _on_child_lost(self, child: _Child) -> None:
        """Remove and reap a child whose connection has closed."""
        if child not in self._children:
            return
        self._children.discard(child)
        self._outdated.discard(child)
        if child in self._idle:
            self._idle.remove(child)
        if not self._closed and self._spawner is not None:
            reaped = self._spawner.run(partial(self._reap, child.process))
            reaped.add_done_callback(lambda reaped: child.on_exit(reaped.result()))

    # --- in the spawner thread ----------------------------------------------------------------------------------------

    def _spawn(self) -> tuple[Process, socket.socket]:
        # A deploy tool may have deleted the working directory, or replaced it with a new one at the same path.
        self._directory = directory = _working_directory(self._directory)
        import_path = os.pathsep.join(os.path.join(directory, entry) if entry else directory for entry in sys.path)
        parent_end, child_end = socket.socketpair()
        # Each child has its own process group. Ctrl-C therefore does not reach the child, and killing the group also
        # kills the subprocesses of its job.
        try:
            process = subprocess.Popen(
                [self._interpreter, "-P", "-c", _CHILD_COMMAND, str(child_end.fileno()), str(os.getpid())],
                stdin=subprocess.DEVNULL,
                pass_fds=(child_end.fileno(),),
                env={**os.environ, "PYTHONPATH": import_path},
                cwd=directory if os.path.isdir(directory) else os.sep,
                process_group=0,
            )
        except BaseException:
            parent_end.close()
            raise
        finally:
            child_end.close()
        self._processes.add(process)
        return process, parent_end

    def _reap(self, process: Process) -> int:
        """Wait for a process to exit, and kill it after a timeout.

        Return its exit code, or -N if signal N killed it.
        """
        try:
            process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            _kill(process)
        code = process.wait()
        self._processes.discard(process)
        return code

    def _kill_all(self) -> None:
        for process in self._processes:
            _kill(process)
        for process in self._processes:
            process.wait()
        self._processes.clear()


class _Child(asyncio.Protocol):
    """The node's connection to one child process. A child process runs at most one job at a time."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        process: Process,
        on_lost: Callable[[_Child], None],
        reply_max_bytes: int,
    ) -> None:
        self.process = process
        self._loop = loop
        self._on_lost = on_lost
        self._reply_max_bytes = reply_max_bytes
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._result: asyncio.Future[CallResult] | None = None
        self._request: tuple[RunningJob, ProgressCallback, SaveCallback] | None = (
            None  # the current job and its callbacks
        )

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass

    def send(self, frame: bytes) -> None:
        if self._transport is not None:
            self._transport.write(frame)

    async def run(
        self, frame: bytes, running: RunningJob, on_progress: ProgressCallback, on_save: SaveCallback
    ) -> CallResult:
        self._result, self._request = self._loop.create_future(), (running, on_progress, on_save)
        self.send(frame)
        return await self._result

    def kill(self) -> None:
        _kill(self.process)
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._received += data
        while len(self._received) >= LENGTH_PREFIX_BYTES:
            end = LENGTH_PREFIX_BYTES + int.from_bytes(self._received[:LENGTH_PREFIX_BYTES])
            if len(self._received) < end <= self._reply_max_bytes:
                return
            try:
                if len(self._received) < end or self._result is None or self._request is None:
                    raise ValueError("the child process sent an oversized or unexpected message")
                message = unpack_child_message(bytes(self._received[LENGTH_PREFIX_BYTES:end]))
                if len(self._received) != end and isinstance(message, Outcome | Raised):
                    raise ValueError("the child process sent extra data after the job's result")
            except (ValueError, TypeError):  # a job has written to the connection's descriptor
                self.kill()
                return
            del self._received[:end]
            running, on_progress, on_save = self._request
            if isinstance(message, Progress):
                on_progress(running, message)
                continue
            if isinstance(message, SaveRequest):
                on_save(running, message.state).add_done_callback(partial(self._on_saved, message.number))
                continue
            future, self._result = self._result, None
            if not future.done():
                future.set_result(message)

    def _on_saved(self, number: int, future: concurrent.futures.Future[str]) -> None:
        """Notify the child process whether its checkpoint was stored. Any thread may call this."""
        error = future.exception()
        reply = pack_save_reply(number, future.result() if error is None else str(error) or type(error).__name__)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self.send, reply)

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost(self)

    def on_exit(self, code: int) -> None:
        """Report the current job, if there is one, as crashed because the process has exited."""
        if self._result is not None and not self._result.done():
            text = f"the child process that ran the job {_describe_exit(code)}"
            self._result.set_result(Raised(Failure("JobCrashed", text), status=Status.CRASHED))


def _find_interpreter() -> str:
    """Return the path of the Python interpreter.

    `sys.executable` is not always right: a server that embeds Python, such as uWSGI, sets it to the server's own path.
    """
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


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
