"""A client: sends calls to a running node without joining the cluster. For the command line and for scripts.

The client finds a node in this user's runtime directory or at `join`, and stays with it. It holds no replicas and runs
no jobs. Closing it waits until the enqueues in flight are accepted or refused.

When the node stops or falls silent, the client moves to another node, and waits for one to appear if necessary. Calls
that the old node refused or never received are sent to the new node. A call that was in flight is sent again only if
that is safe (`_is_safe_elsewhere`); otherwise it raises `NotReached`.

The network may lose anything, so an unanswered call is resent to its node with the same reference and job ids, which
the node deduplicates. Calls whose second answer would differ (`ONCE`) are not resent. A result may take any time, so
the client sends `Hello` while it waits, and gives the node up when several in a row are unanswered.

While an enqueue waits for its answer, those of other callers that follow one another and are alike become one call
(`runtime/batching.py`), and small ones share a frame. Calls of `ask_soon` only share frames: a batch that is refused
is asked for again job by job, behind what the same thread has enqueued since. Questions share none, as a node answers
one frame with one, which their answers might not fit into.

Its connection lives on the loop on which it was entered; other threads use `ask_soon`.

State: reference -> who waits, and the parts of a long list so far. Bound: one per caller. Besides, connections to nodes
that have left, as long as something that was asked there is not answered.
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
    TO_ALL,
    Answer,
    AskStats,
    AskStatus,
    AwaitResult,
    Call,
    Cancel,
    CountJobs,
    Discard,
    Enqueue,
    FindJob,
    GiveUp,
    Hello,
    Listed,
    ListJobs,
    PauseJobs,
    Refusal,
    Refused,
    Request,
    Response,
    Retry,
    StartTask,
    StopTask,
    Welcome,
)
from .core.schema.values import JobInfo, Life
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

ONCE = (Retry, Discard, StopTask, StartTask)
"""Calls whose second answer would be another one."""
SLOW = (AwaitResult, Cancel)
"""Calls that are answered when a job ends."""
REPEAT_SLOW_S = 20.0
"""Less than the time that results are kept for by default, so that one whose answer got lost is still there."""
GREETING_S = 2.0
GREETINGS_MAX = 3
"""So many greetings without an answer, and the node counts as gone."""
RECONNECT_SLOW_S = 30.0
"""How long a `SLOW` call waits while no node answers, unless the client's timeout is longer. Covers a restart."""

_IDEMPOTENT = (*SLOW, AskStats, AskStatus, CountJobs, FindJob, ListJobs, PauseJobs)
_SEARCH_PAUSE_S = 0.2
"""Pause before the client searches for a node again."""
_LEAVING_MAX_COUNT = 64
_SMALL_BYTES = 4_096
"""Params of a job whose enqueue may share a frame."""
_LINGER_MS = 200
_LOOK_S = 1.0
"""How often it is looked whether anything is still being enqueued, when the client closes."""


LOOK_AFTER_S = 0.1
"""How long a node that is greeted has before it is looked whether anybody listens there at all."""


@dataclass(slots=True)
class _Waiter:
    future: asyncio.Future[Answer]
    call: Call
    connection: Connection
    timer: asyncio.TimerHandle  # until it is asked again
    parts: list[JobInfo] = field(default_factory=list[JobInfo])


@dataclass(slots=True)
class _Forming:
    """A batch that calls of that `likeness` join, until its task begins."""

    alike: Hashable
    batch: Batch
    task: asyncio.Task[Answer]


@dataclass(frozen=True, slots=True)
class _Door:
    """Where a node may be spoken to: `key` names the one of the keyring that it listens with.

    `forget`: what to do if it is surely gone.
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
    """Each address that a name stands for; a name that is not known stands for itself, so that it is in the error."""
    try:
        async with asyncio.timeout(within_s):
            return await resolve(endpoint)
    except OSError:
        return [endpoint]


class Client(Hub):
    """Talks to one node of a cluster.

    `async with zhero.Client() as client` lives on the loop of the program. `with zhero.Client() as client` is the same
    without asyncio, on a loop of its own in a thread of its own: `client.enqueue_sync(...)`, `client.result_sync(...)`.

    Args:
        cluster: its name; default: that of this project.
        join: endpoints of nodes to try; default: those of this user on this host.
        timeout: seconds, for finding a node and for each answer that does not wait for a job; an enqueue has
            `accept_timeout` (a setting) more, in which the node waits for the copies. When its node stops, a call waits
            this long for another node, and a wait for a result at least 30 seconds.
        runtime_dir: where nodes of this host are found.
        secret, secret_file, insecure: as those of the nodes; default: the secret of this user on this host.
        key_file, allow: in a cluster where each has a key of its own: this client's, and the public keys of all.
        middleware: as that of `Node`; a client has only what is around an enqueue.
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
        self._me: Life  # since it is open: one made before a fork would be that of all children
        self._ref = 0
        self._waiters: dict[int, _Waiter] = {}
        self._enqueued_soon: set[concurrent.futures.Future[Answer]] = set()  # what has maybe not begun yet
        self._mailbox = Mailbox(self._take_letters, _not_open)
        self._asking: dict[asyncio.Task[Answer], Waiter | Batch] = {}  # -> for whom it asks
        self._forming: _Forming | None = None
        self._put_off = 0  # calls that wait for the next turn of the loop
        self._accepting = 0  # enqueues that wait for their answers
        self._unanswered = 0  # greetings since anything was heard
        self._connection: Connection | None = None
        self._lost: Connection | None = None  # its node is stopping or silent: prefer another
        self._gone: Connection | None = None  # its node has exited: send nothing
        self._leaving: deque[Life | None] = deque(maxlen=_LEAVING_MAX_COUNT)  # nodes that refused a call as they stop
        self._heard_at_s = 0.0  # when any node last answered
        self._search: asyncio.Task[None] | None = None
        self._looks: set[asyncio.Task[None]] = set()

    @property
    def cluster(self) -> str:
        """Name of the cluster."""
        return self._cluster.name

    @property
    def welcome(self) -> Welcome:
        """What the node said of itself when it was reached.

        Raises:
            NotRunning: the client is not open.
        """
        self._opened()
        return self._node

    # --- life -----------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._me = Life(new_id(self._cluster.id_prefix), time.time_ns() // 1_000_000, 0)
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
        if kind is None or issubclass(kind, Exception):  # else it is to end at once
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
        """What the thread of a client does that was entered without asyncio."""
        try:
            await self.__aenter__()
        except BaseException as error:
            opened.set_exception(error)
            return
        opened.set_result(None)
        await self._closed.wait()

    async def _until_held(self) -> None:
        """Wait for the answers to what is being enqueued; each has its own limit."""
        while open_ := [
            *(waiter.future for waiter in self._waiters.values() if isinstance(waiter.call, Enqueue)),
            *(asyncio.wrap_future(future) for future in list(self._enqueued_soon)),
            *(task for task, waiter in self._asking.items() if not isinstance(waiter, Letter)),
        ]:
            await asyncio.wait(open_, timeout=_LOOK_S)
            await asyncio.sleep(0)

    async def _move(self, old: Connection, pause_s: float = 0.0) -> bool:
        """Search once for a node to replace that of `old`, and return whether the client has moved.

        Concurrent callers share one search, so they resume in the order in which they came.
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
        """Search for another node until the deadline, and return whether the client has moved."""
        while self._loop.time() < until_s:
            if await self._move(old, _SEARCH_PAUSE_S):
                return True
        return False

    async def _replace(self, old: Connection, pause_s: float) -> None:
        """Connect to another node, if one answers, and move the `SLOW` calls there."""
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
                self._say(self._connection, [Request(ref, waiter.call)])
        self._let_go(old)

    def _let_go(self, connection: Connection) -> None:
        """Nobody waits for that one any more, if so."""
        if connection is not self._connection and all(it.connection is not connection for it in self._waiters.values()):
            connection.close(0)

    async def _find(self, excluded: Collection[Life | None] = ()) -> tuple[Connection, Welcome]:
        """The first node that answers: of those to join, else of those that showed themselves on this host."""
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
        found = f"one of your clusters here ({', '.join(others)})" if others else "another cluster"
        return (
            f"no node of cluster {self.cluster} runs here (looked in {', '.join(map(str, meeting.paths))}): start one "
            f"with `zhero run`, or name {found}, or a node to join"
        )

    async def _doors(self) -> list[_Door]:
        """Where to knock, and how. Who is gone of the nodes on this host is found out when it does not answer."""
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
        met: asyncio.Future[tuple[Life, Welcome]] = self._loop.create_future()
        leaves = False

        def hear(frame: Frame) -> None:
            nonlocal leaves
            for message in frame.messages:
                if isinstance(message, Welcome) and not met.done():
                    met.set_result((frame.sender, message))
                elif isinstance(message, Response):
                    leaves = leaves or message.ref == TO_ALL
                elif isinstance(message, Rejected):
                    refuse(told_by_others(message.why))

        def refuse(why: str) -> None:
            if not met.done():
                met.set_exception(NotReached(f"{endpoint}: {why}"))

        # The directory is this user's alone: where it says that a node does not encrypt, that is what was wanted.
        keyring = PLAIN if door.cluster.shares_user_key and not door.key else door.keyring
        tag = wire.cluster_tag(door.cluster.name)
        connection = Connection(self._context, endpoint, self._me, tag, keyring, door.key)
        try:
            connection.open(hear, refuse)
            connection.send([Hello()])
            async with asyncio.timeout(within_s):
                await asyncio.wait([met], timeout=LOOK_AFTER_S)
                # Not before: at the door of a node a mere look counts as somebody who was turned away.
                if not met.done() and await is_refused(endpoint):
                    door.forget()
                    raise NotReached(f"{endpoint}: nobody listens there" if door.cluster.join else "")
                connection.peer, welcome = await met
        except TimeoutError:
            connection.close(0)
            raise NotReached(f"{endpoint} does not answer") from None
        except BaseException:
            connection.close(0)
            raise
        connection.open(self._hear, lambda why: None, lambda: self._on_lost(connection, welcome))
        if leaves:
            self._lost = connection  # it is good for what another can't answer
        return connection, welcome

    def _on_lost(self, connection: Connection, welcome: Welcome) -> None:
        """A hint: the node there may be gone."""
        task = self._loop.create_task(self._look_for(connection, welcome.member.name))
        self._looks.add(task)
        task.add_done_callback(self._looks.discard)

    async def _look_for(self, connection: Connection, name: str) -> None:
        """If nobody listens there any more nobody waits for that node, and what is asked next is asked of another."""
        if await is_vacant(connection.endpoint):
            if connection is self._connection:
                self._lost = self._gone = connection
            self._fail(NotReached(f"node {name} is gone"), connection)

    async def _watch(self) -> None:
        """See to it that nobody waits for a node that is gone."""
        while True:
            await asyncio.sleep(GREETING_S)
            if not self._waiters:
                self._unanswered = 0
            elif self._unanswered >= GREETINGS_MAX:
                self._lost, self._unanswered = self._connection, 0
                self._fail(NotReached(f"node {self._node.member.name} does not answer any more"))
            else:
                self._unanswered += 1
                self._say(self._opened(), [Hello()])

    def _fail(self, error: Exception, of: Connection | None = None) -> None:
        """Nobody waits any more; `of`: for answers on that connection."""
        for waiter in self._waiters.values():
            if of in (None, waiter.connection):
                fail(waiter.future, error)

    # --- what a hub is --------------------------------------------------------------------------------------------

    async def ask(self, call: Call) -> Answer:
        """Put a call to the node, and wait for its answer; from the loop on which it was entered, or any other.

        Raises:
            NotRunning: the client is not open.
            NotReached: the node does not answer. What was asked for may have happened.
            ParamsInvalid: it is too large to be sent.
        """
        self._opened()
        if asyncio.get_running_loop() is not self._loop:
            return await asyncio.wrap_future(self.ask_soon(call))
        if self._accepting and type(call) is Enqueue and (alike := likeness(call)) is not None:
            return await self._ask_together(alike, call)
        if self._put_off and type(call) is not AwaitResult:  # it must not pass the batches before it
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
        for letter in letters:
            self._ask_alone(letter.call, letter)

    def _ask_for(self, waiter: Waiter | Batch, asking: Coroutine[Any, Any, Answer]) -> asyncio.Task[Answer]:
        task = asyncio.Task(asking, loop=self._loop)  # it begins in the next turn, whatever factory the loop has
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
        """Send a call to the current node, and to its successors while that is safe and there is time."""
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
            if not (isinstance(answer, Refused) and answer.why is Refusal.LEAVING):
                return answer
            if connection.peer not in self._leaving:
                self._leaving.append(connection.peer)
            failed_at_s = failed_at_s or self._loop.time()
            until_s = self._reconnect_until_s(call, failed_at_s)
            if not (await self._move(connection) or await self._move_by(connection, until_s)):
                return answer

    def _reconnect_until_s(self, call: Call, failed_at_s: float) -> float:
        """Return when a call that first failed at `failed_at_s` stops waiting for a node."""
        if isinstance(call, SLOW):  # it may outlive any number of nodes, so each answer extends its time
            return max(failed_at_s, self._heard_at_s) + max(self._timeout_s, RECONNECT_SLOW_S)
        return failed_at_s + self._timeout_s

    async def _ask(self, connection: Connection, call: Call) -> Answer:
        self._ref = ref = self._ref + 1
        is_enqueue = type(call) is Enqueue
        patience_s = self._timeout_s
        if is_enqueue:
            patience_s += self.settings.accept_timeout  # the node itself waits for the copies
        timer = self._repeat_later(ref, call, self._loop.time() + patience_s)
        waiter = self._waiters[ref] = _Waiter(self._loop.create_future(), call, connection, timer)
        self._accepting += is_enqueue
        try:
            if self._accepting > 1 and type(call) is Enqueue and _is_small(call):
                connection.send_soon(Request(ref, call))
            else:
                self._say(connection, [Request(ref, call)])
            return await waiter.future
        finally:
            self._accepting -= is_enqueue
            del self._waiters[ref]
            waiter.timer.cancel()
            if self._connection is not None:
                if waiter.future.cancelled():
                    self._say(waiter.connection, [GiveUp(ref)])
                self._let_go(waiter.connection)

    def _repeat_later(self, ref: int, call: Call, until_s: float) -> asyncio.TimerHandle:
        span_s = REPEAT_SLOW_S if isinstance(call, SLOW) else self._timeout_s / 2
        return self._loop.call_later(span_s, self._repeat, ref, until_s)

    def _repeat(self, ref: int, until_s: float) -> None:
        """No answer has come: ask again, or give up."""
        waiter = self._waiters[ref]
        if waiter.future.done():
            return
        try:
            if not isinstance(waiter.call, SLOW) and self._loop.time() >= until_s:
                self._say(waiter.connection, [GiveUp(ref)])
                raise NotReached(f"node {self._node.member.name} gives no answer")
            if not isinstance(waiter.call, ONCE):
                self._say(waiter.connection, [Request(ref, waiter.call)])
        except Exception as error:  # it is raised where the caller waits
            fail(waiter.future, error)
        else:
            waiter.timer = self._repeat_later(ref, waiter.call, until_s)

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """The same from any thread."""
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
            raise ParamsInvalid(f"too much for one message, split it: {error}") from error

    def _hear(self, frame: Frame) -> None:
        self._unanswered, self._heard_at_s = 0, self._loop.time()
        for message in frame.messages:
            if isinstance(message, Response) and message.ref == TO_ALL:
                if self._connection is not None and self._connection.peer == frame.sender:
                    self._lost = self._connection  # the node leaves: what is asked next is asked of another
            elif isinstance(message, Response) and message.ref in self._waiters:
                self._take(self._waiters[message.ref], message)

    def _take(self, waiter: _Waiter, response: Response) -> None:
        answer = response.answer
        if isinstance(answer, Listed):
            waiter.parts += answer.jobs
            answer = replace(answer, jobs=waiter.parts)
        if not response.more and not waiter.future.done():
            waiter.future.set_result(answer)
