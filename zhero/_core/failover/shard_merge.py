"""The merge of a whole shard (the source) into a local shard (the target), chunk by chunk.

`reconcile.py` merges each chunk. This module adds three steps after the last chunk (see `shard/lineage.py`):

- It removes the target's jobs that the source once had but no longer has, because these jobs have finished.
- It holds the jobs that only one side has, if the other side cannot show whether it has had them.
- It records in the target how much of each shard's log the target now includes.
"""

from collections.abc import Container, Iterable, Iterator, Set
from dataclasses import replace
from itertools import filterfalse
from operator import itemgetter

from zhero._model.schema.entries import Imported
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import ShardId
from zhero._model.schema.records import Chunk, JobRecord

from ..dispatch.occurrences import drop_silently
from ..dispatch.primary.duplicate_handlers import DuplicateHandlers
from ..dispatch.primary.unique import ReplacedCalls
from ..replication.log import ShardLog
from ..shard.lineage import (
    INDEX_BITS,
    MARKS_MAX_COUNT,
    UNCLAIMED,
    has_had,
    job_mark,
    log_id_of,
    overflow_mark,
    unclaimed_logs,
    unlisted_mark,
)
from ..shard.shard import Shard
from ..shard.transfer_merge import TransferMerge
from .freed_ids import FreedIds
from .hold_rules import hold_undecided, record_overflow, release_unjournaled
from .job_merge import MailMerge
from .reconcile import NOT_STARTED, IsMember, merge
from .transferred import transfer_again


def _node_of(record: JobRecord | None) -> NodeId | None:
    return None if record is None or record.worker is None else record.worker.node


def _mentioned_in(chunk: Chunk) -> Iterator[JobId]:
    yield from chunk.all_job_ids()
    yield from [job for job, _ in chunk.tombstones]


class ShardMerge:
    """One merge of the shard `source` into `target`. Call `add` for every chunk, and then `finish`.

    Args:
        included: The logs that the source includes, and its transfers (see `export_lineage`).
        common: The jobs of the source that the chunks leave out (see `offers.py`).
        source_ids: The ids of finished jobs that the source remembers (see `freed_ids.py`).
    """

    def __init__(
        self,
        target: ShardLog,
        source: ShardId,
        included: Chunk,
        is_member: IsMember = lambda _: True,
        common: Set[JobId] = frozenset(),
        source_ids: Container[JobId] = (),
    ) -> None:
        self._is_member = is_member
        self.target = target
        self._source = source
        self._target_epoch = target.shard.epoch
        self._known, log_id = dict(included.known_logs), log_id_of(source)
        self._known[log_id] = self._known.pop(log_id, UNCLAIMED)  # The newest log comes last.
        self._source_logs = self._known.copy()
        self._forgotten = included.forgotten_logs
        self._complete_logs = set(included.complete_logs)
        self._marks: dict[int, int] = {}
        self._new_logs: set[int] = set()  # The logs that only this merge has listed in the target.
        self._is_in_parts = False
        # The local jobs that the source has had, and that no chunk has contained so far.
        self._missing: dict[JobId, int] = {}
        # The jobs that one side has, and that the other may have finished, each with the log of its origin or 0.
        self._undecided: dict[JobId, int] = {}
        self._partly_known: set[int] = set()
        shard, lineage = target.shard, target.shard.lineage
        is_included = UNCLAIMED < self._known[log_id] <= lineage.known.get(log_id, 0)
        self._is_included = is_included
        has_diverged = not is_included and any(index and lineage.known.get(key) for key, index in self._known.items())
        self._without_origin = JobsWithoutOrigin(
            shard, is_included=is_included, has_diverged=has_diverged, common=common
        )
        self.overlaps = not self._known.keys().isdisjoint([*lineage.known, *target.arriving])
        self._transfers = TransferMerge(target.shard, included, overlaps=self.overlaps, common=common)
        self._replaced = ReplacedCalls()
        self._freed = FreedIds(target, dict(self._known), source_ids)
        self._runs: list[JobRecord] = []  # The assigned jobs of both sides, as they were before the merge.
        self._handlers = DuplicateHandlers(shard, self._known if self.overlaps else {}, common)
        if self.overlaps:
            self._collect_runs(shard.jobs.records.values())
            self._replaced.collect(shard.jobs.stored_records.values(), shard.unique.finished_calls.values())
            others = {job: lineage.origins[job] for job in filterfalse(common.__contains__, lineage.origins)}
            self._missing = {job: origin for job, origin in others.items() if has_had(self._known, job, origin)}
            self._partly_known = unclaimed_logs(lineage.known, overflow_mark)
            if logs := unclaimed_logs(self._known, overflow_mark):
                self._undecided = {job: key for job, origin in others.items() if (key := origin >> INDEX_BITS) in logs}

    def begin_in_parts(self) -> None:
        """Record that the target is served while the chunks arrive."""
        self.target.arriving.update(self._known)
        self._is_in_parts = True

    def add(self, chunk: Chunk, now_ms: int) -> int:
        """Merge one chunk into the target shard, and return the number of unfinished jobs that were added."""
        first = self._transfers.add(chunk)
        if self.overlaps:
            self._replaced.collect(chunk.records, chunk.finished_calls)
            self._handlers.collect(chunk)
            self._collect_runs(chunk.records)
            self._track_undecided(chunk)
        else:
            self._list_new_logs(chunk, first)
        if first != Chunk():
            self.target.append(Imported(self._source, first))
        mail = MailMerge(self.target, self._source_logs, _mentioned_in(chunk), chunk)  # before any job is dropped
        chunk = self._without_origin.prepare(self._freed.prepare(chunk))
        try:
            count = merge(
                self.target,
                chunk,
                self._source,
                now_ms,
                had=self._missing,
                source_logs=self._known,
                new_logs=self._new_logs,
                spared=self._freed.imported,
                is_member=self._is_member,
            )
            if self.overlaps and self.target.name == "own" and not self._is_included:
                transfer_again(self.target, chunk.records, chunk.epoch)
            mail.finish(now_ms)
            return count
        finally:
            for job in (*chunk.jobs, *[record.job for record in chunk.dead]) if self._missing else ():
                self._missing.pop(job, None)
            self._exclude_skipped(chunk)
            self._mark_unclaimed(chunk)

    def _collect_runs(self, records: Iterable[JobRecord]) -> None:
        if self.target.name == "delayed":  # Only this shard has permits.
            self._runs += [replace(item) for item in records if item.worker and self._is_member(item.worker)]

    def _list_new_logs(self, chunk: Chunk, first: Chunk) -> None:
        """Add to `first` the logs from which the target gets its first jobs, without claiming an entry of them.

        If this node dies halfway, its shard must overlap with every other copy of these jobs. After a power cut, such a
        copy can be older than the source's log.
        """
        origin_logs = self._known.keys() & map(itemgetter(1), chunk.origins) if self._is_in_parts else ()
        new_logs = {log_id_of(self._source), *origin_logs} - self.target.shard.lineage.known.keys()
        first.known_logs += [(log_id, UNCLAIMED) for log_id in sorted(new_logs)]
        first.complete_logs = sorted({*first.complete_logs, *(new_logs & self._complete_logs)})
        self._new_logs |= new_logs

    def _track_undecided(self, chunk: Chunk) -> None:
        for job, log_id, _ in chunk.origins if self._undecided or self._partly_known else ():
            if job in self.target.shard:
                self._undecided.pop(job, None)
            elif log_id in self._partly_known:
                self._undecided[job] = log_id

    def _mark_unclaimed(self, chunk: Chunk) -> None:
        """Remember the merged jobs that the source's log indexes do not cover (see `shard/lineage.py`)."""
        for job, log_id, _ in chunk.origins if UNCLAIMED in self._known.values() else ():
            if self._known.get(log_id) == UNCLAIMED and job in self.target.shard:
                is_full = len(self._marks) >= MARKS_MAX_COUNT
                self._marks[unlisted_mark(log_id) if is_full else job_mark(job, log_id)] = UNCLAIMED

    def _exclude_skipped(self, chunk: Chunk) -> None:
        """Lower the log indexes that this merge will record, so that they exclude the jobs that the merge skipped.

        A job that is covered by these indexes but is not in the shard counts as finished. A later merge would therefore
        wrongly discard another copy of a skipped job.
        """
        shard = self.target.shard
        present = shard.jobs.present_jobs(dict.fromkeys(map(itemgetter(0), chunk.origins)))
        if len(present) < len(chunk.origins):
            finished = set(shard.lineage.finished_among(chunk.origins))
            for job, log_id, index in chunk.origins:
                if job not in present and job not in finished and not shard.is_gone(job) and log_id in self._known:
                    self._known[log_id] = min(self._known[log_id], max(0, index - 1))

    def finish(self, now_ms: int) -> None:
        """Complete the merge after the last chunk. Calling this method again does nothing."""
        if not self._known:
            return
        shard, missing = self.target.shard, self._missing
        known, self._known = {**self._marks, **self._known}, {}
        # A different origin means that the id was enqueued again during the merge.
        finished = [job for job, origin in missing.items() if shard.lineage.origins.get(job) == origin]
        finished += [job for job in self._handlers.finished() if job not in missing and shard.jobs.is_live(job)]
        children = [child for job in finished if job in shard.broadcasts for child in shard.broadcasts[job].pending]
        # An assigned job goes too, or it would run again if its worker no longer has it. A run in progress continues.
        mail = MailMerge(self.target, self._source_logs, [*children, *finished], Chunk())
        moved = self._transfers.transferred_by_source(finished) if self.target.name == "own" else []
        copies = [record.copy() for record in filter(None, map(shard.jobs.find_record, moved))]
        drop_silently(self.target, [*children, *finished])
        transfer_again(self.target, copies, 0)
        mail.finish(now_ms)
        self._undecided.update(dict.fromkeys(self._without_origin.undecided(now_ms), 0))
        hold_undecided(
            self.target, {job: key for job, key in self._undecided.items() if shard.jobs.state(job) in NOT_STARTED}
        )
        current = [(run, shard.jobs.peek_record(run.job)) for run in self._runs]
        shard.queue.add_stray_runs(run for run, record in current if _node_of(record) != _node_of(run))
        self._replaced.reissue(self.target)
        last = self._transfers.finish(known)
        last.forgotten_logs, last.progress = self._forgotten, self._freed.finish(now_ms)
        # The merge may have replaced a job with a copy that has a lower attempt number. Each chunk has raised the epoch
        # above the source's. This one raises it above the target's, so that the job's fencing token still increases.
        last.epoch = self._target_epoch
        self.target.append(Imported(self._source, last))
        record_overflow(self.target)
        release_unjournaled(self.target, now_ms)
        self.target.arriving = {key: index for key, index in self.target.arriving.items() if key not in known}
        self.target.record_merge()


# --- without origin ---------------------------------------------------------------------------------------------------


class JobsWithoutOrigin:
    """The jobs without an origin that only one side of a merge has.

    Args:
        is_included: Whether the target has had every job of the source.
        has_diverged: Whether both sides have continued one log, so that either may have finished a job of the other.
        common: The jobs of the source that no chunk contains.
    """

    def __init__(self, target: Shard, *, is_included: bool, has_diverged: bool, common: Container[JobId] = ()) -> None:
        self._target, self._is_included, self._has_diverged = target, is_included, has_diverged
        local = filterfalse(target.lineage.origins.__contains__, target.jobs.live() if has_diverged else ())
        self._only_in_target = {job: None for job in local if job not in common}
        self._only_in_source: list[JobId] = []
        self._source_id_count = 0

    def prepare(self, chunk: Chunk) -> Chunk:
        """Return `chunk` without the jobs that have finished in the target. The target remembers the other ids."""
        self._source_id_count += len(chunk.keyed_ids)
        for job in chunk.jobs if self._only_in_target else ():
            self._only_in_target.pop(job, None)
        if len(chunk.origins) >= len(chunk.ready) + len(chunk.delayed) + len(chunk.records) + len(chunk.dead):
            return chunk
        others = {job for job, _, _ in chunk.origins} | {it.job for it in (*chunk.records, *chunk.dead) if it.parent}
        jobs = (*chunk.jobs, *[record.job for record in chunk.dead])
        new = {job for job in jobs if not (job in others or job in self._target)}
        if self._is_included:
            return chunk.filtered(lambda job: job not in new, [schedule.task for schedule in chunk.schedules])
        self._only_in_source += sorted(new) if self._has_diverged else ()
        return replace(chunk, keyed=[*chunk.keyed, *sorted(new.difference(chunk.keyed))])

    def undecided(self, now_ms: int) -> list[JobId]:
        """Return the jobs whose ids the other side may have forgotten since it finished them, by age or by count."""
        shard, limits = self._target, self._target.limits
        sides = (self._only_in_source, shard.results.keyed_id_count), (self._only_in_target, self._source_id_count)
        return [
            job
            for jobs, id_count in sides
            for job in jobs
            if (info := shard.info(job)) is not None
            and (id_count >= limits.ids_max_count or info.enqueued_at_ms < now_ms - limits.id_ttl_ms)
        ]
