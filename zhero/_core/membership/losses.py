"""The recent losses of shards. Every member keeps the list in its journal, and passes it to new members."""

from collections.abc import Iterable

from zhero._model.schema.health import ShardLoss
from zhero._model.schema.limits import LOSS_TTL_MS, LOSSES_MAX_COUNT
from zhero._model.schema.members import ShardId


def _rank(loss: ShardLoss) -> tuple[bool, bool, int, bool, int, str]:
    """Return the key by which one of two records of a shard is chosen. A decision is final; then the earlier wins."""
    jobs = -1 if loss.jobs is None else loss.jobs
    return loss.is_recovered, loss.is_given_up, -loss.at_ms, loss.awaits_journal, jobs, loss.name


class LossList:
    """The shards that were lost within the last `LOSS_TTL_MS`. Merging is commutative and idempotent.

    Attributes:
        reported_count: How many losses this node has reported as errors.
    """

    def __init__(self) -> None:
        self._losses: dict[ShardId, ShardLoss] = {}
        self.reported_count = 0

    def __contains__(self, shard_id: ShardId) -> bool:
        return shard_id in self._losses

    @property
    def known(self) -> list[ShardLoss]:
        """All records, oldest first. They include recovered shards, so that an outdated record cannot return."""
        return list(self._losses.values())

    def current(self, wall_ms: int) -> list[ShardLoss]:
        """Return the recent losses that have not been recovered, oldest first."""
        return [loss for loss in self._losses.values() if not loss.is_recovered and is_recent(loss.at_ms, wall_ms)]

    def merge(self, losses: Iterable[ShardLoss], wall_ms: int) -> None:
        """Add records, and drop those that are too old or too many."""
        merged = dict(self._losses)
        for loss in losses:
            merged[loss.shard_id] = max(loss, merged.get(loss.shard_id, loss), key=_rank)
        recent = [loss for loss in merged.values() if is_recent(loss.at_ms, wall_ms)]
        recent.sort(key=lambda loss: (loss.at_ms, loss.shard_id))
        self._losses = {loss.shard_id: loss for loss in recent[-LOSSES_MAX_COUNT:]}


def is_recent(at_ms: int, wall_ms: int) -> bool:
    """Return whether a record of jobs that are out of reach still counts."""
    return abs(wall_ms - at_ms) < LOSS_TTL_MS  # A record from a clock that is far ahead must not stay forever.
