"""The actions that the engine asks the runtime to perform (*effects*), and the outbox that collects them.

All components of the engine append their effects to one shared `Outbox`. After the engine has handled a message, call
or timer, it empties the outbox and returns the effects to the runtime. The runtime never needs to flush the outbox
itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from ..lazy_dataclass import dataclass
from ..limits import LARGE_BYTES, Limits
from .events import EngineEvent
from .ids import JobId
from .journal import JournalOp
from .members import Incarnation, MemberInfo
from .messages import Frame, Message
from .pacing import Pacing
from .pending_work import PendingWork
from .requests import Answer, ClientResponse, JobResult, PeerResponse, estimate_answer_bytes
from .values import Run


@dataclass(slots=True)
class Send:
    """Send a frame to a connected member, or to a client that has contacted this node. The frame may be lost."""

    to: Incarnation
    frame: Frame


@dataclass(slots=True)
class SendToEndpoint:
    """An instruction to the runtime: send a frame to a network address, for example to join a cluster.

    The node at that address does not have to be a member. The frame may be lost.
    """

    endpoint: str
    frame: Frame


@dataclass(slots=True)
class Connect:
    """An effect: connect to a member and subscribe to its heartbeats.

    The engine emits this effect again if the member's addresses change.
    """

    member: MemberInfo


@dataclass(slots=True)
class Disconnect:
    """An effect: close the connection to a member.

    The runtime first waits briefly so that queued frames can be sent.
    """

    incarnation: Incarnation


@dataclass(slots=True)
class Probe:
    """Test whether a member's address accepts TCP connections. The runtime must report the result within a second."""

    member: MemberInfo


@dataclass(slots=True)
class Start:
    """Start running these jobs.

    For each run, the runtime must call `Engine.handle_started` and then `Engine.handle_finished`.
    """

    runs: list[Run]


@dataclass(slots=True)
class Stop:
    """An instruction to the runtime: stop a running job if possible.

    The runtime must still call `Engine.handle_finished` for the job.

    Attributes:
        requeue: True if the node is shutting down, and False if the job was cancelled. If True, the runtime must report
            the run as interrupted (see `interrupted_report`).
    """

    job: JobId
    requeue: bool = False


@dataclass(slots=True)
class Reply:
    """An effect: deliver the engine's answer to a caller in this node's own process."""

    ref: int
    answer: Answer


@dataclass(slots=True)
class Persist:
    """Write these operations to the journal atomically. Writes must happen in the order of their `ticket` numbers.

    The runtime must then call `Engine.handle_persisted` or `Engine.handle_persist_failed`.

    Attributes:
        is_rewrite: Whether the operations store the node's whole state, and belong in a new, empty journal.
    """

    ticket: int
    ops: list[JournalOp]
    is_rewrite: bool = False


@dataclass(slots=True)
class Emit:
    """Publish an event to the log and to subscribers."""

    event: EngineEvent


@dataclass(slots=True)
class Preload:
    """Copy a large payload to a member, and then call `Engine.handle_preloaded`, even if the copy has failed."""

    ticket: int
    to: Incarnation
    value: bytes


Effect = Send | SendToEndpoint | Connect | Disconnect | Probe | Preload | Start | Stop | Reply | Persist | Emit


class PeerCaller(NamedTuple):
    """The origin of a call that another member has forwarded to this node.

    It consists of the forwarding member and the request id (`ref`).
    """

    incarnation: Incarnation
    ref: int


Caller = int | tuple[Incarnation, int] | PeerCaller
"""The address of a caller. The engine sends the answer to this address.

It is a request id for a call from the node's own process, an `(incarnation, request id)` pair for a call from a client,
and a `PeerCaller` for a call from another member.
"""


class Outbox:
    """Collects the actions (*effects*) that the engine asks the runtime to perform, in order.

    The engine empties the outbox after it has handled each message, call or timer. Jobs to start are combined into one
    effect. Messages to the same process are combined into one frame.

    Attributes:
        pending_work: Flags that show which components of the engine have work to do. The runtime does not use them.
        pacing: Whether that work may wait a few milliseconds, so that it can be batched.
        listening: Whether to create routine job events, such as "queued" and "started".
        unreliable: The unsent messages that may be lost, by receiver.
        reliable: The unsent messages that must arrive, by receiver. Each message is paired with its estimated size in
            bytes.
    """

    __slots__ = (
        "_effects",
        "_starts",
        "_ticket",
        "listening",
        "pacing",
        "pending_work",
        "preloads",
        "reliable",
        "unreliable",
    )

    def __init__(self, warm_up_count: int = Limits().warm_up_count) -> None:
        self.pending_work = PendingWork()
        self.pacing = Pacing(warm_up_count)
        self.listening = True
        self.unreliable: dict[Incarnation, list[Message]] = {}
        self.reliable: dict[Incarnation, list[tuple[Message, int]]] = {}
        self._effects: list[Effect] = []
        self._starts: list[Run] = []
        self._ticket = 0
        self.preloads: dict[int, Callable[[], None]] = {}  # what to do when a `Preload` is complete, by ticket

    def send(self, to: Incarnation, message: Message) -> None:
        """Send a message to a member or a client. The message may be lost."""
        self.unreliable.setdefault(to, []).append(message)

    def send_reliable(self, to: Incarnation, message: Message, estimated_bytes: int = 64) -> None:
        """Send a message that arrives exactly once and in order, unless the receiver stops being a member."""
        if to in self.reliable:
            self.reliable[to].append((message, estimated_bytes))
        else:
            self.reliable[to] = [(message, estimated_bytes)]

    def after_preload(self, to: Incarnation, value: bytes, send: Callable[[], None]) -> None:
        """Call `send` when a member has a large payload, so that other messages do not wait behind the transfer."""
        self._ticket += 1
        self.preloads[self._ticket] = send
        self._effects.append(Preload(self._ticket, to, value))

    def start(self, runs: list[Run]) -> None:
        """Ask the executor to start these jobs in the given order."""
        self._starts += runs

    def stop(self, job: JobId, *, requeue: bool = False) -> None:
        if self._starts:  # The job may be among the pending starts, which must then come first.
            self._effects.append(Start(self._starts))
            self._starts = []
        self._effects.append(Stop(job, requeue))

    def reply(self, caller: Caller, answer: Answer, *, more: bool = False) -> None:
        """Send an answer to a caller. `more` means that another part of the answer follows."""
        if isinstance(caller, int):
            self._effects.append(Reply(caller, answer))
        elif isinstance(caller, PeerCaller):
            to, response, size = (
                caller.incarnation,
                PeerResponse(caller.ref, answer, more),
                estimate_answer_bytes(answer),
            )
            if size > LARGE_BYTES and isinstance(answer, JobResult) and len(answer.outcome.result) > LARGE_BYTES:
                self.after_preload(to, answer.outcome.result, partial(self.send_reliable, to, response, size))
            else:
                self.send_reliable(to, response, size)
        else:
            self.send(caller[0], ClientResponse(caller[1], answer, more))

    def emit(self, event: EngineEvent) -> None:
        self._effects.append(Emit(event))

    def add_effect(self, effect: Send | SendToEndpoint | Connect | Disconnect | Probe | Persist) -> None:
        """Add an action for the runtime to perform, such as sending a frame or writing to the journal."""
        self._effects.append(effect)

    @property
    def is_empty(self) -> bool:
        """Whether there are no effects and no unsent messages."""
        return not (self._effects or self._starts or self.unreliable or self.reliable)

    def drain(self) -> list[Effect]:
        """Remove and return all effects in the order in which they were added. The jobs to start come last."""
        effects, self._effects = self._effects, []
        if self._starts:
            effects.append(Start(self._starts))
            self._starts = []
        return effects
