"""The child process that runs process-mode jobs, and the protocol between it and its node.

The child runs one job at a time in its main thread, where libraries expect to be. A second thread reads the connection
to the node. When the connection closes, the node has exited or discarded this child, and the child exits at once, even
during a job. The child keeps the modules that it has imported, so a node starts new children after a code reload.

Each message is a msgpack array with a four-byte length prefix:

    node -> child, once    sys.path, PYTHONPATH or nil, sys.argv, name of the main module or nil
    node -> child          job, task, key, headers, attempt, tries, epoch, number, enqueued_at_ms, params,
                           result_max_bytes, checkpoint, zone, sensitive, module or nil, path or nil, attribute,
                           is_last_attempt
                           "kept", number, error or "" (the reply to "save")
    child -> node          "returned", result, nil or [kind, message] if the result could not be sent
                           "raised", kind, message, traceback, action, status, delay_ms or nil, reported
                           "progress", done, total, text (during a job, at most a few times a second)
                           "save", number, state (during a job)

The protocol does not use the standard streams, so a job's output appears wherever the node's output does.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import importlib
import importlib.util
import inspect
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from types import FrameType, ModuleType
from typing import Any, NamedTuple

from msgpack import packb, unpackb

from ...core.schema.ids import JobId
from ...core.schema.values import SUCCEEDED, Failure, Header, Outcome, Progress, Run, Status
from ...errors import TaskNotFound
from . import main_module
from .context import ON_PROGRESS, ON_SAVE, PROGRESS_INTERVAL_S, RUNNING, RunningJob, pending_save
from .failures import failure_from_exception
from .forks import watch_forks
from .handlers import TaskSource
from .results import CallResult, Raised, call_task, result_from_exception

LENGTH_PREFIX_BYTES = 4
"""Size of the big-endian length that precedes each message."""

CODE_DELETED = "CodeDeleted"
"""The error name that is reported when a job cannot start because a deploy has deleted this node's code."""

_CODE_DELETED_DELAY_MS = 1_000
_PR_SET_PDEATHSIG = 1
TaskFunction = Callable[[dict[str, Any]], Any]


# --- messages ---------------------------------------------------------------------------------------------------------


def pack_frame(value: object) -> bytes:
    data = packb(value)
    return len(data).to_bytes(LENGTH_PREFIX_BYTES) + data


def pack_init() -> bytes:
    """Encode the node's first message to a child process. It contains the import path and the program's arguments."""
    return pack_frame([sys.path, os.environ.get("PYTHONPATH"), sys.argv, main_module.main_module_name()])


def pack_request(running: RunningJob, source: TaskSource, result_max_bytes: int) -> bytes:
    run = running.run
    other_fields = (run.checkpoint, running.zone, running.sensitive, source.module, source.path, source.attribute)
    counters = (run.attempt, run.tries, run.epoch, run.number, run.enqueued_at_ms)
    return pack_frame(
        [
            run.job.to_bytes(16),
            run.header.task,
            run.header.key,
            run.header.carried,
            *counters,
            run.params,
            result_max_bytes,
            *other_fields,
            running.is_last_attempt,
        ]
    )


def _unpack_request(data: bytes) -> tuple[RunningJob, TaskSource, int]:
    *run_fields, zone, sensitive, module, path, attribute, is_last_attempt = unpackb(data)
    job, task, key, headers, *counters, params, result_max_bytes, saved = run_fields
    attempt, tries, epoch, number, enqueued_at_ms = counters
    header = Header(task, key=key, carried=tuple([(name, value) for name, value in headers]))
    run = Run(JobId(int.from_bytes(job)), header, params, attempt, tries, epoch, enqueued_at_ms, number, saved)
    running = RunningJob(run, None, zone, tuple(sensitive), is_last_attempt)
    return running, TaskSource(module, path, attribute, task), result_max_bytes


def _pack_result(result: CallResult) -> bytes:
    if isinstance(result, Outcome):
        result_error = None if result.failure is None else [result.failure.kind, result.failure.message]
        return pack_frame(["returned", result.result, result_error])
    error = result.failure
    disposition = (result.action, result.status.value, result.delay_ms)
    return pack_frame(["raised", error.kind, error.message, error.traceback, *disposition, result.reported])


class SaveRequest(NamedTuple):
    """A request from a job in a child process to store a checkpoint. The node's reply contains the same `number`."""

    number: int
    state: bytes


_SAVE_REPLY_PREFIX = b"\x93"
"""The first byte of the node's reply to a `SaveRequest`. In msgpack, this byte starts an array of three items.

The child process uses the byte to distinguish such a reply from a new job.
"""


def pack_save_reply(number: int, error: str) -> bytes:
    """Encode the reply to a `SaveRequest`. An empty `error` means that the checkpoint was stored."""
    return pack_frame(["kept", number, error])


def unpack_child_message(data: bytes) -> CallResult | Progress | SaveRequest:
    """Decode a message from a child: a job's result, a progress update or a save request.

    Raises:
        ValueError, TypeError: The message is malformed.
    """
    tag, *fields = unpackb(data)
    if tag == "progress":
        return Progress(*fields)
    if tag == "save":
        return SaveRequest(*fields)
    if tag == "returned":
        encoded_result, result_error = fields
        if result_error is not None:
            return Outcome(Status.SUCCEEDED, encoded_result, Failure(*result_error))
        return SUCCEEDED if encoded_result == SUCCEEDED.result else Outcome(Status.SUCCEEDED, encoded_result)
    kind, message, traceback, action, status, delay_ms, reported = fields
    return Raised(Failure(kind, message, traceback), action, Status(status), delay_ms, reported)


# --- the child process ------------------------------------------------------------------------------------------------


def main() -> None:
    """Run jobs in this child process. `sys.argv` contains the socket's descriptor and the node's process id."""
    descriptor, parent = int(sys.argv[1]), int(sys.argv[2])
    _exit_with_parent(parent)
    # Ctrl-C and service managers address the node, which drains and then kills its children. Use a handler and not
    # SIG_IGN, because processes that a job starts would inherit SIG_IGN.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _ignore)
    watch_forks()
    os.set_inheritable(descriptor, False)  # a job's subprocesses must not keep the connection open
    connection = socket.socket(fileno=descriptor)
    requests: SimpleQueue[bytes] = SimpleQueue()
    main_name = _apply_init(_receive(connection))
    reporter = _Reporter(connection)
    threading.Thread(target=_read, args=(connection, requests, reporter), name="zhero-reader", daemon=True).start()
    # Nor may processes that a job forks, such as those of a pool, keep it open after this process has exited.
    os.register_at_fork(after_in_child=connection.close)
    functions: dict[TaskSource, TaskFunction] = {}
    ON_PROGRESS.set(reporter.report)
    ON_SAVE.set(reporter.save)
    while True:
        running, source, result_max_bytes = _unpack_request(requests.get())
        reporter.running = running
        result = copy_context().run(_run, running, source, result_max_bytes, functions, main_name)
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except (OSError, ValueError, AttributeError):  # closed, or None
                pass
        reporter.send_result(_pack_result(result))


class _Reporter:
    """The component of a child process that sends a job's progress, checkpoints and result to the node."""

    def __init__(self, connection: socket.socket) -> None:
        self.running: RunningJob | None = None  # the current job; reports for any other are dropped
        self._connection = connection
        self._lock = threading.Lock()
        self._latest: Progress | None = None
        self._has_progress = threading.Event()
        self._has_thread = False
        self._last_save_number = 0
        # Unanswered save requests: number -> job, checkpoint, future for the reply.
        self._pending_saves: dict[int, tuple[RunningJob, bytes, concurrent.futures.Future[str]]] = {}

    def save(self, running: RunningJob, state: bytes) -> concurrent.futures.Future[str]:
        """Ask the node to store a checkpoint. Implements `SaveCallback`."""
        future = pending_save()
        with self._lock:
            if running is not self.running:
                future.set_result("cannot save a checkpoint: this run of the job has already finished")
                return future
            self._last_save_number += 1
            self._pending_saves[self._last_save_number] = running, state, future
            self._connection.sendall(pack_frame(["save", self._last_save_number, state]))
        return future

    def on_save_reply(self, number: int, error: str) -> None:
        """Pass the node's reply to the job that is waiting for its checkpoint to be stored."""
        running, state, future = self._pending_saves.pop(number)
        if not error:
            running.run.checkpoint = state
        future.set_result(error)

    def report(self, running: RunningJob, progress: Progress) -> None:
        """Queue a progress update for the node. Implements `ProgressCallback`."""
        with self._lock:
            if running is not self.running:
                return  # called from a thread that an earlier job left running
            self._latest = progress
            if not self._has_thread:
                self._has_thread = True
                # Updates are rate-limited. A thread sends them, so that a delayed update reaches the node even if the
                # job never calls this method again.
                threading.Thread(target=self._send_progress, name="zhero-progress", daemon=True).start()
        self._has_progress.set()

    def _send_progress(self) -> None:
        while self._has_progress.wait():
            self._has_progress.clear()
            with self._lock:
                latest, self._latest = self._latest, None
                if latest is not None:
                    self._connection.sendall(pack_frame(["progress", latest.done, latest.total, latest.text]))
            time.sleep(PROGRESS_INTERVAL_S)

    def send_result(self, frame: bytes) -> None:
        """Send the job's result, and drop any progress update that has not been sent."""
        with self._lock:
            self.running = self._latest = None
            self._connection.sendall(frame)


def _exit_with_parent(parent: int) -> None:
    """On Linux, ask the kernel to kill this process when its parent exits. This works even if a job holds the GIL."""
    if sys.platform == "linux":
        import ctypes  # imported late: only a child process needs it

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # the parent exited before the `prctl` call
        os._exit(1)


def _ignore(number: int, frame: FrameType | None) -> None:
    pass


def _apply_init(data: bytes) -> str | None:
    path, python_path, arguments, main_name = unpackb(data)
    sys.path[:] = path
    sys.argv[:] = arguments
    # The node overrode PYTHONPATH so that this interpreter finds zhero. A job's subprocesses must see the original.
    os.environ.pop("PYTHONPATH", None)
    if python_path is not None:
        os.environ["PYTHONPATH"] = python_path
    return main_name  # type: ignore[no-any-return]


def _read(connection: socket.socket, requests: SimpleQueue[bytes], reporter: _Reporter) -> None:
    while True:
        data = _receive(connection)
        if data.startswith(_SAVE_REPLY_PREFIX):
            reporter.on_save_reply(*unpackb(data)[1:])
        else:
            requests.put(data)


def _receive(connection: socket.socket) -> bytes:
    return _receive_exactly(connection, int.from_bytes(_receive_exactly(connection, LENGTH_PREFIX_BYTES)))


def _receive_exactly(connection: socket.socket, count: int) -> bytes:
    received = bytearray()
    while len(received) < count:
        try:
            data = connection.recv(count - len(received))
        except OSError:  # broken, or closed by a job
            os._exit(1)
        if not data:
            os._exit(0)
        received += data
    return bytes(received)


# --- running a job ----------------------------------------------------------------------------------------------------


def _run(
    running: RunningJob,
    source: TaskSource,
    result_max_bytes: int,
    functions: dict[TaskSource, TaskFunction],
    main_name: str | None,
) -> CallResult:
    RUNNING.set(running)
    try:
        if source not in functions:
            functions[source] = find_function(source, main_name)
    except BaseException as error:  # importing runs application code
        if snooze := snooze_if_deleted(source.path):
            return snooze
        return (
            Raised(failure_from_exception(error), "dead")
            if isinstance(error, TaskNotFound)
            else result_from_exception(error)
        )
    result = call_task(partial(_call, functions[source]), running.run.params, result_max_bytes)
    assert isinstance(result, Outcome | Raised)
    if isinstance(result, Raised):
        result.reported = running.reported
    return result


def snooze_if_deleted(path: str | None) -> Raised | None:
    """Return a result that postpones the job if a deploy has deleted the file at `path` or the zhero package.

    Return None if both still exist. Call this only before the job has started.
    """
    for file in (path, __file__):
        if file and _is_deleted(Path(file)):
            return Raised(Failure(CODE_DELETED, f"{file} has been deleted"), "snooze", delay_ms=_CODE_DELETED_DELAY_MS)
    return None


def _is_deleted(file: Path) -> bool:
    # "<stdin>" and the members of a zip archive have never been files.
    return file.is_absolute() and not os.path.exists(file) and not any(map(os.path.isfile, file.parents))


def _call(function: TaskFunction, params: dict[str, Any]) -> Any:
    value = function(params)
    return asyncio.run(_result_of(value)) if inspect.isawaitable(value) else value


async def _result_of(value: Awaitable[Any]) -> Any:
    return await value


def find_function(source: TaskSource, main_name: str | None = None) -> TaskFunction:
    """Import a task and return a function that calls it with a dict of arguments.

    Args:
        main_name: The name of the main module, if the program was started with `python -m`.

    Raises:
        TaskNotFound: The module does not have the task.
        Exception: Any error from importing the module.
    """
    module = _import_task_module(source, main_name)
    target: Any = module
    try:
        for part in source.attribute.split("."):
            target = getattr(target, part)
    except AttributeError:
        candidates = (
            candidate
            for candidate in vars(module).values()
            if hasattr(candidate, "__zhero_call__") and getattr(candidate, "name", None) == source.name
        )
        target = next(candidates, None)
    if target is None:
        raise TaskNotFound(
            f"task {source.name}: a child process cannot find {source.attribute} in {module.__name__}; "
            "define it at the top level of its module"
        )
    if isinstance(target, type):
        target = target()
    call = getattr(target, "__zhero_call__", None)
    if call is not None:
        return lambda params: call(params, None)
    return lambda params: target(**params)


def _import_task_module(source: TaskSource, main_name: str | None) -> ModuleType:
    name, path = source.module, source.path
    if name is not None and name != "__main__":
        try:
            module = importlib.import_module(name)
        except ModuleNotFoundError as error:
            if path is None or not f"{name}.".startswith(f"{error.name}."):
                raise
        else:
            if path is None or _is_loaded_from(module, path):
                return module
    if path is None:
        raise TaskNotFound(
            f"task {source.name} is not defined in a file, so a child process cannot import it: move it to a module"
        )
    name = main_module.IMPORT_NAME if name == "__main__" else name or f"zhero_task_{source.name}"
    loaded = sys.modules.get(name)
    if loaded is not None and _is_loaded_from(loaded, path):
        return loaded
    return main_module.import_main(path, main_name) if name == main_module.IMPORT_NAME else _load(name, path)


def _is_loaded_from(module: ModuleType, path: str) -> bool:
    try:
        return os.path.samefile(module.__file__ or "", path)
    except OSError:
        return False


def _load(name: str, path: str) -> ModuleType:
    """Import the file at `path` as the module `name`."""
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise TaskNotFound(f"{path} is not a Python file that a child process can import")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module
