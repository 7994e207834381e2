"""Values that identify and describe cluster members and their shards.

A member is a process that has joined the cluster. A shard is a set of jobs that one member manages. That member is the
shard's primary.
"""

from __future__ import annotations

from enum import Enum
from typing import Literal, NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .ids import NodeId

# The codec rejects any other string. Members keep shard ids for a long time, so arbitrary strings could fill their
# memory.
ShardName = Literal["own", "delayed"]
"""The kind of a shard: "own" for a node's local queue, or "delayed" for the cluster's queue of delayed jobs."""


class Incarnation(NamedTuple):
    """The identity of a node during one continuous period of membership in the cluster.

    Members use incarnations to address each other.

    A node gets a new incarnation when it restarts, and when it rejoins after its peers declared it dead.

    Attributes:
        boot: When the process started, in ms since the epoch. Increases with every restart.
        rejoin_count: How many times this process has rejoined.
    """

    node: NodeId
    boot: int
    rejoin_count: int

    def is_same_process(self, other: Incarnation) -> bool:
        return self.node == other.node and self.boot == other.boot


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """The identity and addresses of a cluster member.

    Attributes:
        endpoint: The address at which the member accepts connections.
        heartbeat_endpoint: The address at which the member publishes heartbeats; empty if the member accepts no peers.
        is_advertised: Whether the user configured these addresses with the `advertise` setting.
        secret_id: The id of the cluster secret that the member requires for incoming connections; empty if the member
            requires no secret.
        zone: The member's failure domain, such as a machine or a data centre; empty if the member has declared none.
        durable_disk: Whether the member has a journal that outlives it.
        is_recovery_node: Whether the member only passes the jobs of an orphaned journal on.
    """

    incarnation: Incarnation
    name: str
    endpoint: str
    pid: int
    version: str
    heartbeat_endpoint: str = ""
    # An advertised address can belong to a proxy or to a container's host. A refused connection to such an address does
    # not prove that the member's process has exited.
    is_advertised: bool = False
    secret_id: str = ""
    zone: str = ""
    durable_disk: bool = False
    is_recovery_node: bool = False

    @property
    def host(self) -> str:
        """The member's endpoint without the port. All workers of one container have the same host."""
        return self.endpoint.rpartition(":")[0]


class MemberState(Enum):
    """The state of a member according to the failure detector.

    DEAD and LEFT are final states. The node can return only with a new incarnation.
    """

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


class ProbeResult(Enum):
    """The result of opening a plain TCP connection to a member's address.

    Attributes:
        UNKNOWN: Inconclusive: the connection was accepted, or it timed out.
        REFUSED: The connection was refused. Either no process listens there, or a firewall rejects it.
        GONE: No process listens there. This is certain, because the address belongs to the local host.
    """

    UNKNOWN = "unknown"
    REFUSED = "refused"
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class MemberUpdate:
    """A piece of gossip that reports the state of one member. That member can be the sender itself.

    Attributes:
        refute_count: How many times the member has proved that it is alive after being suspected. Only the member
            itself increases this count. An update with a higher count overrides the state SUSPECT, but never DEAD.
        join_number: The member's position in the order in which the members joined. The oldest member has 1, and a node
            that has not joined yet has 0.
        is_confirmed: For a dead member, True if its process has certainly exited. False if the member might only be
            unreachable, and could therefore still be running jobs.
    """

    member: MemberInfo
    state: MemberState
    refute_count: int
    join_number: int
    is_confirmed: bool = False


NO_PRIMARY = Incarnation(NodeId(bytes(16)), 0, 0)
"""The `target` of a held job for which no particular node is awaited."""
NO_TERM = 0
"""The term in a `ShardId` that names only a node, and none of its shards. The first term of a shard is 1."""


class ShardId(NamedTuple):
    """The id of a shard (a set of jobs that one member manages).

    A shard gets a new id whenever its primary changes, so the id also serves as a fencing token.

    Attributes:
        name: "own" for a member's local queue, or "delayed" for the cluster's queue of delayed jobs.
        primary: The member that manages the shard and appends to its log.
        term: A counter. For the delayed shard, it increases with each election of a primary. For an own shard, it
            increases each time the member transfers its jobs to another member. That count is separate for each
            incarnation of the member.
    """

    name: ShardName
    primary: Incarnation
    term: int


class ShardSummary(NamedTuple):
    """What a primary publishes about one of its shards.

    Attributes:
        jobs: The number of unfinished jobs, failed jobs and dynamic schedules.
        backups: The ids of the nodes that have an in-sync replica.
    """

    shard_id: ShardId
    jobs: int
    backups: tuple[NodeId, ...]
