"""The channel of a `Client`, which sends calls to a running node without joining the cluster.

The client connects to one node (see `client_search.py`). If that node stops or no longer replies, the client waits
for another node and connects to it. Calls that the old node refused or never received are sent to the new node. A call
that the old node might have executed is resent only if it is idempotent, or if it is an enqueue call whose jobs no
member has (see `_core/calls/unanswered.py`). Any other such call raises `NotReached`.

The network may lose any message, so the client resends unanswered calls. A resent call has the same request id and job
ids, which lets the node detect the repetition.

Waiting for a job's result has no time limit. To detect a dead node during the wait, the client sends `Hello` messages
as pings. The client stops using the node if several pings in a row get no reply.

The connection belongs to the event loop on which the client was opened. Other threads use `ask_soon`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Hashable
from contextlib import suppress
from dataclasses import field, replace
from functools import partial
from typing import Any

import zmq

from zhero._core.calls import unanswered
from zhero._model.codec import frames as wire
from zhero._model.codec.compressed import expand
from zhero._model.codec.packed_calls import needs_packing, packed_request
from zhero._model.rules.releases import Feature, lacking
from zhero._model.rules.tags import needs_tags
from zhero._model.schema.erasures import EraseJobs
from zhero._model.schema.history import AskHistory
from zhero._model.schema.ids import new_call_id
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, Message
from zhero._model.schema.overrides import ListOverrides, SetLimit
from zhero._model.schema.requests import (
    NOTIFICATION_REF,
    AbandonRequest,
    Answer,
    AreIdsUnused,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    ClientRequest,
    ClientResponse,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    JobList,
    ListJobs,
    PauseJobs,
    Refusal,
    Refused,
    RescheduleJob,
    RetryFailedJob,
    SendMail,
    StartTask,
    StopTask,
    WakeJob,
    Welcome,
)
from zhero._model.schema.values import JobInfo
from zhero._system.concurrency.blocking import result_of, running_loop
from zhero._system.errors import NotReached, NotRunning, ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from ..batching import EnqueueBatch, Waiter, batch_key, fail_waiter, has_owner_options
from ..channel import Channel
from ..discovery.addresses import is_vacant
from ..discovery.identity import new_id
from ..driver.mailbox import Mailbox, ThreadCall
from ..executor.main_module import refuse_while_imported
from ..network.connection import HELLO, ClientConnection
from ..settings.settings import Settings
from .search import GreetedNode, NodeFinder

NEVER_RESENT_CALLS = (RetryFailedJob, DiscardFailedJob, WakeJob, RescheduleJob, StopTask, StartTask)
"""The types of calls that the client never resends, because they are not idempotent.

For example, a second request to discard a failed job would fail, although the first request succeeded.
"""
LONG_CALLS = (AwaitResult, CancelJob)
"""The types of *long calls*: calls whose reply arrives only when a job finishes."""
LONG_CALL_RESEND_S = 20.0
"""The interval at which the client resends a request for a job's result, in case the reply was lost.

The interval must be shorter than the default `result_ttl`. Otherwise the node could delete the result before the next
request arrives.
"""
HELLO_INTERVAL_S = 2.0
UNANSWERED_HELLOS_MAX = 3
"""The number of consecutive unanswered `Hello` messages after which the client abandons the node."""
LONG_CALL_RECONNECT_S = 30.0
"""How long the client tries to reconnect, if it loses its node while it waits for a job to finish.

The value is long enough for a node to restart. If the client's `timeout` is longer, that timeout applies instead.
"""

_NEW_CALLS: dict[type, Feature] = {
    SendMail: Feature.MAILBOXES,
    EraseJobs: Feature.ERASURES,
    RescheduleJob: Feature.RESCHEDULING,
    AreIdsUnused: Feature.UNUSED_IDS,
}
"""The calls that a node of the previous release cannot decode."""
_IDEMPOTENT = (
    *LONG_CALLS,
    GetStats,
    GetStatus,
    CountJobs,
    FindJob,
    AreIdsUnused,
    ListJobs,
    PauseJobs,
    AskHistory,
    SetLimit,
    ListOverrides,
    EraseJobs,
    SendMail,
)
SEARCH_PAUSE_S = 0.2
"""The delay before the client searches for a node again."""
_LEAVING_MAX_COUNT = 64
"""The maximum number of stopping nodes that a client avoids. The oldest is forgotten first."""
_SMALL_BYTES = 4_096
"""The maximum size of a job's arguments for which the enqueue call may share a network frame with other calls."""
_LINGER_MS = 200
_CLOSE_POLL_S = 1.0
"""The interval at which a closing client checks for enqueues that are still in flight."""


class NotSent(NotReached):
    """An error for a call that no node has received, so that the call can safely be repeated."""


@dataclass(slots=True)
class _InFlightCall:
    future: asyncio.Future[Answer]
    call: Call
    connection: ClientConnection
    packed: ClientRequest | None = None  # the request, if the call is too large to be sent as it is
    is_sent: bool = False  # false while large arguments are uploaded
    timer: asyncio.TimerHandle | None = None  # fires when the call is due to be resent
    listed_jobs: list[JobInfo] = field(default_factory=list[JobInfo])
    created_at_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _OpenBatch:
    """A batch of enqueue calls that the client has not sent yet.

    Until `task` starts to send the batch, compatible enqueue calls can be added to the batch. Calls are compatible if
    `batch_key` returns the same key for them.
    """

    key: Hashable
    batch: EnqueueBatch
    task: asyncio.Task[Answer]


def _not_open_error() -> NotRunning:
    return NotRunning("the client is not open: use `async with zhero.Client() as client`, or `with` in sync code")


def _batch_key(call: Enqueue) -> Hashable | None:
    # The client sends a batch as one plain call, whose jobs cannot have their own ids, delays and answers.
    return None if has_owner_options(call) else batch_key(call)


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def _is_small(call: Enqueue) -> bool:
    return len(call.jobs) == 1 and len(call.jobs[0][1]) <= _SMALL_BYTES and not (call.steps or call.typed)


def _can_retry_on_other_node(call: Call, *, has_exited: bool) -> bool:
    """Return whether a call can safely be repeated on another node, even if the first node has already executed it."""
    if isinstance(call, Enqueue):
        return unanswered.is_repeatable(call)
    # The owner recognizes a repeated change. But a node that is only slow could send its copy after a newer change.
    return isinstance(call, _IDEMPOTENT) or (has_exited and type(call) is ChangeSchedule)


def _as_repeated(call: Call, waited_s: float, *, may_still_run: bool = False) -> Call:
    """Return a call with the marks that a node needs, because the call may have had an effect without an answer."""
    if type(call) is CancelJob:
        return replace(call, is_resent=True)
    if type(call) is not Enqueue:
        return call
    # The job of the first call may have been cancelled since, which has freed its custom id.
    if call.keyed and not (call.called_at_ms or call.first_sent_at_ms):
        call = replace(call, first_sent_at_ms=int((time.time() - waited_s) * 1000))
    return replace(call, is_in_doubt=True) if may_still_run else call


def _unanswered_error(problem: str, *, may_have_run: bool) -> NotReached:
    return NotReached(problem) if may_have_run else NotSent(problem)


def _is_long(call: Call) -> bool:
    return isinstance(call, LONG_CALLS) and not _is_enqueue_lookup(call)


def _changes_failed_job(call: Call) -> bool:
    return type(call) is DiscardFailedJob or (type(call) is RetryFailedJob and call.checkpoint is None)


def _is_enqueue_lookup(call: Call) -> bool:
    return type(call) is AwaitResult and call.sent_to is not None


class ClientChannel(Channel):
    """A connection to one node of a cluster at a time.

    Attributes:
        cluster: The cluster of the connected node.
        welcome: The handshake reply in which that node describes itself. It is set when the channel opens.
    """

    def __init__(self, resolved: Settings, timeout_s: float) -> None:
        super().__init__()
        self._settings = resolved
        self._timeout_s = timeout_s
        self.cluster = self._settings.as_cluster()
        self._last_ref = 0
        self._in_flight: dict[int, _InFlightCall] = {}
        # enqueues from other threads, which the loop may not have seen yet
        self._enqueued_soon: set[concurrent.futures.Future[Answer]] = set()
        self._mailbox = Mailbox(self._handle_thread_calls, _not_open_error)
        # each request, and the caller or batch that waits for it
        self._request_tasks: dict[asyncio.Task[Answer], Waiter | EnqueueBatch] = {}
        self._open_batch: _OpenBatch | None = None
        self._deferred_count = 0  # the number of calls that were deferred to the next loop iteration
        self._enqueues_in_flight = 0
        self._unanswered_hellos = 0  # the number of `Hello` messages sent since the last frame was received
        self._connection: ClientConnection | None = None
        self._suspect_connection: ClientConnection | None = None  # its node is stopping or silent: prefer another
        # nodes that refused a call because they are stopping
        self._leaving_nodes: deque[Incarnation | None] = deque(maxlen=_LEAVING_MAX_COUNT)
        self._last_reply_at_s = 0.0  # when any node last replied
        self._search: asyncio.Task[None] | None = None
        self._probes: set[asyncio.Task[None]] = set()

    # --- opening, closing and connecting ------------------------------------------------------------------------------

    async def open(self) -> None:
        """Connect to a node, or raise `NotReached`."""
        self._loop = asyncio.get_running_loop()
        # Not in the constructor: an identity created before a fork would be shared by all children.
        self._incarnation = Incarnation(new_id(self.cluster.id_prefix), time.time_ns() // 1_000_000, 0)
        refuse_while_imported()
        self.renew_ids()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._finder = NodeFinder(self._settings, self._context, self._incarnation)
        try:
            self._connection, self.welcome = await self._find_node()
        except BaseException:
            self._context.term()
            raise
        self._open_batch, self._deferred_count = None, 0
        self._mailbox.open()
        self._liveness_task = self._loop.create_task(self._check_liveness(), name="zhero-client")

    async def close(self, *, waits_for_enqueues: bool = True) -> None:
        assert self._connection is not None
        if waits_for_enqueues:
            await self._wait_for_enqueues()
        for task in (self._liveness_task, *self._probes):
            task.cancel()
        self._fail_calls(NotRunning("the client is closed"))
        for connection in dict.fromkeys(
            [self._connection, *(call_in_flight.connection for call_in_flight in self._in_flight.values())]
        ):
            connection.close(_LINGER_MS)
        self._connection = None
        self._mailbox.close()
        if self._search is not None and self._search.cancel():
            await asyncio.wait([self._search])  # term() would block on the socket of the search
        self._context.term()

    async def _wait_for_enqueues(self) -> None:
        """Wait until every enqueue call in flight has a reply or has reached its own timeout."""
        while pending := [
            *(waiter.future for waiter in self._in_flight.values() if isinstance(waiter.call, Enqueue)),
            *(asyncio.wrap_future(future) for future in list(self._enqueued_soon)),
            *(task for task, waiter in self._request_tasks.items() if not isinstance(waiter, ThreadCall)),
        ]:
            await asyncio.wait(pending, timeout=_CLOSE_POLL_S)
            await asyncio.sleep(0)

    async def _switch_node(self, old: ClientConnection, pause_s: float = 0.0) -> bool:
        """Try once to replace the connection `old` with a connection to another node. Return True on success."""
        if self._require_connection() is old:
            await self._search_with(partial(self._reconnect, old, pause_s))
        return self._require_connection() is not old

    async def _search_with(self, start: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a search for another node unless one is running, and wait until the search has ended."""
        # Concurrent callers wait for one task, which wakes them up in the order in which they began to wait.
        if self._search is None:
            self._search = self._loop.create_task(start())
            # The callers wake up one loop iteration after the callbacks. Until then, a new caller must not start the
            # next search, or it would be ahead of them.
            self._search.add_done_callback(lambda _: self._loop.call_soon(self._forget_search))
        search = self._search
        await asyncio.wait([search])
        if not search.cancelled():
            search.result()

    def _forget_search(self) -> None:
        self._search = None

    async def _switch_node_until(self, old: ClientConnection, until_s: float) -> bool:
        """Keep trying to replace the connection `old` until the deadline. Return whether another node was found."""
        while self._loop.time() < until_s:
            if await self._switch_node(old, SEARCH_PAUSE_S):
                return True
        return False

    async def _reconnect(self, old: ClientConnection, pause_s: float) -> None:
        """Try to connect to another node."""
        await asyncio.sleep(pause_s)
        # Do not exclude stopping nodes if the old node is dead: a stopping node can still return results.
        excluded = [old.peer] if old.has_exited else [old.peer, *self._leaving_nodes]
        with suppress(NotReached):
            self._use(*await self._find_node(excluded))

    def _use(self, connection: ClientConnection, welcome: Welcome) -> None:
        """Send all further calls on `connection`, and also the calls that wait for a job to finish."""
        old, self._connection, self.welcome = self._require_connection(), connection, welcome
        self._unanswered_hellos, self._last_reply_at_s = 0, self._loop.time()
        for ref, in_flight in self._in_flight.items():
            if in_flight.connection is old and _is_long(in_flight.call):
                in_flight.connection = connection
                self._send(old, [AbandonRequest(ref)])
                self._send_again(ref, in_flight)
        self._close_if_unused(old)

    def _close_if_unused(self, connection: ClientConnection) -> None:
        """Close `connection` if the client has switched to another node and no call awaits a reply on `connection`."""
        if connection is not self._connection and all(
            call_in_flight.connection is not connection for call_in_flight in self._in_flight.values()
        ):
            connection.close(0)

    async def _find_node(self, excluded: Collection[Incarnation | None] = ()) -> tuple[ClientConnection, Welcome]:
        """Connect to a node that is not in `excluded`, or raise `NotReached`."""
        greeted = await self._finder.find(excluded, self._timeout_s)
        self.cluster = greeted.candidate.cluster
        return self._adopt(greeted)

    def _adopt(self, greeted: GreetedNode) -> tuple[ClientConnection, Welcome]:
        """Receive the further frames of a connection whose handshake is complete."""
        connection, welcome = greeted.connection, greeted.welcome
        on_lost, on_rejoined = partial(self._on_disconnect, connection, welcome), partial(self._on_rejoin, connection)
        connection.open(self._handle_frame, lambda why: None, on_lost, on_rejoined)
        if greeted.is_leaving:
            self._suspect_connection = connection  # use a stopping node only if no other node replies
        return connection, welcome

    def _on_disconnect(self, connection: ClientConnection, welcome: Welcome) -> None:
        """Handle a lost connection: end its uploads, and check in the background whether the node has exited."""
        for in_flight in self._unsent_calls(connection.peer):
            fail_waiter(in_flight.future, NotReached(f"the connection to node {welcome.member.name} was lost"))
        task = self._loop.create_task(self._probe_node(connection, welcome.member.name))
        self._probes.add(task)
        task.add_done_callback(self._probes.discard)

    def _on_rejoin(self, connection: ClientConnection) -> None:
        """Repeat the calls that a node may have ignored, because it has rejoined under a new incarnation."""
        for ref, in_flight in self._in_flight.items():
            if in_flight.connection is not connection or in_flight.future.done():
                continue
            if not in_flight.is_sent:
                fail_waiter(in_flight.future, NotReached(f"node {self.welcome.member.name} has ended the upload"))
            elif not isinstance(in_flight.call, NEVER_RESENT_CALLS):
                self._send_again(ref, in_flight)

    async def _probe_node(self, connection: ClientConnection, name: str) -> None:
        """Check whether the node behind a lost connection has exited, by testing whether its port is closed.

        If the node has exited, fail the calls that were sent to the node, and stop using the connection.
        """
        if await is_vacant(connection.endpoint):
            connection.has_exited = True
            if connection is self._connection:
                self._suspect_connection = connection
            self._fail_calls(NotReached(f"node {name} is gone"), connection)

    async def _check_liveness(self) -> None:
        """Send `Hello` messages to the node while calls are in flight. If the node stops replying, fail those calls."""
        while True:
            await asyncio.sleep(HELLO_INTERVAL_S)
            if not self._in_flight:
                self._unanswered_hellos = 0
            elif self._unanswered_hellos >= UNANSWERED_HELLOS_MAX:
                self._suspect_connection, self._unanswered_hellos = self._connection, 0
                self._fail_calls(NotReached(f"node {self.welcome.member.name} has stopped responding"))
            else:
                self._unanswered_hellos += 1
                self._send(self._require_connection(), [HELLO])

    def _fail_calls(self, error: Exception, connection: ClientConnection | None = None) -> None:
        """Fail the unanswered calls on `connection` with `error`. If `connection` is None, fail all calls."""
        for in_flight in self._in_flight.values():
            if connection in (None, in_flight.connection):
                fail_waiter(in_flight.future, error)

    def _unsent_calls(self, node: Incarnation | None) -> list[_InFlightCall]:
        """Return the calls that wait for an upload to `node`."""
        return [
            in_flight
            for in_flight in self._in_flight.values()
            if not in_flight.is_sent and in_flight.connection.peer == node and not in_flight.future.done()
        ]

    # --- sending calls ------------------------------------------------------------------------------------------------

    async def ask(self, call: Call) -> Answer:
        self._require_connection()
        if running_loop() is not self._loop:
            return await result_of(self.ask_soon(call))
        if self._mailbox.own:
            self._mailbox.deliver_own()
        # While one enqueue waits for its reply, consecutive compatible enqueues are merged into one call.
        if self._enqueues_in_flight and type(call) is Enqueue and (key := _batch_key(call)) is not None:
            return await self._ask_batched(key, call)
        if self._deferred_count and type(call) is not AwaitResult:  # this call must not overtake earlier ones
            self._open_batch = None
            self._deferred_count += 1
            try:
                await asyncio.sleep(0)
            finally:
                self._deferred_count -= 1
        return await self._ask_any_node(call)

    async def _ask_batched(self, key: Hashable, call: Enqueue) -> Answer:
        future: asyncio.Future[Answer] = self._loop.create_future()
        open_batch = self._open_batch
        if open_batch is None or open_batch.key != key or not open_batch.batch.try_add(call, future):
            batch = EnqueueBatch(call, future, self._ask_alone, _monotonic_ms)
            self._deferred_count += 1
            open_batch = self._open_batch = _OpenBatch(key, batch, self._start_request(batch, self._ask_batch(batch)))
        try:
            return await future
        except asyncio.CancelledError:
            if not open_batch.task.cancelling() and open_batch.batch.done():
                open_batch.task.cancel()
            raise

    async def _ask_batch(self, batch: EnqueueBatch) -> Answer:
        self._deferred_count -= 1
        self._open_batch = None
        return await self._ask_any_node(replace(batch.build_call(), merged=None))

    def _ask_alone(self, call: Call, waiter: Waiter) -> None:
        task = self._start_request(waiter, self._ask_any_node(call))
        if isinstance(waiter, ThreadCall):
            waiter.on_cancel(self._loop, task.cancel)
        else:
            waiter.add_done_callback(lambda _: task.cancel())

    def _handle_thread_calls(self, letters: list[ThreadCall]) -> None:
        # Calls from other threads are not batched. A refused batch is retried job by job, which would put its jobs
        # behind those that the same thread has enqueued since.
        for letter in letters:
            self._ask_alone(letter.call, letter)
        # These requests start in the next loop iteration. Until then, later calls must line up behind them.
        self._open_batch = None
        self._deferred_count += 1
        self._loop.call_soon(self._end_deferral)

    def _end_deferral(self) -> None:
        self._deferred_count -= 1

    def _start_request(
        self, waiter: Waiter | EnqueueBatch, request: Coroutine[Any, Any, Answer]
    ) -> asyncio.Task[Answer]:
        # not `create_task`: an eager task factory would start it before the next loop iteration
        task = asyncio.Task(request, loop=self._loop)
        self._request_tasks[task] = waiter
        task.add_done_callback(self._on_request_done)
        return task

    def _on_request_done(self, task: asyncio.Task[Answer]) -> None:
        waiter = self._request_tasks.pop(task)
        error = _not_open_error() if task.cancelled() else task.exception()
        if error is not None:
            fail_waiter(waiter, error)
        elif not waiter.done():
            waiter.set_result(task.result())

    async def _ask_any_node(self, call: Call) -> Answer:
        """Send a call to the connected node, and return the answer.

        If the node fails or is shutting down, repeat the call on another node, provided that repeating the call is safe
        and its deadline has not passed.
        """
        if type(call) is Enqueue and call.keyed:
            call = replace(call, call_id=call.called_at_ms or new_call_id(self._incarnation.node, time.monotonic_ns()))
        failed_at_s: float | None = None
        may_have_run, called_at_s = False, self._loop.time()
        while True:
            connection = self._require_connection()
            if connection is self._suspect_connection or connection.has_exited:
                connection = await self._avoid_failed_node(connection, call)
            if connection.has_exited:
                failed_at_s = failed_at_s or self._loop.time()
                if not await self._switch_node_until(connection, self._reconnect_until_s(call, failed_at_s)):
                    problem = f"node {self.welcome.member.name} is gone, and no other node answers"
                    raise _unanswered_error(problem, may_have_run=may_have_run)
                continue
            try:
                answer = await self._ask(connection, call)
            except NotReached as error:
                if connection is self._connection:
                    self._suspect_connection = connection
                failed_at_s = failed_at_s or self._loop.time()
                was_sent = not isinstance(error, NotSent)
                may_have_run |= was_sent
                if may_have_run and not _can_retry_on_other_node(call, has_exited=connection.has_exited):
                    if type(call) is Enqueue and (ending := await self._repeat_enqueue(call, connection, called_at_s)):
                        return ending
                    raise
                if self._loop.time() >= self._reconnect_until_s(call, failed_at_s):
                    raise _unanswered_error(str(error), may_have_run=may_have_run) from None
                if may_have_run:
                    may_still_run = was_sent and not connection.has_exited
                    call = _as_repeated(call, self._loop.time() - called_at_s, may_still_run=may_still_run)
                continue
            if not (isinstance(answer, Refused) and answer.reason is Refusal.LEAVING):
                return answer
            failed_at_s = failed_at_s or self._loop.time()
            if not await self._leave_stopping_node(connection, self._reconnect_until_s(call, failed_at_s)):
                return answer

    async def _avoid_failed_node(self, connection: ClientConnection, call: Call) -> ClientConnection:
        """Search once for another node than a suspect or exited one, and return the connection to use for `call`."""
        # A stopping node is about to refuse the enqueues in flight. In a search, this one would be ahead of them.
        must_follow = type(call) is Enqueue and self._enqueues_in_flight and connection.peer in self._leaving_nodes
        if must_follow and not connection.has_exited:
            return connection
        return self._require_connection() if await self._switch_node(connection) else connection

    async def _leave_stopping_node(self, connection: ClientConnection, until_s: float) -> bool:
        """Replace the connection to a node that is stopping. Return whether another node was found."""
        if connection.peer not in self._leaving_nodes:
            self._leaving_nodes.append(connection.peer)
        return await self._switch_node(connection) or await self._switch_node_until(connection, until_s)

    async def _repeat_enqueue(self, call: Enqueue, failed: ClientConnection, called_at_s: float) -> Answer | None:
        """Finish an enqueue call that a node has received and not answered. Return None if its outcome is unknown."""
        assert failed.peer is not None
        # The first node may be blocked for longer than a caller expects to wait.
        until_s = max(called_at_s + self._settings.accept_timeout, self._loop.time()) + self._timeout_s
        lookup = unanswered.lookup_for(call, failed.peer)
        with suppress(NotReached, TimeoutError):
            async with asyncio.timeout_at(max(until_s, self._reconnect_until_s(lookup, self._loop.time()))):
                found = await self._ask_any_node(lookup)
            step = unanswered.after_lookup(call, found, int((self._loop.time() - called_at_s) * 1000))
            if isinstance(step, Enqueue):
                return unanswered.correct_refusal(call, await self._ask_any_node(step))
            return step
        return None

    def _reconnect_until_s(self, call: Call, failed_at_s: float) -> float:
        """Return the deadline for finding another node that can handle `call`, which first failed at `failed_at_s`."""
        # A job may run for longer than several nodes live. So for a call that waits for a job, each reply from any node
        # extends the deadline.
        if _is_long(call):
            return max(failed_at_s, self._last_reply_at_s) + max(self._timeout_s, LONG_CALL_RECONNECT_S)
        return failed_at_s + self._timeout_s

    async def _ask(self, connection: ClientConnection, call: Call) -> Answer:
        if type(call) in _NEW_CALLS and (problem := lacking(_NEW_CALLS[type(call)], [self.welcome.member])):
            return Refused(Refusal.NOT_UPGRADED, problem)
        if type(call) is AwaitResult and call.seen and (problem := lacking(Feature.WATCHES, [self.welcome.member])):
            return Refused(Refusal.NOT_UPGRADED, problem)
        if (problem := lacking(Feature.TAGS, [self.welcome.member])) and needs_tags(call):
            return Refused(Refusal.NOT_UPGRADED, problem)
        self._last_ref = ref = self._last_ref + 1
        is_enqueue = type(call) is Enqueue
        timeout_s = self._timeout_s
        if is_enqueue or isinstance(call, ChangeSchedule | SendMail) or _is_enqueue_lookup(call):
            timeout_s += self._settings.accept_timeout  # the node itself waits this long for replication
        in_flight = self._in_flight[ref] = _InFlightCall(self._loop.create_future(), call, connection)
        self._enqueues_in_flight += is_enqueue
        try:
            if type(call) is Enqueue and needs_packing(call):
                in_flight.packed = packed_request(ref, call)
            elif type(call) is Enqueue:
                await connection.upload(call, in_flight.future)
            if in_flight.future.done():  # during the upload, the node has begun to stop or the connection has failed
                if isinstance(error := in_flight.future.exception(), NotReached):
                    raise NotSent(str(error))
                return in_flight.future.result()
            in_flight.is_sent = True
            in_flight.timer = self._schedule_resend(ref, call, self._loop.time() + timeout_s)
            # Small enqueues share a frame, and with it a journal write. So do the changes of many jobs. Queries do
            # not, because a node replies to one frame with one frame, and their replies might not fit.
            is_bulk = (type(call) is CancelJob and call.if_waiting) or _changes_failed_job(call)
            if is_bulk or (self._enqueues_in_flight > 1 and type(call) is Enqueue and _is_small(call)):
                connection.send_soon(ClientRequest(ref, call))
            else:
                self._send(connection, [in_flight.packed or ClientRequest(ref, call)])
            return await in_flight.future
        finally:
            self._enqueues_in_flight -= is_enqueue
            del self._in_flight[ref]
            if in_flight.timer is not None:
                in_flight.timer.cancel()
            if self._connection is not None:
                if in_flight.future.cancelled():
                    self._send(in_flight.connection, [AbandonRequest(ref)])
                self._close_if_unused(in_flight.connection)

    def _schedule_resend(self, ref: int, call: Call, until_s: float) -> asyncio.TimerHandle:
        delay_s = LONG_CALL_RESEND_S if _is_long(call) else self._timeout_s / 2
        return self._loop.call_later(delay_s, self._resend, ref, until_s)

    def _resend(self, ref: int, until_s: float) -> None:
        """Resend a call that has had no reply, or fail it if its deadline has passed."""
        in_flight = self._in_flight[ref]
        if in_flight.future.done():
            return
        try:
            if not _is_long(in_flight.call) and self._loop.time() >= until_s:
                self._send(in_flight.connection, [AbandonRequest(ref)])
                raise NotReached(f"node {self.welcome.member.name} did not reply in time")
            if not isinstance(in_flight.call, NEVER_RESENT_CALLS):
                self._send_again(ref, in_flight)
        except Exception as error:  # raised in the waiting caller
            fail_waiter(in_flight.future, error)
        else:
            in_flight.timer = self._schedule_resend(ref, in_flight.call, until_s)

    def _send_again(self, ref: int, in_flight: _InFlightCall) -> None:
        in_flight.call = _as_repeated(in_flight.call, time.monotonic() - in_flight.created_at_s)
        self._send(in_flight.connection, [in_flight.packed or ClientRequest(ref, in_flight.call)])

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        self._require_connection()
        future = self._mailbox.put(call)
        if isinstance(call, Enqueue):
            self._enqueued_soon.add(future)
            future.add_done_callback(self._enqueued_soon.discard)
        return future

    def _require_connection(self) -> ClientConnection:
        if self._connection is None:
            raise _not_open_error()
        return self._connection

    def _send(self, connection: ClientConnection, messages: list[Message]) -> None:
        try:
            connection.send(messages)
        except wire.WireInvalid as error:
            raise ParamsInvalid(
                f"the request is too large for one message; split it into smaller requests: {error}"
            ) from error

    def _handle_frame(self, frame: Frame) -> None:
        self._unanswered_hellos, self._last_reply_at_s = 0, self._loop.time()
        for message in frame.messages:
            if isinstance(message, ClientResponse) and message.ref == NOTIFICATION_REF:
                if self._connection is not None and self._connection.peer == frame.sender:
                    self._suspect_connection = self._connection  # the node is stopping: send later calls to another
                # The node would refuse these calls, and it may be gone before their uploads are complete.
                for in_flight in self._unsent_calls(frame.sender):
                    in_flight.future.set_result(message.answer)
            elif isinstance(message, ClientResponse) and message.ref in self._in_flight:
                self._handle_response(self._in_flight[message.ref], message)
            elif (
                isinstance(message, Welcome) and self._connection is not None and self._connection.peer == frame.sender
            ):
                self.welcome = message

    def _handle_response(self, in_flight: _InFlightCall, response: ClientResponse) -> None:
        answer = expand(response).answer if response.compressed else response.answer
        if isinstance(answer, JobList):
            in_flight.listed_jobs += answer.jobs
            answer = replace(answer, jobs=in_flight.listed_jobs)
        if not response.more and not in_flight.future.done():
            in_flight.future.set_result(answer)
        elif in_flight.timer is not None:  # The timeout applies to each page, because a listing can take much longer.
            in_flight.timer.cancel()
            in_flight.timer = self._schedule_resend(response.ref, in_flight.call, self._loop.time() + self._timeout_s)
