"""The writer that sends the log entries of all local shards and replicas to the journal.

Each shard and each replica has its own *segment* of the journal (see `schema/journal.py`). After each engine step, the
writer asks the runtime to write all new log entries. Each write has a sequence number, called a *ticket*. When the
runtime confirms a ticket, the entries of that write can be committed or acknowledged.

To keep a segment small, the writer periodically replaces its entries with the current state of the changed jobs (see
`compaction.py`). After each measurement of the disk, it also compacts the segments that are mostly outdated, so that an
idle node gives space back.

If the disk is full or slow, the journal can fall behind. The node then stops waiting for the journal, and only tracks
which jobs change. When the disk recovers, the writer stores the state of these jobs. This applies only to the default
journal. If the user has configured a journal, the node always waits for it (see `Limits.journal_wait_ms`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import field, replace

from ...errors import Bug
from ..effect_buffer import EffectBuffer
from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_schedules
from ..lazy_dataclass import dataclass
from ..limits import DISK_USE_FACTOR, LARGE_BYTES, MIB, UNPACKED_BYTES
from ..membership.member_list import MemberList
from ..replication.backup import Replica, Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import BackupRole
from ..schema.effects import Persist
from ..schema.entries import Entry, Imported
from ..schema.events import DiskFailed, DiskFull, JournalLate, JournalLost
from ..schema.gossip import MemberUpdates
from ..schema.ids import NodeId
from ..schema.journal import (
    AppendToSegment,
    ClusterMetadata,
    CompactSegment,
    CreateSegment,
    DeleteSegment,
    DiskFault,
    DiskUsage,
    JournalOp,
    RenameSegment,
    StoredSegment,
)
from ..schema.members import ShardId
from ..schema.values import FinalReport
from .compaction import SLACK_BYTES, Compaction, Slack, current_bytes

# A compaction of this size takes about 20 ms. Most of the changed jobs have finished before it starts.
COMPACT_AFTER_COUNT = 20_000
"""The number of changed jobs that triggers a compaction of the journal."""
COMPACT_AFTER_RECORDS_COUNT = 4_000
"""The number of additional job records that triggers a compaction. A record takes longer to copy than a packed job."""
COMPACT_AFTER_BYTES = 8 * 1024 * 1024
"""The total size of new log entries that triggers a compaction of the journal.

If a quarter of the total size of the shard's job arguments is larger, that size is used as the threshold.
"""
FEW_JOBS_COUNT = 64
"""The number of changed jobs below which their size triggers no compaction, unless they have payload files.

A compaction writes the unfinished jobs a second time. Of a few large jobs, that would be a large share.
"""
LARGE_JOBS_FACTOR = 8
"""The factor for `COMPACT_AFTER_BYTES` if the changed jobs are large, but below `LARGE_BYTES`.

A compaction syncs a file for each such job that is unfinished. In a short log, most of them would be.
"""
NEXT_TICKET = 0
"""A placeholder that stands for the next journal write, whose sequence number (ticket) is not known yet."""
IMPORTED_MAX_COUNT = 1_000
"""For each shard, the journal lists the other shards that were merged into it. This is the list's maximum length.

The oldest shard ids are dropped first.
"""


@dataclass(slots=True)
class _Segment:
    number: int
    log: ShardLog | Replica
    name: ShardId
    compaction: Compaction = field(default_factory=Compaction)
    header_count: int = 0
    imported: dict[ShardId, None] = field(default_factory=dict[ShardId, None])
    pruned_count: int = 0  # The number of changed jobs after the last pruning.
    record_count: int = 0  # The number of job records at the last compaction.


class JournalWriter:
    """Writes the changes of shards and replicas to the journal, and tracks which writes have completed.

    Args:
        sources_of: A function that takes a shard id, and returns the ids of the shards that were merged into that
            shard.
        wait_ms: How long the node waits for a journal write before it continues anyway. 0 means no time limit.
        is_enabled: Whether the node has a journal.

    Attributes:
        jobs_max_bytes: The total size of the local shards' jobs for which the disk of a required journal has room.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        replicas: Replicas,
        effects: EffectBuffer,
        sources_of: Callable[[ShardId], Iterable[ShardId]],
        wait_ms: int = 0,
        *,
        is_enabled: bool,
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._replicas = replicas
        self._effects = effects
        self._sources_of = sources_of
        self.is_enabled = is_enabled
        self.has_failed = False  # A write has failed, and nothing is written any more.
        self.is_abandoned = False  # A best-effort journal has failed, and the node continues without it.
        # Per segment, the writer tracks `COMPACT_AFTER_BYTES` of entries and at most twice `COMPACT_AFTER_COUNT` jobs
        # (or the jobs of one message or call). While the journal is late, the bound is twice the number of live jobs
        # and results.
        self._segments: dict[int, _Segment] = {}  # Keyed by the `id()` of the shard log or replica.
        self._next_segment = 1
        self._ticket = self._rewrite_ticket = self._measured_ticket = 0
        # Unconfirmed writes: the ticket, the start time, and the last index written of each log.
        self._in_flight: deque[tuple[int, int, list[tuple[ShardLog | Replica, int]]]] = deque()
        self._compactions: deque[tuple[int, int]] = deque()  # The ticket and the size of each unconfirmed compaction.
        self._new_ids: dict[ShardLog, tuple[int, ShardId]] = {}  # The unconfirmed ids, each with its write's ticket.
        self._wait_ms = wait_ms
        self._check_at_ms: int | None = None  # When to check for an overdue write.
        self._is_late = self._is_disk_full = self._is_finishing = self._is_rewrite_due = False
        self._free_bytes = self.jobs_max_bytes = DiskUsage().free_bytes
        self._slack: Slack | None = None  # If set, the next flush compacts the segments with more outdated data.
        self._deferred_ops: list[JournalOp] = []  # Segment operations deferred while the journal is late.
        self._catch_up_ticket: int | None = None  # The ticket of the write that brings a late journal up to date.
        self._written_metadata: tuple[object, ...] | None = None
        # The metadata from before the restart. It is kept until this process knows which members still exist.
        self.previous_metadata: ClusterMetadata | None = None
        self._is_final = False
        self._awaited_peers: dict[NodeId, int] = {}  # The members at the time when this node left an outdated shard.
        self.final_reports: list[FinalReport] = []
        if is_enabled:
            shards.enable_journal()
            replicas.has_journal = True

    @property
    def is_current(self) -> bool:
        """Whether the node has a working journal that receives every entry."""
        return self.is_enabled and not self.has_failed and (self._can_finish or not self._is_late)

    @property
    def _can_finish(self) -> bool:
        return self._is_finishing and not self._is_disk_full

    @property
    def _skips_writes(self) -> bool:
        return self._is_late and self._catch_up_ticket is None and not self._is_finishing

    @property
    def is_disk_full(self) -> bool:
        """Whether the journal, required or not, stores no new jobs for lack of space."""
        cannot_catch_up = self._is_late and (self._is_disk_full or not self._has_room_for(self._segments.values()))
        return cannot_catch_up or self._replicas.disk_is_full

    @property
    def can_keep_ready_jobs(self) -> bool:
        """Whether this node can leave its ready jobs in the journal at shutdown, instead of running them first.

        This is true if the user has configured the journal explicitly and the journal is up to date.
        """
        return self.is_current and not self._wait_ms

    def attach(self, log: ShardLog | Replica, stored: StoredSegment) -> None:
        """Continue journaling a shard or replica that was restored from the journal.

        New entries are appended to `stored`, the part of the journal that the shard was read from.
        """
        imported = dict.fromkeys(stored.imported)
        compaction = Compaction(stored.next_chunk, stored.chunks_bytes)
        compaction.track_results(stored.contents, 0)
        segment = _Segment(stored.segment, log, stored.shard_id, compaction, len(stored.contents.headers), imported)
        self._segments[id(log)] = segment
        self._next_segment = max(self._next_segment, stored.segment + 1)
        for entry in stored.entries:
            _track_entry(segment, entry, log.shard)

    # --- writing --------------------------------------------------------------------------------------------------

    def flush(self, delayed: ShardId | None, now_ms: int) -> None:
        """Write all changes since the last flush to the journal.

        `delayed` is the id of the delayed shard, or None if that id is unknown.
        """
        self._effects.pending_work.journal = False
        if not self.is_enabled or self.has_failed:
            return
        shards_may_differ = self._effects.pending_work.cluster or self._is_late
        skips_writes = self._skips_writes
        ops: list[JournalOp] = []
        written: list[tuple[ShardLog | Replica, int]] = []
        logs = self._all_logs() if shards_may_differ else self._logs_with_entries()
        for log, name in logs:
            segment = self._segments.get(id(log))
            if segment is None or segment.name != name:
                segment = self._record_new_id(log, name, ops)
            last_index: int | None = None
            needs_state = self._catch_up_ticket == NEXT_TICKET or (type(log) is Replica and log.unjournaled_chunks)
            if skips_writes or (needs_state and _is_drained(log)):
                self._track_only(segment, log)
            elif needs_state or (self._slack and self._can_free_space(segment, now_ms)):
                # A replica's entries that arrived with its chunks are already applied, so the state includes them.
                last_index = self._write_state(segment, log, ops, now_ms)
            elif log.unjournaled_entries:
                last_index = self._write_entries(segment, log, ops, now_ms)
            if last_index is not None:
                written.append((log, last_index))
        self._slack = None
        if shards_may_differ:
            if len(logs) < len(self._segments):
                self._delete_segments(ops)
            self._write_metadata(delayed, ops)
        if (shards_may_differ or self._is_rewrite_due) and not skips_writes:
            overrides = self._member_list.overrides.take_unwritten(is_rewrite=self._is_rewrite_due)
            ops += [] if overrides is None else [overrides]
        if skips_writes:
            self._deferred_ops += ops
        elif ops:
            self._persist(ops, written, now_ms)

    def _record_new_id(self, log: ShardLog | Replica, name: ShardId, ops: list[JournalOp]) -> _Segment:
        """Create the segment of a new shard or replica, or rename the segment of one whose id has changed."""
        if type(log) is ShardLog:
            self._new_ids[log] = self._ticket + 1, name
        segment = self._segments.get(id(log))
        if segment is None:
            return self._create_segment(log, name, ops)
        # Another node may have taken over the shard under its former id. After a restart, this node can detect that
        # duplicate only if the journal still has the former id.
        segment.imported[segment.name] = None
        segment.name = name
        ops.append(RenameSegment(segment.number, name, list(segment.imported)[-IMPORTED_MAX_COUNT:]))
        return segment

    def _persist(self, ops: list[JournalOp], written: list[tuple[ShardLog | Replica, int]], now_ms: int) -> None:
        """Start one write with the next ticket. `written` has the last index that it stores of each log."""
        self._ticket += 1
        if self._catch_up_ticket == NEXT_TICKET:
            ops, self._deferred_ops = self._deferred_ops + ops, []
            self._catch_up_ticket = self._ticket
        self._in_flight.append((self._ticket, now_ms, written))
        self._effects.add_effect(Persist(self._ticket, ops, self._is_rewrite_due))
        if self._is_rewrite_due:
            self._is_rewrite_due = False
            self._rewrite_ticket = self._ticket
        if self._wait_ms and self._check_at_ms is None:
            self._check_at_ms = now_ms + self._wait_ms

    def rewrite(self) -> None:
        """Write the whole state to a new journal, as if the journal had fallen behind when the node started."""
        self._deferred_ops, self._written_metadata, self._is_rewrite_due = [], None, True
        for segment in self._segments.values():
            shard, segment.compaction, segment.header_count = segment.log.shard, Compaction(), 0
            for chunk in export_all(shard):
                segment.compaction.track_entry(Imported(segment.name, chunk), shard)
            self._deferred_ops.append(_creation_of(segment))
        if not self._skips_writes:  # Otherwise `_catch_up` will schedule the write.
            self._catch_up_ticket = NEXT_TICKET

    def _all_logs(self) -> list[tuple[ShardLog | Replica, ShardId]]:
        return [*[(log, log.id) for log in self._shards], *[(replica, name) for name, replica in self._replicas]]

    def _logs_with_entries(self) -> list[tuple[ShardLog | Replica, ShardId]]:
        """Return the shards and replicas that have log entries which are not in the journal yet.

        A new shard that has never been written to the journal is not included.
        """
        # New shards appear only when the cluster changes, and `flush` then uses `_all_logs` instead.
        return [(segment.log, segment.name) for segment in self._segments.values() if segment.log.unjournaled_entries]

    def _delete_segments(self, ops: list[JournalOp]) -> None:
        """Delete from the journal the shards and replicas that this node no longer has."""
        # Comparing by `id()` is safe: each segment holds a reference to its log, so Python cannot reuse the id.
        logs = {id(log) for log, _ in self._all_logs()}
        for key in [key for key in self._segments if key not in logs]:
            ops.append(DeleteSegment(self._segments.pop(key).number))
        self._new_ids = {log: item for log, item in self._new_ids.items() if id(log) in logs}

    def _create_segment(self, log: ShardLog | Replica, name: ShardId, ops: list[JournalOp]) -> _Segment:
        segment = self._segments[id(log)] = _Segment(self._next_segment, log, name)
        self._next_segment += 1
        ops.append(_creation_of(segment))
        return segment

    def _peer_boots(self) -> dict[NodeId, int]:
        return {peer.incarnation.node: peer.incarnation.boot for peer in self._member_list.others if peer.join_number}

    def _write_metadata(self, delayed: ShardId | None, ops: list[JournalOp]) -> None:
        """Write the cluster metadata if it has changed."""
        pauses, handed_off, is_final = self._member_list.pauses.known, self._shards.handed_off.pairs, self._is_final
        outdated = [name for log, name in self._all_logs() if log.is_outdated]
        incomplete = [name for log, name in self._all_logs() if log.is_incomplete]
        losses, forgotten = self._member_list.losses.known, self._shards.handed_off.forgotten
        of_shards, is_recovered = (handed_off, incomplete, losses, forgotten), self.previous_metadata is None
        known = (self._member_list.view_hash, delayed, is_recovered, pauses, outdated, is_final, of_shards)
        if not self._member_list.local.join_number or self._written_metadata == known:
            return
        self._written_metadata = known
        peers = self._awaited_peers | self._peer_boots()
        recovery_nodes = [peer.incarnation.node for peer in self._member_list.others if peer.info.is_recovery_node]
        if (previous := self.previous_metadata) is not None:
            recovery_nodes += [node for node in previous.recovery_nodes if node not in peers]
            peers, delayed = previous.peers | peers, delayed or previous.delayed
        metadata = ClusterMetadata([*peers], delayed, pauses, outdated, is_final, self.final_reports, *of_shards)
        metadata.boots, metadata.recovery_nodes = [*peers.values()], recovery_nodes
        ops.append(metadata)

    def _write_entries(self, segment: _Segment, log: ShardLog | Replica, ops: list[JournalOp], now_ms: int) -> int:
        """Write the new log entries of one shard, and return the index of the last one."""
        entries, log.unjournaled_entries = log.unjournaled_entries, []
        ops.append(AppendToSegment(segment.number, entries))
        for entry in entries:
            _track_entry(segment, entry, log.shard)
        if self._needs_compaction(segment, log.shard) and not _is_drained(log):
            ops.append(self._compact(segment, log, now_ms))
        return log.shard.last_index

    def _write_state(self, segment: _Segment, log: ShardLog | Replica, ops: list[JournalOp], now_ms: int) -> int | None:
        """Write the current state of a shard's changed jobs to the journal, instead of the shard's log entries.

        Returns:
            The index of the last log entry that the written state includes. None if `log` is a replica that has not
            received its whole snapshot yet.
        """
        _track_unwritten(segment, log)
        ops.append(self._compact(segment, log, now_ms))
        batch = list(log.shard.open_batch)
        if batch:
            ops.append(AppendToSegment(segment.number, [*batch]))
            for entry in batch:
                _track_entry(segment, entry, log.shard)
        if isinstance(log, Replica):
            return log.last_index if log.is_in_sync else None
        return log.shard.last_index

    def _track_only(self, segment: _Segment, log: ShardLog | Replica) -> None:
        """Record which jobs have changed, but write nothing to the journal.

        This is used while the journal has fallen behind. A later compaction writes these jobs.
        """
        _track_unwritten(segment, log)
        if segment.compaction.count > 2 * max(COMPACT_AFTER_COUNT, segment.pruned_count) and not log.shard.open_batch:
            segment.compaction.prune(log.shard)
            segment.pruned_count = segment.compaction.count

    def _needs_compaction(self, segment: _Segment, shard: Shard) -> bool:
        compaction = segment.compaction
        has_large_jobs = compaction.count * UNPACKED_BYTES < compaction.bytes <= compaction.count * LARGE_BYTES
        min_bytes = COMPACT_AFTER_BYTES * (LARGE_JOBS_FACTOR if has_large_jobs else 1)
        is_large = compaction.bytes >= max(min_bytes, shard.jobs.bytes // 4) and (
            compaction.count >= FEW_JOBS_COUNT or compaction.bytes > compaction.count * LARGE_BYTES
        )
        new_records = min(compaction.count, len(shard.jobs.stored_records) - segment.record_count)
        is_over_threshold = (
            is_large or compaction.count >= COMPACT_AFTER_COUNT or new_records >= COMPACT_AFTER_RECORDS_COUNT
        )
        # A write that does not fit would block the later writes, which finish the jobs and so free the space.
        may_not_fit = self._wait_ms or self._replicas.disk_is_full
        return is_over_threshold and not shard.open_batch and (not may_not_fit or self._has_room_to_compact(segment))

    def _can_free_space(self, segment: _Segment, now_ms: int) -> bool:
        slack = self._slack
        is_outdated = slack is not None and segment.compaction.exceeds_slack(segment.log.shard, slack, now_ms)
        return is_outdated and not _is_drained(segment.log) and self._has_room_to_compact(segment)

    def _has_room_to_compact(self, segment: _Segment) -> bool:
        # The measurement does not include the compactions that wait for the disk. They may become one transaction.
        return self._has_room_for([segment], sum(size_bytes for _, size_bytes in self._compactions))

    def _has_room_for(self, segments: Iterable[_Segment], queued_bytes: int = 0) -> bool:
        """Return whether the segments can be written again, to the write-ahead log and then to the database."""
        size_bytes = sum(segment.compaction.max_write_bytes(segment.log.shard) for segment in segments)
        # A small write is tried in any case, because nothing else can free the space of the journal.
        return 2 * size_bytes <= max(self._free_bytes - 2 * queued_bytes, MIB)

    def _compact(self, segment: _Segment, log: ShardLog | Replica, now_ms: int) -> CompactSegment:
        shard = log.shard
        first_chunk = segment.compaction.next_chunk
        chunks, results = segment.compaction.compact(shard, self._slack)
        self._compactions.append((self._ticket + 1, segment.compaction.chunks_bytes))
        first, headers = segment.header_count, shard.jobs.headers.from_number(segment.header_count)
        segment.header_count += len(headers)
        segment.record_count = len(shard.jobs.stored_records)
        # A snapshot does not list the shards that were merged into it.
        segment.imported.update(dict.fromkeys(self._sources_of(segment.name)))
        is_in_sync = not isinstance(log, Replica) or log.is_in_sync
        forget_at_ms = segment.compaction.track_results(results, now_ms)
        return CompactSegment(
            segment.number,
            shard.primary,
            shard.epoch,
            shard.last_index - len(shard.open_batch) if is_in_sync else -1,
            sorted(shard.queue.requested_replica_counts),
            list(segment.imported)[-IMPORTED_MAX_COUNT:],
            first,
            headers,
            first_chunk,
            chunks,
            segment.compaction.first_needed_chunk,
            export_schedules(shard),
            list(shard.dead),
            results if forget_at_ms else None,
            forget_at_ms,
            now_ms,
        )

    # --- completed writes ---------------------------------------------------------------------------------------------

    def handle_persisted(self, ticket: int) -> None:
        """Record that all journal writes up to the sequence number `ticket` have completed."""
        while self._in_flight and self._in_flight[0][0] <= ticket:
            for log, last_index in self._in_flight.popleft()[2]:
                if isinstance(log, Replica):
                    self._replicas.handle_journaled(log, last_index)
                else:
                    log.journaled_index = last_index
        while self._compactions and self._compactions[0][0] <= ticket:
            self._compactions.popleft()
        for log in [log for log, (needed, _) in self._new_ids.items() if needed <= ticket] if self._new_ids else ():
            log.journaled_id = self._new_ids.pop(log)[1]
        if self._catch_up_ticket is not None and ticket >= self._catch_up_ticket > NEXT_TICKET:
            self._catch_up_ticket = None
            self._set_late(is_late=self._is_disk_full)
        if self._is_late and not self._is_disk_full:
            self._catch_up()

    def handle_fault(self, fault: DiskFault, reason: str) -> None:
        """Handle a failed journal write. Either the disk is full, or the journal is permanently broken."""
        if fault is DiskFault.FAILED:
            if self._wait_ms:
                self._disable(reason)
            else:
                self.has_failed = True
                self._effects.emit(DiskFailed(reason))
        elif self._wait_ms:
            self._is_disk_full = True
            self._set_late(is_late=True)
        elif not self._replicas.disk_is_full:
            self._replicas.disk_is_full = True
            self._effects.emit(DiskFull(is_over=False))

    def handle_disk_space(self) -> None:
        """Resume writing, because the disk has space again."""
        self._is_disk_full = False
        self._catch_up()
        if self._replicas.disk_is_full:
            self._replicas.disk_is_full = False
            self._effects.emit(DiskFull(is_over=True))

    def handle_disk_usage(self, usage: DiskUsage) -> None:
        """Record a measurement of the disk, and make the next flush free the space of outdated data."""
        self._free_bytes = usage.free_bytes
        # Outdated data counts towards a full disk. If jobs are finishing, the usual rewrite will soon remove it.
        is_tight = self._replicas.disk_is_full and self._ticket == self._measured_ticket
        self._measured_ticket = self._ticket
        # On a small disk, the usual amount of outdated data would keep the disk full.
        self._slack = Slack(min(SLACK_BYTES, max(usage.free_bytes // 32, MIB // 16)), is_tight)
        if not self._wait_ms:
            self.jobs_max_bytes = (usage.free_bytes + usage.used_bytes) // DISK_USE_FACTOR
        if self._is_disk_full and self._is_beyond_repair(usage):
            self.rewrite()
            self._catch_up_ticket = NEXT_TICKET  # Earlier writes may wait for space forever.
        self._catch_up()  # Even on a full disk, because this write also deletes the jobs that have finished.

    def _is_beyond_repair(self, usage: DiskUsage) -> bool:
        """Return whether a best-effort journal is mostly outdated, and lacks room for the write that shrinks it."""
        if not self.is_enabled or any(ticket == self._rewrite_ticket for ticket, _, _ in self._in_flight):
            return False
        state_bytes = sum(current_bytes(log.shard) + log.shard.results.bytes for log, _ in self._all_logs())
        # The node has no journal until the rewrite is complete, so it must be certain to fit in the old one's space.
        is_outdated = usage.files_bytes > DISK_USE_FACTOR * state_bytes + SLACK_BYTES
        return is_outdated and (bool(self._in_flight) or not self._has_room_for(self._segments.values()))

    # --- late journal -------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return the time at which to check whether a journal write is taking too long, or None."""
        return self._check_at_ms

    def tick(self, now_ms: int) -> None:
        """Stop waiting for the journal if a write has been in progress for too long."""
        if self._check_at_ms is None or now_ms < self._check_at_ms:
            return
        self._check_at_ms = None
        if self._in_flight and not self._is_finishing:
            _, since_ms, _ = self._in_flight[0]
            if now_ms - since_ms >= self._wait_ms:
                self._set_late(is_late=True)
            else:
                self._check_at_ms = since_ms + self._wait_ms

    def _set_late(self, *, is_late: bool) -> None:
        self._catch_up_ticket = None
        if self._is_late is not is_late:
            self._is_late = self._replicas.journal_is_late = is_late
            self._shards.wait_for_journal(enabled=not is_late)
            self._effects.pending_work.cluster = True
            self._effects.emit(JournalLate(is_over=not is_late))

    def _catch_up(self) -> None:
        """Schedule one write that brings the journal up to date after it has fallen behind.

        Nothing is scheduled while earlier writes are still in progress, or if the write would not fit on the disk.
        """
        is_due = self._is_late and self._catch_up_ticket is None and not self._in_flight
        if is_due and self._has_room_for(self._segments.values()):
            self._catch_up_ticket = NEXT_TICKET
            self._effects.pending_work.journal = True

    def set_final_reports(self, final_reports: list[FinalReport]) -> None:
        if final_reports != self.final_reports:
            self.final_reports, self._written_metadata = final_reports, None
            self._effects.pending_work.journal = True

    def finish(self, final_reports: list[FinalReport], *, is_final: bool) -> None:
        """Record how the node is leaving (see `ClusterMetadata`), and bring a late journal up to date.

        The runtime completes all writes before it exits. Without this one, the next node would run finished jobs again.
        If it finds no space, the runtime marks the journal as incomplete, and the next node holds the jobs.
        """
        self._is_final = is_final
        if any(log.is_outdated for log in self._shards):  # A peer that leaves after this node may have newer state.
            self._awaited_peers = self._peer_boots()
        self.set_final_reports(final_reports)
        if self._skips_writes:
            self._catch_up_ticket = NEXT_TICKET
        self._is_finishing = self._effects.pending_work.journal = True

    def _disable(self, reason: str) -> None:
        self.is_enabled = self._is_late = False
        self.is_abandoned = True
        self._check_at_ms = None
        self._in_flight.clear()
        self._new_ids.clear()
        self._shards.disable_journal()
        self._replicas.disable_journal()
        self._effects.emit(JournalLost(reason))
        local = self._member_list.local
        if local.info.durable_disk:  # Otherwise the members would keep leaving their last copies with this node.
            local.info = replace(local.info, durable_disk=False)
            for member in self._member_list.others:
                self._effects.send_reliable(member.incarnation, MemberUpdates([local.as_update]))

    def check(self) -> None:
        """Check that no change is left unwritten.

        Raises:
            Bug: Entries or shard changes were not flushed.
        """
        if not self.is_current or not self._segments:
            return
        may_wait = self._effects.pacing.has_postponed
        if any(log.unjournaled_entries and not (may_wait and type(log) is ShardLog) for log, _ in self._all_logs()):
            raise Bug("some log entries were not passed to the journal")
        if {id(log): name for log, name in self._all_logs()} != {
            key: item.name for key, item in self._segments.items()
        }:
            raise Bug("the shards in the journal differ from this node's shards and replicas")


def _is_drained(log: ShardLog | Replica) -> bool:
    """Return whether a merge takes the jobs out of a replica, so that the journal must keep its earlier state.

    The replica still includes the origins of the missing jobs. After a restart, they would count as finished.
    """
    return type(log) is Replica and log.role is BackupRole.IMPORTING


def _creation_of(segment: _Segment) -> CreateSegment:
    behind_ms = segment.log.clock_offset_ms if isinstance(segment.log, Replica) else 0
    return CreateSegment(segment.number, segment.name, isinstance(segment.log, Replica), behind_ms)


def _track_unwritten(segment: _Segment, log: ShardLog | Replica) -> None:
    """Mark jobs as changed if they appear in log entries or snapshot chunks that are not in the journal yet.

    The next compaction then writes the state of these jobs.
    """
    if isinstance(log, Replica):
        chunks, log.unjournaled_chunks = log.unjournaled_chunks, []
        for chunk in chunks:
            segment.compaction.track_chunk(chunk)
    entries, log.unjournaled_entries = log.unjournaled_entries, []
    for entry in entries:
        _track_entry(segment, entry, log.shard)


def _track_entry(segment: _Segment, entry: Entry, shard: Shard) -> None:
    segment.compaction.track_entry(entry, shard)
    if isinstance(entry, Imported):
        segment.imported[entry.source] = None
