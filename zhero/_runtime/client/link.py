"""A client's *link* to one node, which sends calls and matches the replies to them.

The network may lose any message, so the link resends unanswered calls. A resent call has the same request id and job
ids, which lets the node detect the repetition.

Waiting for a job's result has no time limit. To detect a dead node during the wait, the link sends `Hello` messages as
pings. It fails its calls if several pings in a row get no reply. `router.py` then continues on another node.
"""

import asyncio
import time
from dataclasses import field, replace
from typing import Any

from zhero._model.codec import frames as wire
from zhero._model.codec.compressed import expand
from zhero._model.codec.packed_calls import needs_packing, packed_request
from zhero._model.rules.releases import Feature, lacking
from zhero._model.rules.tags import needs_tags
from zhero._model.schema.erasures import EraseJobs
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, Message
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
    DiscardFailedJob,
    Enqueue,
    JobList,
    Refusal,
    Refused,
    RescheduleJob,
    RetryFailedJob,
    SendMail,
    Welcome,
)
from zhero._model.schema.values import JobInfo
from zhero._system.errors import NotReached, NotRunning, ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from ..batching import fail_waiter
from ..discovery.addresses import is_vacant
from ..network.connection import HELLO
from .repeats import NEVER_RESENT_CALLS, NotSent, as_repeated, is_enqueue_lookup, is_long
from .search import GreetedNode

LONG_CALL_RESEND_S = 20.0
"""The interval at which the client resends a request for a job's result, in case the reply was lost.

The interval must be shorter than the default `result_ttl`. Otherwise the node could delete the result before the next
request arrives.
"""
HELLO_INTERVAL_S = 2.0
UNANSWERED_HELLOS_MAX = 3
"""The number of consecutive unanswered `Hello` messages after which the client abandons the node."""
_NEW_CALLS: dict[type, Feature] = {
    SendMail: Feature.MAILBOXES,
    EraseJobs: Feature.ERASURES,
    RescheduleJob: Feature.RESCHEDULING,
    AreIdsUnused: Feature.UNUSED_IDS,
}
"""The calls that a node of the previous release cannot decode."""
_SMALL_BYTES = 4_096
"""The maximum size of a job's arguments for which the enqueue call may share a network frame with other calls."""
_LINGER_MS = 200


@dataclass(slots=True)
class _InFlightCall:
    future: asyncio.Future[Answer]
    call: Call
    packed: ClientRequest | None = None  # the request, if the call is too large to be sent as it is
    is_sent: bool = False  # false while large arguments are uploaded, or the node is greeted
    timer: asyncio.TimerHandle | None = None  # fires when the call is due to be resent
    listed_jobs: list[JobInfo] = field(default_factory=list[JobInfo])
    created_at_s: float = field(default_factory=time.monotonic)


class NodeLink:
    """The calls in flight on a connection whose handshake is complete. Use it only on the connection's event loop.

    Args:
        timeout_s: The time limit for a reply that does not wait for a job.
        accept_timeout_s: How much longer a call may take if the node waits for replication.

    Attributes:
        welcome: The latest handshake reply, in which the node describes itself.
        is_suspect: Whether the node is stopping or has been silent, so that another node is preferable.
        has_exited: Whether the node's process is known to have ended.
        enqueues_count: The number of enqueue calls in flight.
        probes: The running checks whether the node has exited. One begins whenever the connection is lost.
    """

    def __init__(self, greeted: GreetedNode, timeout_s: float, accept_timeout_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self.welcome, self.is_suspect, self.has_exited = greeted.welcome, greeted.is_leaving, False
        self.enqueues_count = 0
        self.last_reply_at_s = self._loop.time()
        self.probes: set[asyncio.Task[None]] = set()
        self._connection = greeted.connection
        self._timeout_s, self._accept_timeout_s = timeout_s, accept_timeout_s
        self._last_ref = 0
        self._in_flight: dict[int, _InFlightCall] = {}
        self._unanswered_hellos = 0  # the number of `Hello` messages sent since the last frame was received
        self._next_welcome: asyncio.Future[None] | None = None
        self._is_retired = self.is_closed = False
        self._connection.open(self._handle_frame, lambda why: None, self._on_disconnect, self._on_rejoin)
        self._liveness_task = self._loop.create_task(self._check_liveness(), name="zhero-client")

    @property
    def peer(self) -> Incarnation:
        assert self._connection.peer is not None
        return self._connection.peer

    @property
    def name(self) -> str:
        return self.welcome.member.name

    @property
    def is_serving(self) -> bool:
        """Whether the node accepts jobs, as far as the client knows."""
        return not (self.is_suspect or self.has_exited)

    def retire(self) -> None:
        """Close the link once its short calls have ended. Its long calls fail now, and so move to another node."""
        self._is_retired = True
        for ref, in_flight in self._in_flight.items():
            if is_long(in_flight.call):
                self._send(AbandonRequest(ref))
                fail_waiter(in_flight.future, NotReached(f"the client has left node {self.name}"))
        self._close_if_unused()

    def close(self, linger_ms: int = _LINGER_MS) -> None:
        """Fail the calls in flight, and give the queued frames up to `linger_ms` to be sent."""
        if not self.is_closed:
            self.is_closed = True
            for task in (self._liveness_task, *self.probes):
                task.cancel()
            self._fail_calls(NotRunning("the client is closed"))
            self._connection.close(linger_ms)

    def _close_if_unused(self) -> None:
        if self._is_retired and not self._in_flight:
            self.close(0)

    # --- sending calls ------------------------------------------------------------------------------------------------

    async def ask(self, call: Call) -> Answer:
        """Send a call, and return the node's answer.

        Raises:
            NotSent: The node has failed before the call was sent.
            NotReached: The node may have received the call, and has not replied.
        """
        if problem := _why_unsupported(call, self.welcome):
            return Refused(Refusal.NOT_UPGRADED, problem)
        self._last_ref = ref = self._last_ref + 1
        is_enqueue = type(call) is Enqueue
        timeout_s = self._timeout_s
        if is_enqueue or isinstance(call, ChangeSchedule | SendMail) or is_enqueue_lookup(call):
            timeout_s += self._accept_timeout_s  # the node itself waits this long for replication
        in_flight = self._in_flight[ref] = _InFlightCall(self._loop.create_future(), call)
        self.enqueues_count += is_enqueue
        try:
            if type(call) is Enqueue and needs_packing(call):
                in_flight.packed = packed_request(ref, call)
            elif type(call) is Enqueue:
                await self._connection.upload(call, in_flight.future)
            elif isinstance(call, NEVER_RESENT_CALLS):
                await self._greet(in_flight.future)
            if in_flight.future.done():  # meanwhile, the node has begun to stop or the connection has failed
                if isinstance(error := in_flight.future.exception(), NotReached):
                    raise NotSent(str(error))
                return in_flight.future.result()
            in_flight.is_sent = True
            in_flight.timer = self._schedule_resend(ref, call, self._loop.time() + timeout_s)
            # Small enqueues share a frame, and with it a journal write. So do the changes of many jobs. Queries do
            # not, because a node replies to one frame with one frame, and their replies might not fit.
            if _is_bulk_change(call) or (self.enqueues_count > 1 and type(call) is Enqueue and _is_small(call)):
                self._connection.send_soon(ClientRequest(ref, call))
            else:
                self._send(in_flight.packed or ClientRequest(ref, call))
            return await in_flight.future
        finally:
            self.enqueues_count -= is_enqueue
            del self._in_flight[ref]
            if in_flight.timer is not None:
                in_flight.timer.cancel()
            if in_flight.future.cancelled() and not self.is_closed:
                self._send(AbandonRequest(ref))
            self._close_if_unused()

    def ping(self) -> None:
        """Ask the node for a new `welcome`."""
        self._send(HELLO)

    async def _greet(self, answer: asyncio.Future[Answer]) -> None:
        """Learn the node's incarnation before a call that gets only one try. Give up soon if the node is slow.

        A node that has rejoined its cluster ignores the calls for its former incarnation. A client cannot tell that
        from a call that the former incarnation has executed, and whose reply was lost.
        """
        if self._next_welcome is None:  # Concurrent calls share one greeting.
            self._next_welcome = self._loop.create_future()
            self.ping()
        endings: list[asyncio.Future[Any]] = [self._next_welcome, answer]
        timeout_s = min(HELLO_INTERVAL_S, self._timeout_s / 2)
        done, _ = await asyncio.wait(endings, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if not done:
            self._end_greeting()

    def _end_greeting(self) -> None:
        if self._next_welcome is not None:
            self._next_welcome.set_result(None)
            self._next_welcome = None

    def _schedule_resend(self, ref: int, call: Call, until_s: float) -> asyncio.TimerHandle:
        delay_s = LONG_CALL_RESEND_S if is_long(call) else self._timeout_s / 2
        return self._loop.call_later(delay_s, self._resend, ref, until_s)

    def _resend(self, ref: int, until_s: float) -> None:
        """Resend a call that has had no reply, or fail it if its deadline has passed."""
        in_flight = self._in_flight[ref]
        if in_flight.future.done():
            return
        try:
            if not is_long(in_flight.call) and self._loop.time() >= until_s:
                self._send(AbandonRequest(ref))
                raise NotReached(f"node {self.name} did not reply in time")
            self._send_again(ref, in_flight)
        except Exception as error:  # raised in the waiting caller
            fail_waiter(in_flight.future, error)
        else:
            in_flight.timer = self._schedule_resend(ref, in_flight.call, until_s)

    def _send_again(self, ref: int, in_flight: _InFlightCall) -> None:
        if not isinstance(in_flight.call, NEVER_RESENT_CALLS):
            in_flight.call = as_repeated(in_flight.call, time.monotonic() - in_flight.created_at_s)
            self._send(in_flight.packed or ClientRequest(ref, in_flight.call))

    def _send(self, message: Message) -> None:
        try:
            self._connection.send([message])
        except wire.WireInvalid as error:
            raise ParamsInvalid(
                f"the request is too large for one message; split it into smaller requests: {error}"
            ) from error

    # --- receiving replies --------------------------------------------------------------------------------------------

    def _handle_frame(self, frame: Frame) -> None:
        self._unanswered_hellos, self.last_reply_at_s = 0, self._loop.time()
        for message in frame.messages:
            if isinstance(message, ClientResponse) and message.ref == NOTIFICATION_REF:
                self.is_suspect = True  # the node is stopping: send later calls to another
                # The node would refuse these calls, and it may be gone before their uploads are complete.
                for upload in self._uploads():
                    upload.set_result(message.answer)
            elif isinstance(message, ClientResponse) and message.ref in self._in_flight:
                self._handle_response(self._in_flight[message.ref], message)
            elif isinstance(message, Welcome):
                self.welcome = message
                self._end_greeting()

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

    # --- failures -----------------------------------------------------------------------------------------------------

    def _on_disconnect(self) -> None:
        """Handle a lost connection: end its uploads, and check in the background whether the node has exited."""
        for upload in self._uploads():
            fail_waiter(upload, NotReached(f"the connection to node {self.name} was lost"))
        task = self._loop.create_task(self._probe_node())
        self.probes.add(task)
        task.add_done_callback(self.probes.discard)

    def _on_rejoin(self) -> None:
        """Repeat the calls that the node may have ignored, because it has rejoined under a new incarnation."""
        for upload in self._uploads():
            fail_waiter(upload, NotReached(f"node {self.name} has ended the upload"))
        for ref, in_flight in self._in_flight.items():
            if not in_flight.future.done():
                self._send_again(ref, in_flight)

    async def _probe_node(self) -> None:
        """Check whether the node has exited, by testing whether its port is closed. If so, fail the calls."""
        if await is_vacant(self._connection.endpoint):
            self.has_exited = True
            self._fail_calls(NotReached(f"node {self.name} is gone"))

    async def _check_liveness(self) -> None:
        """Send `Hello` messages to the node while calls are in flight. If the node stops replying, fail those calls."""
        while True:
            await asyncio.sleep(HELLO_INTERVAL_S)
            if not self._in_flight:
                self._unanswered_hellos = 0
            elif self._unanswered_hellos >= UNANSWERED_HELLOS_MAX:
                self.is_suspect, self._unanswered_hellos = True, 0
                self._fail_calls(NotReached(f"node {self.name} has stopped responding"))
            else:
                self._unanswered_hellos += 1
                self.ping()

    def _fail_calls(self, error: Exception) -> None:
        for in_flight in self._in_flight.values():
            fail_waiter(in_flight.future, error)

    def _uploads(self) -> list[asyncio.Future[Answer]]:
        """Return the futures of the calls that wait for an upload."""
        return [
            in_flight.future
            for in_flight in self._in_flight.values()
            if type(in_flight.call) is Enqueue and not in_flight.is_sent and not in_flight.future.done()
        ]


def _why_unsupported(call: Call, welcome: Welcome) -> str | None:
    """Return why a node of the previous release cannot take a call, if it cannot."""
    if type(call) in _NEW_CALLS and (problem := lacking(_NEW_CALLS[type(call)], [welcome.member])):
        return problem
    if type(call) is AwaitResult and call.seen and (problem := lacking(Feature.WATCHES, [welcome.member])):
        return problem
    return problem if (problem := lacking(Feature.TAGS, [welcome.member])) and needs_tags(call) else None


def _is_small(call: Enqueue) -> bool:
    return len(call.jobs) == 1 and len(call.jobs[0][1]) <= _SMALL_BYTES and not (call.steps or call.typed)


def _is_bulk_change(call: Call) -> bool:
    """Return whether a call changes one job, and is typically made for many jobs at once."""
    if type(call) is CancelJob:
        return call.if_waiting
    return type(call) is DiscardFailedJob or (type(call) is RetryFailedJob and call.checkpoint is None)
