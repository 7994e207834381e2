"""The writer that sends the log entries of all local shards and replicas to the journal.

Each shard and each replica has its own *segment* of the journal (see `_model/schema/journal.py`). After each engine
step, the writer asks the runtime to write all new log entries. Each write has a sequence number, called a *ticket*.
When the runtime confirms a ticket, the entries of that write can be committed or acknowledged. The writer requests a
sync only when something waits for one, and all writes so far then share it.

To keep a segment small, the writer periodically replaces its entries with the current state of the changed jobs (see
`compaction.py`). After each measurement of the disk, it also compacts the segments that are mostly outdated, so that an
idle node gives space back.

The node always waits for its journal, and refuses new jobs while the disk is full or has failed. After a failure, the
contents of the journal are unknown. The writer then writes nothing until the runtime requests the whole state again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import field, replace
from functools import partial

from zhero._model.rules.erasures import Erasures
from zhero._model.schema.effects import Persist, Scrub, Sync
from zhero._model.schema.entries import Entry, Imported
from zhero._model.schema.events import DiskFailed, DiskFull
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import (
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
from zhero._model.schema.limits import DISK_USE_FACTOR, LARGE_BYTES, MIB, UNPACKED_BYTES
from zhero._model.schema.members import ShardId
from zhero._model.schema.values import FinalReport
from zhero._system.errors import Bug
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from ..membership.member_list import MemberList
from ..replication.backup import Replica, Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import BackupRole
from ..shard.shard import Shard
from ..shard.snapshot import export_all, export_schedules
from .compaction import SLACK_BYTES, Compaction, Slack
from .scrub import Scrubs, ScrubStage, SegmentScrub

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
    record_count: int = 0  # The number of job records at the last compaction.
    scrub: SegmentScrub | None = None


class JournalWriter:
    """Writes the changes of shards and replicas to the journal, and tracks which writes have completed.

    Args:
        sources_of: A function that takes a shard id, and returns the ids of the shards that were merged into that
            shard.
        is_merging: Returns whether a replica is partly merged into a local shard.
        is_enabled: Whether the node has a journal.
        requests_syncs: See `Limits`. A write then counts as *stored* only when it is synced.

    Attributes:
        jobs_max_bytes: The total size of the local shards' jobs for which the disk has room.
        is_disk_full: Whether the disk has no room for new jobs.
        failure: The error of the disk, from a failed write until the whole state is written again. Otherwise empty.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        replicas: Replicas,
        effects: EffectBuffer,
        sources_of: Callable[[ShardId], Iterable[ShardId]],
        is_merging: Callable[[], bool],
        *,
        is_enabled: bool,
        requests_syncs: bool = False,
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._replicas = replicas
        self._effects = effects
        self._sources_of = sources_of
        self._is_merging = is_merging
        self.is_enabled = is_enabled
        self.is_disk_full = self._is_exhausted = False
        self.failure = ""
        self.scrubs = Scrubs()
        # Per segment, the writer tracks `COMPACT_AFTER_BYTES` of entries and at most twice `COMPACT_AFTER_COUNT` jobs
        # (or the jobs of one message or call).
        self._segments: dict[int, _Segment] = {}  # Keyed by the `id()` of the shard log or replica.
        self._next_segment = 1
        self._requests_syncs = requests_syncs
        self._ticket = self._measured_ticket = self._stored_ticket = self._syncing_ticket = 0
        self._repair_ticket = 0  # The ticket of the write that ends a failure, or 0 if none has started.
        # Unconfirmed writes: the ticket, and the last index written of each log.
        self._in_flight: deque[tuple[int, list[tuple[ShardLog | Replica, int]]]] = deque()
        self._unsynced: deque[tuple[int, list[tuple[ShardLog | Replica, int]]]] = deque()  # likewise
        self._compactions: deque[tuple[int, int]] = deque()  # The ticket and the size of each unconfirmed compaction.
        self._new_ids: dict[ShardLog, tuple[int, ShardId]] = {}  # The unconfirmed ids, each with its write's ticket.
        self._is_rewrite_due = False
        self._free_bytes = self.jobs_max_bytes = DiskUsage().free_bytes
        self._waiters: list[tuple[int, Callable[[], None]]] = []  # with the ticket for which each one waits
        self._slack: Slack | None = None  # If set, the next flush compacts the segments with more outdated data.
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
    def is_stalled(self) -> bool:
        """Whether the journal stores nothing at all, not even the ends of jobs."""
        return bool(self.failure) or self._is_exhausted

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
        scrubbed = self._continue_scrub(now_ms) if self.scrubs.is_due else None
        if not self.is_enabled:
            return
        if self.failure and not self._repair_ticket and not self._can_repair():
            self._discard_changes()
            return
        is_rewrite, self._is_rewrite_due = self._is_rewrite_due, False
        shards_may_differ = self._effects.pending_work.cluster or is_rewrite or self.scrubs.stage is not ScrubStage.IDLE
        ops = self._create_all_segments() if is_rewrite else []
        written: list[tuple[ShardLog | Replica, int]] = []
        logs = self._all_logs() if shards_may_differ else self._logs_with_entries()
        for log, name in logs:
            segment = self._segments.get(id(log))
            if segment is None or segment.name != name:
                segment = self._record_new_id(log, name, ops)
            last_index: int | None = None
            needs_state = is_rewrite or (type(log) is Replica and log.unjournaled_chunks)
            if needs_state and _is_drained(log):
                _track_unwritten(segment, log)
            elif segment is scrubbed and not is_rewrite:
                last_index = self._write_scrub_part(segment, ops, now_ms)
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
            overrides = self._member_list.overrides.take_unwritten(is_rewrite=is_rewrite)
            ops += [] if overrides is None else [overrides]
        if ops:
            self._ticket += 1
            self._in_flight.append((self._ticket, written))
            if self._requests_syncs:
                self._unsynced.append((self._ticket, written))
            self._effects.add_effect(Persist(self._ticket, ops, is_rewrite))
            if is_rewrite and self.failure:
                self._repair_ticket = self._ticket
        if self._waiters:
            self._waiters = [(min(ticket, self._ticket), callback) for ticket, callback in self._waiters]
            self._notify_waiters()
        if self._requests_syncs and (self._waiters or self._new_ids or is_rewrite or self._shards.needs_sync):
            self._request_sync()

    def _request_sync(self) -> None:
        for log in self._shards.logs:
            log.syncing_index = log.last_index
        if self._syncing_ticket < self._ticket > self._stored_ticket:
            self._syncing_ticket = self._ticket
            self._effects.add_effect(Sync(self._ticket))

    @property
    def tickets(self) -> tuple[int, int]:
        """The ticket of the last write that was requested, and that of the last write that is stored."""
        return self._ticket, self._stored_ticket

    def when_stored(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the journal has stored all changes so far, or at once if it cannot store them."""
        self._waiters.append((self._ticket + 1, callback))  # `flush` lowers the ticket if it has nothing to write.
        self._effects.pending_work.journal = True
        if not self.is_enabled or self.is_stalled:
            self._notify_waiters()

    def _notify_waiters(self) -> None:
        while self._waiters and (self._waiters[0][0] <= self._stored_ticket or not self.is_enabled or self.is_stalled):
            self._waiters.pop(0)[1]()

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

    def rewrite(self) -> None:
        """Make the next flush write the whole state, which replaces the contents of the journal."""
        self._is_rewrite_due = True

    def _can_repair(self) -> bool:
        # Until a merge has ended, only the old contents have the jobs that it has not reached.
        return self._is_rewrite_due and not self._is_merging()

    def _discard_changes(self) -> None:
        """Bring the segments up to date with the shards and replicas, but write nothing. A rewrite must follow."""
        for log, name in self._all_logs():
            segment = self._segments.get(id(log))
            if segment is None or segment.name != name:
                segment = self._record_new_id(log, name, [])
            _track_unwritten(segment, log)
            segment.compaction, segment.scrub = Compaction(), None
        self._delete_segments([])

    def _create_all_segments(self) -> list[JournalOp]:
        """Return the operations that create every segment in an empty journal, and mark all jobs as changed."""
        self._discard_changes()
        self._written_metadata = None
        for segment in self._segments.values():
            shard, segment.header_count = segment.log.shard, 0
            for chunk in export_all(shard):
                segment.compaction.track_entry(Imported(segment.name, chunk), shard)
        return [*map(_creation_of, self._segments.values())]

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
        losses, forgotten = self._member_list.losses.known, self._shards.handed_off.forgotten
        of_shards, is_recovered = (handed_off, list[ShardId](), losses, forgotten), self.previous_metadata is None
        known: tuple[object, ...]
        known = (self._member_list.view_hash, delayed, is_recovered, pauses, outdated, is_final, of_shards)
        known += (self.is_scrub_due, self._member_list.missing.known)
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
        metadata.is_scrub_due, metadata.missing = self.is_scrub_due, self._member_list.missing.known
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
        may_not_fit = self.is_disk_full
        return is_over_threshold and not shard.open_batch and (not may_not_fit or self._has_room_to_compact(segment))

    def _can_free_space(self, segment: _Segment, now_ms: int) -> bool:
        slack = self._slack
        is_outdated = slack is not None and segment.compaction.exceeds_slack(segment.log.shard, slack, now_ms)
        return is_outdated and not _is_drained(segment.log) and self._has_room_to_compact(segment)

    def _has_room_to_compact(self, segment: _Segment) -> bool:
        """Return whether a segment can be written again, to the write-ahead log and then to the database."""
        # The measurement does not include the compactions that wait for the disk. They may become one transaction.
        free_bytes = self._free_bytes - 2 * sum(size_bytes for _, size_bytes in self._compactions)
        # A small write is tried in any case, because nothing else can free the space of the journal.
        return 2 * segment.compaction.max_write_bytes(segment.log.shard) <= max(free_bytes, MIB)

    def _compact(self, segment: _Segment, log: ShardLog | Replica, now_ms: int) -> CompactSegment:
        shard = log.shard
        first_chunk = segment.compaction.next_chunk
        chunks, results = segment.compaction.compact(
            shard, self._slack, segment.scrub.part_bytes if segment.scrub else 0
        )
        if segment.scrub is not None:
            segment.scrub.add_results(results)
        self._compactions.append((self._ticket + 1, segment.compaction.chunks_bytes))
        first, headers = segment.header_count, shard.jobs.headers.from_number(segment.header_count)
        segment.header_count += len(headers)
        segment.record_count = len(shard.jobs.stored_records)
        # A snapshot does not list the shards that were merged into it.
        segment.imported.update(dict.fromkeys(self._sources_of(segment.name)))
        is_in_sync = not isinstance(log, Replica) or log.is_in_sync
        forget_at_ms = segment.compaction.track_results(results, now_ms)
        step = CompactSegment(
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
        if segment.scrub is not None:
            segment.scrub.mark(step)
            if step.ends_scrub:
                segment.scrub, self.scrubs.logs = None, [item for item in self.scrubs.logs if item is not log]
        return step

    # --- scrubs -------------------------------------------------------------------------------------------------------

    def scrub(self, erasures: Erasures, on_done: Callable[[bool], None]) -> None:
        """Remove from this node's files the jobs and results that its shards and replicas no longer have.

        Args:
            erasures: Selects what to remove from the inbox and the history.
            on_done: Called later, with True once the removal is synced. After False, the scrub stays due and is
                repeated.
        """
        self.scrubs.request(erasures, on_done)
        self._effects.pending_work.journal = self._effects.pending_work.cluster = True

    @property
    def is_scrub_due(self) -> bool:
        """Whether a requested or expected scrub has not completed. After a restart, only a new request starts it."""
        return self.scrubs.is_due or self.scrubs.is_expected

    def expect_scrub(self) -> None:
        """Record in the journal that a scrub will be requested."""
        self.scrubs.is_expected = self._effects.pending_work.journal = self._effects.pending_work.cluster = True

    def _continue_scrub(self, now_ms: int) -> _Segment | None:
        """Advance the scrub, and return the segment of which this flush must rewrite a part."""
        scrubs = self.scrubs
        if (start_at_ms := scrubs.deadline_ms()) is not None and start_at_ms <= now_ms:
            scrubs.start([log for log, _ in self._all_logs()] if self.is_enabled else [])
            for segment in self._segments.values():
                segment.scrub = None  # An unfinished rewrite may have copied a job that has been erased since.
            self._drop_final_results()
        if scrubs.stage is not ScrubStage.REWRITING:
            return None
        existing = {id(log) for log, _ in self._all_logs()}
        scrubs.logs = [log for log in scrubs.logs if id(log) in existing]
        if self.is_stalled or not scrubs.logs:
            scrubs.stage = ScrubStage.CLEANING
            self.when_stored(partial(self._clean_files, now_ms))
        elif not (self._in_flight and self._in_flight[0][0] <= scrubs.ticket):
            # A new shard gets its segment in this flush, and that of a drained replica is deleted after the merge.
            for log in scrubs.logs:
                if (found := self._segments.get(id(log))) is not None and not _is_drained(log):
                    if found.scrub is not None or self._has_room_to_compact(found):
                        return found
                    scrubs.finish(False, now_ms)
                    break
        return None

    def _drop_final_results(self) -> None:
        """Keep only the final reports of the jobs that this node has, because any other job may be erased."""
        # A graceful stop writes the reports again. After a kill, such a job runs once more if its primary lacks them.
        shards = [log.shard for log, _ in self._all_logs()]
        self.set_final_reports(
            [
                replace(final, reports=[it for it in final.reports if any(it.job in shard for shard in shards)])
                for final in self.final_reports
            ]
        )

    def _write_scrub_part(self, segment: _Segment, ops: list[JournalOp], now_ms: int) -> int | None:
        is_first, self.scrubs.ticket = segment.scrub is None, self._ticket + 1
        last_index = self._write_state(segment, segment.log, ops, now_ms)
        if is_first:  # Only now, because the garbage collector would scan the list of all jobs during a large write.
            segment.scrub, segment.header_count = SegmentScrub(segment.log.shard, segment.compaction), 0
        return last_index

    def _clean_files(self, now_ms: int) -> None:
        if self.is_stalled:
            self.scrubs.finish(False, now_ms)
        else:
            self._effects.add_effect(Scrub())

    # --- completed writes ---------------------------------------------------------------------------------------------

    def handle_persisted(self, ticket: int) -> None:
        """Record that all journal writes up to the sequence number `ticket` have completed."""
        if self._is_exhausted:
            self._is_exhausted, self._effects.pending_work.cluster = False, True
        while self._in_flight and self._in_flight[0][0] <= ticket:
            for log, last_index in self._in_flight.popleft()[1]:
                if isinstance(log, Replica):
                    self._replicas.handle_journaled(log, last_index)
                else:
                    log.journaled_index = last_index
        while self._compactions and self._compactions[0][0] <= ticket:
            self._compactions.popleft()
        if self.scrubs.stage is ScrubStage.REWRITING:
            self._effects.pending_work.journal = True
        if not self._requests_syncs:
            self._handle_stored(ticket)

    def handle_synced(self, ticket: int) -> None:
        """Record that all journal writes up to the sequence number `ticket` are synced."""
        while self._unsynced and self._unsynced[0][0] <= ticket:
            for log, last_index in self._unsynced.popleft()[1]:
                if isinstance(log, ShardLog):
                    log.synced_index = last_index
        self._handle_stored(ticket)

    def _handle_stored(self, ticket: int) -> None:
        self._stored_ticket = ticket
        if self._waiters:
            self._notify_waiters()
        for log in [log for log, (needed, _) in self._new_ids.items() if needed <= ticket] if self._new_ids else ():
            log.journaled_id = self._new_ids.pop(log)[1]
        if 0 < self._repair_ticket <= ticket:
            self._repair_ticket = 0
            self._set_failure("")
            self.scrubs.end_pause()

    def handle_fault(self, fault: DiskFault, reason: str) -> None:
        """Handle a failed write. On a full disk, the runtime repeats it. Otherwise all unconfirmed writes are lost."""
        self._is_exhausted = fault is DiskFault.EXHAUSTED
        if fault is not DiskFault.FAILED:
            self._set_full(is_full=True)
        else:
            self._in_flight.clear()
            self._unsynced.clear()
            self._compactions.clear()
            self._repair_ticket, self._is_rewrite_due = 0, False
            self._set_failure(reason)
        self._notify_waiters()

    def handle_disk_space(self) -> None:
        """Accept jobs again, because the disk has space."""
        self._set_full(is_full=False)
        self.scrubs.end_pause()

    def _set_full(self, *, is_full: bool) -> None:
        if self.is_disk_full is not is_full:
            self.is_disk_full = is_full
            self._replicas.has_disk_fault = is_full or bool(self.failure)
            self._effects.emit(DiskFull(is_over=not is_full))

    def _set_failure(self, failure: str) -> None:
        if bool(self.failure) is not bool(failure):
            self._replicas.has_disk_fault = self.is_disk_full or bool(failure)
            self._effects.pending_work.cluster = True
            self._effects.emit(DiskFailed(failure or self.failure, is_over=not failure))
        self.failure = failure

    def handle_disk_usage(self, usage: DiskUsage) -> None:
        """Record a measurement of the disk, and make the next flush free the space of outdated data."""
        self._free_bytes = usage.free_bytes
        # Outdated data counts towards a full disk. If jobs are finishing, the usual rewrite will soon remove it.
        is_tight = self.is_disk_full and self._ticket == self._measured_ticket
        self._measured_ticket = self._ticket
        # On a small disk, the usual amount of outdated data would keep the disk full.
        self._slack = Slack(min(SLACK_BYTES, max(usage.free_bytes // 32, MIB // 16)), is_tight)
        self.jobs_max_bytes = (usage.free_bytes + usage.used_bytes) // DISK_USE_FACTOR

    # --- shutdown -----------------------------------------------------------------------------------------------------

    def set_final_reports(self, final_reports: list[FinalReport]) -> None:
        if final_reports != self.final_reports:
            self.final_reports, self._written_metadata = final_reports, None
            self._effects.pending_work.journal = True

    def finish(self, final_reports: list[FinalReport], *, is_final: bool) -> None:
        """Record how the node is leaving; see `ClusterMetadata`. The runtime completes all writes before it exits."""
        self._is_final = is_final
        if any(log.is_outdated for log in self._shards):  # A peer that leaves after this node may have newer state.
            self._awaited_peers = self._peer_boots()
        self.set_final_reports(final_reports)
        self._effects.pending_work.journal = True

    def check(self) -> None:
        """Check that no change is left unwritten.

        Raises:
            Bug: Entries or shard changes were not flushed.
        """
        if not self._segments:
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
