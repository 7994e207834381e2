"""Membership messages: heartbeats, failure detection, member updates and lists of tasks.

The messages about task tables and overrides are delivered reliably. All other messages may be lost. Such a loss is
harmless, because the message is either sent again or soon becomes outdated.
"""

from __future__ import annotations

from dataclasses import field

from zhero._system.lazy_dataclass import dataclass

from .health import MissingMember, ShardLoss
from .ids import JobId, NodeId
from .members import Incarnation, MemberInfo, MemberUpdate, ShardSummary
from .overrides import GetOverrides, OverrideUpdates
from .queues import PoolSlots
from .values import Pause, RunReport, TaskSpec

PROTOCOL = 3
"""The protocol version, which all members have; see `releases.py`."""


@dataclass(slots=True)
class Heartbeat:
    """The message that a member publishes twice a second, even while its event loop is blocked.

    Attributes:
        number: A sequence number, from 1.
        join_number: The sender's position in the order in which the members joined; 0 if the sender has not joined yet.
        view_hash: A hash of the sender's member list.
        tasks_hash: A hash of the list of tasks that the sender can run.
        slots: How many jobs the sender accepts at once.
        busy: How many jobs are currently assigned to the sender.
        age_ms: The time since the last iteration of the sender's event loop.
        paused: Whether the sender is temporarily not accepting connections. If so, a refused connection does not show
            that the sender is dead.
        at_ms: The sender's clock when the heartbeat was made, or slightly earlier; 0 if not given.
        full_percent: How much of the sender's job storage is used, by its own jobs and by replicas. A full disk
            counts as 100, and one that stores nothing as `FAILED_DISK_PERCENT` or `STALLED_DISK_PERCENT`.
        protocol: The sender's protocol version; see `PROTOCOL`.
        shards: The shards whose primary is the sender.
        is_taking_over: Whether the sender has a replica that has lost its primary and is waiting for a takeover.
        pools: How `slots` is divided between named queues.
        directory_id: Identifies the directory in which the sender keeps its journal and recovers those of dead nodes.
            0 if there is no such directory.
        transfer_room: Unused. It keeps its position in the wire format.
        is_slow: Whether the sender's application keeps it from answering promptly (see `_runtime/driver/slowness.py`).
        slow_task: The task whose jobs make the sender slow, or "".
        is_cold: Whether the sender would have to start a fork server for a job that runs in a child process.
        overrides_hash: A hash of the sender's overrides of limits; 0 if it has none.
        machine_id: Identifies the running operating system of the sender, which its containers share; 0 if unknown.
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
    shards: tuple[ShardSummary, ...] = ()
    is_taking_over: bool = False
    pools: PoolSlots = ()
    directory_id: int = 0
    transfer_room: int = 0
    is_slow: bool = False
    slow_task: str = ""
    is_cold: bool = False
    overrides_hash: int = 0
    machine_id: int = 0


@dataclass(slots=True)
class Ping:
    """A message that checks whether the receiver is alive.

    The receiver replies with `Pong` if the sender is in the receiver's member list.

    Attributes:
        wants_voters: Whether the sender is in majority mode, and has not had a quorum yet.
    """

    ref: int
    wants_voters: bool = False


@dataclass(slots=True)
class VoterInfo:
    """A node that counts towards the majority. `_core/membership/voters.py` describes the fields."""

    node: NodeId
    join_number: int
    host: str
    is_vacant: bool


@dataclass(slots=True)
class Pong:
    """Reply to `Ping`. `voters` is empty unless the ping has asked for them."""

    ref: int
    voters: list[VoterInfo] = field(default_factory=list[VoterInfo])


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
    """Ask another member to try connecting to `target`, because the sender's own connection attempt was refused."""

    ref: int
    target: Incarnation


@dataclass(slots=True)
class IndirectProbeResult:
    """Reply to `IndirectProbe`, with the result of the sender's attempt to connect to `target`.

    `refused` is true if `target` refused the connection and sent no message during the check.
    """

    ref: int
    target: Incarnation
    refused: bool


@dataclass(slots=True)
class MemberUpdates:
    """Gossip about members whose state has changed. A single update with the state LEFT is a *leave message*.

    Attributes:
        notified: In a leave message, the members to which it has been sent.
        unstarted: In a leave message, the assigned jobs that the node which has left never started.
        reports: In a leave message, the results of that node's runs that no primary had acknowledged.
    """

    updates: list[MemberUpdate]
    notified: list[Incarnation] = field(default_factory=list[Incarnation])
    unstarted: list[JobId] = field(default_factory=list[JobId])
    reports: list[RunReport] = field(default_factory=list[RunReport])


@dataclass(slots=True)
class SyncMembers:
    """The sender's whole member list, in which the sender comes first.

    It can also list processes that have just left. If `wants_reply` is set, the receiver replies with its own list.

    Attributes:
        asked_seed: The seed address to which the sender has sent this join request, or "".
        answered_seed: The `asked_seed` of the request that this message answers.
    """

    updates: list[MemberUpdate]
    wants_reply: bool
    asked_seed: str = ""
    answered_seed: str = ""


@dataclass(slots=True)
class IdentityInUse:
    """Reply to a join request: `member` is alive and already has the node id of the joining process."""

    member: MemberInfo


@dataclass(slots=True)
class GetTaskTable:
    """Ask a member for the list of tasks that it can run. The reply is a `TaskTable`."""


@dataclass(slots=True)
class TaskTable:
    """The tasks that the sender can run.

    Attributes:
        slots: How many jobs the sender accepts at once. Receivers use this value until the sender's first heartbeat
            arrives.
        hash: The hash of the table, as in the sender's heartbeats. A receiver cannot always compute the hash itself,
            because an older release drops unknown task options when it decodes the table.
        pauses: All pause rules that the sender knows.
        losses: The recent losses of shards that the sender knows.
        pools: How `slots` is divided between named queues.
        overrides_hash: See `Heartbeat`.
        missing: See `MissingMembers.known`.
        founded_at_ms: See `SilentSeeds`.
    """

    specs: list[TaskSpec]
    slots: int = 0
    hash: int = 0
    pauses: list[Pause] = field(default_factory=list[Pause])
    losses: list[ShardLoss] = field(default_factory=list[ShardLoss])
    pools: PoolSlots = ()
    overrides_hash: int = 0
    missing: list[MissingMember] = field(default_factory=list[MissingMember])
    founded_at_ms: int = 0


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
    | GetOverrides
    | OverrideUpdates
)
