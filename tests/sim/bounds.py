"""Small values for the bounds of the core, which a real cluster reaches only after weeks or under extreme load."""

from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager
from random import Random
from unittest.mock import patch

SMALL_BOUNDS: dict[str, tuple[int, ...]] = {
    "shard.lineage.LOGS_MAX_COUNT": (4, 8, 16),
    "journal.writer.COMPACT_AFTER_COUNT": (1, 5),
    "journal.writer.IMPORTED_MAX_COUNT": (1, 4),
    "failover.placement.ANNOUNCED_MAX_COUNT": (1, 4),
    "dispatch.shard_moves.MOVES_MAX_COUNT": (16, 32),
    "dispatch.worker.primary_changes.ASSIGNMENTS_PER_MESSAGE": (1,),
    "dispatch.worker.refusals.FENCED_MAX_COUNT": (16,),
    "dispatch.primary.workers.ASSIGN_MAX_COUNT": (2,),
    "dispatch.schedules.scheduler.DUE_MAX_COUNT": (8,),
    "replication.backup.REPLICAS_MAX_COUNT": (4,),
    "shard.copy_on_write.CHUNKS_MAX_COUNT": (1, 4),
    "shard.queue.EXACT_BACKLOG_MAX_COUNT": (2,),
    "shard.queue.STALE_MAX_COUNT": (1,),
    "shard.result_store.STALE_MAX_COUNT": (1,),
    "dispatch.worker.refusals.REJECTED_MAX_COUNT": (2,),
    "dispatch.worker.assignments.UNACKED_MAX_COUNT": (4,),
    "dispatch.primary.run_batches.MESSAGE_MAX_BYTES": (1,),
    "membership.detector.RELAYED_CHECKS_MAX_COUNT": (2,),
    "membership.link.BULK_IN_FLIGHT_MAX_BYTES": (1_000,),
    "membership.member_list.MATCHES_MAX_COUNT": (2,),
}
"""The constants of `zhero._core` that a simulation can lower. `SimOptions` draws the bounds that are in `Limits`."""

_PROBABILITY = 0.2


def draw_bounds(rng: Random) -> dict[str, int]:
    """Choose small values for some of the bounds."""
    return {name: rng.choice(values) for name, values in SMALL_BOUNDS.items() if rng.random() < _PROBABILITY}


@contextmanager
def applied_bounds(bounds: Mapping[str, int]) -> Generator[None]:
    """Give the constants these values, for all engines of the process."""
    with ExitStack() as stack:
        for name, value in bounds.items():
            stack.enter_context(patch(f"zhero._core.{name}", value))
        yield
