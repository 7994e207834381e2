"""A member's part of `zhero export`: snapshots of its shards, which the caller reads page by page.

1. `BeginExport` makes every member take a copy-on-write snapshot of the shards that it serves.
2. When all members have replied, `CheckExport` asks them whether a job has arrived from another shard since.
3. `ReadExport` reads the pages of one member. Each page is built on demand, so the event loop is not blocked.

A job that moves is stored at its destination before it leaves its source. It can be missing from both snapshots only if
it arrived after the destination's snapshot and before the source's. Step 2 detects that, and the caller starts again.
A job that is in both snapshots has the same id in both. The jobs that are enqueued between steps 1 and 2 are added to
the snapshots (see `LateJobs`). The export therefore has every job that existed at one moment between them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

from zhero._model.schema.entries import Entry, Imported
from zhero._model.schema.exports import BeginExport, CheckExport, ExportPage, ExportState, MemberSnapshot, ReadExport
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import ShardName
from zhero._model.schema.overrides import LimitOverride, in_pages
from zhero._model.schema.records import Chunk
from zhero._system.lazy_dataclass import dataclass

from ..failover.offers import Offers
from ..failover.takeover import Takeover
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.readiness import Readiness
from ..replication.roles import Role
from ..shard.copy_on_write import LateJobs, Snapshot
from ..shard.lineage import INDEX_BITS, INDEX_MASK, log_id_of

PAGE_BYTES = 64 * 1024
"""The approximate size of one page. Building and encoding it takes a few milliseconds."""
FINISHED_IDS_PER_PAGE = 4_000
IDLE_MS = 60_000
"""How long a member keeps a snapshot that the caller does not read."""
EXPORTS_MAX_COUNT = 4
"""How many snapshots a member keeps. A further snapshot replaces the one that has been idle longest."""


class _ShardSnapshot(Snapshot):
    """The snapshot of one shard, which also collects new jobs and detects jobs that arrive from other shards."""

    def __init__(self, log: ShardLog, *, with_finished: bool) -> None:
        super().__init__(log.shard, PAGE_BYTES, ())
        self.log = log
        self.job_count = len(log.shard) + len(log.shard.dead)
        self.has_new_arrivals = False
        self.late_jobs = LateJobs(log.shard, PAGE_BYTES)
        self._origins = log.shard.lineage.origins.copy()  # A job that finishes loses its origin in the shard.
        self._finished = log.shard.results.jobs() if with_finished else []
        if not self.schedules_chunk.known_logs:
            self.schedules_chunk.known_logs = [(log_id_of(log.id), 0)]

    def preserve_before(self, entry: Entry) -> None:
        super().preserve_before(entry)
        self.late_jobs.observe(entry)
        if isinstance(entry, Imported) and (entry.chunk.jobs or entry.chunk.dead):
            self.has_new_arrivals = True

    @property
    def is_complete(self) -> bool:
        return not (self.is_invalid or self.has_new_arrivals or self.late_jobs.has_overflowed)

    def pages(self) -> Iterator[tuple[ShardName, Chunk]]:
        name, origins = self.log.name, self._origins
        for chunk in self.chunks():
            jobs = [job for job in (*chunk.jobs, *[record.job for record in chunk.dead]) if job in origins]
            chunk.origins = [(job, origins[job] >> INDEX_BITS, origins[job] & INDEX_MASK) for job in jobs]
            yield name, chunk
        for chunk in self.late_jobs.chunks:
            yield name, chunk
        for first in range(0, len(self._finished), FINISHED_IDS_PER_PAGE):
            yield name, Chunk(tombstones=[(job, 0) for job in self._finished[first : first + FINISHED_IDS_PER_PAGE]])
        yield name, self.schedules_chunk


@dataclass(slots=True)
class _Export:
    """This member's snapshots for one export.

    Attributes:
        number: The number of `page`, or -1 before the first page.
        page: The page that was read last. The caller requests it again if the reply was lost.
    """

    snapshots: list[_ShardSnapshot]
    pages: Iterator[tuple[ShardName, Chunk]]
    overrides: Iterator[list[LimitOverride]]
    until_ms: int
    page: ExportPage
    number: int = -1


@dataclasses.dataclass(eq=False, repr=False)
class Exports:
    """Answers the calls of an export from this member's shards.

    Args:
        is_recovering: Returns whether this node is still recovering from its journal.
    """

    _member_list: MemberList
    _shards: LocalShards
    _readiness: Readiness
    _offers: Offers
    _takeover: Takeover
    _is_recovering: Callable[[], bool]

    def __post_init__(self) -> None:
        self.by_id: dict[JobId, _Export] = {}

    def begin(self, call: BeginExport, now_ms: int) -> ExportState:
        """Take the snapshots, unless the call is a repetition or jobs are moving."""
        if call.export not in self.by_id and self._has_all_jobs():
            if len(self.by_id) >= EXPORTS_MAX_COUNT:
                self._drop(min(self.by_id, key=lambda export: self.by_id[export].until_ms))
            snapshots = [_ShardSnapshot(log, with_finished=call.with_finished) for log in self._shards]
            for snapshot in snapshots:
                snapshot.log.export_snapshots.append(snapshot)
            pages = (page for snapshot in snapshots for page in snapshot.pages())
            overrides = in_pages([*self._member_list.overrides])
            self.by_id[call.export] = _Export(snapshots, pages, overrides, now_ms + IDLE_MS, ExportPage(None))
        return self._state(self.by_id.get(call.export))

    def check(self, call: CheckExport, now_ms: int) -> ExportState:
        """Stop adding new jobs to the snapshots, and report whether they are complete."""
        export = self.by_id.get(call.export)
        for snapshot in () if export is None else export.snapshots:
            snapshot.late_jobs.close()
        return self._state(export)

    def _state(self, export: _Export | None) -> ExportState:
        local = self._member_list.local
        snapshots = [] if export is None else export.snapshots
        is_usable = (
            self._has_all_jobs()
            and [snapshot.log for snapshot in snapshots] == list(self._shards)
            and all(snapshot.is_complete for snapshot in snapshots)
        )
        members = sorted(member.incarnation for member in self._member_list)
        shards: list[ShardName] = [snapshot.log.name for snapshot in snapshots]
        job_count = sum(snapshot.job_count for snapshot in snapshots)
        return ExportState([MemberSnapshot(local.incarnation, local.info.name, is_usable, members, shards, job_count)])

    def _has_all_jobs(self) -> bool:
        """Return whether this node is a member on which no takeover, handoff, recovery or restore is in progress."""
        if self._readiness.why_not_accept or self._readiness.why_not_confirm:
            return False
        if self._is_recovering() or not self._takeover.is_idle or self._offers.pending:
            return False
        return all(log.role is Role.SERVING and not log.shard.restores.committed_rows() for log in self._shards)

    def read(self, call: ReadExport, now_ms: int) -> ExportPage:
        """Return a page of the snapshots, or an empty page if the call is for another member."""
        export = self.by_id.get(call.export)
        if export is None or call.member != self._member_list.local.incarnation:
            return ExportPage(None)
        export.until_ms = now_ms + IDLE_MS
        if call.number == export.number + 1 and not export.page.is_last:
            export.number, export.page = call.number, self._next_page(export)
        return export.page if call.number == export.number else ExportPage(None)

    def _next_page(self, export: _Export) -> ExportPage:
        # A shard that this node no longer serves can change without a log entry.
        if any(item.is_invalid or self._shards.get_active(item.log.id) is not item.log for item in export.snapshots):
            return ExportPage(None)
        pauses, page = self._member_list.pauses, next(export.pages, None)
        if page is None and (overrides := next(export.overrides, None)):
            return ExportPage(Chunk(), overrides=overrides)
        if page is None:
            _detach(export)
            return ExportPage(Chunk(), is_last=True, pauses=pauses.active)
        shard, chunk = page
        return ExportPage(chunk.shifted(self._member_list.time.wall_offset_ms), shard)

    def tick(self, now_ms: int) -> None:
        """Drop the snapshots that the caller has abandoned."""
        for export in [export for export, item in self.by_id.items() if item.until_ms <= now_ms]:
            self._drop(export)

    def deadline_ms(self) -> int | None:
        return min((export.until_ms for export in self.by_id.values()), default=None)

    def _drop(self, export: JobId) -> None:
        _detach(self.by_id.pop(export))


def _detach(export: _Export) -> None:
    snapshots, export.snapshots = export.snapshots, []
    for snapshot in snapshots:
        snapshot.log.export_snapshots.remove(snapshot)
