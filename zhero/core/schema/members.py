"""Values that identify and describe cluster members and their shards.

A member is a process that has joined the cluster. A shard is a set of jobs that one member manages. That member is the
shard's primary.
"""

from __future__ import annotations

from enum import Enum
from typing import Literal, NamedTuple

from ..lazy_dataclass import dataclass
from .ids import NodeId

ShardName = Literal["own", "delayed"]
"""The kind of a shard: "own" for a node's local queue, or "delayed" for the cluster's delayed queue.

The codec rejects any other value, because members keep shard ids in memory for a long time.
"""


class Incarnation(NamedTuple):
    """The identity of a node during one continuous period of membership in the cluster.

    Members use incarnations to address each other.

    A node gets a new incarnation when it restarts, and when it rejoins after its peers declared it dead.

    Attributes:
        node: The id of the node.
        boot: When the process started, in ms since the epoch. Increases with every restart.
        rejoin_count: How many times this process has rejoined.
    """

    node: NodeId
    boot: int
    rejoin_count: int


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """The identity and addresses of a member, as its peers see them.

    Attributes:
        endpoint: The address at which the member accepts connections.
        heartbeat_endpoint: The address at which the member publishes heartbeats; empty if the member accepts no peers.
        is_advertised: Whether the user configured the addresses, for example those of a proxy or of a container's host.
            If so, a refused connection does not prove that the process is gone.
        secret_id: Identifies the cluster secret that the member requires for incoming connections; empty if there is no
            secret.
    """

    incarnation: Incarnation
    name: str
    endpoint: str
    pid: int
    version: str
    heartbeat_endpoint: str = ""
    is_advertised: bool = False
    secret_id: str = ""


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
    """A gossip statement about the state of one member, which may be the sender itself.

    Attributes:
        refute_count: How many times the member has proved that it is alive after being suspected. Only the member
            itself is allowed to increase this count. An update with a higher count overrides the state SUSPECT, but
            never DEAD.
        join_number: The member's position in the order in which the members joined. The oldest member has 1, and a node
            that has not joined yet has 0.
        is_confirmed: Whether the process of a dead member is known to have exited, as opposed to being unreachable. If
            so, the member cannot have run jobs that its peers do not know about.
    """

    member: MemberInfo
    state: MemberState
    refute_count: int
    join_number: int
    is_confirmed: bool = False


class ShardId(NamedTuple):
    """The id of a shard, which includes the shard's current primary.

    The id changes with the primary, so it also serves as a fencing token for the whole shard.

    Attributes:
        name: "own" for a member's local queue, or "delayed" for the cluster's delayed queue, whose primary is elected.
        primary: The member that appends to the shard's log.
        term: For the delayed queue, a number that increases with each elected primary. For a local queue, a number that
            increases each time the member hands its shard off within one incarnation.
    """

    name: ShardName
    primary: Incarnation
    term: int
