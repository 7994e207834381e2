"""The component that carries out erasures on this node (see `_model/rules/erasures.py`).

An erasure is a record in the table of overrides, so it reaches every member, including one that returns. A member
then works alone:

1. It *sweeps* its shards in parts, and removes the matching jobs and results through log entries. An `Erased` entry
   tells the backups. It sweeps again whenever a merge brings such a job.
2. Once no shard is moving, it *scrubs* its files, so that they have only what is still in memory.

The caller repeats `EraseJobs` until every member has done both.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import batched

from zhero._model.rules.erasures import KEY_BYTES, call_time_ms
from zhero._model.rules.releases import Feature
from zhero._model.rules.validation import are_valid_numbers
from zhero._model.schema.entries import Erased
from zhero._model.schema.erasures import ERASURE_NAME, KEYS_MAX_COUNT, EraseJobs, ErasureState
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import ShardId
from zhero._model.schema.messages import RecallJobs
from zhero._model.schema.overrides import LimitOverride
from zhero._model.schema.records import Chunk
from zhero._model.schema.requests import Refusal, Refused
from zhero._model.schema.stored_as_jobs import is_bookkeeping
from zhero._model.schema.waits import Blocker

from ..dispatch.erase import erase_jobs, with_parts
from ..dispatch.worker.local_worker import LocalWorker
from ..effects.buffer import EffectBuffer
from ..journal.writer import JournalWriter
from ..membership.member_list import MemberList
from ..replication.backup import Replica, Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.readiness import Readiness
from ..replication.roles import BackupRole, Role
from ..shard.erased import Matcher
from .erasure_guard import ErasureGuard

ERASED_AT_ONCE_COUNT = 200
"""The number of jobs that are erased in one iteration of the event loop, apart from the parts of a workflow."""
SCRUB_DELAY_MS = 200
"""How long a scrub waits for further erasures. It rewrites the whole journal, and one call has several rounds."""
COUNTS_MAX_COUNT = 1_000
"""For how many recent erasures a member remembers the number of removed jobs."""


@dataclass(eq=False, repr=False)
class Eraser:
    """Sweeps the shards and scrubs the files of this node.

    Args:
        has_all_jobs: Returns whether no takeover and no import is adding jobs.
    """

    _members: MemberList
    _shards: LocalShards
    _replicas: Replicas
    _readiness: Readiness
    _guard: ErasureGuard
    _worker: LocalWorker
    _journal: JournalWriter
    _effects: EffectBuffer
    _has_all_jobs: Callable[[], bool]

    def __post_init__(self) -> None:
        self._table = self._members.overrides
        self._known = self._table.erasures
        self._sweep: Iterator[object] | None = None
        self._swept_logs: tuple[ShardLog, ...] = ()  # The sweep begins again if these change.
        self._is_sweep_due = self._must_notify = False
        self._last_indexes: dict[ShardId, int] = {}  # of the `Erased` entries that ended the latest sweep
        self._outdated: list[Replica] = []  # the replicas whose primaries have reported no sweep since an erasure
        self._scrub_at_ms: int | None = None
        self._counts = Counter[int]()  # by the version of the erasure
        self._now_ms = 0
        self._shards.watch_imports(self._check_import)

    def _matcher(self) -> Matcher:
        return Matcher(self._table.erasures, self._members.time.wall_offset_ms)

    # --- the call -----------------------------------------------------------------------------------------------------

    def check(self, call: EraseJobs) -> Refused | None:
        """Return the refusal of a call, or None."""
        if problem := self._members.lacking(Feature.ERASURES):
            return Refused(Refusal.NOT_UPGRADED, problem)
        has_valid_keys = len(call.keys) <= KEYS_MAX_COUNT and all(len(key) == KEY_BYTES for key in call.keys)
        if not (has_valid_keys and are_valid_numbers(call.at_ms, *[wall_ms for _, wall_ms in call.clocks])):
            return Refused(Refusal.PARAMS_INVALID, "the keys or the time of an erasure are out of range")
        return None

    def answer(self, call: EraseJobs, now_ms: int) -> ErasureState | Refused:
        """Store the erasures of a query, and return this node's progress."""
        if (refused := self.check(call)) is not None:
            return refused
        wall_ms, local = self._members.time.wall_ms(now_ms), self._members.local
        # This query may arrive after the call has returned, so the present time is no substitute for the moment.
        moment_ms = dict(call.clocks).get(local.incarnation.node)
        self._notice_erasures(must_block=True)
        if moment_ms is not None:
            self._table.merge_erasures([_record(key, call.at_ms, moment_ms) for key in call.keys], wall_ms)
        # While the caller waits, a job may still start, so the other jobs need not wait for the sweep.
        self._notice_erasures(must_block=False)
        self._guard.handle_query(call, now_ms)
        self._notice_replicas(now_ms)
        is_stored = moment_ms is not None or not call.keys
        is_swept = is_stored and self._sweep is None and not self._is_sweep_due and self._have_backups_swept()
        is_scrubbed = is_swept and not self._journal.is_scrub_due
        return ErasureState(
            max(wall_ms, self._table.erasures.latest_version),
            self._counts[call.at_ms],
            sweeping=[] if is_swept else [local.info.name],
            scrubbing=[] if is_scrubbed else [local.info.name],
            clocks=[(local.incarnation.node, wall_ms)],
        )

    def _have_backups_swept(self) -> bool:
        indexes = self._last_indexes
        return all(
            it.acked_index >= indexes.get(log.id, it.acked_index) for log in self._shards for it in log.backups.values()
        )

    # --- reasons to sweep ---------------------------------------------------------------------------------------------

    def handle_recovery(self, now_ms: int) -> None:
        """Continue the work that an earlier process has left. Call this after its erasures are in the table."""
        self._known = self._table.erasures
        if self._known:
            self._request_sweep(must_block=True)
        if self._journal.is_scrub_due:
            self._must_notify, self._outdated = True, [replica for _, replica in self._replicas]
            self._request_scrub(now_ms)

    def _notice_erasures(self, *, must_block: bool) -> None:
        if self._known is not self._table.erasures:
            self._known, self._must_notify = self._table.erasures, True
            self._outdated = [replica for _, replica in self._replicas]
            self._journal.expect_scrub()
            self._request_sweep(must_block=must_block)

    def _check_import(self, chunk: Chunk | None) -> None:
        if self._table.erasures and (chunk is None or self._matcher().touches(chunk)):
            # A merge can remove the job before the sweep does, but the journals have had it.
            self._must_notify |= chunk is not None
            self._request_sweep(must_block=True)

    def _notice_replicas(self, now_ms: int) -> None:
        replicas = [replica for _, replica in self._replicas]
        kept = [it for it in self._outdated if any(it is other for other in replicas)]
        if len(kept) < len(self._outdated):
            self._request_scrub(now_ms)
        self._outdated = [replica for replica in kept if not replica.shard.has_erased]
        for replica in replicas:
            if replica.shard.has_erased:
                replica.shard.has_erased = False
                self._request_sweep(must_block=False)  # for its headers
                self._request_scrub(now_ms)

    def _request_sweep(self, *, must_block: bool) -> None:
        self._is_sweep_due = self._effects.pending_work.cluster = True
        if must_block:
            self._readiness.set(Blocker.ERASURE, True)

    def _request_scrub(self, now_ms: int) -> None:
        self._journal.expect_scrub()
        self._scrub_at_ms = now_ms + SCRUB_DELAY_MS

    # --- sweeping -----------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> None:
        """Sweep a part, or begin a scrub. Call this before any job is assigned."""
        self._notice_erasures(must_block=True)
        self._notice_replicas(now_ms)
        if not self._is_sweeping and (self._sweep is not None or self._is_sweep_due):
            self._readiness.set(Blocker.ERASURE, True)  # The caller may stop waiting before the sweep can go on.
        elif self._is_sweeping and now_ms > self._now_ms:
            self._now_ms = now_ms
            self._continue_sweep()
        if self._is_scrub_next and self._scrub_at_ms is not None and now_ms >= self._scrub_at_ms:
            self._scrub_at_ms = None
            self._stop_runs()
            self._journal.scrub(self._known, lambda is_clean: None)  # `answer` asks the journal.

    def _stop_runs(self) -> None:
        """Stop this worker's runs of erased jobs. After a partition, no primary may know of them any more."""
        local, offset_ms = self._members.local.incarnation, self._members.time.wall_offset_ms
        for job, it in self._worker.assignments.in_flight.items():
            # Another primary's clock may differ. The start is a safe substitute, because it follows the enqueue.
            is_own = (shard_id := it.assigned_by or it.shard_id) is not None and shard_id.primary == local
            carried = it.run.header.carried
            at_ms = call_time_ms(carried, it.run.enqueued_at_ms) if is_own else it.started_at_ms or 0
            if it.has_started and self._known.removes(job, carried, at_ms + offset_ms):
                self._effects.stop(job, is_erased=True)

    def deadline_ms(self) -> int | None:
        if self._is_sweeping:
            return self._now_ms + 1
        return self._scrub_at_ms if self._is_scrub_next else None

    @property
    def _is_sweeping(self) -> bool:
        """Whether a sweep has work that it may do now. Behind a closed gate, no job may be cancelled."""
        if self._sweep is None and not self._is_sweep_due:
            return False
        is_serving = all(log.role is Role.SERVING for log in self._shards)
        return is_serving and self._readiness.why_not_confirm is None and self._has_all_jobs()

    @property
    def _is_scrub_next(self) -> bool:
        if self._scrub_at_ms is None or self._sweep is not None or self._is_sweep_due:
            return False
        # Any other replica is about to be merged or dropped.
        return all(it.role is BackupRole.FOLLOWING and not it.is_orphaned for it in self._outdated)

    def _continue_sweep(self) -> None:
        if self._sweep is None or self._swept_logs != self._shards.logs:
            self._sweep, self._swept_logs, self._is_sweep_due = self._sweep_all(), self._shards.logs, False
        if next(self._sweep, None) is None:
            self._sweep, self._swept_logs = None, ()
            self._readiness.set(Blocker.ERASURE, self._is_sweep_due and Blocker.ERASURE in self._readiness)

    def _sweep_all(self) -> Iterator[object]:
        matcher = self._matcher()
        for log in self._swept_logs:
            for candidates in matcher.candidates(log.shard):
                for jobs in batched(candidates, ERASED_AT_ONCE_COUNT, strict=False):
                    self._erase(log, matcher, jobs)
                    yield jobs
                yield candidates
        self._readiness.set(Blocker.ERASURE, self._is_sweep_due and Blocker.ERASURE in self._readiness)
        for log in self._swept_logs:
            for finished in matcher.results(log.shard):
                if finished:
                    log.append(Erased(finished, self._now_ms))
                yield finished
        for shard in [*[log.shard for log in self._swept_logs], *[replica.shard for _, replica in self._replicas]]:
            yield from matcher.clear_headers(shard)
        if self._must_notify or any(log.shard.has_erased for log in self._swept_logs):
            self._must_notify, self._last_indexes = self._is_sweep_due, {}
            for log in self._swept_logs:
                log.append(Erased([], self._now_ms))
                log.shard.has_erased, self._last_indexes[log.id] = False, log.last_index
            self._request_scrub(self._now_ms)

    def _erase(self, log: ShardLog, matcher: Matcher, jobs: tuple[JobId, ...]) -> None:
        matched = [record for record in map(log.shard.jobs.find_record, jobs) if record and matcher.version_of(record)]
        if not matched:
            return
        self._counts.update(
            [matcher.version_of(it) for it in matched if not (it.parent or is_bookkeeping(it.header.task))]
        )
        while len(self._counts) > COUNTS_MAX_COUNT:
            del self._counts[min(self._counts)]
        records = with_parts(log.shard, matched)
        for record in records:
            if record.worker == self._members.local.incarnation:
                self._worker.start_gate.stop(record.job)
            elif record.worker is not None:
                self._effects.send_reliable(record.worker, RecallJobs(log.id, [record.job]))
        erase_jobs(log, records, self._now_ms)


def _record(key: bytes, version: int, moment_ms: int) -> LimitOverride:
    return LimitOverride(ERASURE_NAME, key, at_ms=version, is_reset=True, moment_ms=moment_ms)
