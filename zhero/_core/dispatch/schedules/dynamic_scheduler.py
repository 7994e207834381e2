"""The owner's part of dynamic schedules: it stores their records, and starts their runs.

For each run, the owner advances the record and enqueues a *trigger*, which is a job of `SCHEDULE_TASK`. The trigger
enqueues the application's job from a worker, because the enqueue middleware can run only there. The ids of both jobs
are derived from the schedule's name and the due time, so repeating either step creates no second job.

- If several due times were missed, only the latest gets a run.
- A run is skipped while the previous run is unfinished. Skipped runs do not count towards `times`.
- A schedule that is due waits while no member defines its task.
"""

from collections.abc import Callable, Container, Mapping
from functools import reduce

from zhero._model.rules.codec import Codec
from zhero._model.rules.erasures import call_time_ms, called_after, is_recent, spared
from zhero._model.schema.entries import CancelRequested, Put
from zhero._model.schema.events import OccurrenceSkipped
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.records import JobRecord
from zhero._model.schema.schedule_records import ScheduleRecord, ScheduleRequest
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.tags import labels_of, tag_headers, tags_of
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import Header, JobState, TaskSpec
from zhero._system.errors import TaskInvalid

from ...effects.buffer import EffectBuffer
from ...membership.overrides import Overrides
from ...replication.log import ShardLog
from ...shard import schedule_rules as rules
from ..occurrences import drop_silently, give_up_retries, is_failing_for_long

SCHEDULES_PER_ITERATION = 100
"""The number of dynamic schedules that the owner advances or examines in one loop iteration."""
INACTIVE_MAX_COUNT = 10_000
"""How many ended and removed schedules the cluster remembers, up to a tenth of `max_jobs`. The oldest is forgotten."""
BLOCKED_RETRY_MS = 30_000
"""How often the owner examines a schedule that is due but cannot run, unless a change of tasks prompts it earlier."""
SUSPENDED_RETRY_MS = 1_000
"""How often an owner that may not start runs, because it is stopping or has no majority, examines a due schedule."""
DUE_TOLERANCE_MS = 100
"""How much later than its schedule a row may be due. A row that came from another node's clock is slightly off."""
_WAITING = (JobState.READY, JobState.DELAYED, JobState.HELD)


class DynamicScheduler:
    """Stores and advances the dynamic schedules. Each method takes the log of the delayed shard on the owner.

    Args:
        paused: The names of the paused tasks.
        wall_ms: Converts a time on the engine clock to the wall clock.
    """

    def __init__(
        self,
        specs: Mapping[str, TaskSpec],
        paused: Container[str],
        effects: EffectBuffer,
        codec: Codec,
        wall_ms: Callable[[int], int],
        overrides: Overrides,
    ) -> None:
        self._overrides = overrides
        self._specs = specs
        self._paused = paused
        self._effects = effects
        self._codec = codec.schedules
        self._next_cron_time = codec.calendar
        self._wall_ms = wall_ms

    # --- requests -----------------------------------------------------------------------------------------------------

    def parse(self, params: bytes) -> ScheduleRequest | None:
        """Decode the request in the arguments of a call, or return None if they contain no valid request."""
        return self._codec.decode(params, 0)

    def load(self, log: ShardLog, name: str, now_ms: int, *extra: ScheduleRecord) -> ScheduleRecord | None:
        """Return the merge of a schedule's rows and the records in `extra`, or None if there are none.

        Raises:
            TaskInvalid: The copies differ in their cron expression, and this node cannot evaluate it.
        """
        records = [*self._read_rows(log, name), *extra]
        if not records:
            return None
        return rules.align_cursor(reduce(rules.merge_records, records), self._wall_ms(now_ms), self._next_cron_time)

    def _read_rows(self, log: ShardLog, name: str) -> list[ScheduleRecord]:
        rows = log.shard.dynamic_schedules.rows(name)
        parsed = [self._codec.decode(row.params, self._wall_ms(row.enqueued_at_ms)) for row in rows]
        return [item.record for item in parsed if item is not None and item.record.name == name]

    def preview(self, stored: ScheduleRecord | None, request: ScheduleRequest, now_ms: int) -> ScheduleRecord | None:
        """Return the record that a request would produce, without storing it. See `rules.apply_request`."""
        return rules.apply_request(stored, request, self._wall_ms(now_ms), self._next_cron_time)

    def store(
        self, log: ShardLog, record: ScheduleRecord, now_ms: int, *, delay_ms: int = 0, row: JobId | None = None
    ) -> None:
        """Replace the rows of a schedule with one row that contains `record`.

        Args:
            delay_ms: When to examine the schedule again. By default, this happens at its next due time.
            row: The id of the new row. By default, an id is generated.
        """
        shard, index, name = log.shard, log.shard.dynamic_schedules, record.name
        if record.is_removed or record.pause.is_paused:
            record = self._withdraw_trigger(log, record)
        if not record.is_active or record.pause.is_paused:
            index.skipping.pop(name, None)
        old_rows = index.rows(name)
        if row is None or shard.known_jobs([row]):
            row = keyed_id(SCHEDULE_TASK, f"{log.id} {log.last_index} {now_ms}")
        due_at_ms = deadline_after(now_ms, delay_ms or rules.row_delay_ms(record, self._wall_ms(now_ms)))
        # The new row comes first, so that every prefix of the log contains the schedule.
        header = self._header(name, record, old_rows, now_ms)
        log.append(Put(header, [(row, self._codec.encode(record))], now_ms, due_at_ms))
        _retire(log, old_rows)
        drop_silently(log, index.take_oldest_inactive(min(INACTIVE_MAX_COUNT, shard.limits.jobs_max // 10 + 1)))
        index.unchecked.pop(name, None)

    def _header(self, name: str, record: ScheduleRecord, rows: list[JobRecord], now_ms: int) -> Header:
        """Return the header of a schedule's row, or of a trigger if `name` is empty. `rows` are the current rows."""
        tags = record.definition.tags
        earlier = [labels_of(row.header.carried) for row in rows if tags_of(row.header.carried) == tags]
        labels = earlier[-1] if earlier else tag_headers(tags)
        version = 0 if earlier else self._overrides.erasures.latest_of_tags(labels)
        if is_recent(version, self._wall_ms(now_ms)):
            labels = spared(labels, version)
        # Each run replaces the row, but an erasure needs the time of the call that has defined the schedule.
        carried = labels and called_after(labels, self._defined_at_ms(record, rows, now_ms) - now_ms)
        return Header(SCHEDULE_TASK, announce=False, result_ttl_ms=0, key=name, carried=carried)

    def _defined_at_ms(self, record: ScheduleRecord, rows: list[JobRecord], now_ms: int) -> int:
        """Return when a schedule got its definition. Its version cannot show that, because it is from any clock."""
        for row in rows:
            stored = self._codec.decode(row.params, self._wall_ms(row.enqueued_at_ms))
            if stored is not None and stored.record.definition == record.definition:
                return call_time_ms(row.header.carried, row.enqueued_at_ms)
        return now_ms

    def remove_by_row(self, log: ShardLog, job: JobId, now_ms: int) -> bool:
        """Remove the schedule of which `job` is a row. Return False if `job` is any other job."""
        name = log.shard.dynamic_schedules.name_of(job)
        records = self._read_rows(log, name)
        if not records:
            return False
        merged = reduce(rules.merge_records, records)
        self.store(log, self.preview(merged, ScheduleRequest("remove", merged), now_ms) or merged, now_ms)
        return True

    def _withdraw_trigger(self, log: ShardLog, record: ScheduleRecord) -> ScheduleRecord:
        """Remove the schedule's trigger if it is waiting. Return the record, in which that run no longer counts."""
        cursor, trigger = record.cursor, _trigger_id(record.cursor.last)
        if log.shard.jobs.state(trigger) not in _WAITING or not (record.is_active or record.is_removed):
            return record
        drop_silently(log, [trigger])
        if log.shard.known_jobs([keyed_id(record.definition.task, cursor.last)]):
            return record  # an interrupted attempt of the trigger has enqueued the job
        return record._replace(cursor=cursor._replace(done=max(0, cursor.done - 1)))

    # --- new rows -----------------------------------------------------------------------------------------------------

    def check_rows(self, log: ShardLog, now_ms: int) -> None:
        """Give some of the unchecked schedules a single row that is due at the right time.

        This merges the copies that another owner has handed over, and takes back the rows that are assigned.
        """
        index = log.shard.dynamic_schedules
        for _ in range(min(SCHEDULES_PER_ITERATION, len(index.unchecked))):
            name, _ = index.unchecked.popitem()
            try:
                record = self.load(log, name, now_ms)
            except TaskInvalid:
                continue  # reported when a row is due
            if record is None:
                continue
            row, *others = index.rows(name)
            if all(item.state is JobState.HELD for item in (row, *others)):
                continue  # A new row would end the hold.
            due_at_ms = now_ms + rules.row_delay_ms(record, self._wall_ms(now_ms))
            if others or row.state is not JobState.DELAYED or row.due_at_ms > due_at_ms + DUE_TOLERANCE_MS:
                self.store(log, record, now_ms)

    # --- runs ---------------------------------------------------------------------------------------------------------

    def handle_due(self, log: ShardLog, name: str, now_ms: int, *, may_run: bool) -> None:
        """Start the due run of a schedule if possible, and replace the row that is due."""
        try:
            record = self.load(log, name, now_ms)
            if record is not None:
                self._run(log, record, now_ms, may_run=may_run)
        except TaskInvalid:
            # This node cannot evaluate the cron expression. The row then becomes ready and a worker runs it.
            return

    def _run(self, log: ShardLog, record: ScheduleRecord, now_ms: int, *, may_run: bool) -> None:
        wall_now_ms, task = self._wall_ms(now_ms), record.definition.task
        if not record.is_active or record.pause.is_paused or record.cursor.next_ms > wall_now_ms:
            self.store(log, record, now_ms)
            return
        if not may_run:
            self.store(log, record, now_ms, delay_ms=SUSPENDED_RETRY_MS)
            return
        due_ms = rules.latest_due_ms(record, wall_now_ms, self._next_cron_time)
        is_too_late = 0 < rules.start_deadline_ms(record, due_ms) < wall_now_ms
        if not is_too_late and (task not in self._specs or SCHEDULE_TASK in self._paused):
            self.store(log, record, now_ms, delay_ms=BLOCKED_RETRY_MS)
            log.shard.dynamic_schedules.blocked[record.name] = task
            return
        skipped = rules.advance(record, due_ms, self._next_cron_time)
        key = self._codec.run_key(record, due_ms)
        # Another owner may have started this run without recording it in the copy of the schedule that was kept.
        if not log.shard.known_jobs([_trigger_id(key), keyed_id(task, key)]):
            record = self._end_failing_run(log, record, now_ms)
            log.shard.dynamic_schedules.skipping.pop(record.name, None)
            if previous := _unfinished_run(log, record):
                log.shard.dynamic_schedules.skipping[record.name] = previous
            reason = "the schedule has ended" if is_too_late else self._obstacle(log, record)
            if reason:
                self._effects.emit(OccurrenceSkipped(task, due_ms, f"schedule {record.name!r}: {reason}"))
                self.store(log, skipped, now_ms)
                return
            params = self._codec.encode(rules.single_run(record, due_ms))
            header = self._header("", record, log.shard.dynamic_schedules.rows(record.name), now_ms)
            log.append(Put(header, [(_trigger_id(key), params)], now_ms))
        self.store(log, rules.advance(record, due_ms, self._next_cron_time, key), now_ms)

    def _end_failing_run(self, log: ShardLog, record: ScheduleRecord, now_ms: int) -> ScheduleRecord:
        """End the previous run if it keeps failing, so that it does not block the next run."""
        job = keyed_id(record.definition.task, record.cursor.last)
        if is_failing_for_long(log.shard, job):
            give_up_retries(log, job, now_ms)
        is_trigger_failing = is_failing_for_long(log.shard, _trigger_id(record.cursor.last))
        return self._withdraw_trigger(log, record) if is_trigger_failing else record

    def _obstacle(self, log: ShardLog, record: ScheduleRecord) -> str:
        """Return the reason why the schedule's due run must be skipped, or an empty string."""
        task, last = record.definition.task, record.cursor.last
        if self._specs[task].is_periodic:
            return "the task has its own `frequency` or `cron` option, so it cannot be enqueued"
        if _unfinished_run(log, record):
            return f"the previous job {last!r} has not finished"
        return ""


def _unfinished_run(log: ShardLog, record: ScheduleRecord) -> JobId | None:
    """Return the job of the schedule's previous run, or the trigger that enqueues it, if it has not finished."""
    jobs = keyed_id(record.definition.task, record.cursor.last), _trigger_id(record.cursor.last)
    return next(filter(log.shard.jobs.is_live, jobs), None)


def _trigger_id(run_key: str) -> JobId:
    return keyed_id(SCHEDULE_TASK, run_key)


def _retire(log: ShardLog, rows: list[JobRecord]) -> None:
    """Remove rows that have been replaced. A row that a worker is running is removed when that attempt ends."""
    drop_silently(log, [row.job for row in rows if row.worker is None])
    for row in rows:
        if row.worker is not None:
            log.append(CancelRequested(row.job))
