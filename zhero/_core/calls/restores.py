"""The owner's part of `zhero import`, which adds all jobs of an export to the delayed shard, or none.

1. The caller sends the export in parts. The owner stores each part in a row (see `shard/restores.py`), where it has no
   effect. The rows of a caller that has given up expire.
2. `CommitRestore` checks that all rows are present and that the jobs fit, and appends one log entry with a receipt.
3. The owner replaces one row per loop iteration with the jobs in that row.

Every replica and journal that has the receipt also has the rows, because they come earlier in the log. Whichever node
becomes the owner therefore finishes step 3, without the caller.
"""

from collections import Counter
from dataclasses import dataclass, replace

from zhero._model.rules.codec import Codec
from zhero._model.rules.validation import is_valid_restore_part
from zhero._model.schema.effects import Caller
from zhero._model.schema.entries import Delivered, Imported, Put
from zhero._model.schema.events import JobMerged
from zhero._model.schema.exports import CommitRestore, FindRestore, RestorePart, RestoreState, StageRestore
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.records import Chunk, RestoreReceipt, ScheduleState
from zhero._model.schema.requests import Refusal, Refused
from zhero._model.schema.stored_as_jobs import RESTORE_TASK
from zhero._model.schema.values import Header, JobState, Pause
from zhero._model.schema.workflows import NEVER_MS

from ..dispatch.occurrences import drop_silently
from ..dispatch.primary.unique import UniqueUpkeep, append_successors
from ..effects.buffer import EffectBuffer
from ..failover.replica_import import ReplicaImports
from ..failover.schedule_merge import drop_duplicate_occurrences, prepare_schedule_import
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import Role
from ..shard.lineage import log_id_of
from ..shard.restores import PartKey
from ..shard.shard import Shard
from .admission import Admission
from .override_upkeep import OverrideUpkeep
from .replies import Replies
from .tasks import TaskTables
from .unique import deduplicate_import

STAGED_TTL_MS = 60_000
"""How long after its last part an upload that is not committed is removed."""
PART_INTERVAL_MS = 2
"""The pause between two parts of step 3, in which the application has the event loop."""
EXPIRY_INTERVAL_MS = 1_000
COUNTED_EXPORTS_MAX_COUNT = 100
"""The number of imports for which the owner remembers how many jobs it has merged into duplicates.

The oldest is forgotten first.
"""


@dataclass(eq=False, repr=False)
class Restores:
    """Handles the calls of a restore on the owner, and adds the committed parts to the delayed shard."""

    _member_list: MemberList
    _shards: LocalShards
    _unique: UniqueUpkeep
    _imports: ReplicaImports
    _codec: Codec
    _effects: EffectBuffer
    _admission: Admission
    _replies: Replies
    _task_tables: TaskTables
    _overrides: OverrideUpkeep

    def __post_init__(self) -> None:
        self._next_at_ms = 0
        self._merged_counts = Counter[JobId]()  # by export
        self._replaced_counts = Counter[JobId]()

    # --- calls --------------------------------------------------------------------------------------------------------

    def handle(self, caller: Caller, call: StageRestore | CommitRestore | FindRestore, now_ms: int) -> None:
        """Handle a call of a restore. Each call can be repeated, and changes nothing once the export is imported."""
        log = self._shards.delayed
        assert log is not None
        table = log.shard.restores
        refused = None
        # The rows of an upload may be in the part of a replica that is not merged yet.
        if not self._imports.is_idle:
            refused = Refused(Refusal.NOT_ACCEPTED, "a failover is in progress")
        if refused is None and not isinstance(call, FindRestore) and not table.upload_of(call.export):
            refused = (
                self._stage(log, call, now_ms) if isinstance(call, StageRestore) else self._commit(log, call, now_ms)
            )
            if refused is not None:
                drop_silently(log, [job for job, key in table.rows().items() if key.upload == call.upload])
        if refused is not None:
            self._replies.send(caller, refused)
            return
        remaining_count = sum(key.export == call.export for key in table.committed_rows().values())
        counts = self._merged_counts[call.export], self._replaced_counts[call.export]
        state = RestoreState(table.upload_of(call.export), remaining_count, *counts)
        self._replies.send_when_replicated(log, caller, state)

    def _stage(self, log: ShardLog, call: StageRestore, now_ms: int) -> Refused | None:
        key = PartKey(call.export, call.upload, call.number)
        row = keyed_id(RESTORE_TASK, key.text)
        if row in log.shard:
            return None
        part = self._codec.decode_part(call.part)
        if part is None or not is_valid_restore_part(part) or not (call.export and call.upload) or call.number < 0:
            return Refused(Refusal.PARAMS_INVALID, f"part {call.number} of the export is invalid")
        if call.number == 0:  # Free the capacity that an interrupted attempt still uses.
            drop_silently(log, [job for job, other in log.shard.restores.rows().items() if other.export == call.export])
        refused = self._admission.check_capacity(call.job_count, len(call.part), log)
        if refused is None:
            header = Header(RESTORE_TASK, announce=False, result_ttl_ms=0, key=key.text)
            log.append(Put(header, [(row, call.part)], now_ms, NEVER_MS))
        return refused

    def _commit(self, log: ShardLog, call: CommitRestore, now_ms: int) -> Refused | None:
        staged_count = sum(key[:2] == (call.export, call.upload) for key in log.shard.restores.rows().values())
        if not 0 < staged_count == call.part_count:
            return Refused(Refusal.UNKNOWN_JOB, "the upload has expired, or another upload has replaced it")
        # The jobs take no more bytes than the rows that they replace.
        refused = self._admission.check_capacity(call.job_count, 0, log)
        if refused is None:
            receipt = RestoreReceipt(self._member_list.time.wall_ms(now_ms), call.export, call.upload)
            log.append(Imported(log.id, Chunk(restores=[receipt])))
            self._next_at_ms = now_ms
        return refused

    # --- staged parts -------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return when `tick` must examine the rows next, or None if it has nothing to do."""
        log = self._shards.delayed
        has_work = log is not None and log.role is Role.SERVING and log.shard.restores.indexed
        return self._next_at_ms if has_work and self._imports.is_idle else None

    def tick(self, now_ms: int) -> None:
        """Add the next committed part to the shard. If there is none, remove the uploads that have expired."""
        log, at_ms = self._shards.delayed, self.deadline_ms()
        if log is None or at_ms is None or now_ms < at_ms:
            return
        committed = log.shard.restores.committed_rows()
        if committed:
            self._apply_row(log, min(committed, key=committed.__getitem__), now_ms)
        else:
            drop_silently(log, _expired_rows(log.shard, now_ms))
        self._next_at_ms = now_ms + (PART_INTERVAL_MS if committed else EXPIRY_INTERVAL_MS)

    def _apply_row(self, log: ShardLog, row: JobId, now_ms: int) -> None:
        pauses = self._member_list.pauses
        part = self._codec.decode_part(log.shard.jobs.record_of(row).params)
        if part is None or not is_valid_restore_part(part):  # Only a faulty peer can have stored such a row.
            part = RestorePart([])
        if part.pauses or part.paused_tasks:
            pauses.merge(part.pauses, now_ms)
            new = [pauses.make_update(task, Pause(task).where, 0, now_ms, lifted=False) for task in part.paused_tasks]
            self._task_tables.set_pauses(new, now_ms)
        if part.overrides:
            self._overrides.publish(part.overrides, now_ms)
        export = log.shard.restores.rows()[row].export
        for chunk in part.chunks:
            self._add_chunk(log, export, chunk.shifted(-self._member_list.time.wall_offset_ms), now_ms)
        for counts in (self._merged_counts, self._replaced_counts):
            if len(counts) > COUNTED_EXPORTS_MAX_COUNT:
                del counts[next(iter(counts))]
        # The row goes last. If the next owner has only some of these entries, it applies the row again.
        drop_silently(log, [row])

    def _add_chunk(self, log: ShardLog, export: JobId, chunk: Chunk, now_ms: int) -> None:
        """Add the new jobs of a chunk, and count the jobs that give way to a duplicate."""
        ids = [*chunk.jobs, *[record.job for record in chunk.dead]]
        known = {job for local in self._shards for job in local.shard.known_jobs(ids)}
        self._unique.process_pending(log, now_ms)
        records = [record for record in (*chunk.records, *chunk.dead) if record.job not in known]
        successors = deduplicate_import(log.shard, records, now_ms, self._member_list.time.wall_offset_ms)
        merged = [record for record in records if record.job in successors and record.state is not JobState.DEAD]
        self._merged_counts[export] += len(merged)
        self._replaced_counts[export] += sum(map(log.shard.jobs.is_live, successors))
        known.update(record.job for record in merged)
        new = chunk.filtered(lambda job: job not in known, ())
        if erasures := self._member_list.overrides.erasures:  # An import follows them, however old its jobs are.
            new.headers = [*map(erasures.spare_header, new.headers)]
            for record in (*new.records, *new.dead):
                record.header = erasures.spare_header(record.header)
        live = new.jobs
        prepare_schedule_import(log, chunk, new, set(live))
        _keep_earlier_due_times(log.shard, chunk.schedules, new)
        # The jobs count as enqueued by this entry. Their ids are remembered like custom ids, so that another export of
        # the same jobs does not run them again.
        origin = log_id_of(log.id), log.last_index + 1
        new.keyed, new.known_logs = live, [origin]
        new.origins = [(job, *origin) for job in ids if job not in known]
        log.append(Imported(log.id, new))
        for record in (*new.records, *new.dead):  # An export has no receipts, and this entry restores them.
            if letters := [letter for letter in record.mailbox if letter.start is not None]:
                log.append(Delivered(record.job, letters, now_ms))
        append_successors(log, list(successors.items()), now_ms)
        drop_duplicate_occurrences(log, chunk.schedules)
        if self._effects.listening:
            for record in merged:
                header = record.header
                self._effects.emit(JobMerged(successors[record.job], header.task, header.announce, False))


def _expired_rows(shard: Shard, now_ms: int) -> list[JobId]:
    rows = shard.restores.rows()
    active = {
        key.upload for job, key in rows.items() if now_ms < shard.jobs.record_of(job).enqueued_at_ms + STAGED_TTL_MS
    }
    return [job for job, key in rows.items() if key.upload not in active]


def _keep_earlier_due_times(shard: Shard, restored: list[ScheduleState], new: Chunk) -> None:
    """Change the merged schedules in `new`, so that no interval ends later than it does in the export."""
    # A new cluster starts each interval when it starts itself, which a merge would take for a more recent run.
    merged = {schedule.task: schedule for schedule in new.schedules}
    for schedule in restored:
        current = merged.get(schedule.task) or shard.schedules[schedule.task]
        due_at_ms = max(1, schedule.due_at_ms - schedule.frequency_ms + current.frequency_ms)
        if not (schedule.is_cron or current.is_cron) and due_at_ms < current.due_at_ms:
            merged[schedule.task] = replace(current, due_at_ms=due_at_ms)
    new.schedules = list(merged.values())
