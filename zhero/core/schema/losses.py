"""The record of a shard whose primary has died, and of which no live member has a replica."""

from __future__ import annotations

from ..lazy_dataclass import dataclass
from .members import Incarnation, ShardId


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
