"""Effects, which are the actions that the engine asks the runtime to perform, and the outbox that collects them.

All components append to one shared `Outbox`. The engine drains it at the end of each input and returns the effects, so
the runtime cannot forget to flush.
"""

from __future__ import annotations

from typing import NamedTuple

from ..lazy_dataclass import dataclass
from .events import EngineEvent
from .ids import JobId
from .journal import JournalOp
from .members import Incarnation, MemberInfo
from .messages import Frame, Message
from .pending_work import PendingWork
from .requests import Answer, ClientResponse, PeerResponse, estimate_answer_bytes
from .values import Run


@dataclass(slots=True)
class Send:
    """Send a frame to a connected member, or to a client that has contacted this node. The frame may be lost."""

    to: Incarnation
    frame: Frame


@dataclass(slots=True)
class SendToEndpoint:
    """Send a frame to an address whose member is not known yet, in order to join it. The frame may be lost."""

    endpoint: str
    frame: Frame


@dataclass(slots=True)
class Connect:
    """Connect to a member and subscribe to its heartbeats. This is repeated if the member's endpoints change."""

    member: MemberInfo


@dataclass(slots=True)
class Disconnect:
    """Close the connection to a member, after a short time in which queued frames can still be sent."""

    incarnation: Incarnation


@dataclass(slots=True)
class Probe:
    """Test whether a member's address accepts TCP connections. The runtime must report the result within a second."""

    member: MemberInfo


@dataclass(slots=True)
class Start:
    """Start these runs. The runtime must call `Engine.handle_started` and then `Engine.handle_finished` for each."""

    runs: list[Run]


@dataclass(slots=True)
class Stop:
    """Stop a run if possible. The runtime must still call `Engine.handle_finished` for it.

    Attributes:
        requeue: The job is not cancelled. The node is shutting down, and the report must be an `interrupted_report`.
    """

    job: JobId
    requeue: bool = False


@dataclass(slots=True)
class Reply:
    """Deliver the answer to a call from the node's own process."""

    ref: int
    answer: Answer


@dataclass(slots=True)
class Persist:
    """Write these operations to the journal atomically, in ticket order.

    The runtime must then call `Engine.handle_persisted` or `Engine.handle_persist_failed`.
    """

    ticket: int
    ops: list[JournalOp]


@dataclass(slots=True)
class Emit:
    """Publish an event to the log and to subscribers."""

    event: EngineEvent


Effect = Send | SendToEndpoint | Connect | Disconnect | Probe | Start | Stop | Reply | Persist | Emit


class PeerCaller(NamedTuple):
    """A member that has forwarded a call, for itself or for one of its callers."""

    incarnation: Incarnation
    ref: int


Caller = int | tuple[Incarnation, int] | PeerCaller
"""The origin of a call: a ref of the node's own process, a client with its ref, or a member with its ref."""


class Outbox:
    """The effects of one input, in order. Its size is bounded by what one input can cause.

    Starts are merged into one effect, and messages to the same process into one frame.

    Attributes:
        pending_work: The dirty flags. They are for the engine, not for the runtime.
        listening: Whether to create routine job events.
        unreliable: Messages by receiver that may be lost. They wait here until the link packs them into frames.
        reliable: Messages by receiver that must arrive, each with its estimated size in bytes.
    """

    __slots__ = ("_effects", "_starts", "listening", "pending_work", "reliable", "unreliable")

    def __init__(self) -> None:
        self.pending_work = PendingWork()
        self.listening = True
        self.unreliable: dict[Incarnation, list[Message]] = {}
        self.reliable: dict[Incarnation, list[tuple[Message, int]]] = {}
        self._effects: list[Effect] = []
        self._starts: list[Run] = []

    def send(self, to: Incarnation, message: Message) -> None:
        """Send a message to a member or a client. The message may be lost."""
        self.unreliable.setdefault(to, []).append(message)

    def send_reliable(self, to: Incarnation, message: Message, estimated_bytes: int = 64) -> None:
        """Send a message to a member exactly once and in order, provided that this incarnation remains a member."""
        if to in self.reliable:
            self.reliable[to].append((message, estimated_bytes))
        else:
            self.reliable[to] = [(message, estimated_bytes)]

    def start(self, runs: list[Run]) -> None:
        """Ask the executor to start these runs, in this order."""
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
            self.send_reliable(
                caller.incarnation, PeerResponse(caller.ref, answer, more), estimate_answer_bytes(answer)
            )
        else:
            self.send(caller[0], ClientResponse(caller[1], answer, more))

    def emit(self, event: EngineEvent) -> None:
        self._effects.append(Emit(event))

    def add_effect(self, effect: Send | SendToEndpoint | Connect | Disconnect | Probe | Persist) -> None:
        """Add a network or journal effect."""
        self._effects.append(effect)

    @property
    def is_empty(self) -> bool:
        """Whether there are no effects and no unsent messages."""
        return not (self._effects or self._starts or self.unreliable or self.reliable)

    def drain(self) -> list[Effect]:
        """Remove and return all effects in the order in which they were added, followed by the pending starts."""
        effects, self._effects = self._effects, []
        if self._starts:
            effects.append(Start(self._starts))
            self._starts = []
        return effects
