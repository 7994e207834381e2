"""The actions that the engine asks the runtime to perform (*effects*). `_core/effects/buffer.py` collects them."""

from __future__ import annotations

from typing import NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .events import EngineEvent
from .ids import JobId
from .journal import JournalOp
from .members import Incarnation, MemberInfo
from .messages import Frame
from .requests import Answer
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

    For each run, the runtime must call `ExecutorPort.handle_started` and then `ExecutorPort.handle_finished`.
    """

    runs: list[Run]


@dataclass(slots=True)
class Stop:
    """An instruction to the runtime: stop a running job if possible.

    The runtime must still call `ExecutorPort.handle_finished` for the job.

    Attributes:
        requeue: True if the node is shutting down, and False if the job was cancelled. If True, the runtime must report
            the run as interrupted (see `interrupted_report`).
        is_erased: Whether the job was erased. A child process then gets no time to clean up.
    """

    job: JobId
    requeue: bool = False
    is_erased: bool = False


@dataclass(slots=True)
class Reply:
    """An effect: deliver the engine's answer to a caller in this node's own process."""

    ref: int
    answer: Answer


@dataclass(slots=True)
class Persist:
    """Write these operations to the journal atomically. Writes must happen in the order of their `ticket` numbers.

    The runtime must then call `DiskPort.handle_persisted` or `DiskPort.handle_persist_failed`.

    Attributes:
        is_rewrite: Whether the operations store the node's whole state, and belong in a new, empty journal.
    """

    ticket: int
    ops: list[JournalOp]
    is_rewrite: bool = False


@dataclass(slots=True)
class Sync:
    """Sync the journal's writes up to `ticket` now. The runtime syncs all other writes within a second.

    After each sync, the runtime must call `DiskPort.handle_synced` or `DiskPort.handle_persist_failed`.
    """

    ticket: int


@dataclass(slots=True)
class Scrub:
    """Remove from all files what the journal has deleted, and what `DiskPort.erasures_to_scrub` match.

    The runtime must then call `DiskPort.handle_scrubbed`. No other `Scrub` comes before that.
    """


@dataclass(slots=True)
class Emit:
    """Publish an event to the log and to subscribers."""

    event: EngineEvent


@dataclass(slots=True)
class Preload:
    """Copy a large payload to a member, and then call `NetworkPort.handle_preloaded`, even if the copy has failed."""

    ticket: int
    to: Incarnation
    value: bytes


Effect = (
    Send
    | SendToEndpoint
    | Connect
    | Disconnect
    | Probe
    | Preload
    | Start
    | Stop
    | Reply
    | Persist
    | Sync
    | Scrub
    | Emit
)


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
