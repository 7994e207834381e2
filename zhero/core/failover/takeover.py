"""Takeover: when a primary dies or leaves, the backup with the best replica becomes responsible for its jobs.

A takeover has three steps:

1. Election. The backups compare how many log entries their replicas have. The longest replica wins. In a tie,
   the lowest incarnation wins.
2. Recovery query. The winner asks all members which jobs of the shard they are working on (see `recovery_query.py`).
   Those jobs are not started again. Only the jobs that ran on the dead primary itself can run twice.
3. Merge, called *import* in the code. The winner merges the replica into its own shard (see `reconcile.py`). If the
   shard is the delayed queue, the winner becomes the elected leader, with the next term. The winner then sends
   `ShardMoved` to all members, and the other backups drop their replicas.

A large replica is merged one chunk per loop iteration, so that the event loop stays responsive and the first jobs start
early. Assigned jobs and schedules come first, then waiting jobs in order of due time, and finally stored results. An
operation that needs the complete shard calls `finish_imports` first.

A takeover is cancelled if the shard already has another primary, or if the old primary rejoins and resumes the shard
(see `rejoin.py`). If the primary restarts, the backup keeps its replica until the primary resumes the shard. A replica
that has more entries than the primary's journal is sent back to the primary (see `returns.py`).

With `partition="majority"`, an isolated primary may keep working until its quorum lease expires (see `majority.py`).
Three more rules then apply:

- A member delays its reply to the query while it still regards the old primary as alive.
- A majority of the members must reply.
- The merge waits until the old primary's lease has expired.

If the winner loses its own lease during the merge, the merge continues, but none of the merged jobs start.

There is at most one takeover per replica. A node postpones its reply to at most one query per member and shard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import field
from functools import partial
from itertools import chain

from ..dispatch.assignments import Assignments
from ..jobs.shard import Shard
from ..jobs.snapshot import drain_jobs, export_all, export_jobs, export_results, export_schedules
from ..lazy_dataclass import dataclass
from ..membership.lifecycle import SERVING_STAGES
from ..membership.majority import Majority
from ..membership.member_list import DepartedMember, MemberList
from ..replication.backup import Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import Role
from ..schema.effects import Outbox
from ..schema.events import JobsInDoubt, TakeoverCompleted
from ..schema.ids import JobId, NodeId
from ..schema.members import Incarnation, MemberState, ShardId
from ..schema.messages import QueryAssignments, ReplicaPosition, ShardMoved
from ..schema.records import Chunk, JobRecord
from ..schema.timestamps import earliest
from ..schema.validation import misbehavior_event
from ..schema.values import JobState, RunReport
from .in_doubt import jobs_in_doubt
from .reconcile import adopt_reported, pinned_members, reassign_after_rejoin, requeue_jobs_of
from .recovery_query import QUERY_TIMEOUT_MS, RecoveryQueries, RecoveryQuery
from .returns import send_shard
from .shard_merge import ShardMerge

ELECTION_TIMEOUT_MS = 500
"""How long a backup waits for the other backups to report how many log entries their replicas have."""
REELECTION_MS = 2_500
"""How long the backups wait for the elected backup to take a shard over before they repeat the election."""
RETURN_TIMEOUT_MS = 10_000
"""How long a backup waits for a restarted primary to resume its shard, before the backup retries the takeover.

The backup has sent its replica to the primary. A primary that runs an earlier zhero release cannot use the replica and
never resumes the shard, so the wait needs a limit.
"""
JOB_CHUNK_FACTOR = 4
"""The size of a chunk of jobs in a takeover, as a multiple of `Limits.chunk_bytes`.

Merging such a chunk into the new primary's shard takes a few milliseconds.
"""
RESULT_CHUNK_WAIT_MS = 50
"""The maximum pause between two chunks of job results while a takeover merges a replica into a local shard.

The pause ends early when the previous chunk is replicated. Without the pause, new log entries would have to wait until
all the results were replicated.
"""
ReportHandler = Callable[[ShardLog, Incarnation, list[RunReport], int], None]


@dataclass(slots=True)
class _PendingTakeover:
    """The state of one attempt by this node to take over the shard of another primary.

    Attributes:
        since_ms: When the current step began.
        is_superseding: Whether the primary is alive but its event loop is blocked.
        positions: For each backup, the next log index of its replica, and whether the replica has all job results. The
            backup with the highest pair takes over.
        elected: The other backup that won the election.
        returned_to: The restarted primary that is expected to resume the shard.
        sent_to: The restarted primary to which the replica has been sent back.
        query_result: The finished recovery query, kept while the merge of the replica is postponed.
        import_at_ms: The earliest time at which the replica may be merged into a local shard.
    """

    since_ms: int
    is_superseding: bool = False
    positions: dict[Incarnation, tuple[int, bool]] = field(default_factory=dict[Incarnation, tuple[int, bool]])
    elected: Incarnation | None = None
    returned_to: Incarnation | None = None
    sent_to: Incarnation | None = None
    query_result: RecoveryQuery | None = None
    import_at_ms: int = 0


@dataclass(slots=True)
class _Import:
    """A replica that is being merged into a local shard, chunk by chunk.

    Attributes:
        clock_offset_ms: Local clock minus the old primary's clock.
        job_count: Number of unfinished jobs merged so far.
        awaited_index: The next chunk is merged as soon as the log entry with this index is committed. If 0, only
            `next_at_ms` applies.
        next_at_ms: The time at which the next chunk is merged at the latest.
        is_fully_merged: Whether all chunks are merged, so that only their replication is outstanding.
    """

    shard_id: ShardId
    merge: ShardMerge
    clock_offset_ms: int
    chunks: Iterator[Chunk]
    job_count: int = 0
    awaited_index: int = 0
    next_at_ms: int = 0
    is_fully_merged: bool = False

    @property
    def target(self) -> ShardLog:
        return self.merge.target


class Takeover:
    """The component that takes over the shards of primaries that have died or left.

    It also answers the queries of other nodes about such shards.

    Args:
        become_owner: Makes this node the leader that manages the delayed queue, with the given term, and returns the
            queue's shard.
        on_reports: Applies the job results that a worker has reported to a local shard.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        majority: Majority,
        replicas: Replicas,
        assignments: Assignments,
        queries: RecoveryQueries,
        outbox: Outbox,
        become_owner: Callable[[int], ShardLog],
        on_reports: ReportHandler,
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._majority = majority
        self._replicas = replicas
        self._assignments = assignments
        self._queries = queries
        self._outbox = outbox
        self._become_owner = become_owner
        self._on_reports = on_reports
        self._pending: dict[ShardId, _PendingTakeover] = {}
        self._imports: dict[ShardId, _Import] = {}
        self._assigned_at_import: dict[ShardId, dict[Incarnation, list[JobId]]] = {}  # kept for members that reply late
        self._reelection_ms = REELECTION_MS + (
            QUERY_TIMEOUT_MS + majority.takeover_delay_ms if majority.is_enabled else 0
        )
        self._deferred_queries: list[tuple[Incarnation, QueryAssignments]] = []
        self.skips_graceful_leavers = (
            False  # this node is leaving, and its journal keeps the replicas of members that left
        )
        self._damaged: dict[ShardId, None] = {}  # imported from a damaged replica; at most one per journal segment
        self.expected: dict[ShardId, None] = {}  # replicas from the journal whose primaries may return

    @property
    def is_busy(self) -> bool:
        """Whether this node is taking over a shard. If so, this node might have the only copy of that shard."""
        return bool(self._pending)

    @property
    def is_idle(self) -> bool:
        """Whether no takeover is in progress or expected, and no query awaits an answer."""
        return not (self._pending or self._imports or self._deferred_queries or self.expected)

    def contains_job(self, job: JobId) -> bool:
        """Return whether `job` is in a local replica that has lost its primary and is still waiting for a takeover."""
        return any(
            (replica := self._replicas.get(shard_id)) is not None and job in replica.shard
            for shard_id in (*self._pending, *self.expected)
        )

    def importing_shards(self) -> list[Shard]:
        """Return the replicas that this node is currently merging into its own shards.

        New jobs must not reuse the job ids in these replicas.
        """
        replicas = [self._replicas.get(shard_id) for shard_id in self._imports] if self._imports else ()
        return [replica.shard for replica in replicas if replica is not None]

    def is_pending(self, name: str) -> bool:
        """Return whether this node has a replica of the given kind whose primary is gone.

        `name` is "own" for a member's local queue, or "delayed" for the delayed queue.
        """
        return any(shard_id.name == name for shard_id in (*self._pending, *self.expected))

    def shards_without_primary(self) -> Iterator[Shard]:
        """Yield the replicas without a primary that this node must include in job listings and counts.

        Only one backup yields each such shard, so that no job is counted twice.
        """
        for shard_id in dict.fromkeys((*self._pending, *self.expected)):
            replica = self._replicas.get(shard_id)
            if replica is None or shard_id.primary in self._member_list:
                continue
            # The backup that is merging the replica reports it. Jobs that are already merged have been removed from the
            # replica. Before the merge starts, the backup with the lowest incarnation reports it.
            if shard_id in self._imports or self._is_reporter_for(shard_id):
                yield replica.shard

    def _is_reporter_for(self, shard_id: ShardId) -> bool:
        pending = self._pending.get(shard_id)
        if pending is None:
            # A primary that has returned reports its own shard.
            return self._member_list.get_by_node(shard_id.primary.node) is None
        if (
            shard_id in self._assignments.moves.partial
            and self._assignments.moves.resolve(shard_id).primary in self._member_list
        ):
            return False
        no_replica: tuple[int, bool] = (0, False)
        others = [
            incarnation
            for incarnation in self._other_backups(shard_id)
            if pending.positions.get(incarnation) != no_replica
        ]
        return all(self._member_list.local.incarnation < incarnation for incarnation in others)

    def count_jobs_without_primary(self) -> int:
        """Count the jobs in local replicas whose primary is gone. These jobs have one copy fewer than configured."""
        return sum(map(len, self.shards_without_primary()))

    # --- election -----------------------------------------------------------------------------------------------------

    def handle_member_removed(self, departed: DepartedMember, now_ms: int) -> None:
        """Start takeovers for the shards of a departed member."""
        incarnation = departed.info.incarnation
        # A leaving node still takes over, because it may have the only replica. The exception is a primary that left
        # without finding a successor: then all nodes are stopping, and a takeover would put its jobs into several
        # journals.
        if not (self.skips_graceful_leavers and departed.state is MemberState.LEFT):
            for shard_id in self._replicas.shards_of(incarnation):
                self.start(shard_id, now_ms)
        for pending in self._pending.values():
            pending.positions.pop(incarnation, None)

    def start(self, shard_id: ShardId, now_ms: int) -> None:
        """Start the election that decides which backup takes over a shard.

        The shard's primary is gone, or its event loop is blocked.
        """
        if shard_id in self._pending:
            return
        replica = self._replicas.get(shard_id)
        if replica is None:  # no usable replica
            self._replicas.drop(shard_id)
            return
        self._pending[shard_id] = _PendingTakeover(now_ms, shard_id.primary in self._member_list)
        for incarnation in self._other_backups(shard_id):
            self._outbox.send_reliable(incarnation, self._replicas.position_of(shard_id))

    def _other_backups(self, shard_id: ShardId) -> list[Incarnation]:
        replica = self._replicas.get(shard_id)
        local = self._member_list.local.incarnation
        return (
            []
            if replica is None
            else [backup for backup in replica.backups if backup != local and backup in self._member_list]
        )

    def handle_replica_position(self, sender: Incarnation, message: ReplicaPosition, now_ms: int) -> None:
        pending = self._pending.get(message.shard_id)
        if pending is not None:
            pending.positions[sender] = _position_of(message)
        elif message.next_index:  # do not answer a message that is itself the reply of a node without a replica
            self._outbox.send_reliable(sender, self._replicas.position_of(message.shard_id))

    def process_pending(self, now_ms: int) -> None:
        """Advance each takeover as far as possible.

        Also try again to answer the queries that this node has postponed.
        """
        if self._member_list.lifecycle.stage not in SERVING_STAGES:
            self.finish_imports(now_ms)
        for shard_import in [
            shard_import for shard_import in self._imports.values() if not shard_import.is_fully_merged
        ]:
            if now_ms >= shard_import.next_at_ms or 0 < shard_import.awaited_index <= shard_import.target.commit_index(
                shard_import.target.shard.limits.backups
            ):
                self._advance_import(shard_import, now_ms)
        deferred, self._deferred_queries = self._deferred_queries, []
        for sender, message in deferred:
            if sender in self._member_list:
                self.handle_recovery_query(sender, message, now_ms)
        if not self._majority.has_lease:
            return
        for shard_id, pending in list(self._pending.items()):
            if self._queries.is_in_progress(shard_id) or shard_id in self._imports:
                continue
            if shard_id not in self._replicas:
                self._abandon(shard_id)
                continue
            if pending.returned_to is not None:
                if pending.returned_to in self._member_list and now_ms < pending.since_ms + RETURN_TIMEOUT_MS:
                    continue
                pending.returned_to, pending.since_ms = None, now_ms
            primary = self._member_list.get(shard_id.primary)
            if primary is not None and not primary.is_lagging and pending.query_result is None:
                if pending.is_superseding:
                    self._cancel_supersession(shard_id)
                else:
                    self.drop(shard_id, now_ms)  # the replica came from the journal, and its primary is now a member
                continue
            successor, has_replica = self._find_successor(shard_id, infer=True)
            if has_replica or (successor is not None and successor.primary == self._member_list.local.incarnation):
                self.drop(shard_id, now_ms)
                continue
            if pending.query_result is not None:
                if now_ms >= pending.import_at_ms and not self._must_wait(shard_id):
                    self._start_import(pending.query_result, now_ms)
                continue
            if pending.elected is not None:
                is_in_time = now_ms < pending.since_ms + self._reelection_ms or self._has_elected_started(
                    shard_id, pending
                )
                if pending.elected in self._member_list and is_in_time:
                    continue
                pending.positions.pop(pending.elected, None)
                pending.since_ms, pending.elected = now_ms, None
            missing = [
                incarnation for incarnation in self._other_backups(shard_id) if incarnation not in pending.positions
            ]
            if missing and now_ms < pending.since_ms + ELECTION_TIMEOUT_MS:
                continue
            pending.positions[self._member_list.local.incarnation] = _position_of(self._replicas.position_of(shard_id))
            live_positions = {
                incarnation: position
                for incarnation, position in pending.positions.items()
                if incarnation in self._member_list
            }
            furthest = max(live_positions.values())
            winner = min(incarnation for incarnation, position in live_positions.items() if position == furthest)
            if winner == self._member_list.local.incarnation:
                self._queries.start(
                    shard_id,
                    self._handle_query_result,
                    self.handle_late_reply,
                    now_ms,
                    self._replicas.position_of(shard_id).next_index,
                )
            else:
                pending.elected = winner

    def _must_wait(self, shard_id: ShardId) -> bool:
        """Return whether this node must delay the last step of a takeover: merging the replica into its own shard."""
        member = self._member_list.get_by_node(shard_id.primary.node)
        if self._majority.is_enabled and member is not None and member.incarnation.boot == shard_id.primary.boot:
            return True  # the primary has rejoined and will verify the shard; a new process might not
        target = self._shards.own if shard_id.name == "own" else self._shards.delayed
        # A frozen target may be about to move, and jobs imported into it now would be lost.
        return target is not None and target.role is not Role.SERVING

    def blocked_nodes(self) -> list[NodeId]:
        """Return the former primaries whose shards this node is taking over, if the takeover is blocked."""
        return [
            shard_id.primary.node
            for shard_id, pending in self._pending.items()
            if pending.query_result is not None and self._must_wait(shard_id)
        ]

    def _has_elected_started(self, shard_id: ShardId, pending: _PendingTakeover) -> bool:
        """Return whether the backup that won the election for a shard has started to merge its replica."""
        return (
            shard_id in self._assignments.moves.partial
            and self._assignments.moves.resolve(shard_id).primary == pending.elected
        )

    # --- import -------------------------------------------------------------------------------------------------------

    def _handle_query_result(self, query: RecoveryQuery, now_ms: int) -> None:
        """Continue a takeover after all members have reported which jobs of the shard they are working on.

        The replica is merged into a local shard now, or as soon as the old primary has certainly stopped working.
        """
        pending = self._pending.get(query.shard_id)
        is_majority_mode = self._majority.is_enabled
        if pending is not None and query.moved_into == query.shard_id:  # the restarted primary has claimed the shard
            primary = self._member_list.get_by_node(query.shard_id.primary.node)
            pending.returned_to, pending.since_ms = None if primary is None else primary.incarnation, now_ms
            return
        if pending is None or query.moved_into is not None or not (is_majority_mode or self._must_wait(query.shard_id)):
            self._start_import(query, now_ms)
        elif not is_majority_mode or self._majority.is_quorum(query.assignments):
            pending.query_result, pending.import_at_ms = (
                query,
                now_ms + (self._majority.takeover_delay_ms if is_majority_mode else 0),
            )
        else:
            pending.positions.clear()
            pending.since_ms = now_ms

    def _abandon(self, shard_id: ShardId) -> None:
        """Abandon a takeover and drop the replica.

        If the primary is alive, notify all members that the primary keeps the shard.
        """
        self._pending.pop(shard_id, None)
        self._replicas.drop(shard_id)
        if shard_id.primary in self._member_list:
            self.broadcast(ShardMoved(shard_id, shard_id))

    def _cancel_supersession(self, shard_id: ShardId) -> None:
        """Cancel the takeover of a shard because its primary's event loop is running again. Keep the replica."""
        primary = self._member_list.get(shard_id.primary)
        if primary is not None:
            primary.loop_lag_ms = 0  # its next heartbeat will confirm this
        if self._pending.pop(shard_id, None) is not None:
            self._queries.cancel(shard_id)
            self.broadcast(ShardMoved(shard_id, shard_id))

    def _start_import(self, query: RecoveryQuery, now_ms: int) -> None:
        """Start merging the replica of the queried shard into a local shard.

        A small replica is merged completely in this call.
        """
        shard_id = query.shard_id
        replica = self._replicas.get(shard_id)
        if replica is None or query.moved_into is not None:
            self._abandon(shard_id)
            return
        target = self._shards.own if shard_id.name == "own" else self._become_owner(shard_id.term + 1)
        clock_offset_ms = self._member_list.clock_offset_ms(shard_id.primary)
        shard, target_shard = replica.shard, target.shard
        reported = {assignment.run.job for assignments in query.assignments.values() for assignment in assignments}
        first_batch = {job for job in chain(shard.occurrences, reported) if job in shard} | shard.common_jobs(
            target_shard
        )
        first_batch.update([job for job in shard.dead if job in target_shard])
        assigned_by_worker: dict[Incarnation, list[JobId]] = {}
        for record in shard.records.values():
            if record.worker is not None:
                assigned_by_worker.setdefault(record.worker, []).append(record.job)
            elif not _is_unassigned(record):
                first_batch.add(record.job)
        first_batch.update(*assigned_by_worker.values())
        limits = shard.limits
        is_small = len(shard) - len(first_batch) + len(shard.results) <= limits.at_once_count
        # Import at-most-once jobs in one step. If this node died during a gradual import, another backup would take
        # over jobs that had already started here.
        is_small = is_small or any(header.once for header in shard.headers.from_number(0))
        # Only a damaged replica, or one that never had a job, has no entries.
        merge = ShardMerge(target, shard_id, shard.lineage.known.items(), replica.last_index or None)
        shard_import = _Import(
            shard_id, merge, replica.clock_offset_ms if clock_offset_ms is None else clock_offset_ms, iter(())
        )
        chunks: Iterable[Chunk] = chain(export_all(shard), (export_schedules(shard),))
        if not is_small:
            ended = [job for job in target_shard.live() if job in shard.results]
            chunks = [*export_jobs(shard, first_batch), *export_results(shard, ended), export_schedules(shard)]
            shard.remove_jobs(first_batch)
            shard_import.chunks = chain(
                drain_jobs(shard, JOB_CHUNK_FACTOR * limits.chunk_bytes),
                export_results(shard, shard.results.jobs(), limits.chunk_bytes),
            )
        replica.is_frozen, self._imports[shard_id], shard_import.next_at_ms = True, shard_import, now_ms + 1
        if not replica.last_index:
            self._damaged[shard_id] = None
        for chunk in chunks:
            self._merge_chunk(shard_import, chunk, now_ms)
        if is_small:
            merge.finish()
        is_done = is_small and self._is_replicated_soon(target)
        self.adopt_assignments(target, query, assigned_by_worker, now_ms, more=not is_done)
        if is_done:
            self._complete_import(shard_import)
        elif is_small:
            shard.remove_jobs([*shard.live(), *shard.dead])

    def _is_replicated_soon(self, log: ShardLog) -> bool:
        """Return whether the backups of `log` will receive its newest entries without delay.

        If so, this node can announce at once that a takeover is complete. The result is False while a backup is
        receiving a snapshot, or is about to receive a large snapshot.
        """
        backups = [backup for incarnation, backup in log.backups.items() if incarnation in self._member_list]
        if backups:
            return all(backup.transfer is None for backup in backups)
        return not self._member_list.peers or len(log.shard) <= log.shard.limits.at_once_count

    def _merge_chunk(self, shard_import: _Import, chunk: Chunk, now_ms: int) -> None:
        try:
            # If the primary only became unreachable, it may still start its at-most-once jobs, so they are in doubt.
            is_source_current = self._member_list.has_stopped_for_certain(shard_import.shard_id.primary)
            shard_import.job_count += shard_import.merge.add(
                chunk.shifted(shard_import.clock_offset_ms), now_ms, is_source_current=is_source_current
            )
        except Exception as error:  # one invalid chunk must not stop the import of the others
            self._outbox.emit(misbehavior_event(shard_import.shard_id.primary, chunk, error))

    def _merge_next_chunk(self, shard_import: _Import, now_ms: int) -> bool:
        chunk = next(shard_import.chunks, None)
        if chunk is None:
            shard_import.merge.finish()
            return False
        if chunk != Chunk(epoch=chunk.epoch):
            self._merge_chunk(shard_import, chunk, now_ms)
        shard_import.awaited_index, shard_import.next_at_ms = 0, now_ms + 1
        if not chunk.jobs:
            shard_import.awaited_index, shard_import.next_at_ms = (
                shard_import.target.last_index,
                now_ms + RESULT_CHUNK_WAIT_MS,
            )
        return True

    def _advance_import(self, shard_import: _Import, now_ms: int) -> None:
        """Merge the next chunk of a replica into a local shard.

        After the last chunk, wait until the merged jobs are committed, and then announce the takeover to all members.
        """
        if not self._merge_next_chunk(shard_import, now_ms):
            shard_import.is_fully_merged = True
            # The other backups drop their replicas on the announcement, so it must wait for the new replicas.
            shard_import.target.when_committed(
                shard_import.target.shard.limits.backups, partial(self._announce_import, shard_import)
            )

    def _announce_import(self, shard_import: _Import) -> None:
        if self._imports.get(shard_import.shard_id) is shard_import:
            moved = ShardMoved(shard_import.shard_id, shard_import.target.id)
            self.broadcast(moved)
            self._assignments.handle_shard_moved(moved)
            self._complete_import(shard_import)

    def _complete_import(self, shard_import: _Import) -> None:
        del self._imports[shard_import.shard_id]
        self._pending.pop(shard_import.shard_id, None)
        self._replicas.drop(shard_import.shard_id)
        if shard_import.job_count:
            self._outbox.emit(
                TakeoverCompleted(self._member_list.name_of(shard_import.shard_id.primary), shard_import.job_count)
            )
        in_doubt = jobs_in_doubt(shard_import.target.shard, shard_import.shard_id.primary.node)
        if in_doubt:
            self._outbox.emit(JobsInDoubt(self._member_list.name_of(shard_import.shard_id.primary), len(in_doubt)))

    def finish_imports(self, now_ms: int, shard_id: ShardId | None = None) -> None:
        """Immediately merge all remaining chunks of the replicas that this node is taking over.

        If `shard_id` is given, do this only for that replica.
        """
        for source_id, shard_import in list(self._imports.items()):
            if shard_id in (None, source_id):
                while self._merge_next_chunk(shard_import, now_ms):
                    pass
                self._announce_import(shard_import)

    def has_query_result(self, shard_id: ShardId) -> bool:
        """Return whether this node is taking over the shard, and the members have already reported their jobs of it."""
        pending = self._pending.get(shard_id)
        return pending is not None and pending.query_result is not None

    def start_waiting_import(self, shard_id: ShardId, now_ms: int) -> None:
        """Start the postponed merge of the replica `shard_id` into a local shard.

        The merge was postponed because the local shard was temporarily read-only.
        """
        pending = self._pending.get(shard_id)
        if pending is not None and pending.query_result is not None:
            self._start_import(pending.query_result, now_ms)

    def awaits_takeover(self, shard_id: ShardId) -> bool:
        """Return whether this node has a replica of the shard, and the shard's primary is gone."""
        return (shard_id in self._pending or shard_id in self.expected) and shard_id.primary not in self._member_list

    def adopt_assignments(
        self,
        target: ShardLog,
        query: RecoveryQuery,
        assigned_by_worker: dict[Incarnation, list[JobId]],
        now_ms: int,
        *,
        more: bool = False,
    ) -> None:
        """Announce that a shard was merged into `target`, and record which workers have the shard's jobs.

        The members' replies in `query` list these jobs. A job that a worker has reported stays assigned to that worker.
        An assigned job that no live worker has reported is requeued or finished.

        Args:
            assigned_by_worker: The jobs that the queried shard shows as assigned to each worker.
            more: Whether unassigned jobs remain to be merged into `target`.
        """
        shard_id = query.shard_id
        moved = ShardMoved(shard_id, target.id, more)
        self.broadcast(moved)
        for source in self._assignments.moves.destinations:
            if source.primary in self._member_list and self._assignments.moves.resolve(source) == shard_id:
                # The node that first took over `source` may not have notified the primary of `source`.
                self._outbox.send_reliable(source.primary, ShardMoved(source, target.id, more))
        latest_attempts: dict[JobId, int] = {}
        for assignments in query.assignments.values():
            for assignment in assignments:
                latest_attempts[assignment.run.job] = max(
                    assignment.run.attempt, latest_attempts.get(assignment.run.job, 0)
                )
        for incarnation, assignments in query.assignments.items():
            newest = [
                assignment
                for assignment in assignments
                if assignment.run.attempt == latest_attempts[assignment.run.job]
            ]
            adopt_reported(target, incarnation, newest, assigned_by_worker.get(incarnation, []), shard_id, now_ms)
        self.requeue_orphans(target, now_ms)
        if moved.into == shard_id:
            self._assignments.resume_shard(shard_id)
        else:
            self._assignments.handle_shard_moved(moved)
        for incarnation, assignments in query.assignments.items():
            reports = [assignment.report for assignment in assignments if assignment.report is not None]
            if reports:
                self._on_reports(target, incarnation, reports, now_ms)
        if query.awaiting:
            self._assigned_at_import[shard_id] = assigned_by_worker

    def broadcast(self, moved: ShardMoved) -> None:
        """Send the new location of a shard to all other members."""
        for member in self._member_list.others:
            self._outbox.send_reliable(member.incarnation, moved)

    def requeue_orphans(self, target: ShardLog, now_ms: int, *, only_node: NodeId | None = None) -> None:
        """Requeue the jobs in `target` that are assigned to, or reserved for, members that have died or left.

        Jobs that cannot run again get a final status instead.

        Args:
            only_node: If given, handle only the jobs of earlier incarnations of the node with this id.
        """
        # First apply the results that these members sent while the shard was frozen, so that finished jobs do not run
        # again.
        buffered, target.buffered_reports = target.buffered_reports, {}
        for worker, report in buffered.values():
            if report is not None and worker not in self._member_list:  # live workers send their reports again
                self._on_reports(target, worker, [report], now_ms)
        members = pinned_members(target.shard) | target.shard.assigned_counts.keys()
        for incarnation in sorted(
            member for member in members if member not in self._member_list and only_node in (None, member.node)
        ):
            current = self._member_list.current_incarnation(incarnation)
            if current is None:
                requeue_jobs_of(
                    target,
                    incarnation,
                    now_ms,
                    final_state=self._member_list.final_state(incarnation),
                    is_progress_unknown=True,
                )
            else:
                reassign_after_rejoin(target, incarnation, current)

    def handle_late_reply(self, query: RecoveryQuery, sender: Incarnation, now_ms: int) -> None:
        """Handle a member's list of assigned jobs that arrives late, when the shard already has a new primary."""
        self.finish_imports(now_ms, query.shard_id)
        target = self._shards.get(self._assignments.moves.resolve(query.shard_id))
        if target is None or target.role is not Role.SERVING:
            return
        assignments = query.assignments.get(sender, [])
        assigned_by_worker = self._assigned_at_import.get(query.shard_id, {}).get(sender, [])
        adopt_reported(target, sender, assignments, assigned_by_worker, query.shard_id, now_ms)
        reports = [assignment.report for assignment in assignments if assignment.report is not None]
        if reports:
            self._on_reports(target, sender, reports, now_ms)
        if not query.awaiting:
            self._assigned_at_import.pop(query.shard_id, None)

    # --- queries from other nodes -------------------------------------------------------------------------------------

    def handle_recovery_query(self, sender: Incarnation, message: QueryAssignments, now_ms: int) -> None:
        """Answer a query that asks which jobs of a shard this node is working on, or postpone the answer.

        The sender either wants to take the shard over, or is checking whether it is still the shard's primary.
        """
        self.finish_imports(now_ms, message.shard_id)
        primary = self._member_list.get(message.shard_id.primary)
        if sender == message.shard_id.primary:
            self._cancel_supersession(message.shard_id)
        elif sender.node == message.shard_id.primary.node:
            longer_replica = self._find_longer_replica(sender, message)
            if longer_replica is not None:
                self._return_replica(longer_replica, sender, now_ms)
                self._assignments.answer_recovery_query(
                    sender, message.ref, message.shard_id, longer_replica, has_replica=True
                )
                return
            self.drop(message.shard_id, now_ms)
            if self.awaits_takeover(self._assignments.moves.resolve(message.shard_id)):
                self._deferred_queries.append((sender, message))  # reply when the successor shard has a new primary
                return
        elif self._majority.is_enabled and primary is not None and not primary.is_lagging:
            self._deferred_queries.append((sender, message))  # reply when the primary no longer counts as alive here
            return
        successor, has_replica = self._find_successor(
            message.shard_id, infer=sender.node != message.shard_id.primary.node
        )
        if (
            successor is not None
            and successor.primary == self._member_list.local.incarnation
            and self._shards.get(successor) is None
        ):
            # This node has returned too, and has not yet verified the successor shard.
            frozen_log = self._shards.own if successor.name == "own" else self._shards.delayed
            successor, has_replica = (successor, False) if frozen_log is None else (frozen_log.id, True)
        self._assignments.answer_recovery_query(
            sender, message.ref, message.shard_id, successor, has_replica=has_replica
        )

    def _return_replica(self, shard_id: ShardId, primary: Incarnation, now_ms: int) -> None:
        """Send the local replica of a shard back to its restarted primary, whose journal has fewer log entries.

        The replica is sent only once to each incarnation of the primary.
        """
        self.start(shard_id, now_ms)
        pending, replica = self._pending[shard_id], self._replicas.get(shard_id)
        if pending.sent_to == primary or replica is None:
            return
        if pending.query_result is not None or self._queries.is_in_progress(shard_id):
            self._queries.cancel(shard_id)
            self.broadcast(ShardMoved(shard_id, shard_id))
        pending.query_result = pending.elected = None
        pending.returned_to = pending.sent_to = primary
        pending.since_ms = now_ms
        send_shard(self._outbox, primary, shard_id, replica.shard, now_ms, replica.last_index)

    def _find_longer_replica(self, sender: Incarnation, message: QueryAssignments) -> ShardId | None:
        """Return the id of a local replica that has newer data than the journal of the restarted primary `sender`.

        Return None if there is no such replica.
        """
        # The replica can belong to a later incarnation of `sender` that is missing from the sender's journal.
        shard_id = (
            message.shard_id
            if message.shard_id in self._assignments.moves.partial
            else self._assignments.moves.resolve(message.shard_id)
        )
        replica = self._replicas.get(shard_id)
        if replica is None or not replica.last_index or not message.next_index:
            return None
        if shard_id == message.shard_id:
            is_longer = message.next_index <= replica.last_index
        else:
            is_longer = shard_id.primary.node == sender.node and shard_id.primary not in self._member_list
        if not is_longer:
            return None
        if shard_id in self.expected:
            # The backups listed in a replica from the journal may be gone, so include all members in the election.
            replica.backups = [member.incarnation for member in self._member_list.others]
        return shard_id

    def _find_successor(self, shard_id: ShardId, *, infer: bool) -> tuple[ShardId | None, bool]:
        """Find the shard that now contains the jobs of `shard_id`.

        Args:
            infer: Whether to assume that a newer shard of the same node contains the jobs, if no move was announced.
                Pass False if the query comes from the node that was the primary of `shard_id`.

        Returns:
            A pair. The first item is the id of the shard that was found, or None. The second item is True if that
            shard's primary is gone and this node has a replica of it.
        """
        into = None if shard_id in self._assignments.moves.partial else self._assignments.moves.resolve(shard_id)
        if not infer or into is None or (into != shard_id and into.primary in self._member_list):
            return (None if into == shard_id else into), False
        # A node resumes or hands off its old shard before it starts a shard under a later incarnation. So a complete
        # replica of the later shard replaces the earlier shard, unless the replica comes from a damaged journal.
        for other_id, replica in self._replicas:
            is_later = other_id == into != shard_id or _is_later(other_id, into)
            if is_later and replica.is_in_sync and replica.last_index and other_id.primary not in self._member_list:
                return other_id, True
        for other_id in self._assignments.moves.destinations:
            latest = self._assignments.moves.resolve(other_id)
            if (
                _is_later(other_id, into)
                and latest.primary == self._member_list.local.incarnation
                and other_id not in self._damaged
            ):
                return latest, False
        return (None if into == shard_id else into), False

    def drop(self, shard_id: ShardId, now_ms: int) -> None:
        """Cancel the takeover of a shard and drop its replica, because another node is now the shard's primary."""
        self.finish_imports(now_ms, shard_id)
        self._replicas.drop(shard_id)
        self._pending.pop(shard_id, None)
        self.expected.pop(shard_id, None)
        self._queries.cancel(shard_id)

    def reset_after_rejoin(self) -> None:
        """After this node has rejoined, restart all takeovers and drop the replicas whose primaries are alive."""
        # The connections to the other members were reset, so messages may have been lost.
        self._deferred_queries.clear()
        for pending in self._pending.values():
            pending.elected = pending.query_result = pending.returned_to = pending.sent_to = None
        for shard_id, _ in list(self._replicas):
            if shard_id.primary in self._member_list:
                self._replicas.drop(shard_id)

    # --- time -----------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return the next time at which a takeover has a timeout or must merge another chunk, or None."""
        earliest_ms = min(
            (shard_import.next_at_ms for shard_import in self._imports.values() if not shard_import.is_fully_merged),
            default=None,
        )
        for shard_id, pending in self._pending.items():
            if self._queries.is_in_progress(shard_id) or shard_id in self._imports or not self._majority.has_lease:
                continue
            if pending.returned_to is not None:
                earliest_ms = earliest(earliest_ms, pending.since_ms + RETURN_TIMEOUT_MS)
                continue
            if pending.query_result is not None and self._must_wait(shard_id):
                continue
            if pending.query_result is not None:
                at_ms = pending.import_at_ms
                earliest_ms = at_ms if earliest_ms is None else min(earliest_ms, at_ms)
                continue
            if self._has_elected_started(shard_id, pending):
                continue
            at_ms = pending.since_ms + (ELECTION_TIMEOUT_MS if pending.elected is None else self._reelection_ms)
            if earliest_ms is None or at_ms < earliest_ms:
                earliest_ms = at_ms
        return earliest_ms


def _is_unassigned(record: JobRecord) -> bool:
    """Return whether the job is ready or delayed, may run on any member, and is not part of a broadcast."""
    return record.state in (JobState.READY, JobState.DELAYED) and record.target is None and not record.parent


def _is_later(shard_id: ShardId, other: ShardId) -> bool:
    """Return whether `shard_id` is a more recent version of `other`.

    This is the case if both have the same name and node, and `shard_id` has a later incarnation or term.
    """
    is_same_origin = (shard_id.name, shard_id.primary.node) == (other.name, other.primary.node)
    return is_same_origin and (shard_id.primary, shard_id.term) > (other.primary, other.term)


def _position_of(message: ReplicaPosition) -> tuple[int, bool]:
    return message.next_index, message.complete
