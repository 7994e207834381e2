"""Checks that copies are in different zones, and that the nodes with durable disks hold the state (P1).

The cluster may keep all copies in one zone for a while if the members in other zones are new, slow, full or leaving.
The checks during the load phase therefore apply only while nothing like that has happened recently.
"""

from collections import Counter
from collections.abc import Iterable

from zhero._core.replication.ranking import STALLED_MS
from zhero._core.replication.roles import Role
from zhero._model.schema.effects import Emit
from zhero._model.schema.events import OwnerChanged, PeerDied, PeerJoined, PeerLagging, PeerLeft, SuspicionCleared
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import SPARE_CAPACITY_PERCENT, Limits
from zhero._model.schema.members import MemberState
from zhero._model.schema.requests import Accepted

from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .copies import jobs_in_memory
from .fault_history import REPAIR_US, FaultHistory
from .job_history import JobHistories

MOVE_US = 1_500_000
"""The time in which a backup must have moved after the members have changed, if all of them answer promptly."""
_MEMBER_EVENTS = (PeerJoined, PeerLeft, PeerDied, PeerLagging, SuspicionCleared, OwnerChanged)


class PlacementChecker:
    """A checker that verifies where the copies of jobs are."""

    def __init__(
        self, limits: Limits, histories: JobHistories, fault_history: FaultHistory, coverage: Counter[str]
    ) -> None:
        self._has_backups = limits.backups > 0
        self._histories = histories
        self._fault_history = fault_history
        self._coverage = coverage
        self._disturbed_until_us = 0

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record the events after which a backup may be in the wrong place for a while."""
        if not node.engine.status.me.zone:
            return
        now_ms = node.clock.now_ms()
        due_times_ms = [backup.ack_due_since_ms for log in node.engine.status.shards for backup in log.backups.values()]
        if any(0 < since_ms <= now_ms - STALLED_MS for since_ms in due_times_ms):
            self._disturbed_until_us = step.at_us + REPAIR_US
        elif (
            not node.engine.status.has_joined
            or _is_crowded(node)
            or any(isinstance(effect, Emit) and isinstance(effect.event, _MEMBER_EVENTS) for effect in step.effects)
        ):
            self._disturbed_until_us = max(self._disturbed_until_us, step.at_us + MOVE_US)

    def on_accepted(self, node: SimNode, answer: Accepted, at_us: int) -> None:
        """Check that an accepted job has a copy in another zone. For a batch, check only the last job.

        Raises:
            InvariantViolation: All copies are in the primary's zone, although another zone was available.
        """
        history = self._histories.jobs.get(answer.jobs[-1]) if answer.jobs and node.engine.status.me.zone else None
        if history is None or history.runs or len(history.enqueues) != 1:
            return
        for primary in self._live_nodes():
            zone = primary.engine.status.me.zone
            if primary.engine.status.shards.find_job(history.job) is not None and self._expects_spread(zone, at_us):
                self._coverage["job accepted in two zones"] += 1
                self._check_copies_outside(zone, [history.job])

    def on_zone_outage(self, zone: str, at_us: int) -> None:
        """Check that a zone that is about to be killed has the last copy of no accepted job.

        Raises:
            InvariantViolation: The outage would destroy a job.
        """
        if self._expects_spread(zone, at_us):
            logs = [
                log
                for node in self._live_nodes()
                if node.engine.status.me.zone == zone
                for log in node.engine.status.shards
            ]
            histories = [self._histories.jobs.get(job) for log in logs for job in log.shard.jobs.live()]
            self._check_copies_outside(
                zone, [item.job for item in histories if item is not None and item.accepted_us and not item.runs]
            )

    def _check_copies_outside(self, zone: str, jobs: Iterable[JobId]) -> None:
        outside = [jobs_in_memory(node) for node in self._live_nodes() if node.engine.status.me.zone != zone]
        for job in jobs:
            if self._histories.backups(self._histories.jobs[job]) and not any(job in copies for copies in outside):
                raise InvariantViolation(f"P1: all copies of an accepted job are in {zone}", job)

    def _live_nodes(self) -> list[SimNode]:
        return [node for node in self._fault_history.processes if not node.has_exited]

    def _expects_spread(self, zone: str, at_us: int) -> bool:
        """Return whether another zone exists, and nothing explains why it should lack a copy."""
        nodes = self._live_nodes()
        if (
            not self._has_backups
            or at_us < self._disturbed_until_us
            or all(n.engine.status.me.zone == zone for n in nodes)
        ):
            return False
        for node in nodes:
            statuses = node.engine.status.members(node.clock.now_ms())
            is_healthy = all(status.state is MemberState.ALIVE and not status.lagging for status in statuses)
            if len(statuses) != len(nodes) or not is_healthy or node.observed.is_leaving or node.loop.is_stalled:
                return False
            if node.engine.status.shards.has_role(
                Role.RECOVERED
            ):  # Such a shard is not replicated until it is served again.
                return False
        return not self._fault_history.was_cut(at_us - REPAIR_US)

    def find_misplaced(self, nodes: list[SimNode]) -> InvariantViolation | None:
        """Return an error if a shard of the healed cluster is not where it should be, or None."""
        if any(_is_crowded(node) or node.observed.is_leaving for node in nodes):
            return None
        durable = [node for node in nodes if node.engine.status.me.durable_disk]
        for node in nodes:
            for log in node.engine.status.shards:
                if log.name == "delayed" and durable and node not in durable:
                    return InvariantViolation(f"P1: the owner {node.address} has no durable disk, but a member has one")
                copies = [node, *[other for other in nodes if other.engine.status.replicas.get(log.id) is not None]]
                if not self._has_backups:
                    continue
                if _zone_count(copies) < min(2, _zone_count(nodes)):
                    return InvariantViolation(f"P1: all copies of the {log.name} shard of {node.address} share a zone")
                if durable and not any(other in durable for other in copies):
                    return InvariantViolation(f"P1: no durable disk has the {log.name} shard of {node.address}")
        return None


def _is_crowded(node: SimNode) -> bool:
    return node.engine.status.replicas.full_percent() > SPARE_CAPACITY_PERCENT


def _zone_count(nodes: Iterable[SimNode]) -> int:
    return len({node.engine.status.me.zone for node in nodes})
