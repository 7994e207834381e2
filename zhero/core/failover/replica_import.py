"""The last step of a takeover: merging a replica into a local shard.

A large replica is merged one chunk per loop iteration, so that the event loop stays responsive and the first jobs start
early. Assigned jobs and schedules come first, then waiting jobs in order of due time, and finally stored results. An
operation that needs the complete shard calls `ReplicaImports.finish` first.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain

from ..jobs.shard import Shard
from ..jobs.snapshot import drain_jobs, export_all, export_jobs, export_results, export_schedules
from ..lazy_dataclass import dataclass
from ..membership.lifecycle import SERVING_STAGES
from ..replication.backup import Replica
from ..replication.log import ShardLog
from ..replication.roles import BackupRole
from ..schema.events import JobsHeld, JobsInDoubt, TakeoverCompleted
from ..schema.members import ShardId
from ..schema.messages import ShardMoved
from ..schema.records import Chunk, JobRecord
from ..schema.validation import misbehavior_event
from ..schema.values import JobState
from .context import FailoverContext
from .forgotten import with_held_jobs
from .in_doubt import jobs_in_doubt
from .owner import Ownership
from .recovery_query import RecoveryQuery
from .shard_merge import ShardMerge
from .workers import adopt_query_result

JOB_CHUNK_FACTOR = 4
"""The size of a chunk of jobs, as a multiple of `Limits.chunk_bytes`. Merging such a chunk takes a few milliseconds."""
RESULT_CHUNK_WAIT_MS = 50
"""The maximum pause between two chunks of job results. The pause ends early when the previous chunk is replicated.

Without the pause, new log entries would have to wait until all the results were replicated.
"""


@dataclass(slots=True)
class _Import:
    """A replica that is being merged into a local shard.

    Attributes:
        clock_offset_ms: Local clock minus the old primary's clock.
        next_at_ms: When to merge the next chunk at the latest, or None if only the replication is outstanding.
        awaited_index: If not 0, the next chunk is merged as soon as the entry with this index is committed.
        job_count: The number of unfinished jobs merged so far.
    """

    query: RecoveryQuery
    shard: Shard
    merge: ShardMerge
    clock_offset_ms: int
    next_at_ms: int | None
    chunks: Iterator[Chunk] = iter(())
    awaited_index: int = 0
    job_count: int = 0


class ReplicaImports:
    """The component that merges the replicas whose takeover this node has won."""

    def __init__(self, context: FailoverContext, ownership: Ownership) -> None:
        self._context = context
        self._members = context.members
        self._ownership = ownership
        self._imports: dict[ShardId, _Import] = {}

    @property
    def is_idle(self) -> bool:
        return not self._imports

    def shards(self) -> list[Shard]:
        """Return the replicas that are being merged. New jobs must not reuse the job ids in these replicas."""
        return [item.shard for item in self._imports.values()] if self._imports else []

    def start(self, replica: Replica, query: RecoveryQuery, now_ms: int) -> None:
        """Start to merge a replica. A small replica is merged completely in this call."""
        context, shard_id, shard = self._context, query.shard_id, replica.shard
        replica.become(BackupRole.IMPORTING)
        target = context.shards.own if shard_id.name == "own" else self._ownership.become_owner(shard_id)
        query.expect_assignments_of(shard)
        reported = {assignment.run.job for assignments in query.assignments.values() for assignment in assignments}
        first_batch = {job for job in chain(shard.occurrences, reported) if job in shard}
        first_batch.update(shard.common_jobs(target.shard), [job for job in shard.dead if job in target.shard])
        first_batch.update(record.job for record in shard.records.values() if not _is_unassigned(record))
        is_small = len(shard) - len(first_batch) + len(shard.results) <= context.limits.at_once_count
        # Import at-most-once jobs in one step. If this node died during a gradual import, another backup would take
        # over jobs that had already started here.
        is_small = is_small or any(header.once for header in shard.headers.from_number(0))
        # Only a damaged replica, or one that never had a job, has no entries.
        if not replica.last_index:
            context.moves.damaged.add(shard_id)
        merge = ShardMerge(target, shard_id, shard.lineage.known.items(), replica.last_index)
        offset_ms = self._members.clock_offset_ms(shard_id.primary)
        item = _Import(query, shard, merge, replica.clock_offset_ms if offset_ms is None else offset_ms, now_ms + 1)
        self._imports[shard_id] = item
        chunks: Iterable[Chunk] = chain(export_all(shard), (export_schedules(shard),))
        if not is_small:
            ended = [job for job in target.shard.live() if job in shard.results]
            chunks = [*export_jobs(shard, first_batch), *export_results(shard, ended), export_schedules(shard)]
            shard.remove_jobs(first_batch)
            item.chunks = chain(
                drain_jobs(shard, JOB_CHUNK_FACTOR * context.limits.chunk_bytes),
                export_results(shard, shard.results.jobs(), context.limits.chunk_bytes),
            )
        for chunk in chunks:
            self._merge_chunk(item, chunk, now_ms)
        if is_small:
            merge.finish()
        is_done = is_small and self._is_replicated_soon(target)
        adopt_query_result(context, target, query, now_ms, more=not is_done)
        if is_done:
            self._complete(item)
        elif is_small:
            shard.remove_jobs([*shard.live(), *shard.dead])

    def _is_replicated_soon(self, log: ShardLog) -> bool:
        """Return whether the newest entries of `log` will reach its backups without waiting for a large snapshot."""
        backups = [backup for incarnation, backup in log.backups.items() if incarnation in self._members]
        if backups:
            return all(backup.transfer is None for backup in backups)
        return not self._members.peers or len(log.shard) <= self._context.limits.at_once_count

    def _merge_chunk(self, item: _Import, chunk: Chunk, now_ms: int) -> None:
        primary = item.query.shard_id.primary
        try:
            chunk = chunk.shifted(item.clock_offset_ms)
            if item.query.is_forgotten:
                chunk = with_held_jobs(chunk, item.shard.occurrences)
            # If the primary only became unreachable, it may still start its at-most-once jobs, so they are in doubt.
            is_current = self._members.has_stopped_for_certain(primary)
            item.job_count += item.merge.add(chunk, now_ms, is_source_current=is_current)
        except Exception as error:  # One invalid chunk must not stop the import of the others.
            self._context.outbox.emit(misbehavior_event(primary, chunk, error))

    def _merge_next_chunk(self, item: _Import, now_ms: int) -> bool:
        """Merge one more chunk, and return False if there was none."""
        chunk = next(item.chunks, None)
        if chunk is None:
            item.merge.finish()
            item.next_at_ms = None
            return False
        if chunk != Chunk(epoch=chunk.epoch):
            self._merge_chunk(item, chunk, now_ms)
        item.awaited_index = 0 if chunk.jobs else item.merge.target.last_index
        item.next_at_ms = now_ms + (1 if chunk.jobs else RESULT_CHUNK_WAIT_MS)
        return True

    def process_pending(self, now_ms: int) -> None:
        """Merge the next chunk of each replica. A node that is about to give its shards away merges all chunks."""
        if self._members.lifecycle.stage not in SERVING_STAGES:
            self.finish(now_ms)
        backups = self._context.limits.backups
        for item in list(self._imports.values()):
            target = item.merge.target
            is_due = item.next_at_ms is not None and (
                now_ms >= item.next_at_ms or 0 < item.awaited_index <= target.commit_index(backups)
            )
            if is_due and not self._merge_next_chunk(item, now_ms):
                # The other backups drop their replicas on the announcement, so it must wait for the new replicas.
                target.when_committed(backups, partial(self._announce, item))

    def finish(self, now_ms: int, shard_id: ShardId | None = None) -> None:
        """Merge all remaining chunks now: those of the given shard, or else those of all shards."""
        for source_id, item in list(self._imports.items()):
            if shard_id in (None, source_id):
                while self._merge_next_chunk(item, now_ms):
                    pass
                self._announce(item)

    def _announce(self, item: _Import) -> None:
        if self._imports.get(item.query.shard_id) is item:
            moved = ShardMoved(item.query.shard_id, item.merge.target.id)
            self._context.broadcast(moved)
            self._context.assignments.handle_shard_moved(moved)
            self._complete(item)

    def _complete(self, item: _Import) -> None:
        shard_id, outbox = item.query.shard_id, self._context.outbox
        del self._imports[shard_id]
        self._context.replicas.drop(shard_id)
        name = self._members.name_of(shard_id.primary)
        if item.job_count:
            outbox.emit((JobsHeld if item.query.is_forgotten else TakeoverCompleted)(name, item.job_count))
        in_doubt = jobs_in_doubt(item.merge.target.shard, shard_id.primary.node)
        if in_doubt:
            outbox.emit(JobsInDoubt(name, len(in_doubt)))

    def deadline_ms(self) -> int | None:
        """Return when the next chunk must be merged, or None."""
        return min((item.next_at_ms for item in self._imports.values() if item.next_at_ms is not None), default=None)


def _is_unassigned(record: JobRecord) -> bool:
    """Return whether the job is not assigned, may run on any member, and is not part of a broadcast."""
    states = (JobState.READY, JobState.DELAYED, JobState.WAITING, JobState.COMPLETED)
    return record.state in states and record.target is None and not record.parent
