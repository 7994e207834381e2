"""The rules by which the record of a dynamic schedule changes. All functions are pure, and times are wall-clock times.

`merge_records` is commutative, associative and idempotent, because it keeps the greater copy of each part:

- The definition, which includes a removal, comes from the copy in which it changed last. So does the pause.
- The cursor comes from the copy whose timing was changed last, and then from the copy that has advanced further. Of two
  copies that have never run, the one that is due first wins.
"""

from zhero._model.rules.codec import NextCronTime
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.schedule_records import (
    UNKNOWN_DURATION,
    ScheduleCursor,
    ScheduleDefinition,
    SchedulePause,
    ScheduleRecord,
    ScheduleRequest,
    Timing,
)

START_GRACE_MS = 5_000
"""How long after its due time a run may start even if the schedule has ended meanwhile.

Without this margin, a run that is due exactly at the end time could never start.
"""


def new_record(name: str, definition: ScheduleDefinition, now_ms: int, next_cron_time: NextCronTime) -> ScheduleRecord:
    """Return the record of a schedule that is created at `now_ms`. The record has no version yet."""
    return ScheduleRecord(name, definition, cursor=_new_cursor(definition.timing, now_ms, next_cron_time))


def _new_cursor(timing: Timing, now_ms: int, next_cron_time: NextCronTime) -> ScheduleCursor:
    if timing.cron:
        first_ms = next_cron_time(timing.cron, now_ms) or 0
    else:
        first_ms = now_ms + timing.every_ms if timing.every_ms else 0
    end_ms = now_ms + timing.duration_ms if timing.duration_ms > 0 else timing.until_ms
    return _end_if_over(ScheduleCursor(next_ms=first_ms, end_ms=end_ms, timing=timing))


def _end_if_over(cursor: ScheduleCursor) -> ScheduleCursor:
    is_over = 0 < cursor.timing.times <= cursor.done or 0 < cursor.end_ms < cursor.next_ms
    return cursor._replace(next_ms=0) if is_over else cursor


# --- requests ---------------------------------------------------------------------------------------------------------


def apply_request(
    stored: ScheduleRecord | None, request: ScheduleRequest, now_ms: int, next_cron_time: NextCronTime
) -> ScheduleRecord | None:
    """Return the record after a request, or None if the request needs a schedule that does not exist.

    A schedule that has ended can only be set or removed. Applying a request twice changes nothing the second time.
    """
    action, wanted = request
    if action == "set":
        return _upsert(stored, wanted, now_ms)
    if stored is None or stored.is_removed:
        return None
    if action == "remove":
        version = _next_version(stored, now_ms)
        cursor = ScheduleCursor(version, last=stored.cursor.last)
        return ScheduleRecord(stored.name, ScheduleDefinition(version), SchedulePause(version), cursor)
    if not stored.is_active:
        return None
    return stored if action == "find" else _set_paused(stored, action == "pause", now_ms, next_cron_time)


def _next_version(record: ScheduleRecord, now_ms: int) -> int:
    return max(now_ms, max(record.definition.version, record.pause.version, record.cursor.generation) + 1)


def _upsert(stored: ScheduleRecord | None, wanted: ScheduleRecord, now_ms: int) -> ScheduleRecord:
    if stored is None:
        return ScheduleRecord(wanted.name, wanted.definition._replace(version=now_ms), cursor=wanted.cursor)
    if wanted.definition._replace(version=stored.definition.version) == stored.definition:
        return stored
    version = _next_version(stored, now_ms)
    cursor = _retime(stored.cursor, wanted.cursor, version)
    return stored._replace(definition=wanted.definition._replace(version=version), cursor=cursor)


def _retime(old: ScheduleCursor, new: ScheduleCursor, version: int) -> ScheduleCursor:
    """Return the cursor for a changed timing. `new` is the cursor that a new schedule with that timing would have."""
    before, after = old.timing, new.timing
    if before == after:
        return old
    has_same_due_times = (before.cron, before.every_ms) == (after.cron, after.every_ms)
    # A duration gives a later end time in every call, so it counts from the first call that specified it.
    has_same_duration = after.duration_ms > 0 and before.duration_ms in (after.duration_ms, UNKNOWN_DURATION)
    keeps_end = has_same_duration and old.end_ms and (has_same_due_times or old.next_ms)
    cursor = old._replace(
        generation=version,
        done=old.done if has_same_due_times and before.times == after.times else 0,
        next_ms=old.next_ms if has_same_due_times and old.next_ms else new.next_ms,
        end_ms=old.end_ms if keeps_end else new.end_ms,
        timing=after,
    )
    return _end_if_over(cursor)


def _set_paused(stored: ScheduleRecord, is_paused: bool, now_ms: int, next_cron_time: NextCronTime) -> ScheduleRecord:
    if stored.pause.is_paused == is_paused:
        return stored
    record = stored._replace(pause=SchedulePause(_next_version(stored, now_ms), is_paused))
    return record if is_paused else advance(record, now_ms, next_cron_time)


# --- runs -------------------------------------------------------------------------------------------------------------


def latest_due_ms(record: ScheduleRecord, now_ms: int, next_cron_time: NextCronTime) -> int:
    """Return the most recent due time of a schedule that is due. Earlier due times that were missed get no run."""
    cursor = record.cursor
    until_ms, timing = min(now_ms, cursor.end_ms or now_ms), cursor.timing
    if timing.cron:
        return latest_cron_time(timing.cron, cursor.next_ms, until_ms, next_cron_time)
    return cursor.next_ms + max(0, (until_ms - cursor.next_ms) // timing.every_ms) * timing.every_ms


def latest_cron_time(cron: str, first_ms: int, until_ms: int, next_cron_time: NextCronTime) -> int:
    """Return the last time up to `until_ms` that matches `cron`, or the matching time `first_ms` if none is later.

    A binary search evaluates the expression at most about 40 times, even if `first_ms` is very old.
    """
    latest, upper_bound, middle = first_ms, until_ms, first_ms  # usually the first probe ends the search
    while latest < upper_bound:
        found = next_cron_time(cron, middle)
        if found is None or found > until_ms:
            upper_bound = middle
        else:
            latest = found
        middle = (latest + upper_bound) // 2
    return latest


def start_deadline_ms(record: ScheduleRecord, due_ms: int) -> int:
    """Return the latest time at which the run that is due at `due_ms` may start, or 0 if there is no such limit."""
    return record.cursor.end_ms and max(record.cursor.end_ms, due_ms + START_GRACE_MS)


def advance(record: ScheduleRecord, time_ms: int, next_cron_time: NextCronTime, run_key: str = "") -> ScheduleRecord:
    """Return the record after all due times up to `time_ms` have been handled.

    Args:
        run_key: The custom id of the job for the run at `time_ms`, or empty if the run was skipped.
    """
    cursor = record.cursor
    timing, next_ms = cursor.timing, cursor.next_ms
    if next_ms > time_ms:
        return record
    if timing.cron:
        next_ms = next_cron_time(timing.cron, time_ms) or 0
    else:
        next_ms += ((time_ms - next_ms) // timing.every_ms + 1) * timing.every_ms
    done = cursor.done + 1 if run_key and timing.times else cursor.done
    cursor = cursor._replace(done=done, handled_ms=time_ms, next_ms=next_ms, last=run_key or cursor.last)
    return record._replace(cursor=_end_if_over(cursor))


def single_run(record: ScheduleRecord, due_ms: int) -> ScheduleRecord:
    """Return a copy of the schedule that has only the run at `due_ms`."""
    timing = record.definition.timing._replace(times=1)
    cursor = ScheduleCursor(next_ms=due_ms, end_ms=record.cursor.end_ms, timing=timing)
    return ScheduleRecord(record.name, record.definition._replace(timing=timing), cursor=cursor)


def row_delay_ms(record: ScheduleRecord, now_ms: int) -> int:
    """Return the time until the schedule's row is due. A schedule that is paused or inactive gets the longest delay."""
    if record.pause.is_paused or not record.is_active:
        return DURATION_MAX_MS
    return max(1, min(DURATION_MAX_MS, record.cursor.next_ms - now_ms))


# --- merging ----------------------------------------------------------------------------------------------------------


def merge_records(first: ScheduleRecord, second: ScheduleRecord) -> ScheduleRecord:
    """Merge two copies of a schedule. Pass the result to `align_cursor` before using it."""
    cursor = max(first.cursor, second.cursor, key=lambda item: item._replace(next_ms=-item.next_ms))
    return ScheduleRecord(first.name, max(first.definition, second.definition), max(first.pause, second.pause), cursor)


def align_cursor(record: ScheduleRecord, now_ms: int, next_cron_time: NextCronTime) -> ScheduleRecord:
    """Adapt the cursor to the definition, which a merge may have taken from another copy."""
    timing = record.definition.timing
    if record.cursor.timing == timing:
        return record
    new = _new_cursor(timing, now_ms, next_cron_time)
    return record._replace(cursor=_retime(record.cursor, new, _next_version(record, now_ms)))
