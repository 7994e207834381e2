"""Start a Python process that ends together with its descendants, and look up other processes.

Such a *tree* is a process group on Unix, and a job object on Windows.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Mapping, Sequence
from typing import NoReturn

lazy import psutil

from . import forks

HAS_SESSIONS = sys.platform != "win32"
"""Whether a process can be started in its own session, and be killed with SIGKILL."""

_GUARD = ("/bin/sh", "-c", "trap '' HUP INT TERM; read _; kill -s KILL 0")
"""A command that kills its process group when its input is closed."""

_guards: weakref.WeakSet[subprocess.Popen[bytes]] = weakref.WeakSet()


class ProcessTree:
    """A new Python process and its descendants. Ctrl-C in the terminal of this process does not reach them.

    Args:
        arguments: The interpreter's arguments. One more follows them, which the process passes to `inherited_socket`.
        connection: A socket for the new process. This object closes the copy of this process.
        is_guarded: Whether the tree must end when this process dies, even if its code is stuck.

    Raises:
        OSError: The process cannot be started.
    """

    def __init__(
        self,
        interpreter: str,
        arguments: Sequence[str],
        connection: socket.socket,
        environment: Mapping[str, str],
        directory: str,
        *,
        is_guarded: bool,
    ) -> None:
        self._lock = threading.Lock()  # so that `kill` never uses an id or a handle that `wait` has released
        self._has_ended = False
        with contextlib.ExitStack() as resources:
            resources.enter_context(connection)
            if sys.platform == "win32":
                from .windows_processes import JobObject

                if interpreter == sys.executable and sys.prefix != sys.base_prefix:
                    # The program of a virtual environment only starts the interpreter, which would have another id.
                    environment = {**environment, "__PYVENV_LAUNCHER__": interpreter}
                    interpreter = getattr(sys, "_base_executable", interpreter)
                self._process = subprocess.Popen(
                    [interpreter, *arguments, "stdin"],
                    stdin=subprocess.PIPE,
                    env=environment,
                    cwd=directory,
                    creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
                )
                resources.callback(self._process.wait)
                assert self._process.stdin is not None
                with self._process.stdin as stdin:  # The process starts nothing before it has read its socket.
                    self._job = JobObject(self.pid)
                    resources.callback(self._job.close)
                    # The original stays open until `wait`, because the copy may depend on it until it has been opened.
                    stdin.write(connection.share(self.pid))
            else:
                self._process = subprocess.Popen(
                    [interpreter, *arguments, str(connection.fileno())],
                    stdin=subprocess.DEVNULL,
                    pass_fds=(connection.fileno(),),
                    env=environment,
                    cwd=directory,
                    process_group=0,
                )
                connection.close()
                # Without a shell, or if the process has already exited, the tree has no guard.
                with contextlib.suppress(OSError):
                    if is_guarded:
                        guard = subprocess.Popen(_GUARD, bufsize=0, stdin=subprocess.PIPE, process_group=self.pid)
                        _guards.add(resources.enter_context(guard))
            self._resources = resources.pop_all()

    @property
    def pid(self) -> int:
        return self._process.pid

    def kill(self) -> None:
        """Kill the process and its descendants. Any thread may call this method."""
        with self._lock:
            if self._has_ended:
                return
            if sys.platform == "win32":
                self._job.kill()
            else:
                kill_group(self.pid)

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the process has exited, kill its descendants, and return its exit code, or -N for signal N.

        Raises:
            subprocess.TimeoutExpired: The process is still running after `timeout` seconds.
        """
        code = self._process.wait(timeout)
        self.kill()
        with self._lock:
            self._has_ended = True
        self._resources.close()
        return code


def _close_guard_inputs() -> None:
    """Prevent a fork of this process from keeping the trees alive."""
    for guard in _guards:
        if guard.stdin is not None:
            guard.stdin.close()


forks.call_in_forked_children(_close_guard_inputs)


def inherited_socket(argument: str) -> socket.socket:
    """In the first process of a `ProcessTree`, return its socket. Subprocesses do not inherit the socket."""
    if sys.platform == "win32":
        if not (description := sys.stdin.buffer.read()):  # the parent has exited
            os._exit(1)
        connection = socket.fromshare(description)
    else:
        connection = socket.socket(fileno=int(argument))
    connection.set_inheritable(False)
    return connection


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets that send each message at once."""
    pair = socket.socketpair()
    if sys.platform == "win32":  # They are TCP sockets there.
        for end in pair:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    return pair


def kill_group(pid: int) -> None:
    """Kill the process group that the process `pid` leads or has led, if the group still has members."""
    if sys.platform != "win32":
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)


def kill_own_tree() -> NoReturn:
    """In the first process of a tree, kill this process and its descendants."""
    kill_group(0)
    os._exit(1)  # On Windows, the parent's `ProcessTree.wait` kills the descendants.


def describe_exit(code: int) -> str:
    """Return how a process has ended, such as "was killed by SIGSEGV"."""
    if code >= 0xC0000000:  # a status of Windows, such as that of an access violation
        return f"ended with exit code 0x{code:X}"
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def exists(pid: int) -> bool:
    """Return whether a process exists, even if another user owns it."""
    try:
        return psutil.pid_exists(pid)
    except OverflowError:
        return False


def find_interpreter() -> str:
    """Return the path of the Python interpreter.

    `sys.executable` is not always right: a server that embeds Python, such as uWSGI, sets it to the server's own path.
    """
    if os.path.basename(sys.executable or "").lower().startswith(("python", "pypy")):
        return sys.executable
    if sys.platform == "win32":
        names = ["Scripts/python.exe", "python.exe"]
    else:
        names = [f"bin/python{sys.version_info.major}.{sys.version_info.minor}{sys.abiflags}"]
    candidates = (os.path.join(prefix, name) for prefix in (sys.exec_prefix, sys.base_exec_prefix) for name in names)
    return next((path for path in candidates if os.access(path, os.X_OK)), sys.executable)
