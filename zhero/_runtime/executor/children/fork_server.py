"""The fork server: a process that imports the program once, starts the child processes and cleans up after them.

It is a fresh interpreter and not a fork of the node, so children inherit none of the node's threads and connections.
(`fork_from_node` makes the only exception, before the node has any.)
Each child leads a process group. The server kills that group when the child exits, and all groups when the node exits.

The node sends the `Program` with a length prefix. After that, it sends one byte with a socket's descriptor for each new
child. The server replies with lines of JSON:

    ["ready"]                   the server can start children
    ["unsafe", reason]          the server exits, because it cannot fork after importing the program
    ["started", pid]            the reply to a request for a child, or else:
    ["failed", errno, text]
    ["exited", pid, code]       the code is -N if signal N killed the child
"""

import atexit
import contextlib
import gc
import json
import math
import os
import select
import signal
import socket
import sys
import time
from types import FrameType
from typing import Literal, NoReturn

from zhero._system.errors import ConfigError
from zhero._system.os import interrupts, processes, signals
from zhero._system.os.forks import find_obstacle, open_descriptors, signal_at_parent_exit
from zhero._system.os.processes import kill_group, kill_own_tree

from .job_loop import Connect, run_jobs
from .link import Link
from .logs import flush_handlers, flush_streams, share_rotating_files
from .program import Loader, Program

Mode = Literal["preload", "fork", "child", "probe"]
"""The role of a new interpreter: a server that forks after importing the program, or one that forks without doing so.

A child runs jobs itself (see `spawner.py`). A probe imports the program, replies with
`["probed", the message of a ConfigError or ""]` and exits.
"""

COMMAND = ("-P", "-c", "from zhero._api.hosting.child_process import main; main()")
"""The interpreter's arguments. The mode, the parent's process id and the argument of `inherited_socket` follow."""
LENGTH_PREFIX_BYTES = 4
PARENT_CHECK_S = 1.0
"""The interval at which the server checks that the node is alive, where the kernel does not notify it."""


def main(connect: Connect) -> NoReturn:
    """Run this process as a fork server, or as a child that was started as a fresh interpreter."""
    mode, parent = sys.argv[1], int(sys.argv[2])
    _ignore_node_signals()
    connection = processes.inherited_socket(sys.argv[3])
    if mode == "child":
        run_jobs(Link(connection), None, connect)
    length = int.from_bytes(_receive_exactly(connection, LENGTH_PREFIX_BYTES))
    program = Program.unpack(_receive_exactly(connection, length))
    if mode == "probe":
        _probe(program, connection)
    signal_at_parent_exit(signal.SIGKILL, parent)
    loader = _preload(program, connection) if mode == "preload" else None
    child_end = _Server(connection, parent, loader).serve()
    run_jobs(Link(child_end), loader, connect)


def fork_from_node(program: Program, connect: Connect) -> ForkedServer:
    """Fork a server that inherits the program's state. Call this in the main thread, before the node has started."""
    loader, node_pid = Loader(program, is_inherited=True), os.getpid()
    loader.before_fork()
    _freeze()
    control, server_end = socket.socketpair()
    if (pid := os.fork()) == 0:
        try:
            os.setpgid(0, 0)
            _ignore_node_signals()
            control.close()
            with open(os.devnull) as nothing:
                os.dup2(nothing.fileno(), 0)
            run_jobs(Link(_Server(server_end, node_pid, loader).serve()), loader, connect)
        finally:
            os._exit(1)
    server_end.close()
    return ForkedServer(pid, control)


class ForkedServer:
    """The result of `fork_from_node`, with the methods of `ProcessTree` that the node uses."""

    def __init__(self, pid: int, control: socket.socket) -> None:
        self.pid = pid
        self.control = control

    def kill(self) -> None:
        kill_group(self.pid)

    def wait(self, timeout: float = math.inf) -> None:
        """Wait until the process has exited, but no longer than `timeout` seconds."""
        deadline = time.monotonic() + timeout
        with contextlib.suppress(ChildProcessError):  # it has been reaped
            while not os.waitpid(self.pid, os.WNOHANG)[0] and time.monotonic() < deadline:
                time.sleep(0.005)


def _probe(program: Program, connection: socket.socket) -> NoReturn:
    share_rotating_files(program.log_levels, None)
    try:
        Loader(program).preload(program)
    except BaseException as error:  # other errors fail only the jobs that they concern
        _send(connection, "probed", str(error) if isinstance(error, ConfigError) else "")
    else:
        _send(connection, "probed", "")
    os._exit(0)


def _preload(program: Program, connection: socket.socket) -> Loader:
    """Import the program. If children cannot be forked afterwards, notify the node and exit."""
    loader, descriptors = Loader(program), open_descriptors()
    share_rotating_files(program.log_levels, None)
    try:
        loader.preload(program)
        loader.before_fork()
    except BaseException as error:  # each child repeats the import, and fails its job with the traceback
        obstacle = f"importing the program raises {type(error).__name__}"
    else:
        gc.collect()  # closes files and connections that are no longer referenced
        obstacle = "" if program.is_prefork else find_obstacle(descriptors)
    _freeze()
    if obstacle:
        _send(connection, "unsafe", obstacle)
        kill_own_tree()
    return loader


def _freeze() -> None:
    flush_handlers()
    flush_streams()
    gc.freeze()  # a collection in a child would write to every object, and so copy the shared memory


class _Server:
    """The main loop of the fork server."""

    def __init__(self, connection: socket.socket, node_pid: int, loader: Loader | None) -> None:
        self._connection = connection
        self._node_pid = node_pid
        self._loader = loader
        self._children: set[int] = set()
        self._wakeups, self._wakeup_sender = socket.socketpair()
        self._wakeup_sender.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_sender.fileno(), warn_on_full_buffer=False)
        self._program_handler = signal.signal(signal.SIGCHLD, _ignore)
        # A fork of the node can keep the connection open, so its end does not always show that the node has exited.
        signal_at_parent_exit(signal.SIGCHLD, node_pid)

    def serve(self) -> socket.socket:
        """Serve the node until it exits. Return only in a forked child, with the child's connection to the node."""
        _send(self._connection, "ready")
        poller = select.poll()
        poller.register(self._connection, select.POLLIN)
        poller.register(self._wakeups, select.POLLIN)
        while os.getppid() == self._node_pid:
            readable = dict(poller.poll(1000 * PARENT_CHECK_S))
            if self._wakeups.fileno() in readable:
                self._wakeups.recv(4096)
                self._reap()
            if self._connection.fileno() in readable:
                try:
                    request, descriptors, _, _ = socket.recv_fds(self._connection, 1, 1)
                except ConnectionError:
                    break
                if not request:
                    break
                if self._start_child(descriptors[0]):
                    return socket.socket(fileno=descriptors[0])
        self._exit()

    def _start_child(self, descriptor: int) -> bool:
        """Start a child process. Return True in a forked child, and False in the server."""
        server_pid = os.getpid()
        os.set_inheritable(descriptor, False)
        if self._loader is not None:
            self._loader.before_each_fork()
        flush_handlers()  # otherwise the child would write the buffered output again
        flush_streams()
        try:
            pid = os.fork()
        except OSError as error:
            _send(self._connection, "failed", error.errno, error.strerror)
        else:
            if pid == 0:
                self._become_child(server_pid)
                return True
            # The child also does this, but the node may kill the group before the child has run.
            with contextlib.suppress(OSError):
                os.setpgid(pid, pid)
            self._children.add(pid)
            _send(self._connection, "started", pid)
        os.close(descriptor)
        return False

    def _become_child(self, server_pid: int) -> None:
        os.setpgid(0, 0)
        signal_at_parent_exit(signal.SIGKILL, server_pid)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, self._program_handler or signal.SIG_DFL)
        for inherited in (self._connection, self._wakeups, self._wakeup_sender):
            inherited.close()
        # The exit functions of the imports would clean up what other children still use, such as a temporary directory.
        atexit._clear()  # pyright: ignore[reportPrivateUsage]
        # Python reseeds `random` after a fork, but NumPy would produce the same numbers in every child.
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            numpy_random.seed()

    def _reap(self) -> None:
        for pid in list(self._children):
            reaped, status = os.waitpid(pid, os.WNOHANG)
            if reaped:
                self._children.remove(pid)
                kill_group(pid)
                _send(self._connection, "exited", pid, os.waitstatus_to_exitcode(status))

    def _exit(self) -> NoReturn:
        for pid in self._children:
            kill_group(pid)
        for pid in self._children:
            os.waitpid(pid, 0)
        kill_own_tree()  # includes processes that imports have started


def _send(connection: socket.socket, *fields: object) -> None:
    with contextlib.suppress(ConnectionError):  # the main loop notices that the node has exited
        connection.sendall(json.dumps(fields).encode() + b"\n")


def _receive_exactly(connection: socket.socket, count: int) -> bytes:
    received = b""
    while len(received) < count:
        if not (data := connection.recv(count - len(received))):
            os._exit(0)
        received += data
    return received


def _ignore_node_signals() -> None:
    # Ctrl-C and service managers address the node, which drains and then stops its children. An interrupt matters only
    # during a job. Use a handler and not SIG_IGN, because processes that a job starts would inherit SIG_IGN.
    for number in (*signals.STOP_SIGNALS, interrupts.JOB_SIGNAL):
        signal.signal(number, _ignore)


def _ignore(number: int, frame: FrameType | None) -> None:
    pass
