"""A producer's connection to a node, in a background thread that ends when it is no longer used."""

import asyncio
import atexit
import concurrent.futures
import os
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from zhero._core.calls.unanswered import is_repeatable
from zhero._model.schema.exports import BeginExport
from zhero._model.schema.requests import Accepted, Answer, Call, Enqueue
from zhero._runtime.client.candidates import Candidate, candidate_for, local_candidates, process_of
from zhero._runtime.client.channel import SEARCH_PAUSE_S, ClientChannel, NotSent
from zhero._runtime.network.connection import HELLO, ClientConnection
from zhero._runtime.settings.settings import Settings
from zhero._system.concurrency import greenlets
from zhero._system.concurrency.futures import SignalSafeFuture, run_for
from zhero._system.errors import NotReached, ZheroError

IDLE_S = 2.0
"""The time without calls after which a session closes its connection and ends its thread."""
TIMEOUT_S = 5.0
"""The time limit for finding a node, and for its replies."""

MOVE_INTERVAL_S = 5.0
"""The interval at which a session checks whether it should use another node."""
MOVE_TIMEOUT_S = 1.0

_open_sessions: set[Session] = set()
"""In a forked child, this set also keeps the parent's sessions from being finalized, which would disturb the parent."""


@dataclass
class NodeWait:
    """How long the calls of a session wait for a node.

    Attributes:
        timeout_s: The time limit for one search for a node, and for its replies.
        next_node_s: How long a call waits for a node to start, if that is longer.
        has_fallback: Returns whether a job that a stopping node refuses goes to the inbox instead of waiting.
        is_over: Set by any thread to end all waits, because the process is stopping or no node can start.
    """

    timeout_s: float = TIMEOUT_S
    next_node_s: float = 0.0
    has_fallback: Callable[[Enqueue], bool] = lambda call: False
    is_over: bool = False


class SessionClient(ClientChannel):
    """A client that can tell, before it sends a call, whether its node still accepts jobs."""

    _exporting: ClientConnection | None = None
    _unreachable: tuple[bytes, int] | None = None  # A client may reach only some members, as through a tunnel.

    def __init__(self, settings: Settings, wait: NodeWait) -> None:
        super().__init__(settings, wait.timeout_s)
        self._wait = wait
        self._enqueues: set[asyncio.Future[None]] = set()  # Each is done when its enqueue call has ended.
        self._alone_until_s: float | None = None

    async def ask(self, call: Call) -> Answer:
        ended: asyncio.Future[None] = self._loop.create_future()
        if type(call) is Enqueue:
            self._enqueues.add(ended)
        try:
            answer = await super().ask(call)
        finally:
            self._enqueues.discard(ended)
            ended.set_result(None)
        if type(call) is BeginExport:  # The export's further calls belong to this node.
            self._exporting = self._connection
        return answer

    @property
    def is_changing_node(self) -> bool:
        """Whether calls may be waiting for another node. A call that is sent now could overtake them."""
        return not self.has_serving_node or self._search is not None or bool(self._probes)

    async def ask_alone(self, call: Enqueue, until_s: float) -> Answer:
        """Send a call once the earlier enqueue calls have ended, and wait until `until_s` for a node that takes it."""
        if self._enqueues:
            await asyncio.wait(self._enqueues)
        if self._probes:  # The outcome of a call on a connection that has just been lost would be unknown.
            await asyncio.wait(self._probes)
        connection, self._alone_until_s = self._suspect_connection, until_s
        try:
            answer = await self.ask(call)
        finally:
            self._alone_until_s = None
        if type(answer) is Accepted and connection is self._suspect_connection:  # Its node was only silent for a while.
            self._suspect_connection = None
        return answer

    async def move_to_preferred_node(self) -> None:
        """Change to the node that this client prefers. A failover or a deploy may have left the client elsewhere."""
        if self._may_move(self._require_connection()) and self._search is None:
            await self._search_with(self._move)

    def _may_move(self, connection: ClientConnection) -> bool:
        # A later enqueue on another node could overtake those in flight.
        is_busy = self._enqueues_in_flight or connection is self._exporting
        return connection is self._connection and self.has_serving_node and not is_busy

    async def _move(self) -> None:
        old = self._require_connection()
        assert old.peer is not None
        candidates = local_candidates(self.cluster, self._incarnation)
        if not any(candidate.process == process_of(old.peer) for candidate in candidates):
            self._send(old, [HELLO])  # The reply has the suggestion for the next time.
            suggested = self.welcome.suggested and candidate_for(self.cluster, self.welcome.suggested)
            candidates += [suggested] if suggested and suggested.process != self._unreachable else []
        avoided = {process_of(peer) for peer in self._leaving_nodes if peer is not None}
        for candidate in candidates:
            if candidate.process == process_of(old.peer):
                return
            if candidate.process not in avoided and await self._try_to_move(old, candidate):
                return

    async def _try_to_move(self, old: ClientConnection, candidate: Candidate) -> bool:
        try:
            new, welcome = self._adopt(await self._finder.greet(candidate, MOVE_TIMEOUT_S))
        except NotReached:
            self._unreachable = candidate.process
            return False
        assert new.peer is not None
        is_serving = not welcome.is_joining and new is not self._suspect_connection
        if process_of(new.peer) == candidate.process and is_serving and self._may_move(old):
            self._use(new, welcome)
            return True
        new.close(0)
        return False

    async def find_serving_node(self, wait_s: float) -> bool:
        """Leave a node that is stopping, silent or gone. Return whether the client has a node that is not."""
        if self._probes:  # the connection has just been lost
            await asyncio.wait(self._probes)
        until_s = self._loop.time() + wait_s
        if not self.has_serving_node:
            await self._switch_node(self._require_connection())
        while not self.has_serving_node and await self._switch_node_until(self._require_connection(), until_s):
            pass
        return self.has_serving_node

    def _reconnect_until_s(self, call: Call, failed_at_s: float) -> float:
        # A repeatable call keeps waiting, because the client also repeats such a call if its outcome is unknown.
        if isinstance(call, Enqueue) and not is_repeatable(call) and self._wait.has_fallback(call):
            return failed_at_s
        if isinstance(call, Enqueue) and self._alone_until_s is not None:
            return self._alone_until_s
        return max(super()._reconnect_until_s(call, failed_at_s), failed_at_s + self._wait.next_node_s)

    async def _switch_node_until(self, old: ClientConnection, until_s: float) -> bool:
        while self._loop.time() < until_s and not self._wait.is_over:
            if await self._switch_node(old, SEARCH_PAUSE_S):
                return True
        return False

    @property
    def has_serving_node(self) -> bool:
        connection = self._connection
        return not (connection is None or connection is self._suspect_connection or connection.has_exited)


class Session:
    """An event loop in a daemon thread, with a client that connects at its first use.

    Args:
        is_needed: Returns whether the session must stay open although it is idle.

    Attributes:
        order: A lock that callers hold while they prepare an enqueue call, so that the calls keep their order.
    """

    def __init__(self, settings: Settings, wait: NodeWait, is_needed: Callable[[], bool]) -> None:
        self.pid = os.getpid()
        self.order = asyncio.Lock()
        self._settings = settings
        self._wait = wait
        self._is_needed = is_needed
        self._client: SessionClient | None = None
        self._connecting = asyncio.Lock()
        self._lock = greenlets.real_lock()
        self._calls: dict[concurrent.futures.Future[Any], bool] = {}  # unfinished call -> whether exit waits for it
        self._used_at_s = time.monotonic()
        self._is_open = True
        self._must_close = asyncio.Event()
        self._start()
        _open_sessions.add(self)

    def _start(self) -> None:
        greenlets.refuse_greenlets()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="zhero-producer", daemon=True)
        self._thread.start()

    def _new_future(self) -> concurrent.futures.Future[Any]:
        return SignalSafeFuture[Any]()

    def _join(self) -> None:
        self._thread.join()

    def submit[T](self, coroutine: Coroutine[Any, Any, T], *, delays_exit: bool) -> concurrent.futures.Future[T] | None:
        """Run a coroutine in the session's thread. Return None, without starting it, if the session has ended."""
        if self.pid != os.getpid():
            return None
        with self._lock:
            if not self._is_open:
                return None
            future = self._new_future()
            run_for(future, self._loop, coroutine)
            self._calls[future] = delays_exit
        future.add_done_callback(self._on_done)
        return future

    def _on_done(self, future: concurrent.futures.Future[Any]) -> None:
        self._used_at_s = time.monotonic()
        del self._calls[future]

    @property
    def enqueues(self) -> list[concurrent.futures.Future[Any]]:
        """The unfinished calls that delay the program's exit."""
        return [future for future, delays_exit in self._calls.copy().items() if delays_exit]

    async def enqueue_in_order(self, call: Enqueue) -> Answer:
        """Send an enqueue call. While no node accepts jobs, only the oldest call searches, and the others line up.

        Raises:
            NotSent: No node has received the call.
            NotReached: A node may have received the call, and has not replied.
        """
        until_s = self._loop.time() + self._wait.next_node_s
        is_behind = self.order.locked()
        async with self.order:
            is_late = self._loop.time() >= until_s or self._wait.is_over
            # One more search for each call would have no bound, because a silent node takes `timeout_s` each time.
            if is_behind and is_late and (self._client is None or not self._client.has_serving_node):
                raise NotSent("an earlier call has searched in vain")
            try:
                client = await self.client(until_s)
            except NotReached as error:
                raise NotSent(str(error)) from None
            if client.is_changing_node:
                return await client.ask_alone(call, until_s)
        return await client.ask(call)

    async def client(self, until_s: float | None = None) -> SessionClient:
        """Return the client, and connect it if necessary. If no node replies, keep trying as `NodeWait` allows.

        Raises:
            NotReached: No node replied.
        """
        until_s = until_s or self._loop.time() + self._wait.next_node_s
        while True:
            try:
                return await self._connect()
            except NotReached:
                if self._loop.time() >= until_s or self._wait.is_over:
                    raise
            await asyncio.sleep(SEARCH_PAUSE_S)

    async def _connect(self) -> SessionClient:
        async with self._connecting:
            if self._client is None:
                client = SessionClient(self._settings, self._wait)
                await client.open()
                self._client = client
            return self._client

    def close(self) -> None:
        """Wait for the calls that delay the program's exit, and end the session."""
        with self._lock:
            if self._is_open:
                self._is_open = False
                self._loop.call_soon_threadsafe(self._must_close.set)
        self._join()

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._serve())
        finally:
            _open_sessions.discard(self)

    async def _serve(self) -> None:
        mover = asyncio.create_task(self._keep_preferred_node())
        while self._is_open:
            try:
                async with asyncio.timeout(IDLE_S if self._is_needed() else IDLE_S / 4):
                    await self._must_close.wait()
            except TimeoutError:
                with self._lock:
                    if not (self._calls or self._is_needed()) and time.monotonic() >= self._used_at_s + IDLE_S:
                        self._is_open = False
        mover.cancel()
        await asyncio.gather(*map(asyncio.wrap_future, self.enqueues), return_exceptions=True)
        if self._client is not None:
            await self._client.close()

    async def _keep_preferred_node(self) -> None:
        while True:
            await asyncio.sleep(MOVE_INTERVAL_S)
            if self._client is not None:
                with suppress(ZheroError):  # The runtime directory is unusable. The next search reports that.
                    await self._client.move_to_preferred_node()


class _GeventSession(Session):
    """A session in a real thread, for a process whose threads are greenlets."""

    def _start(self) -> None:
        # gevent's sockets belong to the thread that creates them. The caller holds a real lock, so it must not yield.
        loops: list[asyncio.AbstractEventLoop] = []
        (is_starting := greenlets.real_lock()).acquire()

        def run() -> None:
            try:
                loops.append(greenlets.GeventLoop())
                self._loop = loops[0]
            finally:
                is_starting.release()
            self._run()

        self._ended = greenlets.in_real_thread(run)
        is_starting.acquire()
        if not loops:
            raise NotReached("cannot create an event loop: check the limit on open files; nothing was sent")

    def _new_future(self) -> concurrent.futures.Future[Any]:
        return greenlets.GeventFuture[Any]()

    def _join(self) -> None:
        self._ended.result()


def new_session(settings: Settings, wait: NodeWait, is_needed: Callable[[], bool] = lambda: False) -> Session:
    """Start a session. See `Session` for the arguments.

    Raises:
        NotRunning: eventlet has replaced threads with greenlets.
    """
    return (_GeventSession if greenlets.has_gevent_threads() else Session)(settings, wait, is_needed)


@atexit.register
def close_sessions() -> None:
    """End the sessions of this process, once their enqueue calls have finished."""
    for session in list(_open_sessions):
        if session.pid == os.getpid():
            session.close()
