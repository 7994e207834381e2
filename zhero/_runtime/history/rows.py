"""Convert attempts and endings to rows: redact sensitive values, shorten large ones, and derive the search terms.

This code runs in the history's thread. Values are redacted before they are shortened, so that no cut leaves a part of a
sensitive value behind.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, cast

from msgpack import Unpacker

from zhero._model.codec.sensitive import RESULT, hide, hide_in_result, is_sensitive_job, may_have_secret_names
from zhero._model.codec.sizes import is_larger_than
from zhero._model.codec.texts import text_of
from zhero._model.codec.values import decode, decode_dict, encode
from zhero._model.rules.erasures import labels_at_end
from zhero._model.rules.search import is_suspension
from zhero._model.schema.cleanups import cancelled_job_of
from zhero._model.schema.continuations import fresh_start_in
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import ENCODED_NONE, NO_PARAMS, CarriedHeaders, context_headers
from zhero._model.schema.records import Interruption, JobRecord
from zhero._model.schema.schedules import EXTRA_RUN_HEADER, scheduled_run_of
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import Disposition, Failure, Header, Outcome, Run, Status
from zhero._model.schema.workflows import StepSpec
from zhero._model.views.durable_steps import step_views
from zhero._model.views.models import status_of
from zhero._model.views.redaction import HIDDEN, Redactor, redact_keys, redactor_of_steps, safe_repr
from zhero._system.errors import ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from ..executor.attempt_notes import LOG_LINE_MAX_LENGTH
from ..executor.failures import escape_surrogates
from ..executor.results import redact_failure
from .arguments import argument_hashes, words_of
from .buffer import Attempt, Ending
from .records import (
    CLEANUP_OF_LABEL,
    POSITION_SHIFT,
    SUSPENSION_MARK,
    Details,
    Row,
    SavedStep,
    pack_details,
    position_at,
)

PARAMS_MAX_BYTES = 16 * 1024
"""The size up to which a job's encoded arguments are stored in full."""
RESULT_MAX_BYTES = 4 * 1024
"""The size up to which a job's encoded result is stored in full."""
VALUE_MAX_LENGTH = 500
"""The number of characters that are kept of a large argument or result."""
SHORTENED_MAX_COUNT = 30
"""The number of arguments that are kept if a job's arguments are too large, and of the items of a large container."""
FIRST_STEPS_COUNT, LAST_STEPS_COUNT = 50, 150
"""The number of durable steps that are kept from the beginning and from the end of a job."""
STEP_TEXT_MAX_LENGTH = 100
"""The number of characters that are kept of a durable step's name, key and error."""
SCHEDULE_PREFIX = "plan:"
"""Distinguishes the name of a dynamic schedule from the name of a periodic task."""


@dataclass(slots=True)
class _Facts:
    """What a row describes. The first fields are those of an `Ending`."""

    source: JobRecord | Run
    outcome: Outcome
    number: int
    sensitive: tuple[str, ...]
    at_us: int
    duration_us: int
    node: str
    interruption: Interruption | None = None
    is_periodic: bool = False
    is_ending: bool = True
    attempt_status: str = ""
    lines: Sequence[str] = ()
    children: Sequence[JobId] = ()


def row_of(entry: Attempt | Ending, node: str, wall_offset_ms: int = 0) -> Row:
    """Return the row for a buffer entry. `node` and `wall_offset_ms` are the name and the clock offset of this node."""
    facts = _facts_of_ending(entry) if isinstance(entry, Ending) else _facts_of_attempt(entry, node)
    source, header, is_ending = facts.source, facts.source.header, facts.is_ending
    params = source.params if is_ending or is_sensitive_job(source.params, facts.sensitive) else NO_PARAMS
    shown = _Shown(params, facts.sensitive, source.checkpoint if is_ending else b"")
    # Redacted ids would not be unique, so such a job is stored under its generated id.
    key = header.key if shown.text(header.key) == header.key else ""
    params, values, fields = shown.arguments() if is_ending else (b"", list[object](), b"")
    details, parent = _details_of(facts, shown, params, wall_offset_ms), _parent_of(source)
    error = "" if details.failure is None else f"{details.failure.kind}: {details.failure.message}"
    return Row(
        position_at(facts.at_us) | hash((source.job, source.attempt, is_ending)) % (1 << POSITION_SHIFT),
        source.job.to_bytes(16),
        key,
        header.task,
        header.queue,
        facts.outcome.status_name if is_ending else "",
        parent,
        _schedule_of(header, facts.is_periodic or bool(facts.number))
        if is_ending and (header.scope == "any" or not parent)
        else "",
        facts.at_us // 1000 + header.result_ttl_ms,
        words_of((header.task, key, error) if is_ending else (error,), values),
        SUSPENSION_MARK if facts.attempt_status in ("suspended", "continued") else fields,
        b"".join([child.to_bytes(16) for child in facts.children]),
        pack_details(details),
    )


def may_lack_arguments(stored: dict[str, Any]) -> bool:
    """Return whether the shortened arguments of a job may end before its real ones do."""
    last = next(reversed(stored.values()), None)
    return len(stored) >= SHORTENED_MAX_COUNT or (isinstance(last, str) and is_large_placeholder(last))


def _facts_of_ending(ending: Ending) -> _Facts:
    if ending.interruption is None:
        return _Facts(*ending)
    status = "not_started" if ending.interruption is Interruption.NOT_STARTED else "interrupted"
    return _Facts(*ending, is_ending=False, attempt_status=status)


def _facts_of_attempt(attempt: Attempt, node: str) -> _Facts:
    run, report, sensitive, ended_s, duration_s, lines, children, is_periodic = attempt
    outcome, status = report.outcome, status_of(report.outcome)
    if is_suspension(outcome.failure):
        if fresh_start_in(outcome.result) is not None:
            status = "continued"
        outcome = Outcome(outcome.status)  # Every release would show and search its text as an error.
    elif report.disposition is Disposition.SNOOZE:
        status = {Status.CANCELLED: "interrupted", Status.SKIPPED: "not_started"}.get(outcome.status, "snoozed")
    # The primary records the jobs of a broadcast, because only it knows their parent.
    is_ending = outcome.status is Status.SUCCEEDED and run.header.scope == "any"
    at_us, duration_us = int(ended_s * 1e6), int(duration_s * 1e6)
    ending = run, outcome, run.number, sensitive, at_us, duration_us, node, None, is_periodic
    return _Facts(*ending, is_ending, status, lines, children)


def _details_of(facts: _Facts, shown: _Shown, params: bytes, wall_offset_ms: int) -> Details:
    source, header, step = facts.source, facts.source.header, facts.source.header.step
    lacks_inputs = step is not None and bool(step.inputs) and not source.attempt  # A step gets them when it starts.
    result = shown.result(header, facts.outcome) if facts.is_ending else b""
    is_exact = params is source.params and not lacks_inputs
    inputs = step.inputs if step and header.task == WORKFLOW_TASK else ()  # They name the step that has its result.
    return Details(
        source.attempt,
        source.tries,
        facts.attempt_status,
        facts.node,
        source.enqueued_at_ms,
        facts.duration_us,
        header.scope,
        header.priority,
        facts.number,
        params,
        result,
        shown.is_cut,
        is_exact,
        shown.failure(facts.outcome.failure),
        [shown.log_line(line) for line in facts.lines],
        step and StepSpec(step.flow, step.number, step.needs, inputs, step.each, step.is_element, step.is_cleanup),
        header.has_own_queue,
        shown.marks,
        context_headers(header.carried) if is_exact else None,
        _saved_steps(facts, shown) if facts.is_ending and source.checkpoint else (),
        "" if facts.interruption is None else facts.interruption.value,
        facts.is_ending and not result and facts.outcome.result not in (b"", ENCODED_NONE),
        0 if facts.interruption is None else _saved_at_ms(source.checkpoint),
        _labels_of(header, shown) if header.carried else (),
        wall_offset_ms,
    )


def _labels_of(header: Header, shown: _Shown) -> CarriedHeaders:
    labels, cancelled = labels_at_end(header), cancelled_job_of(header.carried)
    return labels if cancelled is None else (*labels, (CLEANUP_OF_LABEL, shown.text(cancelled.job_id)))


def _saved_at_ms(checkpoint: bytes) -> int:
    ends_ms = [_time_ms(step.ended_at) for step in step_views(checkpoint, str, 0) if step.kind == "step"]
    return max([int(bool(checkpoint)), *ends_ms])


def _saved_steps(facts: _Facts, shown: _Shown) -> tuple[SavedStep, ...]:
    record, at_ms = facts.source.checkpoint, facts.at_us // 1000
    steps = step_views(record, shown.text, at_ms, has_finished=True, is_job_sensitive=shown.is_sensitive)
    return tuple(
        SavedStep(
            step.number,
            step.kind,
            step.name[:STEP_TEXT_MAX_LENGTH],
            step.outcome,
            step.key[:STEP_TEXT_MAX_LENGTH],
            step.tries,
            step.duration_ms,
            step.size_bytes,
            _time_ms(step.until),
            step.error and step.error[:STEP_TEXT_MAX_LENGTH],
            _time_ms(step.ended_at),
            step.value,
            step.error_message,
            step.is_queued,
            step.child_id,
        )
        for step in steps[:FIRST_STEPS_COUNT] + steps[FIRST_STEPS_COUNT:][-LAST_STEPS_COUNT:]
    )


def _time_ms(time: datetime | None) -> int:
    return 0 if time is None else round(1000 * time.timestamp())


def _parent_of(source: JobRecord | Run) -> bytes:
    """Return the id of the job's workflow or broadcast, or nothing."""
    step = source.header.step
    if step is not None and step.flow != source.job:
        return step.flow.to_bytes(16)
    return source.parent.to_bytes(16) if isinstance(source, JobRecord) and source.parent else b""


def _schedule_of(header: Header, is_periodic: bool) -> str:
    """Return the schedule of which a job is a regular or an extra run, or an empty string."""
    if is_periodic:
        return header.task
    if header.carried and (name := dict(header.carried).get(EXTRA_RUN_HEADER)):
        return SCHEDULE_PREFIX + name
    if header.key and scheduled_run_of(header.carried) is not None:
        return SCHEDULE_PREFIX + header.key.rpartition(" ")[0]  # the id is the schedule's name and the due time
    return ""


class _Shown:
    """Produces the stored form of one job's values.

    Attributes:
        is_cut: Whether a value has been shortened so far.
        marks: The job's marks, and the names of the other arguments that are hidden as a whole.
        is_sensitive: Whether the job has marks or a sensitive value.
    """

    def __init__(self, params: bytes, sensitive: tuple[str, ...], checkpoint: bytes) -> None:
        self.is_cut = False
        self._params = params
        self._sensitive = sensitive
        if len(params) <= DECODED_MAX_BYTES:
            self._values = decode_dict(params)
        else:  # An outline may lack a part of a sensitive value.
            self._values = None if sensitive else outline_arguments(params, SHORTENED_MAX_COUNT)
        self._public, self.marks = self._values, sensitive
        if self._values and (sensitive or len(params) > DECODED_MAX_BYTES or may_have_secret_names(params)):
            self._public = public = hide(self._values, sensitive)
            hidden = [name for name, value in public.items() if value is HIDDEN]
            self.marks = (*sensitive, *[name for name in hidden if type(name) is str and name not in sensitive])
        has_secrets = bool(sensitive) if self._values is None else self._public is not self._values
        self.is_sensitive = has_secrets or bool(sensitive)
        self._step_secrets = redactor_of_steps(checkpoint, self.is_sensitive) if checkpoint else None
        self._redactor = Redactor(self._values or {}, sensitive) if has_secrets else None
        # Without the arguments, their values cannot be recognized in other texts.
        self._hides_all = has_secrets and self._values is None

    def text(self, text: str) -> str:
        if self._redactor is None or not text:
            return text
        return HIDDEN if self._hides_all else self._redactor.redact(text)

    def log_line(self, line: str) -> str:
        if self._hides_all:
            return HIDDEN
        if self._redactor is not None:
            line = self._redactor.redact(line, "end" if len(line) >= LOG_LINE_MAX_LENGTH else "")
        return escape_surrogates(redact_keys(line[:LOG_LINE_MAX_LENGTH]))

    def failure(self, failure: Failure | None) -> Failure | None:
        # The worker has not redacted the failure if a deploy has marked the argument as sensitive since then.
        if failure is None or self._redactor is None:
            return failure
        return (
            Failure(failure.kind, HIDDEN) if self._hides_all else redact_failure(failure, self._params, self._sensitive)
        )

    def arguments(self) -> tuple[bytes, list[object], bytes]:
        """Return the encoded arguments to store, the values to search, and the hashes for exact filters."""
        if self._public is None:
            self.is_cut = True
            return b"", [], b""
        values, is_large = self._public, len(self._params) > PARAMS_MAX_BYTES
        if is_large:
            self.is_cut = True
            values = dict([*values.items()][:SHORTENED_MAX_COUNT])
        if is_large or self._redactor is not None:
            values = {
                name: HIDDEN if value is HIDDEN else self._value(value, is_large and _is_long(value))
                for name, value in values.items()
            }
        public = {name: value for name, value in values.items() if value is not HIDDEN}
        fields = b"".join([argument_hashes(name, value) for name, value in public.items()])
        return self._params if values is self._values else _encode(values), [*public.values()], fields

    def result(self, header: Header, outcome: Outcome) -> bytes:
        """Return the encoded result to store, or nothing if the job has none. A redacted one contains `HIDDEN`."""
        # A workflow's result comes from its steps, and only they know which values in it are sensitive.
        if outcome.result in (b"", ENCODED_NONE) or self._hides_all or header.task == WORKFLOW_TASK:
            return b""
        is_large = len(outcome.result) > RESULT_MAX_BYTES
        if RESULT in self._sensitive:
            return _encode(HIDDEN)
        if not (is_large or self.is_sensitive or self._step_secrets or may_have_secret_names(outcome.result)):
            return outcome.result
        self.is_cut |= is_large
        if len(outcome.result) > DECODED_MAX_BYTES:
            return _encode(large_placeholder(len(outcome.result)))
        try:
            real = decode(outcome.result)
        except ParamsInvalid:
            return b""
        value = hide_in_result(real, self._sensitive)
        if self._step_secrets is not None and self._step_secrets.redact(text := safe_repr(value)) != text:
            value = self._step_secrets.redact_data(value)
        data = _encode(value := self._value(value, is_large))
        # `redact_data` converts containers even if it hides nothing, and no reader may take that for the real result.
        return data if value is real or is_large or not data or HIDDEN.encode() in data else _encode(HIDDEN)

    def _value(self, value: object, must_shorten: bool) -> object:
        if not must_shorten:
            if self._redactor is None:
                return value
            # `redact_data` converts keys and containers, so keep a value that contains nothing sensitive as it is.
            # Only the `repr` shows bytes that are not valid UTF-8 in a form that the redactor recognizes.
            is_public = all(self._redactor.redact(text) == text for text in (text_of(value), safe_repr(value)))
            return value if is_public else self._redactor.redact_data(value)
        parts: list[str] = []
        self._append_start(value, parts)
        return "".join(parts)[:VALUE_MAX_LENGTH] + "..."

    def _append_start(self, value: object, parts: list[str]) -> None:
        """Append the start of a value's text to `parts`, without converting the rest of a large value."""
        if len(parts) > VALUE_MAX_LENGTH:
            return
        if isinstance(value, dict | list | tuple | set | frozenset):
            is_dict = isinstance(value, dict)
            items = cast("Any", value).items() if is_dict else cast("Any", value)
            parts.append("{" if is_dict else "[")
            for index, item in zip(range(SHORTENED_MAX_COUNT), items, strict=False):
                parts.append(", " if index else "")
                if is_dict:
                    self._append_start(item[0], parts)
                    parts.append(": ")
                self._append_start(item[1] if is_dict else item, parts)
            parts.append("}" if is_dict else "]")
            return
        is_long = isinstance(value, str | bytes) and len(value) > VALUE_MAX_LENGTH
        start = cast("Any", value)[:VALUE_MAX_LENGTH] if is_long else value
        text = repr(start)[2:-1] if isinstance(start, bytes) and self._redactor is not None else text_of(start)
        parts.append(text if self._redactor is None else self._redactor.redact(text, "end" if is_long else ""))


def _is_long(value: object) -> bool:
    return is_larger_than({"": value}, VALUE_MAX_LENGTH) or len(text_of(value)) > VALUE_MAX_LENGTH


def _encode(value: object) -> bytes:
    try:
        data = encode(value, "value")
    except ParamsInvalid:
        return b""
    # The placeholder can be longer than the value that it hides.
    return data if len(data) <= 4 * PARAMS_MAX_BYTES else b""


# --- large arguments --------------------------------------------------------------------------------------------------
# Read the start of each argument of a large payload, without decoding all of it.
#
# Decoding holds the GIL, so a payload of many megabytes would stall the event loop even from the history's thread.

DECODED_MAX_BYTES = 256 * 1024
"""The size up to which the history decodes a whole value."""
_START_BYTES = 2_048
_STRING_32, _BYTES_32 = 0xDB, 0xC6  # the MessagePack markers that are followed by a length of four bytes


def outline_arguments(params: bytes, max_count: int) -> dict[str, Any]:
    """Return the first arguments, with only the start of long strings.

    The result ends with the first large list or dict, because the end of such a value cannot be found quickly.
    """
    values: dict[str, Any] = {}
    try:
        header = _unpacker(params, 0)
        count, offset = min(max_count, header.read_map_header()), header.tell()
        for _ in range(count):
            name, offset = _read(params, offset)
            values[name] = large_placeholder(len(params) - offset)
            values[name], offset = _read(params, offset)
    except Exception:  # msgpack raises many kinds of error for a value that is cut off.
        return values
    return values


def large_placeholder(size_bytes: int) -> str:
    """Return the text that stands for a value that is too large to decode."""
    return f"(about {size_bytes:,} bytes)"


def is_large_placeholder(text: str) -> bool:
    return text.startswith("(about ") and text.endswith(" bytes)")


def _read(data: bytes, offset: int) -> tuple[Any, int]:
    """Return the value at `offset`, and the offset of the next value."""
    if data[offset] in (_STRING_32, _BYTES_32):
        first, size = offset + 5, int.from_bytes(data[offset + 1 : offset + 5])
        start = data[first : first + min(size, _START_BYTES)]
        return start.decode(errors="ignore") if data[offset] == _STRING_32 else start, first + size
    unpacker = _unpacker(data, offset)
    unpacker.skip()
    end = offset + unpacker.tell()
    return decode(data[offset:end]), end


def _unpacker(data: bytes, offset: int) -> Unpacker:
    unpacker = Unpacker()
    unpacker.feed(data[offset : offset + DECODED_MAX_BYTES])
    return unpacker
