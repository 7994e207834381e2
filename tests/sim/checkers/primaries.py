"""Detects a job with two primaries, each of which has the other in its member list.

No single node can see this state, and its consequences may appear minutes later or never. The checker therefore
inspects all nodes together, four times per second. The state may exist briefly while messages are in flight. The
checker fails if it lasts for `TOLERATED_US` while no network traffic is blocked.

In a transfer, both shards have the job until the owner has committed it, and neither can start it. The time does not
count while such a commit waits for a backup whose event loop is stalled.
"""

from collections.abc import Iterable
from itertools import permutations

from zhero._core.replication.log import ShardLog
from zhero._core.replication.roles import Role
from zhero._core.shard.lineage import log_id_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation

from ..environment.routes import SimRoutes
from ..processes.node import SimNode
from ..trace import InvariantViolation

TOLERATED_US = 3_000_000
CHECK_INTERVAL_US = 250_000


class PrimaryChecker:
    """A checker that detects jobs with two primaries."""

    def __init__(self, routes: SimRoutes) -> None:
        self._routes = routes
        self._next_check_us = 0
        self._since_us: dict[tuple[str, ...], int] = {}

    def check(self, processes: Iterable[SimNode], now_us: int) -> None:
        """Look for jobs with two primaries, at most once per `CHECK_INTERVAL_US`.

        Raises:
            InvariantViolation: A job has had two primaries for too long.
        """
        if now_us < self._next_check_us:
            return
        self._next_check_us = now_us + CHECK_INTERVAL_US
        running = [node for node in processes if not node.has_exited]
        live_nodes = [node for node in running if node.loop.is_running]
        if self._routes.cuts or len(live_nodes) < 2:
            self._since_us.clear()
            return
        found = _find_duplicate_primaries(live_nodes, {node.incarnation for node in running if node.loop.is_stalled})
        self._since_us = {finding: self._since_us.get(finding, now_us) for finding in found}
        for finding, since_us in self._since_us.items():
            if now_us - since_us >= TOLERATED_US:
                jobs = [job for job in (found[finding],) if job is not None]
                raise InvariantViolation(f"{' '.join(finding)}, since {since_us / 1000:.0f} ms", *jobs)


def _find_duplicate_primaries(
    live_nodes: list[SimNode], stalled: set[Incarnation]
) -> dict[tuple[str, ...], JobId | None]:
    """Return each pair of nodes that are both primary for one job, with an example of such a job."""
    primaries: dict[JobId, tuple[SimNode, ShardLog]] = {}
    found: dict[tuple[str, ...], JobId | None] = {}
    for node in live_nodes:
        for log in node.engine.status.shards:
            for job in () if log.role is not Role.SERVING else log.shard.jobs.live():
                other, other_log = primaries.setdefault(job, (node, log))
                if other is node or not _know_each_other(node, other):
                    continue
                if not _awaits_stalled_backup(job, (log, other_log), stalled):
                    found["P2: a job has two primaries:", *sorted((node.address, other.address))] = job
    return found


def _awaits_stalled_backup(job: JobId, logs: tuple[ShardLog, ShardLog], stalled: set[Incarnation]) -> bool:
    """Return whether one shard is transferring the job to the other, which needs a stalled backup to commit it."""
    return any(
        log_id == log_id_of(target.id) and index > target.durable_index(target.shard.limits.backups)
        for source, target in permutations(logs)
        if source.shard.jobs.is_transferring(job) and not stalled.isdisjoint(target.backups)
        for _, log_id, index in target.shard.lineage.export([job])
    )


def _know_each_other(first: SimNode, second: SimNode) -> bool:
    return all(
        peer.incarnation
        in {status.member.incarnation for status in viewer.engine.status.members(viewer.clock.now_ms())}
        for viewer, peer in ((first, second), (second, first))
    )
