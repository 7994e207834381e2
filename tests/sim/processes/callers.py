"""Simulated callers: code in a node's own process, and clients on the network.

A simulated client behaves like a real one on a bad network. It resends requests that get no reply, loses its connection
and may not return, sends several messages in one frame, duplicates frames, and sends invalid messages and corrupted
bytes.
"""

from collections import Counter
from random import Random
from typing import Protocol

from zhero._model.schema.ids import IdSource, NodeId
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.messages import Frame, Message, Rejected
from zhero._model.schema.overrides import SetLimit
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    ClientRequest,
    ClientResponse,
    Enqueue,
    FindJob,
    Hello,
    Leave,
    PauseJobs,
    Welcome,
)
from zhero._version import __version__

from ..environment.network import SimChannel, SimNetwork
from ..environment.routes import CallLater
from ..workload import Workload

_REPLY_TIMEOUT_US = (300_000, 3_000_000)
_RESENDS_MAX_COUNT = 3
RESENDING_MAX_US = _RESENDS_MAX_COUNT * _REPLY_TIMEOUT_US[1]
"""How long after a call a client may still repeat it."""


class SimCallTarget(Protocol):
    """The interface of a simulated node that application code in the same process uses."""

    def call(self, ref: int, call: Call) -> None:
        """Submit a call. The reply arrives through `SimLocalCaller.on_reply`."""
        ...

    def abandon_call(self, ref: int) -> None:
        """Stop waiting for the reply to a call."""
        ...


class SimLocalCaller:
    """Simulated application code that runs in the same process as a node and makes calls to that node."""

    def __init__(
        self,
        node: SimCallTarget,
        workload: Workload,
        rng: Random,
        call_later: CallLater,
        call_interval_ms: int,
        coverage: Counter[str],
    ) -> None:
        self.is_active = False
        self.answers: dict[int, Answer] = {}
        self._node = node
        self._workload = workload
        self._rng = rng
        self._call_later = call_later
        self._call_interval_ms = call_interval_ms
        self._coverage = coverage
        self._ids = IdSource(rng.getrandbits(64))
        self._ref = 0
        self._pending: dict[int, Call] = {}

    def start(self) -> None:
        """Make random calls until `is_active` is set to false."""
        self.is_active = True
        self._call_and_repeat()

    def call(self, call: Call) -> int:
        """Make one call now.

        Returns:
            The key under which the reply will appear in `answers`.
        """
        self._ref = ref = self._ref + 1
        self._pending[ref] = call
        self._node.call(ref, call)
        if ref in self._pending and isinstance(call, AwaitResult) and self._rng.random() < 0.2:
            self._call_later(self._rng.randint(0, 2_000_000), lambda: self._abandon(ref))
        return ref

    def ids(self) -> IdSource:
        return self._ids

    def on_reply(self, ref: int, answer: Answer) -> None:
        """Record the reply to a call. If jobs were enqueued, sometimes make another call that waits for one of them."""
        call = self._pending.pop(ref, None)
        if call is None:
            return  # the call was abandoned just before the reply arrived
        self.answers[ref] = answer
        self._workload.record_answer(call, answer)
        if isinstance(answer, Accepted) and self.is_active and self._rng.random() < 0.3:
            job = self._rng.choice(answer.jobs)
            self._call_later(self._rng.randint(0, 3_000), lambda: self._call_if_active(AwaitResult(job)))

    def _call_if_active(self, call: Call) -> None:
        if self.is_active:
            self.call(call)

    def _call_and_repeat(self) -> None:
        if not self.is_active:
            return
        self.call(self._workload.draw(self._ids))
        self._call_later(int(self._rng.expovariate(1) * self._call_interval_ms * 1000), self._call_and_repeat)

    def _abandon(self, ref: int) -> None:
        if self._pending.pop(ref, None) is not None:
            self._coverage["caller gave up"] += 1
            self._node.abandon_call(ref)


class SimClient:
    """A simulated program that is not a member of the cluster and calls a node over the network.

    Args:
        endpoints: The endpoints that the client may connect to. After repeated timeouts, the client may switch to
            another endpoint.

    Attributes:
        address: The client's own address, at which no process listens.
    """

    is_paused = False

    def __init__(
        self,
        name: str,
        endpoints: list[str],
        workload: Workload,
        network: SimNetwork,
        rng: Random,
        call_later: CallLater,
        call_interval_ms: int,
        coverage: Counter[str],
    ) -> None:
        self.address = name
        self.incarnation = Incarnation(NodeId(rng.randbytes(16)), rng.randint(1, 1 << 40), 0)
        self._endpoints = endpoints
        self._endpoint = rng.choice(endpoints)
        self._workload = workload
        self._network = network
        self._rng = rng
        self._call_later = call_later
        self._call_interval_ms = call_interval_ms
        self._coverage = coverage
        self._ids = IdSource(rng.getrandbits(64))
        self._ref = 0
        self._pending: dict[int, Call] = {}
        # Request reference -> the node that first received the enqueue call.
        self._enqueue_targets: dict[int, Incarnation] = {}
        self._channel: SimChannel | None = None
        self._peer: Incarnation | None = None  # the node at the endpoint, as far as the client knows
        self._is_active = False
        self._has_vanished = False
        self.has_sent_rule = False

    def start(self) -> None:
        """Connect, and make random calls until stopped."""
        self._is_active = True
        self._connect()
        self._call_and_repeat()

    def stop(self) -> None:
        """Stop making new calls."""
        self._is_active = False

    def receive(self, frame: Frame) -> None:
        for message in frame.messages:
            if isinstance(message, ClientResponse) and not message.more:
                call = self._pending.pop(message.ref, None)
                if call is not None:
                    self._workload.record_answer(call, message.answer)
            elif isinstance(message, Welcome):
                self._coverage["welcome"] += 1
                self._peer = message.member.incarnation

    def _connect(self) -> None:
        if not self._has_vanished:
            self._disconnect()
            self._channel = self._network.open(self, self._endpoint, self._forget_peer, self.receive)
            self._send([Hello(True, __version__)])

    def _disconnect(self) -> None:
        """Close the connection, and forget the identity of the node at the other end."""
        self._peer = None
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def _forget_peer(self) -> None:
        """Forget the identity of the connected node, so that later frames go to whichever node is at the endpoint."""
        # The connection has broken, so the node may have exited and been replaced.
        self._peer = None

    def _send(self, messages: list[Message]) -> None:
        if self._channel is not None:
            self._channel.send(
                Frame(self.incarnation, self._peer, [message for message in messages if self._may_send(message)])
            )

    def _may_send(self, message: Message) -> bool:
        """Return whether the client is allowed to send this message to the node that it is connected to.

        An enqueue call may be sent only after the node has identified itself, and may be resent only to that same node.
        All other messages are always allowed.
        """
        if not isinstance(message, ClientRequest) or not isinstance(message.call, Enqueue | ChangeSchedule):
            return True
        # A different node might not know yet whether the jobs exist, and would then create them again. A real client
        # raises `NotReached` instead of resending to a different node.
        return self._peer is not None and self._enqueue_targets.setdefault(message.ref, self._peer) == self._peer

    def _call_and_repeat(self) -> None:
        if not self._is_active:
            return
        self._do_random_action()
        self._call_later(int(self._rng.expovariate(1) * self._call_interval_ms * 2000), self._call_and_repeat)

    def _do_random_action(self) -> None:
        chance = self._rng.random()
        if chance < 0.03:
            self._lose_connection()
        elif chance < 0.06:
            self._coverage["garbage"] += 1
            # Use an unrelated reference and unrelated job ids. Otherwise one flipped bit could turn them into those of
            # a real request.
            garbage_rng = Random(f"{self.incarnation.boot} {self._ref} {self._coverage['garbage']}")
            call = self._workload.draw(IdSource(garbage_rng.getrandbits(64)))
            frame = Frame(self.incarnation, self._peer, [ClientRequest(garbage_rng.getrandbits(40), call)])
            if self._channel is not None:
                self._channel.send_bytes(self._network.corrupt(frame))
        elif chance < 0.08:
            self._coverage["invalid message"] += 1
            self._send([self._draw_invalid_message()])
        else:
            self._send_call()

    def _send_call(self) -> None:
        call = self._workload.draw(self._ids)
        messages: list[Message] = [self._new_request(call)]
        jobs = [call.row] if isinstance(call, ChangeSchedule) else [job for job, _ in getattr(call, "jobs", ())]
        if jobs and self._rng.random() < 0.2:
            job = self._rng.choice(jobs)
            messages += [
                self._new_request(FindJob(job)),
                self._new_request(self._rng.choice((CancelJob(job), AwaitResult(job)))),
            ]
            self._coverage["several messages in a frame"] += 1
        self._send(messages)
        if self._rng.random() < 0.04:
            self._coverage["frame sent twice"] += 1
            self._send(messages)
        self._set_reply_timeout(messages, 0)

    def _new_request(self, call: Call) -> ClientRequest:
        self._ref += 1
        self._pending[self._ref] = call
        self.has_sent_rule |= isinstance(call, PauseJobs | SetLimit)
        return ClientRequest(self._ref, call)

    def _set_reply_timeout(self, messages: list[Message], resends_count: int) -> None:
        """Set a timeout after which unanswered requests are resent and eventually abandoned."""
        self._call_later(self._rng.randint(*_REPLY_TIMEOUT_US), lambda: self._on_reply_timeout(messages, resends_count))

    def _on_reply_timeout(self, messages: list[Message], resends_count: int) -> None:
        unanswered = [
            message for message in messages if isinstance(message, ClientRequest) and message.ref in self._pending
        ]
        if not unanswered or self._has_vanished:
            return
        if resends_count < _RESENDS_MAX_COUNT:
            self._coverage["client repeats"] += 1
            self._send([*unanswered])
            self._set_reply_timeout(messages, resends_count + 1)
        else:
            self._send([AbandonRequest(message.ref) for message in unanswered])
            for message in unanswered:
                del self._pending[message.ref]
            self._coverage["client gave up"] += 1
            if self._rng.random() < 0.3:
                self._switch_endpoint()

    def _switch_endpoint(self) -> None:
        """Reconnect to a randomly chosen endpoint. The client does this when its node has stopped replying."""
        if len(self._endpoints) > 1:
            self._endpoint = self._rng.choice(self._endpoints)
            # Do not resend the pending requests. The previous node may have accepted them, and the jobs would then be
            # enqueued twice.
            self._pending.clear()
            self._ids = IdSource(self._rng.getrandbits(64))
        self._connect()

    def _lose_connection(self) -> None:
        """Drop the connection, and decide at random whether the client reconnects later or never returns."""
        self._disconnect()
        if self._rng.random() < 0.2:
            self._has_vanished, self._is_active = True, False
            self._coverage["client vanished"] += 1
        else:
            self._coverage["connection lost"] += 1
            self._call_later(self._rng.randint(1_000, 1_500_000), self._connect)

    def _draw_invalid_message(self) -> Message:
        me = MemberInfo(self.incarnation, "client", "", 1, __version__)
        return self._rng.choice(
            (
                ClientResponse(self._ref, ActionResult(True)),
                Welcome(me, 1),
                Rejected("no"),
                ClientRequest(self._ref + 1_000_000, Leave(0)),
                AbandonRequest(self._ref + 1_000_000),
            )
        )
