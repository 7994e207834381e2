"""The encoding of dynamic schedules, as the arguments of a job of `SCHEDULE_TASK`.

An active schedule is stored in the argument `order`, and an ended or removed schedule in the argument `ended`.
Fields that have their default value are left out.
"""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, get_args

from zhero._system.errors import ParamsInvalid

from ..schema.ids import JobId
from ..schema.limits import CRON_MAX_LENGTH, NAME_MAX_LENGTH, PRIORITY_MAX
from ..schema.requests import ChangeSchedule
from ..schema.schedule_records import (
    NO_TIMING,
    UNKNOWN_DURATION,
    Action,
    ScheduleCodec,
    ScheduleCursor,
    ScheduleDefinition,
    SchedulePause,
    ScheduleRecord,
    ScheduleRequest,
    Timing,
)
from .values import decode, encode
from .zones import load_zone

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TIME_MAX_MS = 1 << 47
"""The largest timestamp or duration that is accepted. A `datetime` can represent it."""


def request_call(request: ScheduleRequest, row: JobId, required_task: str = "") -> ChangeSchedule:
    """Return the call that sends a request to the owner."""
    data = encode({"order": {**_to_fields(request.record), "action": request.action}}, "params")
    has_tags = bool(request.record.definition.tags)
    return ChangeSchedule(request.record.name, data, row, required_task=required_task, has_tags=has_tags)


def encode_record(record: ScheduleRecord) -> bytes:
    """Return the stored form of a record."""
    return encode({"order" if record.is_active else "ended": _to_fields(record)}, "params")


def _to_fields(record: ScheduleRecord) -> dict[str, object]:
    name, definition, pause, cursor = record
    timing = definition.timing
    optional: dict[str, object] = {
        "cron": timing.cron,
        "every_ms": timing.every_ms,
        "until_ms": cursor.end_ms,
        "times": timing.times,
        "done": cursor.done,
        "at_ms": cursor.next_ms,
        "last": cursor.last,
        "paused": pause.is_paused,
        # A row that zhero 0.2.0 has stored lacks the following fields.
        "duration_ms": timing.duration_ms,
        "options": dict(definition.options),
        "pause_version": pause.version,
        "generation": cursor.generation,
        "handled_ms": cursor.handled_ms,
    }
    required: dict[str, object] = {
        "name": name,
        "task": definition.task,
        "params": decode(definition.params),
        "v": definition.version,
    }
    return required | {field: value for field, value in optional.items() if value}


def decode_request(data: bytes, legacy_version: int = 0) -> ScheduleRequest | None:
    """Parse a stored record or a request. Return None if the bytes are neither.

    Args:
        legacy_version: The version to use if zhero 0.2.0 has written the bytes: the time at which it did so.
    """
    try:
        params = decode(data)
        fields = params["order"] if "order" in params else params["ended"]
        action = fields.get("action")
        request = ScheduleRequest(action, _from_fields(fields, legacy_version))
    except ParamsInvalid, AttributeError, LookupError, TypeError, ValueError:
        return None
    return request if action is None or action in get_args(Action) else None


def _from_fields(fields: Mapping[str, Any], legacy_version: int) -> ScheduleRecord:
    def number(name: str, default: int = 0, minimum: int = 0, maximum: int = _TIME_MAX_MS) -> int:
        value = fields.get(name, default)
        if not isinstance(value, int) or not minimum <= value <= maximum:
            raise ValueError(name)
        return value

    def text(name: str, max_length: int = NAME_MAX_LENGTH) -> str:
        value = fields.get(name, "")
        if not isinstance(value, str) or len(value) > max_length:
            raise ValueError(name)
        return value

    is_legacy, end_ms = "v" not in fields, number("until_ms")
    duration_ms = number("duration_ms", UNKNOWN_DURATION if is_legacy and end_ms else 0, UNKNOWN_DURATION)
    times = number("times", maximum=2**64)
    timing = Timing(text("cron", CRON_MAX_LENGTH), number("every_ms"), times, end_ms * (duration_ms <= 0), duration_ms)
    options = tuple(sorted(fields.get("options", {}).items()))
    next_ms = number("at_ms")
    has_due_times = bool(timing.cron) != bool(timing.every_ms)
    if not (has_due_times or (timing == NO_TIMING and not next_ms)):
        raise ValueError("timing")
    if not all(isinstance(name, str) and isinstance(v, int) and abs(v) <= PRIORITY_MAX for name, v in options):
        raise ValueError("options")
    params = encode({**fields["params"]}, "params")
    last = text("last", 2 * NAME_MAX_LENGTH)
    return ScheduleRecord(
        text("name"),
        ScheduleDefinition(number("v", legacy_version), timing, text("task"), params, options),
        SchedulePause(legacy_version if is_legacy else number("pause_version"), bool(fields.get("paused"))),
        ScheduleCursor(number("generation"), number("done"), number("handled_ms"), next_ms, end_ms, last, timing),
    )


def run_key(record: ScheduleRecord, due_ms: int) -> str:
    """Return the custom id of the job that is due at `due_ms`: the schedule's name and the local time."""
    cron = record.definition.timing.cron
    local_time = (_EPOCH + timedelta(milliseconds=due_ms)).astimezone(_zone_of(cron))
    return f"{record.name} {local_time.isoformat(timespec='minutes' if cron else 'milliseconds')}"


def _zone_of(cron: str) -> tzinfo:
    try:
        return load_zone(cron.rpartition(" ")[2]) if cron else UTC
    except LookupError, ValueError, OSError:  # "UTC" on a host without time zone data, or a simulated calendar
        return UTC


SCHEDULES = ScheduleCodec(encode_record, decode_request, run_key)
"""The functions with which the engine reads and writes dynamic schedules."""
