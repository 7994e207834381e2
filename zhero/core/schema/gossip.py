"""Membership messages: heartbeats, failure detection, member updates and task tables.

Except for the task tables, these messages are repeated or soon outdated, so losing one does no harm.
"""

from __future__ import annotations

from dataclasses import field

from ..lazy_dataclass import dataclass
from .members import Incarnation, MemberInfo, MemberUpdate
from .values import Pause, TaskSpec

PROTOCOL = 2
"""The feature level of this version. Each level adds fields and entries that earlier versions do not understand.

1: `HandoffChunk.replica_index`, `Enqueue.replaces`, `Enqueue.steps`, `Replaced`, `CheckpointSaved`.
2: `AssignJobs.after_index`.
"""
OLDEST_PROTOCOL = 2
"""The feature level of the previous release. Older nodes must not be in the cluster, and a warning names them."""


@dataclass(slots=True)
class Heartbeat:
    """The message that a member publishes twice a second, even while its event loop is blocked.

    Attributes:
        number: A sequence number, from 1.
        join_number: The member's position in the order of joining; 0 if it has not joined yet.
        view_hash: A hash of its member list.
        tasks_hash: A hash of its task table.
        slots: How many jobs it wants to hold.
        busy: How many jobs it holds.
        age_ms: The time since the last iteration of its event loop.
        paused: Its listening socket accepts no connections at the moment, so a refused connection proves nothing.
        at_ms: Its clock when the heartbeat was made, or slightly earlier; 0 if not given.
        full_percent: How much of its job storage is used, by its own jobs and by replicas.
        protocol: Its feature level; see `PROTOCOL`.
    """

    number: int
    join_number: int
    view_hash: int
    tasks_hash: int
    slots: int
    busy: int
    age_ms: int
    paused: bool = False
    at_ms: int = 0
    full_percent: int = 0
    protocol: int = 0


@dataclass(slots=True)
class Ping:
    """Check that a member is alive and knows the sender. If it does, it replies with `Pong`."""

    ref: int


@dataclass(slots=True)
class Pong:
    ref: int


@dataclass(slots=True)
class IndirectPing:
    """Ask another member to check `target`, which the sender cannot reach."""

    ref: int
    target: Incarnation


@dataclass(slots=True)
class IndirectPong:
    """Reply to `IndirectPing`. `is_reachable` is true if the sender has just received a message from `target`."""

    ref: int
    target: Incarnation
    is_reachable: bool


@dataclass(slots=True)
class IndirectProbe:
    """Ask another member whether the address of `target` refuses its connections too."""

    ref: int
    target: Incarnation


@dataclass(slots=True)
class IndirectProbeResult:
    """Reply to `IndirectProbe`. `refused` is true if the connection was refused and `target` has sent nothing since."""

    ref: int
    target: Incarnation
    refused: bool


@dataclass(slots=True)
class MemberUpdates:
    """Gossip about members whose state has changed."""

    updates: list[MemberUpdate]


@dataclass(slots=True)
class SyncMembers:
    """The sender's whole member list, starting with the sender. If `wants_reply` is set, the receiver sends its own."""

    updates: list[MemberUpdate]
    wants_reply: bool


@dataclass(slots=True)
class IdentityInUse:
    """Reply to a join request: `member` is alive and already has the node id of the joining process."""

    member: MemberInfo


@dataclass(slots=True)
class GetTaskTable:
    """Ask a member for its `TaskTable`."""


@dataclass(slots=True)
class TaskTable:
    """The tasks that the sender can run.

    Attributes:
        slots: How many jobs the sender wants to hold. Receivers use it until its first heartbeat arrives.
        hash: The hash of the table, as in the sender's heartbeats. A receiver cannot always
            compute it, because decoding drops the options that its version does not know.
        pauses: All pauses that the sender knows.
    """

    specs: list[TaskSpec]
    slots: int = 0
    hash: int = 0
    pauses: list[Pause] = field(default_factory=list[Pause])


Gossip = (
    Heartbeat
    | Ping
    | Pong
    | IndirectPing
    | IndirectPong
    | IndirectProbe
    | IndirectProbeResult
    | MemberUpdates
    | SyncMembers
    | IdentityInUse
    | GetTaskTable
    | TaskTable
)
