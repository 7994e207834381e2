"""The public view of a job's durable steps, sleeps and messages."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Literal

from zhero._system.lazy_dataclass import dataclass

from ..codec.sensitive import hide_in_result
from ..codec.step_record import (
    CHILD_SUFFIX,
    CallId,
    CallKind,
    EntryOutcome,
    RecordEntry,
    read_entries,
    read_failure,
    summary_of,
)
from ..codec.values import decode, encode
from ..schema.limits import ERROR_MESSAGE_MAX_LENGTH
from .redaction import HIDDEN, redactor_of_steps, safe_repr

StepKind = Literal["step", "sleep", "message", "child"]
StepOutcome = Literal[
    "succeeded", "failed", "retrying", "sleeping", "waiting", "received", "timed_out", "cancelled", "abandoned"
]

VALUE_MAX_LENGTH = 200
"""The number of characters of a step's result or error message that its view shows."""
DECODED_MAX_BYTES = 16 * 1024
"""The size above which a step's result is not decoded for its view."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_KINDS: dict[CallKind, StepKind] = {
    CallKind.STEP: "step",
    CallKind.SLEEP: "sleep",
    CallKind.MESSAGE: "message",
    CallKind.QUEUED: "message",
    CallKind.CHILD: "child",
}
_OUTCOMES: dict[tuple[CallKind, EntryOutcome], StepOutcome] = {
    (CallKind.STEP, EntryOutcome.RETURNED): "succeeded",
    (CallKind.STEP, EntryOutcome.WAITING): "retrying",
    (CallKind.SLEEP, EntryOutcome.WAITING): "sleeping",
    (CallKind.SLEEP, EntryOutcome.RETURNED): "succeeded",
    (CallKind.MESSAGE, EntryOutcome.WAITING): "waiting",
    (CallKind.MESSAGE, EntryOutcome.RETURNED): "received",
    (CallKind.MESSAGE, EntryOutcome.TIMED_OUT): "timed_out",
    (CallKind.MESSAGE, EntryOutcome.REJECTED): "waiting",
    (CallKind.QUEUED, EntryOutcome.WAITING): "waiting",
    (CallKind.QUEUED, EntryOutcome.RETURNED): "received",
    (CallKind.QUEUED, EntryOutcome.TIMED_OUT): "timed_out",
    (CallKind.CHILD, EntryOutcome.WAITING): "waiting",
    (CallKind.CHILD, EntryOutcome.RETURNED): "succeeded",
    **{(kind, EntryOutcome.RAISED): "failed" for kind in CallKind},
    **{(kind, EntryOutcome.CANCELLED): "cancelled" for kind in CallKind},
}
_ESCAPE = re.compile(r"\\(?:\\|(xa0|u200[c-f]|u202f|u3000|U000e00[2-7][0-9a-f]))")
"""An escaped backslash, or in group 1 a joiner, a space or a part of a flag, which `repr` escapes in ordinary text."""
_ENTRY_TYPES = (str, bytes, bytes, int, int, bytes)


@dataclass(frozen=True, slots=True)
class DurableStepView:
    """One saved call of a durable step, of `zhero.sleep`, of `Message.receive` or of `Task.invoke`.

    A step is listed once a try has ended. A step that is running for the first time is therefore missing.

    Attributes:
        number: The position of the call, from 1, in the order in which the calls were first saved.
        kind: "step", "sleep", "message" or "child".
        name: The name of the step, the sleep, the message or the child's task. A sleep may have none.
        outcome: For a step, "succeeded", "failed" or "retrying". For a sleep, "sleeping" or "succeeded". For a message,
            "waiting", "received" or "timed_out". For a child, "waiting", "succeeded" or "failed", by the child's own
            state. A call is "cancelled" if the task's code has cancelled it, as a `TaskGroup` does, or if its child was
            cancelled, and "abandoned" if its job has finished before it.
        key: The key of a message, with "(hidden)" in place of `sensitive` values.
        tries: The number of finished tries of a step. Otherwise 0.
        duration_ms: The run time of all tries of a step, or the length of a sleep. None for a message.
        size_bytes: The size of the saved result, error or message.
        until: The end of a sleep, the deadline of a message that has not arrived, or the time of a step's next try.
        error: The class name of the last error of a step that has not succeeded.
        ended_at: The time at which the call has ended. None if it has not, or if zhero 0.4.0 has saved it.
        value: The result of a step or the value of a received message as a short text, with "(hidden)" in place of
            `sensitive` values. It is "(hidden)" for a sensitive step, message or job. None for any other call, for a
            result that zhero 0.4.0 has saved, and for a message that 0.5.0 has saved.
        error_message: The beginning of the message of a failed step's error, with "(hidden)" in place of `sensitive`
            values. None unless the error has ended an attempt of the job.
        is_queued: Whether the call receives a queued message.
        child_id: The id of the child job of an `invoke`. The view of that job has its result or its error.
    """

    number: int
    kind: StepKind
    name: str
    outcome: StepOutcome
    key: str = ""
    tries: int = 0
    duration_ms: int | None = None
    size_bytes: int = 0
    until: datetime | None = None
    error: str | None = None
    ended_at: datetime | None = None
    value: str | None = None
    error_message: str | None = None
    is_queued: bool = False
    child_id: str | None = None

    @property
    def label(self) -> str:
        """The name, followed by the key in brackets if there is one."""
        return f"{self.name}[{self.key}]" if self.key else self.name


def step_views(
    record: bytes,
    redact: Callable[[str], str],
    now_ms: int,
    *,
    has_finished: bool = False,
    is_job_sensitive: bool = False,
) -> tuple[DurableStepView, ...]:
    """Describe the calls in a step record. Of a damaged record, only the calls before the damage are returned.

    Args:
        redact: Hides the job's sensitive values in a text.
        now_ms: The current time, or the time at which the job has finished. It shows whether a sleep is over.
        is_job_sensitive: Whether the job is sensitive, so that the results of all its steps are hidden.
    """
    calls: dict[CallId, list[RecordEntry]] = {}
    for entry in _intact_entries(record):
        if entry.is_call:
            is_hidden = is_job_sensitive and entry.outcome is EntryOutcome.RETURNED
            calls.setdefault(entry.call, []).append(entry._replace(is_sensitive=True) if is_hidden else entry)
    secrets = redactor_of_steps(record, is_job_sensitive)

    @cache
    def hide(text: str) -> str:
        return redact(text) if secrets is None else secrets.redact(redact(text))

    return tuple(_view(number, saved, hide, now_ms, has_finished) for number, saved in enumerate(calls.values(), 1))


def _intact_entries(record: bytes) -> Iterator[RecordEntry]:
    with suppress(Exception):  # msgpack documents no closed set of errors for damaged data.
        for entry in read_entries(record):
            if (failure := read_failure(entry)) is not None:
                error = encode([failure[1], None, failure[2]], "error")
                entry = entry._replace(call=failure[0], outcome=EntryOutcome.RAISED, data=error)
            elif entry.outcome is EntryOutcome.RAISED:  # The task has handled the error, so its text stays private.
                entry = entry._replace(is_sensitive=True)
            call = entry.call
            values = call.name, call.digest, call.branch, entry.duration_ms, entry.until_ms, entry.data
            if tuple(map(type, values)) != _ENTRY_TYPES or type(call.number) is not int:
                return
            if (call.kind, entry.outcome) not in _OUTCOMES or not 0 <= entry.duration_ms < 1 << 48:
                return
            yield entry


def _view(
    number: int, saved: list[RecordEntry], redact: Callable[[str], str], now_ms: int, has_finished: bool
) -> DurableStepView:
    last, call = saved[-1], saved[-1].call
    saved = [entry for entry in saved if entry.outcome is not EntryOutcome.CANCELLED]
    outcome = _outcome_of(last, now_ms, has_finished=has_finished)
    until_ms, ended_at_ms = _times_ms(last, saved, outcome)
    error, message = _error_of(last) if call.kind is CallKind.STEP or outcome == "failed" else (None, "")
    view = DurableStepView(
        number,
        _KINDS[call.kind],
        call.name,
        outcome,
        size_bytes=0 if last.outcome is EntryOutcome.WAITING else len(last.data),
        until=_time_of(until_ms),
        error=error,
        ended_at=_time_of(ended_at_ms),
        error_message=_shorten(redact(message)) if message else None,
    )
    if call.kind is CallKind.CHILD:
        ids = [entry.data for entry in saved if entry.outcome is EntryOutcome.WAITING and entry.data]
        child_id = ids[-1].decode(errors="replace") if ids else None
        return replace(view, name=call.name.removesuffix(CHILD_SUFFIX), child_id=child_id)
    if outcome == "received" and last.letter:  # zhero 0.5.0 saved no letter, and marked no message as sensitive.
        view = replace(view, value=_value_of(last, redact))
    if call.kind is CallKind.QUEUED:
        return replace(view, is_queued=True)
    if call.kind is CallKind.MESSAGE:
        return replace(view, key=redact(call.digest.decode(errors="replace"))) if call.digest else view
    duration_ms = sum(entry.duration_ms for entry in saved)
    if call.kind is CallKind.SLEEP:  # A job may compute the name of a sleep.
        return replace(view, name=call.name and redact(call.name), duration_ms=duration_ms)
    value = _value_of(last, redact) if outcome == "succeeded" else None
    return replace(view, tries=len(saved), duration_ms=duration_ms, value=value)


def _outcome_of(last: RecordEntry, now_ms: int, *, has_finished: bool) -> StepOutcome:
    outcome = _OUTCOMES[last.call.kind, last.outcome]
    if outcome == "sleeping" and last.until_ms <= now_ms:
        return "succeeded"
    return "abandoned" if has_finished and last.outcome is EntryOutcome.WAITING else outcome


def _times_ms(last: RecordEntry, saved: list[RecordEntry], outcome: StepOutcome) -> tuple[int, int]:
    """Return until when a call waits or has waited, and when it has ended. A time that it does not have is 0."""
    if last.call.kind is CallKind.SLEEP:
        return last.until_ms, 0 if outcome in ("sleeping", "abandoned") else last.until_ms
    if last.outcome is EntryOutcome.WAITING:
        return last.until_ms, 0
    # The entry that ends a call has the time of the end. The deadline of a message is in its first entry.
    has_deadline = outcome == "timed_out" and saved[0].outcome is EntryOutcome.WAITING
    return saved[0].until_ms if has_deadline else 0, last.until_ms


def _value_of(entry: RecordEntry, redact: Callable[[str], str]) -> str | None:
    if not entry.until_ms:  # zhero 0.4.0 showed no values, so its steps were never marked as sensitive.
        return None
    if entry.is_sensitive:
        return HIDDEN
    if len(entry.data) > DECODED_MAX_BYTES:
        return f"({len(entry.data):,} bytes)"
    with suppress(Exception):  # The data may be damaged, or contain a type that this process cannot decode.
        text = redact(safe_repr(hide_in_result(decode(entry.data), ())))
        return _shorten(_ESCAPE.sub(lambda found: chr(int(found[1][1:], 16)) if found[1] else found[0], text))
    return None


def _shorten(text: str) -> str:
    return text if len(text) <= VALUE_MAX_LENGTH else f"{text[: VALUE_MAX_LENGTH - 3]}..."


def _time_of(at_ms: int) -> datetime | None:
    with suppress(OverflowError):
        return _EPOCH + timedelta(milliseconds=at_ms) if at_ms > 0 else None
    return None


def _error_of(entry: RecordEntry) -> tuple[str | None, str]:
    """Return the class of an entry's error, and its message if that can be shown."""
    if entry.outcome is EntryOutcome.WAITING:
        return entry.data.decode(errors="replace"), ""
    if entry.outcome is EntryOutcome.RAISED:
        with suppress(Exception):  # The data may be damaged.
            name, message = summary_of(entry.data)
            is_cut = len(message) >= ERROR_MESSAGE_MAX_LENGTH  # It may end inside a sensitive value.
            return name, "" if entry.is_sensitive or is_cut else message
    return None, ""
