"""The node's control of its fork server: start it, request children from it, and replace it when it is outdated.

Only Linux has a fork server; see `spawner.py` for other systems. The fork server's protocol is described in
`fork_server.py`. A server has these states:

    loading --"ready"--> ready --retire--> exits after its last child
    loading: "unsafe", exit or timeout  ->  replaced by a server that does not import the program
    ready: exit                         ->  its children are killed, and the next request starts another server
"""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from zhero._system.concurrency.blocking import WorkerThread, in_thread
from zhero._system.diagnostics.logger import LOG
from zhero._system.os import interrupts, processes
from zhero._system.os.processes import ProcessTree, kill_group

from .fork_server import COMMAND, LENGTH_PREFIX_BYTES, ForkedServer, Mode
from .program import Program

PRELOAD_TIMEOUT_S = 120.0
"""Time that the fork server gets to import the program. After that, each child imports the program itself."""
PROBE_TIMEOUT_S = 15.0
"""Time that a probe may delay the start of a node. A web server kills a worker that starts too slowly."""
EXIT_TIMEOUT_S = 1.0
"""Time that a process gets to exit after its connection has closed. After that, it is killed."""


_Spawn = Callable[[socket.socket, socket.socket], ProcessTree]


class ServerLost(OSError):
    """The fork server exited before it had started the requested child."""


class ChildProcess:
    """A child process that a `Launcher` or a `Spawner` has started.

    Args:
        kill_tree: Kills the process and its descendants.

    Attributes:
        connection: The node's end of the child's socket.
        exit_code: Completes when the process has exited. The code is -N if signal N killed the process.
    """

    def __init__(
        self, pid: int, connection: socket.socket, exit_code: asyncio.Future[int], kill_tree: Callable[[], None]
    ) -> None:
        self.pid = pid
        self.connection = connection
        self.exit_code = exit_code
        self._kill_tree = kill_tree

    def interrupt(self) -> None:
        """Send the signal that interrupts a job, unless the process has exited."""
        if not self.exit_code.done():
            interrupts.interrupt_process(self.pid)

    def kill(self) -> None:
        """Kill the process and its descendants, unless the process has exited."""
        if not self.exit_code.done():
            self._kill_tree()

    def discard(self) -> None:
        """Kill a child whose job was stopped while the process was starting."""
        self.kill()
        self.connection.close()


class Launcher:
    """The component that starts the child processes of one pool. Use it only on that pool's event loop.

    Args:
        forked: A server that was forked from the node's process, to be used first.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, forked: ForkedServer | None = None) -> None:
        self._forked = forked
        self.interpreter = processes.find_interpreter()
        self._loop = loop
        self._directory = working_directory(os.sep)
        self._spawner: WorkerThread | None = None
        self._servers: set[_Server] = set()
        self._current: _Server | None = None
        self._surroundings: object = None  # what the current server has inherited from this process
        self._can_preload = True

    @property
    def is_warm(self) -> bool:
        """Whether a fork server is loading or ready. A child never outlives its server."""
        return self._current is not None

    async def start_child(self, program: Program) -> ChildProcess:
        """Start a child process.

        Raises:
            OSError: No process can be started.
        """
        losses = 0
        while True:
            server = self._server_for(program)
            try:
                return await server.start_child()
            except ServerLost:
                # A server is expected to give up preloading, and it may have been killed while it was idle.
                losses += server.mode != "preload" or server.has_been_ready
                if losses > 1:
                    raise

    async def start_server(self, program: Program) -> None:
        """Start the fork server before a child is needed, and wait until it has imported the program or failed to."""
        if self._can_preload:
            await self._server_for(program).has_loaded.wait()

    def replace_server(self) -> None:
        """Start further children from a new fork server, because the program's code has changed."""
        if self._current is not None:
            self._current.retire()
        if self._forked is not None:
            self._forked.control.close()
            self._forked = None
        self._current, self._can_preload = None, True

    async def close(self) -> None:
        """Stop the fork servers and their children, and wait until they have exited."""
        if self._spawner is None:
            return
        servers = list(self._servers)
        for server in servers:
            server.disconnect()
        await in_thread("zhero-children-end", partial(self._spawner.stop, partial(_reap_all, servers)))

    def _server_for(self, program: Program) -> _Server:
        # A deploy tool may have deleted the working directory, or replaced it with a new one at the same path.
        self._directory = working_directory(self._directory)
        surroundings = (program.path, program.frameworks, dict(os.environ), _inode_of(self._directory))
        if surroundings != self._surroundings and not (program.is_prefork and self._can_preload):
            self.replace_server()
        self._surroundings = surroundings
        if self._current is None:
            # One long-lived thread starts all servers, because Linux sends the parent-death signal when the *thread*
            # that started a process exits. The thread also reaps them, so the event loop never blocks on them.
            self._spawner = self._spawner or WorkerThread("zhero-children")
            mode: Mode = "preload" if self._can_preload else "fork"
            spawn = self._forked or partial(_spawn, self.interpreter, self._directory, mode, program)
            self._forked = None
            self._current = _Server(self._loop, mode, self._spawner, spawn, self._on_server_lost, self._servers)
        return self._current

    def _on_server_lost(self, server: _Server, obstacle: str) -> None:
        if server is not self._current:
            return
        self._current = None
        if server.mode == "preload" and not server.has_been_ready:
            self._can_preload = False
            LOG.info("· each child process imports the program itself, which is slower, because %s", obstacle)


@dataclass(eq=False, repr=False)
class _Server:
    """One fork server, as the node sees it.

    Args:
        spawn: Starts the process with the given end of the control socket. It runs in the spawner thread.
            Or else the process, if it exists already.
        on_lost: Called when the server can no longer start children, with the reason.
        unreaped: A set that contains this object until the process has been reaped.
    """

    _loop: asyncio.AbstractEventLoop
    mode: Mode
    _spawner: WorkerThread
    _spawn: _Spawn | ForkedServer
    _on_lost: Callable[[_Server, str], None]
    _unreaped: set[_Server]

    def __post_init__(self) -> None:
        self.has_been_ready = False
        self.has_loaded = asyncio.Event()  # also set if the server is lost
        self._process: ProcessTree | ForkedServer | None = None  # used only by the spawner thread
        if isinstance(self._spawn, ForkedServer):
            self._process, self._control = self._spawn, self._spawn.control
            self._loop.add_reader(self._control.fileno(), self._read)
        else:
            self._control, server_end = socket.socketpair()
            self._spawner.run(partial(self._start_process, self._spawn, server_end)).add_done_callback(self._on_spawned)
        self._received = b""
        self._is_connected = True
        self._is_retired = False
        # Only the first request has been sent, so that a large burst cannot fill the socket's buffer.
        self._requests: deque[asyncio.Future[ChildProcess]] = deque()
        self._requested_end: socket.socket | None = None
        self._children: dict[int, ChildProcess] = {}
        self._timer = self._loop.call_later(PRELOAD_TIMEOUT_S, self._lose, "importing the program takes too long")
        self._unreaped.add(self)

    async def start_child(self) -> ChildProcess:
        """Request a child process, and wait until it exists.

        Raises:
            OSError: The child or the server could not be started, or the server has exited (`ServerLost`).
        """
        request: asyncio.Future[ChildProcess] = self._loop.create_future()
        self._requests.append(request)
        self._advance()
        try:
            return await request
        except asyncio.CancelledError:
            if not request.cancelled() and request.exception() is None:
                request.result().discard()
            self._advance()
            raise

    def retire(self) -> None:
        """Stop the server as soon as it has no children and no requests."""
        self._is_retired = True
        self._advance()

    def disconnect(self) -> None:
        """Kill the children and close the connection, after which the server exits."""
        if not self._is_connected:
            return
        self._is_connected = False
        self._timer.cancel()
        if not self._loop.is_closed():
            self.has_loaded.set()
        for child in self._children.values():
            child.kill()
        if self._requested_end is not None:
            self._requested_end.close()
        if not self._loop.is_closed():
            self._loop.remove_reader(self._control.fileno())
        with contextlib.suppress(OSError):
            self._control.shutdown(socket.SHUT_RDWR)  # unlike `close`, this also affects the copies in forks

    def _advance(self) -> None:
        """Send the next request, or stop a retired server that has nothing left to do."""
        if not self._is_connected or self._requested_end is not None:
            return
        while self._requests and self._requests[0].cancelled():
            self._requests.popleft()
        if self._is_retired and not (self._requests or self._children):
            self._lose("it was retired")
        elif self._requests and self.has_been_ready:
            try:
                self._requested_end, child_end = socket.socketpair()
            except OSError as error:
                self._requests.popleft().set_exception(error)
                self._loop.call_soon(self._advance)
                return
            with child_end, contextlib.suppress(ConnectionError):  # `_read` notices that the server has exited
                socket.send_fds(self._control, [b"+"], [child_end.fileno()])

    def _on_spawned(self, spawned: asyncio.Future[None]) -> None:
        error = spawned.exception()
        if error is not None:
            self._fail_requests(error)
            self._lose(f"the fork server could not start: {error}")
        elif self._is_connected:
            self._loop.add_reader(self._control.fileno(), self._read)

    def _read(self) -> None:
        try:
            data = self._control.recv(65536, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        if not data:
            self._lose("importing the program ends the process")
        *lines, self._received = (self._received + data).split(b"\n")
        for line in lines:
            match json.loads(line):
                case ["ready"]:
                    self.has_been_ready = True
                    self.has_loaded.set()
                    self._timer.cancel()
                case ["started", pid]:
                    self._on_started(pid)
                case ["failed", number, text]:
                    request, connection = self._take_request()
                    connection.close()
                    if not request.cancelled():
                        request.set_exception(OSError(number, text))
                case ["exited", pid, code]:
                    self._children.pop(pid).exit_code.set_result(code)
                case [_, reason]:
                    self._lose(reason)
                case _:
                    pass
        self._advance()

    def _take_request(self) -> tuple[asyncio.Future[ChildProcess], socket.socket]:
        connection, self._requested_end = self._requested_end, None
        assert connection is not None
        return self._requests.popleft(), connection

    def _on_started(self, pid: int) -> None:
        request, connection = self._take_request()
        child = ChildProcess(pid, connection, self._loop.create_future(), partial(kill_group, pid))
        self._children[pid] = child
        if request.cancelled():
            child.discard()
        else:
            request.set_result(child)

    def _lose(self, reason: str) -> None:
        if not self._is_connected:
            return
        self.disconnect()
        self._on_lost(self, reason)
        self._fail_requests(ServerLost("the fork server has exited: see its output for the reason"))
        for child in self._children.values():
            child.exit_code.set_result(-9)  # `disconnect` has sent SIGKILL
        self._spawner.run(self.reap).add_done_callback(lambda _: self._unreaped.discard(self))

    def _fail_requests(self, error: BaseException) -> None:
        while self._requests:
            if not (request := self._requests.popleft()).cancelled():
                request.set_exception(error)

    # --- in the spawner thread ----------------------------------------------------------------------------------------

    def _start_process(self, spawn: _Spawn, server_end: socket.socket) -> None:
        self._process = spawn(self._control, server_end)

    def reap(self) -> None:
        """Wait until the disconnected server has exited, and kill it if it is loading or takes too long."""
        self._control.close()
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_TIMEOUT_S if self.has_been_ready else 0)
            process.kill()
            process.wait()


def probe(program: Program) -> str | None:
    """Import the program in a process that then exits, and return the message of a `ConfigError` there, or "".

    This function blocks. A probe that does not reply proves nothing, and so returns None.
    """
    control, server_end = processes.socket_pair()
    with control, contextlib.suppress(OSError, ValueError):
        process = _spawn(processes.find_interpreter(), working_directory(os.sep), "probe", program, control, server_end)
        try:
            control.settimeout(PROBE_TIMEOUT_S)
            with control.makefile("rb") as replies:
                return str(json.loads(replies.readline())[1])
        finally:
            process.kill()
            process.wait()
    return None


def _spawn(
    interpreter: str, directory: str, mode: Mode, program: Program, control: socket.socket, server_end: socket.socket
) -> ProcessTree:
    data = program.pack()
    process = start_interpreter(interpreter, directory, mode, program, server_end)
    with contextlib.suppress(OSError):  # the server has exited or was disconnected
        control.sendall(len(data).to_bytes(LENGTH_PREFIX_BYTES) + data)
    return process


def start_interpreter(
    interpreter: str, directory: str, mode: Mode, program: Program, connection: socket.socket
) -> ProcessTree:
    """Start a process that runs `fork_server.main`, and give it `connection`.

    Raises:
        OSError: No process can be started.
    """
    import_path = os.pathsep.join(os.path.join(directory, entry) if entry else directory for entry in program.path)
    return ProcessTree(
        interpreter,
        [*COMMAND, mode, str(os.getpid())],
        connection,
        {**os.environ, "PYTHONPATH": import_path},
        directory if os.path.isdir(directory) else os.sep,
        is_guarded=mode in ("child", "probe"),  # A server must survive the node, and then cleans up by itself.
    )


def _reap_all(servers: list[_Server]) -> None:
    for server in servers:
        server.reap()


def working_directory(last_known: str) -> str:
    """Return the working directory, or `last_known` if it has been deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return last_known


def _inode_of(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None
