"""The last step of a takeover, and of a large handoff: merging a replica into a local shard.

A large replica is merged one chunk per loop iteration, so that the event loop stays responsive and the first jobs start
early. Each chunk moves its jobs out of the replica, so the node never has a second copy of them. Ready jobs come first,
then delayed jobs in order of due time, and then stored results. `import_order.py` lists the exceptions. An operation
that needs the complete shard calls `ReplicaImports.finish` first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import field
from functools import partial
from itertools import chain, filterfalse

from zhero._model.rules.validation import misbehavior_event
from zhero._model.schema.events import TakeoverCompleted
from zhero._model.schema.ids import JobId, next_keyed_id
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import ShardMoved
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import JobState
from zhero._system.lazy_dataclass import dataclass

from ..membership.shutdown import SERVING_STAGES
from ..replication.backup import Replica
from ..replication.log import ShardLog
from ..replication.roles import BackupRole
from ..shard.apply.moves import remove_jobs
from ..shard.lineage import covers
from ..shard.result_store import free_mark
from ..shard.shard import Shard
from ..shard.snapshot import drain_jobs, export_all, export_jobs, export_lineage, export_results, export_schedules
from .context import FailoverContext
from .hold import Hold
from .hold_rules import expect_primary, hold_for_replica, record_leavers
from .import_order import first_jobs, is_at_most_once, may_have_at_most_once
from .owner import Ownership
from .recovery_query import RecoveryQuery
from .shard_merge import ShardMerge
from .workers import adopt_query_result

JOB_CHUNK_FACTOR = 8
"""The size of a chunk of jobs, as a multiple of `Limits.chunk_bytes`. Merging such a chunk takes a few milliseconds."""
UNCOMMITTED_MAX_COUNT = 3
"""The number of merged chunks that may wait for their commit.

A new job is committed only after all earlier entries, and the chunks take memory until they are sent and written.
"""
COMMIT_WAIT_MS = 50
"""How long a merge pauses for such a commit before it continues with one more chunk."""


@dataclass(slots=True)
class Import:
    """A replica that is being merged into a local shard.

    Attributes:
        clock_offset_ms: Local clock minus the old primary's clock.
        replica_count: The number of backups that must have the merged jobs before the move is announced as complete.
        on_complete: Called after that announcement.
        query: The recovery query of a takeover, or None for a handoff.
        merged_at_ms: When the latest chunk was merged, or None if only the replication is outstanding.
        chunk_ends: The index of the last entry of each of the latest chunks.
        job_count: The number of unfinished jobs merged so far.
        has_failed: Whether a chunk could not be merged.
        hold: The decision to hold some of the jobs, or None.
        held_count: The number of jobs that are held because of it.
    """

    shard_id: ShardId
    shard: Shard
    merge: ShardMerge
    clock_offset_ms: int
    merged_at_ms: int | None
    replica_count: int
    on_complete: Callable[[Import], None]
    query: RecoveryQuery | None = None
    chunks: Iterator[Chunk] = iter(())
    chunk_ends: deque[int] = field(default_factory=lambda: deque([0], UNCOMMITTED_MAX_COUNT))
    job_count: int = 0
    has_failed: bool = False
    hold: Hold | None = None
    held_count: int = 0

    @property
    def next_at_ms(self) -> int | None:
        """When to merge the next chunk, or None."""
        if self.merged_at_ms is None:
            return None
        target = self.merge.target
        has_room = self.chunk_ends[0] <= max(0, target.commit_index(target.shard.limits.backups))
        return self.merged_at_ms + (1 if has_room else COMMIT_WAIT_MS)


class ReplicaImports:
    """The component that merges the replicas whose takeover this node has won, and large offered shards."""

    def __init__(self, context: FailoverContext, ownership: Ownership) -> None:
        self._context = context
        self._members = context.members
        self._ownership = ownership
        self._imports: dict[ShardId, Import] = {}

    @property
    def is_idle(self) -> bool:
        return not self._imports

    def shards(self) -> list[Shard]:
        """Return the replicas that are being merged. New jobs must not reuse the job ids in these replicas."""
        return [item.shard for item in self._imports.values()] if self._imports else []

    def is_merging_into(self, target: ShardLog | None) -> bool:
        """Return whether chunks remain to be merged into a local shard."""
        return any(item.merge.target is target and item.next_at_ms is not None for item in self._imports.values())

    def is_taking_over_into(self, target: ShardLog) -> bool:
        """Return whether chunks of a takeover remain. Unlike a handoff, it does not merge the linked jobs first."""
        remaining = (item for item in self._imports.values() if item.query is not None and item.next_at_ms is not None)
        return any(item.merge.target is target for item in remaining)

    def merge_results_of_id(self, first: JobId, target: ShardLog, now_ms: int) -> None:
        """Merge the results of the jobs with a custom id ahead of their turn. They show whether the id is free."""
        for item in self._imports.values():
            if item.merge.target is not target or item.next_at_ms is None:
                continue
            shard, jobs = item.shard, dict[JobId, None]()
            for job in (first, shard.resolve(first)):
                while job in shard.results and job not in shard:
                    jobs[job] = jobs[free_mark(job)] = None
                    job = next_keyed_id(job)
            if missing := [job for job in jobs if job in shard.results and job not in target.shard.results]:
                for chunk in export_results(shard, missing):
                    self._merge_chunk(item, chunk, now_ms)

    def start(self, replica: Replica, query: RecoveryQuery, now_ms: int) -> None:
        """Start to merge the replica of a takeover. A small replica is merged completely in this call."""
        context, shard = self._context, replica.shard
        item = self._begin(query.shard_id, replica, query, now_ms)
        target = item.merge.target
        query.expect_assignments_of(shard)
        reported = {assignment.run.job for assignments in query.assignments.values() for assignment in assignments}
        first_batch = first_jobs(shard, target.shard, reported)
        # The nodes whose answers a hold awaits are recorded and asked now, so its jobs cannot come last.
        is_held = item.hold is not None and may_have_at_most_once(shard)
        is_small = is_held or item.merge.overlaps or not self.can_split(shard, first_batch)
        if is_small:
            self._merge_all(item, now_ms)
        else:
            self._merge_first_batch(item, first_batch, now_ms)
        is_expected = (
            item.hold is not None and item.hold.awaited_log and expect_primary(context, target, query.shard_id)
        )
        # With a current replica, this node was a member when the primary fell silent.
        if (item.held_count or is_expected) and not replica.may_be_outdated:
            record_leavers(context, target, query.shard_id)
        is_done = is_small and self._is_replicated_soon(target)
        adopt_query_result(context, target, query, now_ms, more=not is_done)
        if is_done:
            self._complete(item)
        elif is_small:
            remove_jobs(shard, [*shard.jobs.live(), *shard.dead])

    def join(self, shard_id: ShardId, replica: Replica, query: RecoveryQuery, now_ms: int) -> None:
        """Merge a frozen replica. Its workers already report to the node that continues the shard."""
        item = self._begin(shard_id, replica, query, now_ms)
        self._merge_all(item, now_ms)
        # Report only the jobs that the other node has never had. The next merge decides about the rest.
        origins, shard = replica.shard.lineage.origins, item.merge.target.shard
        states = [shard.jobs.state(job) for job, origin in origins.items() if not covers(query.known_logs, origin)]
        item.job_count = min(item.job_count, len(states))
        item.held_count = min(item.held_count, states.count(JobState.HELD))
        self._complete(item)

    def _begin(self, shard_id: ShardId, replica: Replica, query: RecoveryQuery, now_ms: int) -> Import:
        context, shard = self._context, replica.shard
        hold = hold_for_replica(context, shard_id, replica, query)
        replaced = None if replica.role is BackupRole.FROZEN else shard_id  # A frozen replica deposes no owner.
        replica.become(BackupRole.IMPORTING)
        target = context.shards.own if shard_id.name == "own" else self._ownership.become_owner(replaced)
        if not target.arriving.keys().isdisjoint(shard.lineage.known):
            self.finish(now_ms, into=target)  # Two copies of the same jobs can be compared only when both are whole.
        target.branch_from(shard, is_takeover=True)
        target.close_gate()
        included = export_lineage(shard, shard_id, replica.last_index)
        merge = ShardMerge(target, shard_id, included, self._members.has_process, source_ids=shard.results)
        offset_ms = self._members.clock_offset_ms(shard_id.primary)
        offset_ms = replica.clock_offset_ms if offset_ms is None else offset_ms
        item = Import(shard_id, shard, merge, offset_ms, now_ms, context.limits.backups, self._report, query)
        item.hold, self._imports[shard_id] = hold, item
        return item

    def _merge_all(self, item: Import, now_ms: int) -> None:
        for chunk in chain(export_all(item.shard), (export_schedules(item.shard),)):
            self._merge_chunk(item, chunk, now_ms)
        item.merge.finish(now_ms)

    def start_handoff(self, item: Import, now_ms: int) -> bool:
        """Start to merge an offered shard in parts. Return False, and do nothing, if it must be merged in one step."""
        first_batch = first_jobs(item.shard, item.merge.target.shard)
        # If the shards overlap, local jobs may have finished in the source. They must not start between two parts.
        if item.merge.overlaps or not self.can_split(item.shard, first_batch):
            return False
        self._imports[item.shard_id] = item
        self._merge_first_batch(item, first_batch, now_ms)
        return True

    def continue_handoff(self, item: Import, merged: set[JobId], now_ms: int) -> None:
        """Merge the rest of an offered shard in parts. The target has `merged`, and the results of finished jobs."""
        self._imports[item.shard_id] = item
        item.merge.begin_in_parts()
        self._merge_chunk(item, export_schedules(item.shard), now_ms)
        remove_jobs(item.shard, merged)
        item.chunks = self._drain(item, [job for job in item.shard.results.jobs() if job in item.shard])

    def can_split(self, shard: Shard, first_batch: Collection[JobId]) -> bool:
        """Return whether the jobs of `shard` that are not in `first_batch` should be merged in parts."""
        # If this node died before the last part, another node would continue with jobs that had already started here.
        is_large = shard.kept_count - len(first_batch) + shard.results.item_count > self._context.limits.at_once_count
        return is_large and not any(is_at_most_once(shard, job) for job in first_batch)

    def _merge_first_batch(self, item: Import, first_batch: set[JobId], now_ms: int) -> None:
        """Merge the jobs that cannot wait, and the schedules. Leave the rest of the shard in `item.chunks`."""
        shard, target = item.shard, item.merge.target.shard
        ended = [job for job in shard.results.jobs() if target.jobs.is_live(job)] if len(shard.results) else []
        chunks = [*export_jobs(shard, first_batch), *export_results(shard, ended), export_schedules(shard)]
        item.merge.begin_in_parts()
        for chunk in chunks:
            self._merge_chunk(item, chunk, now_ms)
        remove_jobs(shard, first_batch)
        item.chunks = self._drain(item, shard.results.jobs())

    def _drain(self, item: Import, finished: list[JobId]) -> Iterator[Chunk]:
        """Yield the replica's jobs, and the results of `finished`. Its at-most-once jobs stay for the last step."""
        shard, chunk_bytes = item.shard, self._context.limits.chunk_bytes
        stays = partial(is_at_most_once, shard) if may_have_at_most_once(shard) else None
        yield from drain_jobs(shard, JOB_CHUNK_FACTOR * chunk_bytes, item.merge.target.shard.queue.policies, stays)
        # A job that arrived after its result would count as gone.
        yield from export_results(shard, filterfalse(shard.__contains__, finished), chunk_bytes)

    def _merge_last(self, item: Import, now_ms: int) -> None:
        """Merge the jobs that have stayed in the replica, and complete the merge."""
        shard = item.shard
        if jobs := [*shard.live(), *shard.dead]:
            for chunk in (*export_jobs(shard, jobs), *export_results(shard, jobs)):
                self._merge_chunk(item, chunk, now_ms)
            remove_jobs(shard, jobs)
        item.merge.finish(now_ms)

    def _is_replicated_soon(self, log: ShardLog) -> bool:
        """Return whether the newest entries of `log` will reach its backups without waiting for a large snapshot."""
        backups = [backup for incarnation, backup in log.backups.items() if incarnation in self._members]
        if backups:
            return all(backup.transfer is None for backup in backups)
        return not self._members.peers or log.shard.kept_count <= self._context.limits.at_once_count

    def _merge_chunk(self, item: Import, chunk: Chunk, now_ms: int) -> None:
        try:
            chunk = chunk.shifted(item.clock_offset_ms)
            chunk = chunk if item.hold is None else item.hold.apply(chunk, item.shard, now_ms)
            item.job_count += item.merge.add(chunk, now_ms)
            held = [record.job for record in chunk.records if record.state is JobState.HELD]
            item.held_count += sum(item.merge.target.shard.jobs.state(job) is JobState.HELD for job in held)
        except Exception as error:  # One invalid chunk must not stop the import of the others.
            item.has_failed = True
            self._context.effects.emit(misbehavior_event(item.shard_id.primary, chunk, error))

    def _merge_next_chunk(self, item: Import, now_ms: int) -> bool:
        """Merge one more chunk, and return False if there was none."""
        chunk = next(item.chunks, None)
        if chunk is None:
            self._merge_last(item, now_ms)
            item.merged_at_ms = None
            return False
        if chunk != Chunk(epoch=chunk.epoch):
            self._merge_chunk(item, chunk, now_ms)
            item.merge.target.shard.results.expire(now_ms)  # They may have expired while this node was suspended.
        item.chunk_ends.append(item.merge.target.last_index)
        item.merged_at_ms = now_ms
        return True

    @property
    def has_unmerged_chunks(self) -> bool:
        return any(item.next_at_ms is not None for item in self._imports.values())

    def process_pending(self, now_ms: int) -> None:
        """Merge all chunks if this node is about to give its shards away."""
        if self._members.shutdown.stage not in SERVING_STAGES:
            self.finish(now_ms)

    def tick(self, now_ms: int) -> None:
        """Merge the next chunk of each replica. Other inputs must not, because one loop iteration can have many."""
        for item in list(self._imports.values()):
            is_due = item.next_at_ms is not None and now_ms >= item.next_at_ms
            if is_due and not self._merge_next_chunk(item, now_ms):
                # The other backups drop their replicas on the announcement, so it must wait for the new replicas.
                item.merge.target.when_durable(item.replica_count, partial(self._announce, item))

    def finish(self, now_ms: int, shard_id: ShardId | None = None, *, into: ShardLog | None = None) -> None:
        """Merge all remaining chunks now: those of the shard `shard_id`, those for the shard `into`, or else all."""
        for source_id, item in list(self._imports.items()):
            if shard_id in (None, source_id) and into in (None, item.merge.target):
                while self._merge_next_chunk(item, now_ms):
                    pass
                self._announce(item)

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        """Finish the imports from a departed source if this node has no replica, and so no copy in its journal."""
        for shard_id, item in list(self._imports.items()):
            if shard_id.primary.node == incarnation.node and not self._is_from_replica(item):
                self.finish(now_ms, shard_id)

    def _is_from_replica(self, item: Import) -> bool:
        replica = self._context.replicas.get(item.shard_id)
        return replica is not None and replica.shard is item.shard

    def _announce(self, item: Import) -> None:
        if self._imports.get(item.shard_id) is item:
            moved = ShardMoved(item.shard_id, item.merge.target.id)
            self._context.broadcast(moved)
            self._context.primary_changes.handle_shard_moved(moved)
            self._complete(item)

    def _complete(self, item: Import) -> None:
        del self._imports[item.shard_id]
        if item.query is not None or self._is_from_replica(item):
            self._context.replicas.drop(item.shard_id)  # The replica has become a part of the local shard.
        item.on_complete(item)

    def _report(self, item: Import) -> None:
        """Emit the events for a complete takeover."""
        name, effects = self._members.name_of(item.shard_id.primary), self._context.effects
        if item.job_count:
            effects.emit(TakeoverCompleted(name, item.job_count))
        if item.hold is not None and item.held_count:
            effects.emit(item.hold.event(name, item.held_count))

    def deadline_ms(self) -> int | None:
        """Return when the next chunk must be merged, or None."""
        return min((item.next_at_ms for item in self._imports.values() if item.next_at_ms is not None), default=None)
