"""The public view of a lost shard, and the text that describes it to an operator."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Literal

from ..core.schema.losses import ShardLoss


@dataclass(frozen=True, slots=True)
class LossView:
    """The jobs that a dead node stored, and of which no live node has a replica.

    Attributes:
        node: The name of the dead node.
        shard: "own" for the jobs that the node had accepted, or "delayed" for the cluster's delayed queue.
        jobs: The number of unfinished jobs, failed jobs and dynamic schedules at the node's last heartbeat. None if the
            number is unknown.
        at: The time at which the loss was detected.
        awaits_journal: Whether the jobs are on a durable disk, and continue when a node starts with that disk.
    """

    node: str
    shard: Literal["own", "delayed"]
    jobs: int | None
    at: datetime
    awaits_journal: bool

    @classmethod
    def of(cls, loss: ShardLoss) -> LossView:
        """Create a `LossView` from the engine's internal record of a lost shard."""
        at = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=loss.at_ms)
        return cls(loss.name, loss.shard_id.name, loss.jobs, at, loss.awaits_journal)

    @property
    def explanation(self) -> str:
        """What has happened, and what an operator can expect."""
        if self.shard == "own":
            what = "no live node has a replica of its jobs"
        else:
            what = (
                "no live node has a replica of the delayed queue (delayed, limited and unique jobs, workflows and "
                "dynamic schedules), so that queue starts empty"
            )
        if self.jobs == 0:
            what += "; the shard was empty at the last heartbeat, so this affects only jobs that were accepted since"
        if self.awaits_journal:
            return f"{what}; the jobs continue if a dead node returns with its durable disk, and are lost otherwise"
        return f"{what}; the jobs are lost unless the node returns with its memory or its journal"
