"""Checking a superseded replica for jobs that exist nowhere else, before the replica is dropped.

The node that continued a shard may have had fewer entries than this replica, for example because this backup was down
when the primary restarted from an incomplete journal. So the backup first asks all members how much of each log they
include (see `jobs/lineage.py`), and then whether they have the remaining jobs. It imports the jobs that nobody has.
"""

from __future__ import annotations

from functools import partial

from ..jobs.lineage import INDEX_BITS, covers
from ..jobs.shard import Shard
from ..jobs.snapshot import export_jobs
from ..replication.backup import Replica
from ..replication.roles import BackupRole, Role
from ..schema.entries import Imported
from ..schema.events import TakeoverCompleted
from ..schema.gossip import LINEAGE_PROTOCOL
from ..schema.ids import JobId
from ..schema.members import ShardId
from ..schema.messages import QueryAssignments
from ..schema.records import Chunk
from .context import FailoverContext
from .handoff import Handoffs
from .owner import Ownership
from .reconcile import merge
from .recovery_query import RecoveryQueries, RecoveryQuery, barrier_id
from .workers import requeue_orphans

ASKED_MAX_COUNT = 10_000
"""The maximum number of job ids in one query."""


class Salvage:
    """The component that drops the replicas whose role is SUPERSEDED."""

    def __init__(
        self, context: FailoverContext, queries: RecoveryQueries, handoffs: Handoffs, ownership: Ownership
    ) -> None:
        self._context = context
        self._members = context.members
        self._queries = queries
        self._handoffs = handoffs
        self._ownership = ownership

    def _superseded(self) -> list[tuple[ShardId, Replica]]:
        return [item for item in self._context.replicas if item[1].role is BackupRole.SUPERSEDED]

    @property
    def is_idle(self) -> bool:
        return not self._superseded()

    def process_pending(self, now_ms: int) -> None:
        """Ask the members about each superseded replica."""
        protocols = [member.protocol for member in self._members]
        for shard_id, replica in self._superseded():
            logs = sorted({origin >> INDEX_BITS for origin in set(replica.shard.lineage.origins.values())})
            if not logs or any(protocol is not None and protocol < LINEAGE_PROTOCOL for protocol in protocols):
                self._context.replicas.drop(shard_id)  # An older member could not tell which jobs it has had.
            elif None not in protocols and self._can_import(shard_id):
                self._ask(shard_id, replica, logs, [], now_ms)

    def _can_import(self, shard_id: ShardId) -> bool:
        target, owner = self._context.shards.of_kind(shard_id.name), self._ownership.owner
        is_ready = owner is not None and owner in self._members if target is None else target.role is Role.SERVING
        return (
            is_ready
            and self._context.majority.has_lease
            and not self._queries.is_in_progress(barrier_id(shard_id, "salvage"))
        )

    def _ask(self, shard_id: ShardId, replica: Replica, logs: list[int], jobs: list[JobId], now_ms: int) -> None:
        on_done = partial(self._handle_result, shard_id, replica, logs, jobs)
        everyone = [member.incarnation for member in self._members.others]
        self._queries.start(barrier_id(shard_id, "salvage"), on_done, now_ms, required=everyone, logs=logs, jobs=jobs)

    def _handle_result(
        self,
        shard_id: ShardId,
        replica: Replica,
        logs: list[int],
        asked: list[JobId],
        query: RecoveryQuery,
        now_ms: int,
    ) -> None:
        if self._context.replicas.get(shard_id) is not replica or query.awaiting or not self._can_import(shard_id):
            return  # `process_pending` asks again.
        if replica.role is not BackupRole.SUPERSEDED:
            return  # The primary has died meanwhile, and the takeover decides first.
        query.add_known(*self._context.known_to(QueryAssignments(0, shard_id, 0, logs, asked)))
        # A member that has forgotten logs cannot show that it had the jobs of an unknown log, but it probably had.
        known = {**dict.fromkeys(logs if query.has_forgotten else (), 1 << INDEX_BITS), **query.known_logs}
        # A scheduled run is left out, because the schedule that the cluster has continued creates that run itself.
        origins = {job: at for job, at in replica.shard.lineage.origins.items() if job not in replica.shard.occurrences}
        missing = [job for job, origin in origins.items() if not covers(known, origin) and job not in query.known_jobs]
        if missing and not asked:
            # The second query also finds a shard that was moving between two members during the first one.
            self._ask(shard_id, replica, logs, missing[:ASKED_MAX_COUNT], now_ms)
            return
        self._context.replicas.drop(shard_id)
        if missing:
            self._import(shard_id, replica.shard, missing, replica.clock_offset_ms, now_ms)

    def _import(self, shard_id: ShardId, shard: Shard, jobs: list[JobId], offset_ms: int, now_ms: int) -> None:
        context, owner = self._context, self._ownership.owner
        target = context.shards.of_kind(shard_id.name) or self._ownership.create_for_handoff()
        source = shard_id._replace(term=0)  # The shard itself has not moved here.
        count = sum(
            merge(target, chunk.shifted(offset_ms), source, now_ms, is_source_current=False)
            for chunk in export_jobs(shard, jobs)
        )
        # Claim no entry of these logs, but list them, so that this shard merges with the one that continues them.
        target.append(Imported(source, Chunk(known_logs=[(log_id, 0) for log_id in shard.lineage.known])))
        requeue_orphans(context, target, now_ms)
        context.outbox.emit(TakeoverCompleted(self._members.name_of(shard_id.primary), count))
        if target.role is Role.PREPARING and owner is not None:
            self._handoffs.hand_off(target, owner, now_ms)
