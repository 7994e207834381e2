"""The drop rule and the join rule, which decide what becomes of a frozen replica.

A backup never deletes a replica because a message says that another node continues the shard. It freezes the replica,
and asks the members for their copies:

- **Drop.** The replica is deleted once a settled shard includes it.
- **Join.** A replica that no other copy includes is merged, as a whole, into this node's shard. If that shard then
  overlaps with another served shard, the gate stops both until one has been handed off to the other.
"""

from collections.abc import Iterable
from functools import partial

from zhero._model.schema.copies import CopyInfo, CopyState
from zhero._model.schema.members import ShardId

from ..replication.backup import Replica
from ..replication.roles import BackupRole, Role
from ..shard.lineage import log_id_of
from .context import FailoverContext
from .copies import Copy, overlapping_copies
from .recovery_query import RETRY_MS, RecoveryQueries, RecoveryQuery, Survey
from .replica_import import ReplicaImports
from .takeover import Takeover


class FrozenReplicas:
    """The component that drops or merges each replica whose role is FROZEN."""

    def __init__(
        self, context: FailoverContext, queries: RecoveryQueries, takeover: Takeover, imports: ReplicaImports
    ) -> None:
        self._context = context
        self._queries = queries
        self._takeover = takeover
        self._imports = imports
        self._retry_at_ms: dict[ShardId, int] = {}

    def process_pending(self, now_ms: int) -> None:
        """Ask the members about each frozen replica, unless this node's own shard includes it."""
        context = self._context
        self._retry_at_ms = {shard_id: at_ms for shard_id, at_ms in self._retry_at_ms.items() if at_ms > now_ms}
        for shard_id, replica in context.replicas.frozen():
            if shard_id in self._retry_at_ms or self._queries.is_in_progress(Survey.JOIN.key(shard_id)):
                continue
            copy = Copy.of_replica(shard_id, replica)
            local = [item for item in overlapping_copies(context, copy.info, copy.position) if item.is_served]
            if not self._drop_or_keep(shard_id, replica, local) and context.majority.has_lease:
                self._queries.survey(Survey.JOIN, copy, partial(self._handle_result, shard_id, replica), now_ms)

    def _drop_or_keep(self, shard_id: ShardId, replica: Replica, copies: Iterable[CopyInfo]) -> bool:
        """Delete a replica if that is safe. Return False if none of `copies` makes the replica unnecessary."""
        # Any other copy is being served or will be. Two frozen replicas must not wait for each other.
        frozen = Copy.of_replica(shard_id, replica).info
        states = {copy.state for copy in copies if copy.includes(frozen)} - {CopyState.FROZEN}
        if CopyState.SETTLED in states or replica.shard.is_blank:
            self._context.replicas.drop(shard_id)
            return True
        return bool(states)

    def _handle_result(self, shard_id: ShardId, replica: Replica, query: RecoveryQuery, now_ms: int) -> None:
        context, copies = self._context, [copy for _, copy in query.copies]
        if context.replicas.get(shard_id) is not replica or replica.role is not BackupRole.FROZEN:
            return
        self._retry_at_ms[shard_id] = now_ms + RETRY_MS
        if self._drop_or_keep(shard_id, replica, copies):
            return
        is_continued = any(copy.is_served and copy.included_index is not None for copy in copies)
        target = context.shards.of_kind(shard_id.name)
        if query.awaiting and not is_continued:
            return  # The member that has not replied may serve the shard.
        successor = (context.moves.successor_of(shard_id) or shard_id).primary
        if not (is_continued or successor in context.members or shard_id.primary in context.members):
            self._takeover.start(shard_id, now_ms)  # The workers must learn where to report.
        elif context.majority.has_lease and (target is None or target.role is Role.SERVING):
            if target is not None and target.shard.lineage.is_full:
                node = context.members.local.incarnation.node
                query.record_forgotten(node, context.forgotten_among(query.logs), target.shard.lineage.known)
            query.is_known = is_continued or log_id_of(shard_id) in query.known_logs
            self._imports.join(shard_id, replica, query, now_ms)

    def deadline_ms(self) -> int | None:
        context = self._context
        return min((at_ms for key, at_ms in self._retry_at_ms.items() if key in context.replicas), default=None)
