"""The record of a shard whose primary has died, and of which no live member has a replica."""

from __future__ import annotations

from zhero._system.lazy_dataclass import dataclass

from .ids import NodeId
from .members import NO_TERM, Incarnation, MemberInfo, ShardId


@dataclass(frozen=True, slots=True)
class ShardLoss:
    """A shard that the cluster has lost, at least until a dead node returns.

    Attributes:
        member: The member that has died.
        name: The name of that member.
        jobs: The number of jobs in the shard at the member's last heartbeat. None if no heartbeat has shown it.
        at_ms: When the loss was detected, in ms since the epoch.
        awaits_journal: Whether a dead member has the shard on a durable disk, so that the jobs are expected to return.
        is_recovered: Whether the shard has returned since.
        is_given_up: Whether the jobs with `in_order` limits no longer wait for the journal.
    """

    shard_id: ShardId
    member: Incarnation
    name: str
    jobs: int | None
    at_ms: int
    awaits_journal: bool
    is_recovered: bool = False
    is_given_up: bool = False

    @property
    def is_journal_damaged(self) -> bool:
        """Whether the record comes from `loss_of_damaged_journal`, and so names no actual shard."""
        return self.shard_id.term == NO_TERM


def loss_of_damaged_journal(finder: MemberInfo, wall_ms: int) -> ShardLoss:
    """Return the record for the unreadable part of a journal, which may have had jobs of any shard."""
    # The record names no actual node, because a restart of that node would count as the return of the jobs. It names
    # the delayed shard, because custom ids and schedules may be missing too.
    unknown = finder.incarnation._replace(node=NodeId(bytes(16)))
    return ShardLoss(ShardId("delayed", unknown, NO_TERM), unknown, finder.name, None, wall_ms, awaits_journal=False)
