"""Checking a superseded replica for jobs that exist nowhere else, before the replica is dropped.

The node that continued a shard may have had fewer entries than this replica, for example because this backup was down
when the primary restarted from an incomplete journal. So the backup first asks all members how much of each log they
include (see `jobs/lineage.py`), and then whether they have the remaining jobs. It imports the jobs that nobody has.
If no member includes the end of its log, it also merges the periodic tasks that have been stopped or started.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from ..jobs.lineage import INDEX_BITS, MARKS_MAX_COUNT, covers, log_id_of, origin_mark
from ..jobs.shard import Shard
from ..jobs.snapshot import export_jobs
from ..replication.backup import Replica
from ..replication.roles import BackupRole, Role
from ..schema.entries import Imported
from ..schema.events import AtMostOnceJobsHeld, TakeoverCompleted
from ..schema.ids import NO_JOB, JobId
from ..schema.members import ShardId
from ..schema.messages import QueryAssignments
from ..schema.records import Chunk, ScheduleState
from ..schema.values import JobState
from ..schema.versions import NO_VERSION
from .context import FailoverContext
from .handoff import Handoffs
from .hold import NO_PRIMARY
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
        return [item for item in self._context.replicas if item[1].role is BackupRole.FROZEN]

    @property
    def is_idle(self) -> bool:
        return not self._superseded()

    def process_pending(self, now_ms: int) -> None:
        """Ask the members about each superseded replica."""
        for shard_id, replica in self._superseded():
            logs = sorted({origin >> INDEX_BITS for origin in set(replica.shard.lineage.origins.values())})
            if _changed_schedules(replica.shard) and log_id_of(shard_id) not in logs:
                logs.append(log_id_of(shard_id))
            if not logs:
                self._context.replicas.drop(shard_id)
            elif self._can_import(shard_id):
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
        if replica.role is not BackupRole.FROZEN:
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
        is_ahead = known.get(log_id_of(shard_id), 0) < replica.last_index
        schedules = _changed_schedules(replica.shard) if is_ahead else []
        if missing or schedules:
            self._import(shard_id, replica, missing, schedules, now_ms)

    def _import(
        self, shard_id: ShardId, replica: Replica, jobs: list[JobId], schedules: list[ScheduleState], now_ms: int
    ) -> None:
        context, owner, shard = self._context, self._ownership.owner, replica.shard
        target = context.shards.of_kind(shard_id.name) or self._ownership.create_for_handoff()
        source = shard_id._replace(term=0)  # The shard itself has not moved here.
        chunks = list(export_jobs(shard, jobs))
        chunks[-1].schedules = schedules
        held_before = target.shard.jobs.count(JobState.DOUBTFUL)
        # Hold the at-most-once jobs if their primary has returned without them. It cannot report whether they started.
        has_returned = self._members.get_by_node(shard_id.primary.node) is not None
        if has_returned:
            chunks = [chunk.with_doubtful_jobs(NO_PRIMARY) for chunk in chunks]
        count = sum(
            merge(target, chunk.shifted(replica.clock_offset_ms), source, now_ms, is_source_current=False)
            for chunk in chunks
        )
        # Claim no entry of these logs, but list them, so that this shard merges with the one that continues them.
        # List the imported jobs too, because the primary's journal may return after they have finished.
        marks = [origin_mark(job, shard.lineage.origins[job]) for job in jobs[:MARKS_MAX_COUNT] if job in target.shard]
        target.append(Imported(source, Chunk(known_logs=[(log_id, 0) for log_id in (*marks, *shard.lineage.known)])))
        requeue_orphans(context, target, now_ms)
        context.outbox.emit(TakeoverCompleted(self._members.name_of(shard_id.primary), count))
        if has_returned and (held_count := target.shard.jobs.count(JobState.DOUBTFUL) - held_before) > 0:
            context.outbox.emit(AtMostOnceJobsHeld(held_count))
        if target.role is Role.PREPARING and owner is not None:
            self._handoffs.hand_off(target, owner, now_ms)


def _changed_schedules(shard: Shard) -> list[ScheduleState]:
    """Return the schedules that a call has stopped or started. The task definitions determine the others."""
    return [replace(item, running=NO_JOB) for item in shard.schedules.values() if item.stopped_version != NO_VERSION]
