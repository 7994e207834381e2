"""A client for scripted scenarios, which changes its node and repeats its calls by the rules of a real client."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from random import Random

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from zhero import __version__
from zhero._core.calls import unanswered
from zhero._model.schema.ids import IdSource, JobId, NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, Message
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    NOTIFICATION_REF,
    AbandonRequest,
    Answer,
    Call,
    ClientRequest,
    ClientResponse,
    Enqueue,
    Hello,
    Refusal,
    Refused,
    Welcome,
)

HANDSHAKE_S = 0.5
SILENCE_S = 8
"""The time after which a real client abandons a node that sends nothing."""
HELLO_S = 2


@dataclass
class _Enqueuing:
    call: Enqueue
    step: Call
    called_at_s: float


class ScriptClient:
    """A client that sends one enqueue call at a time.

    Args:
        nodes: The names of the nodes that the client tries, in this order.

    Attributes:
        answers: The answer for each job, or None if the client has given up without one.
        lookups_count: How many calls have had no answer from their first node.
    """

    is_paused = False

    def __init__(self, script: Script, name: str, nodes: list[str]) -> None:
        rng = Random(name)
        self.address = name
        self.incarnation = Incarnation(NodeId(rng.randbytes(16)), 1, 0)
        self.answers: dict[JobId, Answer | None] = {}
        self.lookups_count = 0
        self._script = script
        self._nodes = deque(nodes)
        self._ids = IdSource(rng.getrandbits(64))
        self._calls: deque[_Enqueuing] = deque()
        self._channel = None
        self._peer: Incarnation | None = None
        self._ref = 0
        self._last_frame_at_s = 0.0
        self._is_in_flight = self._has_exited = False
        self._connect()

    @property
    def is_idle(self) -> bool:
        return self._has_exited or not self._calls

    def enqueue(self, task: SimTask, *, delay_s: float = 0) -> JobId:
        job = self._ids.take()
        call = Enqueue(task.spec.name, [(job, NO_PARAMS)], delay_ms=round(delay_s * 1000))
        self._calls.append(_Enqueuing(call, call, self._script.now_s))
        self._send_next()
        return job

    def exit(self) -> None:
        self._has_exited = True

    def receive(self, frame: Frame) -> None:
        self._last_frame_at_s = self._script.now_s
        for message in () if self._has_exited else frame.messages:
            if isinstance(message, Welcome) and self._peer is None:
                self._peer = message.member.incarnation
                self._send_next()
            elif isinstance(message, ClientResponse) and message.ref == self._ref and self._is_in_flight:
                self._is_in_flight = False
                self._handle_answer(message.answer)
            elif isinstance(message, ClientResponse) and message.ref == NOTIFICATION_REF and not self._is_in_flight:
                self._change_node()

    def _handle_answer(self, answer: Answer) -> None:
        current = self._calls[0]
        if isinstance(answer, Refused) and answer.reason is Refusal.LEAVING:
            self._change_node()
        elif current.step is current.call:
            self._finish(answer)
        elif isinstance(current.step, Enqueue):
            self._finish(unanswered.correct_refusal(current.call, answer))
        else:
            waited_ms = int((self._script.now_s - current.called_at_s) * 1000)
            step = unanswered.after_lookup(current.call, answer, waited_ms)
            if isinstance(step, Enqueue):
                current.step = step
                self._send_next()
            else:
                self._finish(step)

    def _finish(self, answer: Answer | None) -> None:
        self.answers[self._calls.popleft().call.jobs[0][0]] = answer
        self._send_next()

    def _send_next(self) -> None:
        if self._calls and self._peer is not None and not self._is_in_flight:
            step, self._is_in_flight, self._ref = self._calls[0].step, True, self._ref + 1
            self._send(ClientRequest(self._ref, step))
            self._last_frame_at_s = self._script.now_s
            self._after(HELLO_S, self._check, self._ref)

    def _check(self, ref: int) -> None:
        if not self._is_in_flight or ref != self._ref:
            return
        now_s, accept_timeout_s = self._script.now_s, self._script.simulation.options.limits.accept_timeout_ms / 1000
        if now_s >= self._calls[0].called_at_s + 2 * accept_timeout_s:  # as in a node that is a client
            self._is_in_flight = False
            self._send(AbandonRequest(ref))
            self._finish(None)
        elif now_s >= self._last_frame_at_s + SILENCE_S:
            self._change_node()
        else:
            self._send(Hello(True, __version__))
            self._after(HELLO_S, self._check, ref)

    def _change_node(self) -> None:
        if self._is_in_flight and (current := self._calls[0]).step is current.call:
            assert self._peer is not None
            current.step = unanswered.lookup_for(current.call, self._peer)
            self.lookups_count += 1
        self._is_in_flight = False
        self._channel.close()
        self._nodes.rotate(-1)
        self._connect()

    def _connect(self) -> None:
        self._peer = None
        network, endpoint = self._script.simulation.network, self._script.endpoint(self._nodes[0])
        self._channel = channel = network.open(self, endpoint, lambda: self._after(0, lose, None), self.receive)

        def lose(has_timed_out: bool | None) -> None:
            if channel is self._channel and (self._peer is None) == bool(has_timed_out):
                self._change_node()

        self._send(Hello(True, __version__))
        self._after(HANDSHAKE_S, lose, True)

    def _send(self, message: Message) -> None:
        self._channel.send(Frame(self.incarnation, self._peer, [message]))

    def _after(self, delay_s: float, function, argument) -> None:
        self._script.simulation.call_later(round(delay_s * 1_000_000), lambda: self._has_exited or function(argument))
