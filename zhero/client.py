"""The `Client`, which sends calls to a running node without joining the cluster.

The client finds a node in this user's runtime directory or at `join`, and stays connected to it. When that node stops
or no longer replies, the client switches to another node, waiting for one to appear if necessary. Calls that the old
node refused or never received are sent to the new node. A call that was in flight is sent again only if that is safe
(`_can_retry_on_other_node`); otherwise it raises `NotReached`.

The network may lose any message, so an unanswered call is resent to its node with the same reference and job ids, which
the node deduplicates. A result can take any amount of time, so the client sends `Hello` while it waits, and abandons
the node when several in a row are unanswered.

The connection belongs to the event loop on which the client was opened. Other threads use `ask_soon`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Hashable, Iterable
from dataclasses import field, replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import zmq

from .cluster.addresses import is_refused, is_vacant, resolve
from .cluster.cluster import Cluster
from .cluster.directory import nearby
from .cluster.identity import new_id
from .cluster.secrets import PLAIN, Keyring
from .codec import frames as wire
from .core.lazy_dataclass import dataclass
from .core.schema.messages import Frame, Message, Rejected
from .core.schema.requests import (
    NOTIFICATION_REF,
    AbandonRequest,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ClientRequest,
    ClientResponse,
    CountJobs,
    DiscardDeadLetter,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    Hello,
    JobList,
    ListJobs,
    PauseJobs,
    Refusal,
    Refused,
    RetryDeadLetter,
    StartTask,
    StopTask,
    Welcome,
)
from .core.schema.values import Incarnation, JobInfo
from .errors import NotReached, NotRunning, ParamsInvalid
from .hub import Hub
from .runtime.batching import Batch, Waiter, fail, likeness
from .runtime.execution.greenlets import refuse_greenlets
from .runtime.execution.main_module import refuse_while_imported
from .runtime.mailbox import Letter, Mailbox
from .runtime.network.connection import Connection
from .settings import resolve as settings
from .tasks.job import refuse_on_a_loop
from .tasks.middleware import Around, around_enqueues, of_hub
from .views.log import told_by_others

ONCE = (RetryDeadLetter, DiscardDeadLetter, StopTask, StartTask)
"""Calls that are never resent, because the reply to a repeat would differ from the first reply."""
SLOW = (AwaitResult, CancelJob)
"""Calls whose reply arrives only when a job finishes."""
REPEAT_SLOW_S = 20.0
"""The resend interval of long calls. It is below the default `result_ttl`, so that a lost reply can be repeated."""
GREETING_S = 2.0
GREETINGS_MAX = 3
"""The number of consecutive unanswered `Hello` messages after which the client abandons the node."""
RECONNECT_SLOW_S = 30.0
"""How long a long call waits while no node replies, unless the client's timeout is longer. Covers a restart."""

_IDEMPOTENT = (*SLOW, GetStats, GetStatus, CountJobs, FindJob, ListJobs, PauseJobs)
_SEARCH_PAUSE_S = 0.2
"""Pause before the client searches for a node again."""
_LEAVING_MAX_COUNT = 64
_SMALL_BYTES = 4_096
"""The maximum size of a job's arguments for its enqueue to share a frame with others."""
_LINGER_MS = 200
_LOOK_S = 1.0
"""The interval at which a closing client checks for enqueues that are still in flight."""


LOOK_AFTER_S = 0.1
"""How long the client waits for a `Welcome` before it probes whether the port is open."""


@dataclass(slots=True)
class _Waiter:
    future: asyncio.Future[Answer]
    call: Call
    connection: Connection
    timer: asyncio.TimerHandle  # fires when the call is due to be resent
    parts: list[JobInfo] = field(default_factory=list[JobInfo])


@dataclass(slots=True)
class _Forming:
    """A batch that accepts enqueues with the same `batch_key` until its asyncio task starts."""

    alike: Hashable
    batch: Batch
    task: asyncio.Task[Answer]


@dataclass(frozen=True, slots=True)
class _Door:
    """An address at which a node may be listening, with the credentials for connecting to it.

    Attributes:
        cluster: The cluster to which the node belongs.
        keyring: The keys of that cluster.
        endpoint: The address.
        key: The id of the key in `keyring` with which the node listens.
        forget: A callback that removes the node's directory entry once the node is known to be gone.
    """

    cluster: Cluster
    keyring: Keyring
    endpoint: str
    key: str
    forget: Callable[[], None] = lambda: None


def _not_open() -> NotRunning:
    return NotRunning("the client is not open: use `async with zhero.Client() as client`, or `with`")


def _is_small(call: Enqueue) -> bool:
    return len(call.jobs) == 1 and len(call.jobs[0][1]) <= _SMALL_BYTES and not (call.steps or call.typed)


def _is_safe_elsewhere(call: Call) -> bool:
    """Return whether a call that one node may have executed can be sent to another node."""
    # Only ids that the caller chose are deduplicated across nodes.
    return call.keyed if isinstance(call, Enqueue) else isinstance(call, _IDEMPOTENT)


async def _resolved(endpoint: str, within_s: float) -> list[str]:
    """Resolve an endpoint to its addresses. If that fails, return the endpoint, so that the later error names it."""
    try:
        async with asyncio.timeout(within_s):
            return await resolve(endpoint)
    except OSError:
        return [endpoint]


class Client(Hub):
    """A connection to a running cluster, for processes that enqueue and inspect jobs but do not run them.

    A client is not a member of the cluster: it stores no jobs and runs none. It connects to one node, and switches to
    another if that node stops. Closing the client waits for the enqueues that are in flight.

    Use `async with` to run the client on the current event loop. In synchronous code, use `with`, which runs the client
    in a background thread, and call the methods whose names end in `_sync`.

    Example:
        ```python
        with zhero.Client() as client:
            job = client.enqueue_sync("send_email", {"to": "ann@example.com"})
            print(job.result_sync(timeout=5))
        ```

    Args:
        cluster: The name of the cluster. Defaults to the cluster of the current project.
        join: The endpoints of nodes to try. Defaults to this user's nodes on this host.
        timeout: The time limit, in seconds, for finding a node and for each reply that does not wait for a job. An
            enqueue may additionally take the setting `accept_timeout`, for replication. When its node stops, a call
            waits this long for another node; a wait for a result waits at least 30 seconds.
        runtime_dir: The directory in which the nodes on this host register themselves.
        secret: The cluster's shared secret, as for `Node`. Defaults to this user's secret on this host.
        secret_file: A file that contains the secrets, one per line.
        insecure: Whether to connect without authentication and encryption.
        key_file: The file with this client's private key, in a cluster where each process has its own key.
        allow: The public keys of the cluster, for use with `key_file`.
        middleware: Middleware that wraps each enqueue. Run hooks are ignored, because a client runs no jobs.

    Raises:
        ConfigError: A setting is invalid.
        NotReached: No node replied when the client was opened.
    """

    def __init__(
        self,
        cluster: str | None = None,
        join: str | list[str] | None = None,
        timeout: float = 5.0,
        *,
        runtime_dir: str | Path | None = None,
        secret: str | list[str] | None = None,
        secret_file: str | Path | None = None,
        insecure: bool | None = None,
        key_file: str | Path | None = None,
        allow: str | list[str] | None = None,
        middleware: Iterable[Around] = (),
    ) -> None:
        super().__init__()
        self.around = around_enqueues(of_hub(middleware))
        self.settings = settings.resolve(
            cluster=cluster,
            join=join,
            runtime_dir=runtime_dir,
            secret=secret,
            secret_file=secret_file,
            insecure=insecure,
            key_file=key_file,
            allow=allow,
        )
        self._timeout_s = timeout
        self._cluster = self.settings.as_cluster()
        self._me: Incarnation  # set on opening: an identity created before a fork would be shared by all children
        self._ref = 0
        self._waiters: dict[int, _Waiter] = {}
        # enqueues from other threads, which the loop may not have seen yet
        self._enqueued_soon: set[concurrent.futures.Future[Answer]] = set()
        self._mailbox = Mailbox(self._take_letters, _not_open)
        # each request, and the caller or batch that waits for it
        self._asking: dict[asyncio.Task[Answer], Waiter | Batch] = {}
        self._forming: _Forming | None = None
        self._put_off = 0  # calls deferred to the next loop iteration
        self._accepting = 0
        self._unanswered = 0  # sent since the last frame was received
        self._connection: Connection | None = None
        self._lost: Connection | None = None  # its node is stopping or silent: prefer another
        self._gone: Connection | None = None  # its node has exited: send nothing
        # nodes that refused a call because they are stopping
        self._leaving: deque[Incarnation | None] = deque(maxlen=_LEAVING_MAX_COUNT)
        self._heard_at_s = 0.0  # when any node last replied
        self._search: asyncio.Task[None] | None = None
        self._looks: set[asyncio.Task[None]] = set()

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        return self._cluster.name

    @property
    def welcome(self) -> Welcome:
        """The handshake reply in which the connected node describes itself.

        Raises:
            NotRunning: The client is not open.
        """
        self._opened()
        return self._node

    # --- opening, closing and connecting ------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._me = Incarnation(new_id(self._cluster.id_prefix), time.time_ns() // 1_000_000, 0)
        refuse_while_imported()
        refuse_greenlets()
        self.renew_ids()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        try:
            self._connection, self._node = await self._find()
        except BaseException:
            self._context.term()
            raise
        self.payload_max_bytes = self._node.payload_max_bytes
        self._closed = asyncio.Event()
        self._forming, self._put_off = None, 0
        self._mailbox.open()
        self._watch_task = self._loop.create_task(self._watch())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._connection is not None
        if kind is None or issubclass(kind, Exception):  # on cancellation or KeyboardInterrupt, close immediately
            await self._until_held()
        for task in (self._watch_task, *self._looks):
            task.cancel()
        self._fail(NotRunning("the client is closed"))
        for connection in dict.fromkeys([self._connection, *(it.connection for it in self._waiters.values())]):
            connection.close(_LINGER_MS)
        self._connection = None
        self._mailbox.close()
        if self._search is not None and self._search.cancel():
            await asyncio.wait([self._search])  # term() would block on the socket of the search
        self._context.term()
        self._closed.set()

    def __enter__(self) -> Self:
        refuse_on_a_loop("with zhero.Client()", "use `async with zhero.Client()` here")
        opened: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._thread = threading.Thread(
            target=asyncio.run, args=[self._serve(opened)], name="zhero-client", daemon=True
        )
        self._thread.start()
        opened.result()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        asyncio.run_coroutine_threadsafe(self.__aexit__(kind, error, trace), self._loop).result()
        self._thread.join()

    async def _serve(self, opened: concurrent.futures.Future[None]) -> None:
        """Keep the client open in its background thread until it is closed. Used by the synchronous `with`."""
        try:
            await self.__aenter__()
        except BaseException as error:
            opened.set_exception(error)
            return
        opened.set_result(None)
        await self._closed.wait()

    async def _until_held(self) -> None:
        """Wait for the replies to all enqueues in flight. Each enqueue has its own timeout."""
        while open_ := [
            *(waiter.future for waiter in self._waiters.values() if isinstance(waiter.call, Enqueue)),
            *(asyncio.wrap_future(future) for future in list(self._enqueued_soon)),
            *(task for task, waiter in self._asking.items() if not isinstance(waiter, Letter)),
        ]:
            await asyncio.wait(open_, timeout=_LOOK_S)
            await asyncio.sleep(0)

    async def _move(self, old: Connection, pause_s: float = 0.0) -> bool:
        """Search once for a node to replace the one at `old`, and return whether the client has switched.

        Concurrent callers share one search, so they resume in their original order.
        """
        if self._opened() is old:
            if self._search is None or self._search.done():
                self._search = self._loop.create_task(self._replace(old, pause_s))
            search = self._search
            await asyncio.wait([search])
            if not search.cancelled():
                search.result()
        return self._opened() is not old

    async def _move_by(self, old: Connection, until_s: float) -> bool:
        """Search for another node until the deadline, and return whether the client has switched."""
        while self._loop.time() < until_s:
            if await self._move(old, _SEARCH_PAUSE_S):
                return True
        return False

    async def _replace(self, old: Connection, pause_s: float) -> None:
        """Connect to another node, if one replies, and move the long calls there."""
        await asyncio.sleep(pause_s)
        # A stopping node is better than none, because it still has results.
        excluded = [old.peer] if old is self._gone else [old.peer, *self._leaving]
        try:
            self._connection, self._node = await self._find(excluded)
        except NotReached:
            return
        self._unanswered, self._heard_at_s = 0, self._loop.time()
        for ref, waiter in self._waiters.items():
            if waiter.connection is old and isinstance(waiter.call, SLOW):
                waiter.connection = self._connection
                self._say(self._connection, [ClientRequest(ref, waiter.call)])
        self._let_go(old)

    def _let_go(self, connection: Connection) -> None:
        """Close a connection to a previous node once no call is waiting on it."""
        if connection is not self._connection and all(it.connection is not connection for it in self._waiters.values()):
            connection.close(0)

    async def _find(self, excluded: Collection[Incarnation | None] = ()) -> tuple[Connection, Welcome]:
        """Connect to the first candidate that replies and is not excluded. Raise `NotReached` if there is none."""
        doors = await self._doors()
        until = self._loop.time() + self._timeout_s
        failures: list[str] = []
        for number, door in enumerate(doors):
            share_s = (until - self._loop.time()) / (len(doors) - number)
            try:
                connection, welcome = await self._greet(door, share_s)
            except NotReached as error:
                failures.append(str(error))
                continue
            if connection.peer not in excluded:
                self._cluster = door.cluster
                return connection, welcome
            connection.close(0)
        raise NotReached("; ".join(dict.fromkeys(filter(None, failures))) or self._nobody())

    def _nobody(self) -> str:
        meeting = self._cluster.meeting()
        others = meeting.others()
        found = f"one of your other clusters ({', '.join(others)})" if others else "another cluster"
        return (
            f"no node of cluster {self.cluster} is running on this host (searched "
            f"{', '.join(map(str, meeting.paths))}): start one with `zhero run`, or specify {found} or a node to join"
        )

    async def _doors(self) -> list[_Door]:
        """Return the addresses to try: those in `join`, or else those of the registered nodes on this host.

        Some registered nodes may be gone. The handshake detects that.
        """
        found: list[_Door] = []
        for cluster in self.settings.as_cluster().also_known_as():
            meeting = cluster.meeting()
            keyring = cluster.keyring(meeting)
            for name in cluster.join:
                found += [
                    _Door(cluster, keyring, endpoint, key)
                    for endpoint in await _resolved(name, self._timeout_s)
                    for key in keyring.marks
                ]
            found += [
                _Door(cluster, keyring, nearby(entry.endpoint), entry.key, partial(meeting.remove_stale, entry))
                for entry in (() if cluster.join else meeting.entries())
            ]
        return found

    async def _greet(self, door: _Door, within_s: float) -> tuple[Connection, Welcome]:
        endpoint = door.endpoint
        met: asyncio.Future[tuple[Incarnation, Welcome]] = self._loop.create_future()
        leaves = False

        def hear(frame: Frame) -> None:
            nonlocal leaves
            for message in frame.messages:
                if isinstance(message, Welcome) and not met.done():
                    met.set_result((frame.sender, message))
                elif isinstance(message, ClientResponse):
                    leaves = leaves or message.ref == NOTIFICATION_REF
                elif isinstance(message, Rejected):
                    refuse(told_by_others(message.reason))

        def refuse(why: str) -> None:
            if not met.done():
                met.set_exception(NotReached(f"{endpoint}: {why}"))

        # Only this user can write to the directory, so an entry that specifies no encryption can be trusted.
        keyring = PLAIN if door.cluster.shares_user_key and not door.key else door.keyring
        tag = wire.cluster_tag(door.cluster.name)
        connection = Connection(self._context, endpoint, self._me, tag, keyring, door.key)
        try:
            connection.open(hear, refuse)
            connection.send([Hello()])
            async with asyncio.timeout(within_s):
                await asyncio.wait([met], timeout=LOOK_AFTER_S)
                # Probe only after a delay, because a live node counts each probe as a rejected connection.
                if not met.done() and await is_refused(endpoint):
                    door.forget()
                    raise NotReached(f"{endpoint}: connection refused" if door.cluster.join else "")
                connection.peer, welcome = await met
        except TimeoutError:
            connection.close(0)
            raise NotReached(f"{endpoint} does not answer") from None
        except BaseException:
            connection.close(0)
            raise
        connection.open(self._hear, lambda why: None, lambda: self._on_lost(connection, welcome))
        if leaves:
            self._lost = connection  # use a stopping node only if no other node replies
        return connection, welcome

    def _on_lost(self, connection: Connection, welcome: Welcome) -> None:
        """Handle a disconnect by probing the node, which may or may not have exited."""
        task = self._loop.create_task(self._look_for(connection, welcome.member.name))
        self._looks.add(task)
        task.add_done_callback(self._looks.discard)

    async def _look_for(self, connection: Connection, name: str) -> None:
        """If the node's port is closed, fail the calls that wait for it, and send later calls to another node."""
        if await is_vacant(connection.endpoint):
            if connection is self._connection:
                self._lost = self._gone = connection
            self._fail(NotReached(f"node {name} is gone"), connection)

    async def _watch(self) -> None:
        """Send `Hello` while calls are in flight, and fail those calls if the node stops replying."""
        while True:
            await asyncio.sleep(GREETING_S)
            if not self._waiters:
                self._unanswered = 0
            elif self._unanswered >= GREETINGS_MAX:
                self._lost, self._unanswered = self._connection, 0
                self._fail(NotReached(f"node {self._node.member.name} has stopped responding"))
            else:
                self._unanswered += 1
                self._say(self._opened(), [Hello()])

    def _fail(self, error: Exception, of: Connection | None = None) -> None:
        """Fail the calls in flight on `connection`, or all calls if it is None."""
        for waiter in self._waiters.values():
            if of in (None, waiter.connection):
                fail(waiter.future, error)

    # --- sending calls ------------------------------------------------------------------------------------------------

    async def ask(self, call: Call) -> Answer:
        """Send a call to the node and wait for its reply. Safe to call from any event loop.

        Raises:
            NotRunning: The client is not open.
            NotReached: The node did not reply. The call may still have taken effect.
            ParamsInvalid: The call is too large to send.
        """
        self._opened()
        if asyncio.get_running_loop() is not self._loop:
            return await asyncio.wrap_future(self.ask_soon(call))
        # While one enqueue waits for its reply, consecutive compatible enqueues are merged into one call.
        if self._accepting and type(call) is Enqueue and (alike := likeness(call)) is not None:
            return await self._ask_together(alike, call)
        if self._put_off and type(call) is not AwaitResult:  # this call must not overtake earlier batches
            self._forming = None
            self._put_off += 1
            try:
                await asyncio.sleep(0)
            finally:
                self._put_off -= 1
        return await self._ask_any_node(call)

    async def _ask_together(self, alike: Hashable, call: Enqueue) -> Answer:
        future: asyncio.Future[Answer] = self._loop.create_future()
        forming = self._forming
        if forming is None or forming.alike != alike or not forming.batch.join(call, future):
            batch = Batch(call, future, self._ask_alone)
            self._put_off += 1
            forming = self._forming = _Forming(alike, batch, self._ask_for(batch, self._ask_batch(batch)))
        try:
            return await future
        except asyncio.CancelledError:
            if not forming.task.cancelling() and forming.batch.done():
                forming.task.cancel()
            raise

    async def _ask_batch(self, batch: Batch) -> Answer:
        self._put_off -= 1
        self._forming = None
        return await self._ask_any_node(batch.call)

    def _ask_alone(self, call: Call, waiter: Waiter) -> None:
        task = self._ask_for(waiter, self._ask_any_node(call))
        if isinstance(waiter, Letter):
            waiter.when_cancelled(self._loop, task.cancel)
        else:
            waiter.add_done_callback(lambda _: task.cancel())

    def _take_letters(self, letters: list[Letter]) -> None:
        # Calls from other threads are not batched. A refused batch is retried job by job, which would put its jobs
        # behind those that the same thread has enqueued since.
        for letter in letters:
            self._ask_alone(letter.call, letter)

    def _ask_for(self, waiter: Waiter | Batch, asking: Coroutine[Any, Any, Answer]) -> asyncio.Task[Answer]:
        # not `create_task`: an eager task factory would start it before the next loop iteration
        task = asyncio.Task(asking, loop=self._loop)
        self._asking[task] = waiter
        task.add_done_callback(self._on_asked)
        return task

    def _on_asked(self, task: asyncio.Task[Answer]) -> None:
        waiter = self._asking.pop(task)
        error = _not_open() if task.cancelled() else task.exception()
        if error is not None:
            fail(waiter, error)
        elif not waiter.done():
            waiter.set_result(task.result())

    async def _ask_any_node(self, call: Call) -> Answer:
        """Send a call to the current node, and retry it on other nodes while that is safe and time remains."""
        failed_at_s: float | None = None
        while True:
            connection = self._opened()
            if (connection is self._lost or connection is self._gone) and await self._move(connection):
                connection = self._opened()
            if connection is self._gone:
                failed_at_s = failed_at_s or self._loop.time()
                if not await self._move_by(connection, self._reconnect_until_s(call, failed_at_s)):
                    raise NotReached(f"node {self._node.member.name} is gone, and no other node answers")
                continue
            try:
                answer = await self._ask(connection, call)
            except NotReached:
                if connection is self._connection:
                    self._lost = connection
                failed_at_s = failed_at_s or self._loop.time()
                if not _is_safe_elsewhere(call) or self._loop.time() >= self._reconnect_until_s(call, failed_at_s):
                    raise
                continue
            if not (isinstance(answer, Refused) and answer.reason is Refusal.LEAVING):
                return answer
            if connection.peer not in self._leaving:
                self._leaving.append(connection.peer)
            failed_at_s = failed_at_s or self._loop.time()
            until_s = self._reconnect_until_s(call, failed_at_s)
            if not (await self._move(connection) or await self._move_by(connection, until_s)):
                return answer

    def _reconnect_until_s(self, call: Call, failed_at_s: float) -> float:
        """Return when a call that first failed at `failed_at_s` stops waiting for a node."""
        if isinstance(call, SLOW):  # a long call may outlast any number of nodes, so each reply extends its deadline
            return max(failed_at_s, self._heard_at_s) + max(self._timeout_s, RECONNECT_SLOW_S)
        return failed_at_s + self._timeout_s

    async def _ask(self, connection: Connection, call: Call) -> Answer:
        self._ref = ref = self._ref + 1
        is_enqueue = type(call) is Enqueue
        patience_s = self._timeout_s
        if is_enqueue:
            patience_s += self.settings.accept_timeout  # the node itself waits this long for replication
        timer = self._repeat_later(ref, call, self._loop.time() + patience_s)
        waiter = self._waiters[ref] = _Waiter(self._loop.create_future(), call, connection, timer)
        self._accepting += is_enqueue
        try:
            # Small enqueues share a frame. Queries do not, because a node replies to one frame with one frame, and
            # their replies might not fit.
            if self._accepting > 1 and type(call) is Enqueue and _is_small(call):
                connection.send_soon(ClientRequest(ref, call))
            else:
                self._say(connection, [ClientRequest(ref, call)])
            return await waiter.future
        finally:
            self._accepting -= is_enqueue
            del self._waiters[ref]
            waiter.timer.cancel()
            if self._connection is not None:
                if waiter.future.cancelled():
                    self._say(waiter.connection, [AbandonRequest(ref)])
                self._let_go(waiter.connection)

    def _repeat_later(self, ref: int, call: Call, until_s: float) -> asyncio.TimerHandle:
        span_s = REPEAT_SLOW_S if isinstance(call, SLOW) else self._timeout_s / 2
        return self._loop.call_later(span_s, self._repeat, ref, until_s)

    def _repeat(self, ref: int, until_s: float) -> None:
        """Resend a call that has had no reply, or fail it if its deadline has passed."""
        waiter = self._waiters[ref]
        if waiter.future.done():
            return
        try:
            if not isinstance(waiter.call, SLOW) and self._loop.time() >= until_s:
                self._say(waiter.connection, [AbandonRequest(ref)])
                raise NotReached(f"node {self._node.member.name} did not reply in time")
            if not isinstance(waiter.call, ONCE):
                self._say(waiter.connection, [ClientRequest(ref, waiter.call)])
        except Exception as error:  # raised in the waiting caller
            fail(waiter.future, error)
        else:
            waiter.timer = self._repeat_later(ref, waiter.call, until_s)

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """Send a call from any thread, and return a future of its reply."""
        self._opened()
        future = self._mailbox.put(call)
        if isinstance(call, Enqueue):
            self._enqueued_soon.add(future)
            future.add_done_callback(self._enqueued_soon.discard)
        return future

    def _opened(self) -> Connection:
        if self._connection is None:
            raise _not_open()
        return self._connection

    def _say(self, connection: Connection, messages: list[Message]) -> None:
        try:
            connection.send(messages)
        except wire.WireInvalid as error:
            raise ParamsInvalid(f"the request is too large for one message; split it: {error}") from error

    def _hear(self, frame: Frame) -> None:
        self._unanswered, self._heard_at_s = 0, self._loop.time()
        for message in frame.messages:
            if isinstance(message, ClientResponse) and message.ref == NOTIFICATION_REF:
                if self._connection is not None and self._connection.peer == frame.sender:
                    self._lost = self._connection  # the node is stopping: send later calls to another
            elif isinstance(message, ClientResponse) and message.ref in self._waiters:
                self._take(self._waiters[message.ref], message)

    def _take(self, waiter: _Waiter, response: ClientResponse) -> None:
        answer = response.answer
        if isinstance(answer, JobList):
            waiter.parts += answer.jobs
            answer = replace(answer, jobs=waiter.parts)
        if not response.more and not waiter.future.done():
            waiter.future.set_result(answer)
