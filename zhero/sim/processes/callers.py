"""Simulated callers: code in a node's own process, and clients on the network.

A simulated client behaves like a real one on a bad network. It resends requests that get no reply, loses its connection
and may not return, sends several messages in one frame, duplicates frames, and sends invalid messages and corrupted
bytes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Protocol

from ...core.schema.messages import Frame, Message, Rejected
from ...core.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ClientRequest,
    ClientResponse,
    Enqueue,
    FindJob,
    Hello,
    Leave,
    Welcome,
)
from ...core.schema.values import IdSource, Incarnation, MemberInfo, NodeId
from ..surroundings.network import Channel, Network
from ..workload import Workload

Later = Callable[[int, Callable[[], None]], None]
"""A function that schedules an action to run after a number of microseconds."""

_PATIENCE_US = (300_000, 3_000_000)
_AGAIN_MAX_COUNT = 3


class Callee(Protocol):
    """A simulated node, as code in its own process sees it."""

    def call(self, ref: int, call: Call) -> None:
        """Submit a call. The reply arrives through `SimLocalCaller.on_reply`."""
        ...

    def give_up(self, ref: int) -> None:
        """Stop waiting for the reply to a call."""
        ...


class LocalCaller:
    """Simulated application code that calls the node in its own process."""

    def __init__(
        self, node: Callee, workload: Workload, rng: Random, later: Later, pace_ms: int, seen: Counter[str]
    ) -> None:
        self.asking = False
        self.answers: dict[int, Answer] = {}
        self._node = node
        self._workload = workload
        self._rng = rng
        self._later = later
        self._pace_ms = pace_ms
        self._seen = seen
        self._ids = IdSource(rng.getrandbits(64))
        self._ref = 0
        self._open: dict[int, Call] = {}

    def start(self) -> None:
        """Make random calls until `is_active` is set to false."""
        self.asking = True
        self._go_on()

    def ask(self, call: Call) -> int:
        """Make one call now.

        Returns:
            The key under which the reply will appear in `answers`.
        """
        self._ref = ref = self._ref + 1
        self._open[ref] = call
        self._node.call(ref, call)
        if ref in self._open and isinstance(call, AwaitResult) and self._rng.random() < 0.2:
            self._later(self._rng.randint(0, 2_000_000), lambda: self._give_up(ref))
        return ref

    def ids(self) -> IdSource:
        """Return the source of this caller's job ids."""
        return self._ids

    def on_reply(self, ref: int, answer: Answer) -> None:
        """Record the reply to a call, and sometimes await one of the accepted jobs."""
        call = self._open.pop(ref, None)
        if call is None:
            return  # the call was abandoned just before the reply arrived
        self.answers[ref] = answer
        self._workload.note(call, answer)
        if isinstance(answer, Accepted) and self.asking and self._rng.random() < 0.3:
            job = self._rng.choice(answer.jobs)
            self._later(self._rng.randint(0, 3_000), lambda: self._follow(AwaitResult(job)))

    def _follow(self, call: Call) -> None:
        if self.asking:
            self.ask(call)

    def _go_on(self) -> None:
        if not self.asking:
            return
        self.ask(self._workload.draw(self._ids))
        self._later(int(self._rng.expovariate(1) * self._pace_ms * 1000), self._go_on)

    def _give_up(self, ref: int) -> None:
        if self._open.pop(ref, None) is not None:
            self._seen["caller gave up"] += 1
            self._node.give_up(ref)


class Client:
    """A simulated program that is not a member and calls a node over the network.

    Args:
        endpoints: The endpoints that the client may connect to. After repeated timeouts it may switch to another. It
            then drops its pending requests, because the previous node may have accepted them.

    Attributes:
        address: The client's own address, at which no process listens.
    """

    is_stopped = False

    def __init__(
        self,
        name: str,
        endpoints: list[str],
        workload: Workload,
        network: Network,
        rng: Random,
        later: Later,
        pace_ms: int,
        seen: Counter[str],
    ) -> None:
        self.place = name
        self.life = Incarnation(NodeId(rng.randbytes(16)), rng.randint(1, 1 << 40), 0)
        self._endpoints = endpoints
        self._endpoint = rng.choice(endpoints)
        self._workload = workload
        self._network = network
        self._rng = rng
        self._later = later
        self._pace_ms = pace_ms
        self._seen = seen
        self._ids = IdSource(rng.getrandbits(64))
        self._ref = 0
        self._open: dict[int, Call] = {}
        self._asked: dict[int, Incarnation] = {}  # request reference -> the node that first received the enqueue call
        self._channel: Channel | None = None
        self._met: Incarnation | None = None  # the node at the endpoint, as far as the client knows
        self._asking = False
        self._gone = False

    def start(self) -> None:
        """Connect, and make random calls until stopped."""
        self._asking = True
        self._come()
        self._go_on()

    def stop(self) -> None:
        """Stop making new calls."""
        self._asking = False

    def receive(self, frame: Frame) -> None:
        """Handle a frame from the node."""
        for message in frame.messages:
            if isinstance(message, ClientResponse) and not message.more:
                call = self._open.pop(message.ref, None)
                if call is not None:
                    self._workload.note(call, message.answer)
            elif isinstance(message, Welcome):
                self._seen["welcome"] += 1
                self._met = message.member.incarnation

    def _come(self) -> None:
        if not self._gone:
            self._leave()
            self._channel = self._network.open(self, self._endpoint, self._forget, self.receive)
            self._say([Hello()])

    def _leave(self) -> None:
        """Close the connection and forget the peer, which may be gone."""
        self._met = None
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def _forget(self) -> None:
        """Forget the peer, which may be gone. Later frames are addressed to any node at the endpoint."""
        self._met = None

    def _say(self, messages: list[Message]) -> None:
        if self._channel is not None:
            self._channel.send(Frame(self.life, self._met, [it for it in messages if self._may_say(it)]))

    def _may_say(self, message: Message) -> bool:
        """Return whether a message may be sent to the current peer.

        An enqueue call goes only to a known node, and is never repeated to a different node, which might not know the
        jobs' state yet. A real client raises `NotReached` in that case.
        """
        if not isinstance(message, ClientRequest) or not isinstance(message.call, Enqueue):
            return True
        return self._met is not None and self._asked.setdefault(message.ref, self._met) == self._met

    def _go_on(self) -> None:
        if not self._asking:
            return
        self._act()
        self._later(int(self._rng.expovariate(1) * self._pace_ms * 2000), self._go_on)

    def _act(self) -> None:
        chance = self._rng.random()
        if chance < 0.03:
            self._break()
        elif chance < 0.06:
            self._seen["garbage"] += 1
            # Use an unrelated reference and unrelated job ids. Otherwise one flipped bit could turn them into those of
            # a real request.
            others = Random(f"{self.life.boot} {self._ref} {self._seen['garbage']}")
            call = self._workload.draw(IdSource(others.getrandbits(64)))
            frame = Frame(self.life, self._met, [ClientRequest(others.getrandbits(40), call)])
            if self._channel is not None:
                self._channel.send_bytes(self._network.spoil(frame))
        elif chance < 0.08:
            self._seen["invalid message"] += 1
            self._say([self._senseless()])
        else:
            self._ask()

    def _ask(self) -> None:
        call = self._workload.draw(self._ids)
        messages: list[Message] = [self._request(call)]
        if isinstance(call, Enqueue) and call.jobs and self._rng.random() < 0.2:
            job = self._rng.choice(call.jobs)[0]
            messages += [
                self._request(FindJob(job)),
                self._request(self._rng.choice((CancelJob(job), AwaitResult(job)))),
            ]
            self._seen["several messages in a frame"] += 1
        self._say(messages)
        if self._rng.random() < 0.04:
            self._seen["frame sent twice"] += 1
            self._say(messages)
        self._expect(messages, 0)

    def _request(self, call: Call) -> ClientRequest:
        self._ref += 1
        self._open[self._ref] = call
        return ClientRequest(self._ref, call)

    def _expect(self, messages: list[Message], again: int) -> None:
        """Set a timeout after which unanswered requests are resent and eventually abandoned."""
        self._later(self._rng.randint(*_PATIENCE_US), lambda: self._look(messages, again))

    def _look(self, messages: list[Message], again: int) -> None:
        late = [message for message in messages if isinstance(message, ClientRequest) and message.ref in self._open]
        if not late or self._gone:
            return
        if again < _AGAIN_MAX_COUNT:
            self._seen["client repeats"] += 1
            self._say([*late])
            self._expect(messages, again + 1)
        else:
            self._say([AbandonRequest(message.ref) for message in late])
            for message in late:
                del self._open[message.ref]
            self._seen["client gave up"] += 1
            if self._rng.random() < 0.3:
                self._move()

    def _move(self) -> None:
        """Reconnect, possibly to another endpoint, because the peer may be gone."""
        if len(self._endpoints) > 1:
            self._endpoint = self._rng.choice(self._endpoints)
            self._open.clear()
            self._ids = IdSource(self._rng.getrandbits(64))
        self._come()

    def _break(self) -> None:
        """Drop the connection, and then either reconnect later or vanish."""
        self._leave()
        if self._rng.random() < 0.2:
            self._gone, self._asking = True, False
            self._seen["client vanished"] += 1
        else:
            self._seen["connection lost"] += 1
            self._later(self._rng.randint(1_000, 1_500_000), self._come)

    def _senseless(self) -> Message:
        me = MemberInfo(self.life, "client", "", 1, "0")
        return self._rng.choice(
            (
                ClientResponse(self._ref, ActionResult(True)),
                Welcome(me, 1),
                Rejected("no"),
                ClientRequest(self._ref + 1_000_000, Leave(0)),
                AbandonRequest(self._ref + 1_000_000),
            )
        )
