"""Checks that a backup accepts nothing from a primary that it knows to be superseded (P9).

Otherwise the old primary could commit entries that its successor never sees. Other rules usually make that primary step
down first, so the consequences are too rare to rely on them for detection.
"""

from zhero._model.schema.members import ShardId

from ..processes.node import SimNode
from ..trace import InvariantViolation, format_value


class FencingChecker:
    """A checker that detects a replica that is created or extended after its shard has moved."""

    def __init__(self) -> None:
        # For each process after its last step: the last index of each replica, and the shards that it knew to be moved.
        self._indexes: dict[SimNode, dict[ShardId, int]] = {}
        self._moved: dict[SimNode, set[ShardId]] = {}

    def after_step(self, node: SimNode) -> None:
        """Compare the replicas of `node` with those before the step.

        Raises:
            InvariantViolation: A replica of a shard that had moved before the step is new or has more entries.
        """
        moves, before = node.engine.status.moves, self._indexes.get(node, {})
        indexes = self._indexes[node] = {
            shard_id: replica.last_index for shard_id, replica in node.engine.status.replicas
        }
        moved = self._moved.setdefault(node, set())
        for shard_id, index in indexes.items():
            if index > before.get(shard_id, -1) and shard_id in moved and moves.resolve(shard_id) != shard_id:
                raise InvariantViolation(
                    f"P9: {node.address} has accepted entry {index} of the shard {format_value(shard_id)}, "
                    "although it knew that the shard had moved"
                )
        if len(moved) != len(moves.destinations):
            self._moved[node] = set(moves.destinations)
