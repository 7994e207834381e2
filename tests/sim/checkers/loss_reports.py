"""Checks that a shard that dies without a replica is reported exactly once, and that no other shard is (P7).

Nodes that cannot reach each other may reach different conclusions, so cut routes and stalls exempt a report.
"""

from collections import Counter
from dataclasses import dataclass

from zhero._core.shard.lineage import log_id_of
from zhero._model.schema.events import ShardLost
from zhero._model.schema.members import ShardId

from ..processes.node import SimNode
from ..trace import InvariantViolation
from .fault_history import FaultHistory

_PUBLISHED_US = 3_000_000
"""How long a shard must have had jobs, and a peer must have known its primary, before the peer must know about them."""


@dataclass(frozen=True, slots=True)
class _Loss:
    """A shard with jobs, of which no other process had a replica when its primary was killed."""

    shard_id: ShardId
    node: SimNode
    witnesses: list[SimNode]


class LossReportChecker:
    """A checker that compares the reports of lost shards with what has really happened."""

    def __init__(self, fault_history: FaultHistory, coverage: Counter[str]) -> None:
        self._fault_history = fault_history
        self._coverage = coverage
        self._filled_since_us: dict[ShardId, int] = {}
        self._losses: list[_Loss] = []
        self._reports: dict[ShardId, tuple[SimNode, int]] = {}

    def after_step(self, node: SimNode, at_us: int) -> None:
        """Record since when each shard of the node has had failed or unfinished jobs without interruption."""
        for log in node.engine.status.shards:
            if len(log.shard) + len(log.shard.dead) > log.shard.dynamic_schedules.inactive_count:
                self._filled_since_us.setdefault(log.id, at_us)
            else:
                self._filled_since_us.pop(log.id, None)

    def on_exit(self, node: SimNode, at_us: int) -> None:
        """Record the shards that die with a killed process, and the peers that must notice."""
        since_us = at_us - _PUBLISHED_US
        if not node.was_killed or node.observed.is_leaving or self._fault_history.was_stalled(node, since_us):
            return
        witnesses = [
            other
            for other in self._live_processes()
            if _is_member(node, of=other) and self._fault_history.met_at_us(other, node) < since_us
        ]
        for log in node.engine.status.shards:
            if self._filled_since_us.get(log.id, at_us) < since_us and not self._holders(log.id):
                self._losses.append(_Loss(log.id, node, witnesses))

    def on_report(self, node: SimNode, event: ShardLost, at_us: int) -> None:
        """Check that a reported shard is really gone, and has not been reported before.

        Raises:
            InvariantViolation: The report is false or repeated.
        """
        loss, history = event.loss, self._fault_history
        self._coverage["lost shard reported"] += 1
        earlier = self._reports.get(loss.shard_id)
        self._reports[loss.shard_id] = node, at_us
        dead = [process for process in history.processes if process.incarnation[:2] == loss.member[:2]]
        since_us = min([process.exited_at_us if process.has_exited else 0 for process in dead]) - _PUBLISHED_US
        if self._was_disturbed(since_us):
            return
        for holder in self._holders(loss.shard_id):
            if _is_member(holder, of=node) and history.met_at_us(node, holder) < at_us - _PUBLISHED_US:
                raise InvariantViolation(f"P7: {node.address} reported a shard as lost that {holder.address} has")
        if earlier is not None and not earlier[0].has_exited and history.met_at_us(node, earlier[0]) < since_us:
            raise InvariantViolation(f"P7: both {earlier[0].address} and {node.address} reported the same lost shard")

    def find_unreported(self) -> InvariantViolation | None:
        """Return an error if a live process has witnessed a loss that no node has reported, or else None."""
        for loss in self._losses:
            node = loss.node
            has_returned = any(
                process.incarnation.node == node.incarnation.node and process is not node
                for process in self._fault_history.processes
                if not process.has_exited or process.exited_at_us > node.exited_at_us
            )
            is_known = loss.shard_id in self._reports or has_returned or self._holders(loss.shard_id)
            if is_known or self._was_disturbed(node.exited_at_us - _PUBLISHED_US):
                continue
            if any(not (witness.has_exited or witness.observed.is_leaving) for witness in loss.witnesses):
                return InvariantViolation(
                    f"P7: no node reported that {node.address} died with the only copy of a shard"
                )
        return None

    def _was_disturbed(self, since_us: int) -> bool:
        history = self._fault_history
        return history.was_cut(since_us) or any(history.was_stalled(process, since_us) for process in history.processes)

    def _live_processes(self) -> list[SimNode]:
        return [process for process in self._fault_history.processes if not process.has_exited]

    def _holders(self, shard_id: ShardId) -> list[SimNode]:
        """Return the live processes that have a usable replica of the shard, or have taken the shard over."""
        log_id = log_id_of(shard_id)
        return [
            process
            for process in self._live_processes()
            if any(log_id in log.shard.lineage.known for log in process.engine.status.shards)
            or any(other == shard_id and replica.is_complete for other, replica in process.engine.status.replicas)
        ]


def _is_member(process: SimNode, *, of: SimNode) -> bool:
    return any(status.member.incarnation == process.incarnation for status in of.engine.status.members(0))
