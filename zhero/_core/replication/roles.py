"""The role that a node has for each of its copies of a shard, and the legal changes of role.

A `ShardLog` stores a `Role`, and a `Replica` stores a `BackupRole`. A role changes only through the `become` method of
those classes, which raises `Bug` unless `TRANSITIONS` lists the change. `docs/internals/failover.md` has a diagram.
"""

from enum import Enum

from zhero._system.errors import Bug


class Role(Enum):
    """The role of a node for a shard of which it is or was the primary."""

    SERVING = "serving"  # The node accepts and assigns jobs.
    RECOVERED = "recovered"  # The shard was loaded from the journal, and the node waits for its former peers.
    VERIFYING = "verifying"  # The node asks all members whether one of them has taken the shard over.
    PREPARING = "preparing"  # The node appends entries to bring the shard up to date, but does not serve it.
    HANDING_OFF = "handing off"  # The node has offered the shard to a successor.
    RETIRED = "retired"  # The shard has moved, or the node has left the cluster.


class BackupRole(Enum):
    """The role of a node for a shard of which it stores a replica."""

    LOADING = "loading"  # The snapshot is arriving.
    FOLLOWING = "following"  # The replica is in sync with its primary.
    RECOVERED = "recovered"  # The replica was loaded from the journal, and its primary may return.
    ELECTING = "electing"  # The primary is gone or blocked, and the backups compare their replicas.
    DEFERRING = "deferring"  # Another backup has won the election.
    QUERYING = "querying"  # This node has won, and asks all members which of the jobs they hold.
    WAITING = "waiting"  # The old primary's lease must expire, or the local shard must be served again.
    IMPORTING = "importing"  # The replica is being merged into a local shard.
    OFFERED = "offered"  # The primary is handing the shard off to this node, which uses its replica as the copy.
    FROZEN = "frozen"  # Another node has continued the shard, but may lack some of these jobs.


P, B = Role, BackupRole
TRANSITIONS: dict[Role | BackupRole, tuple[Role | BackupRole, ...]] = {
    P.SERVING: (P.VERIFYING, P.HANDING_OFF, P.RETIRED),
    P.RECOVERED: (P.VERIFYING, P.RETIRED),
    P.VERIFYING: (P.PREPARING, P.RETIRED),
    P.PREPARING: (P.SERVING, P.HANDING_OFF),
    # After a failed handoff, the successor may have the jobs nevertheless. The node must ask before it serves them.
    P.HANDING_OFF: (P.VERIFYING, P.RETIRED),
    P.RETIRED: (),
    B.LOADING: (B.FOLLOWING,),
    B.FOLLOWING: (B.ELECTING, B.OFFERED, B.FROZEN),
    B.RECOVERED: (B.ELECTING, B.FROZEN),
    B.ELECTING: (B.DEFERRING, B.QUERYING, B.FOLLOWING, B.FROZEN),
    B.DEFERRING: (B.ELECTING, B.FOLLOWING, B.FROZEN),
    B.QUERYING: (B.ELECTING, B.DEFERRING, B.WAITING, B.FOLLOWING, B.FROZEN),
    B.WAITING: (B.ELECTING, B.IMPORTING, B.FOLLOWING, B.FROZEN),
    B.IMPORTING: (),
    B.OFFERED: (B.FOLLOWING, B.IMPORTING, B.FROZEN),
    B.FROZEN: (B.ELECTING, B.IMPORTING),  # No other copy includes the replica.
}
"""For each role, the roles that may follow it."""


def checked_transition[R: (Role, BackupRole)](old: R, new: R, shard: object) -> R:
    """Return `new` if it equals `old` or may follow it.

    Raises:
        Bug: `TRANSITIONS` does not list the change.
    """
    if new is not old and new not in TRANSITIONS[old]:
        raise Bug(f"cannot change the role for shard {shard} from {old.value!r} to {new.value!r}")
    return new
