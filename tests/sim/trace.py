"""The trace of a simulation: its steps, their text form, and the exception that quotes them.

A *step* is one call into one engine, together with the log entries and effects that it produced. Checkers inspect
steps, `--trace` prints them, and an `InvariantViolation` quotes the steps that mention the affected job. Steps hold
references to objects and are formatted only on demand.

Trace lines use the markers of a node's log: `→` input, `←` output, `·` event, `!` warning.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields, is_dataclass
from enum import Enum
from typing import Any, cast

from zhero._model.schema.effects import (
    Caller,
    Connect,
    Disconnect,
    Effect,
    Emit,
    Persist,
    Preload,
    Probe,
    Reply,
    Scrub,
    Send,
    SendToEndpoint,
    Start,
    Stop,
    Sync,
)
from zhero._model.schema.entries import Entry
from zhero._model.schema.events import (
    IdentityTaken,
    PeerDied,
    PeerJoined,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerSuspected,
    SuspicionCleared,
)
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import Letter, Mailbox
from zhero._model.schema.members import Incarnation, MemberInfo, MemberUpdate
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import AbandonRequest, Answer, Call, ClientResponse, JobList
from zhero._model.schema.values import Header, Run
from zhero._model.views.event_table import format_event

_LIST_MAX_COUNT = 6
_BYTES_MAX = 12
_TRACE_TAIL_COUNT = 30
# The first lines usually show how the affected job was enqueued.
_TRACE_HEAD_COUNT = 10
"""The number of lines that are kept at the start of a long trace when the trace is shortened."""
_LINE_MAX_CHARS = 300
_CONTEXT_CHARS = (60, 160)
_MEMBERSHIP_EVENTS = (
    *(PeerJoined, PeerSuspected, SuspicionCleared, PeerDied, PeerLeft, PeerLagging, PeerMisbehaved),
    IdentityTaken,
)
_JOB_BITS_MIN = 64  # job ids have 128 bits, and no other integer in a trace comes close


ACCEPTED_LOCALLY = "accepted_locally"
"""The method of a step in which a caller writes to the intake. The event loop takes no part in it."""
SENT_TO_WITNESS, WITNESSED = "sent_to_witness", "witnessed"
"""The methods of the two steps in which a caller writes to the intake, and returns after the reply of the witness."""
CALLER_STEPS = (ACCEPTED_LOCALLY, SENT_TO_WITNESS, WITNESSED)


@dataclass(slots=True)
class TraceStep:
    """One input to one engine, and everything that the engine produced in response.

    Attributes:
        at_us: The true time, in microseconds since the simulation started.
        node_clock_us: The time since the simulation started, as measured by the node's clock.
        now_ms: The time that was passed to the engine.
        node: The name of the node.
        method: The name of the input, which is usually the engine method that was called.
        argument: The value passed to the engine.
        calls: The calls in this input, in order, each with its caller. For an exception, see `SimNode._defer_enqueues`.
        entries: The new log entries, each with the name of its shard.
        effects: The effects that the engine returned.
        joins_now: Whether the node became a member in this step.
        has_joined: Whether the node is a member after this step.
        executed_count: The number of effects executed before the process crashes, or None if all are executed.
        has_more: Whether the engine has postponed work until a later input.
        is_about_jobs: Whether the step involves a caller, a job or an executor. Set by `classify`.
    """

    at_us: int
    node_clock_us: int
    now_ms: int
    node: str
    method: str
    argument: Any
    calls: list[tuple[Caller, Call | AbandonRequest]] = field(
        default_factory=list[tuple[Caller, Call | AbandonRequest]]
    )
    entries: list[tuple[str, Entry]] = field(default_factory=list[tuple[str, Entry]])
    effects: list[Effect] = field(default_factory=list[Effect])
    joins_now: bool = False
    has_joined: bool = True
    executed_count: int | None = None
    has_more: bool = False
    is_about_jobs: bool = False

    def answers(self) -> dict[Caller, list[Answer]]:
        """Return the replies that the engine produced, by caller.

        A job list sent in several parts counts as one reply.
        """
        found: dict[Caller, list[Answer]] = {}
        partial_lists: dict[Caller, list[Any]] = {}
        for effect in self.effects[: self.executed_count]:
            if isinstance(effect, Reply):
                found.setdefault(effect.ref, []).append(effect.answer)
            elif isinstance(effect, Send):
                for message in effect.frame.messages:
                    if isinstance(message, ClientResponse):
                        caller = (effect.to, message.ref)
                        answer = message.answer
                        if isinstance(answer, JobList):
                            jobs = partial_lists.setdefault(caller, [])
                            jobs += answer.jobs
                            if message.more:
                                continue
                            answer = JobList(partial_lists.pop(caller), answer.total, answer.unreachable)
                        found.setdefault(caller, []).append(answer)
        return found

    def partly_answered_callers(self) -> set[Caller]:
        """Return the callers that received a part of a long job list and will receive more."""
        sent = [effect for effect in self.effects[: self.executed_count] if isinstance(effect, Send)]
        return {
            (effect.to, message.ref)
            for effect in sent
            for message in effect.frame.messages
            if isinstance(message, ClientResponse) and message.more
        }

    def classify(self) -> None:
        """Set the attribute `is_about_jobs`, which determines which checkers inspect this simulation step.

        Call this after the engine has returned its effects.
        """
        self.is_about_jobs = bool(self.calls or self.entries) or any(map(_is_about_jobs, self.effects))

    def format_lines(self, max_items: int = _LIST_MAX_COUNT) -> Iterator[str]:
        """Yield the trace lines of this step, showing at most `max_items` items of each list."""
        argument = format_value(self.argument, max_items)
        yield f"{self.at_us / 1000:>11.3f} → {self.node} {self.method} {argument}".rstrip()
        for name, entry in self.entries:
            yield f"{'':>11} · {name}: {format_value(entry, max_items)}"
        for effect in self.effects:
            yield from (f"{'':>11} {text_line}" for text_line in _format_effect(effect, max_items))


def _is_about_jobs(effect: Effect) -> bool:
    if isinstance(effect, Emit):
        return not isinstance(effect.event, _MEMBERSHIP_EVENTS)
    if isinstance(effect, Send):
        return any(isinstance(message, ClientResponse) for message in effect.frame.messages)
    return isinstance(effect, (Reply, Start, Stop))


def _format_effect(effect: Effect, max_items: int) -> Iterator[str]:
    if isinstance(effect, Emit):
        logged = format_event(effect.event)
        yield logged[1].partition("\n")[0] if logged is not None else f"· {format_value(effect.event, max_items)}"
    elif isinstance(effect, Start):
        for run in effect.runs:
            yield f"← start {_format_run(run)}"
    elif isinstance(effect, Send):
        yield f"← to {format_value(effect.to)}: {_format_frame(effect.frame, max_items)}"
    elif isinstance(effect, SendToEndpoint):
        yield f"← join request to {effect.endpoint}: {_format_frame(effect.frame, max_items)}"
    elif isinstance(effect, (Connect, Probe)):
        yield f"← {type(effect).__name__.lower()} {effect.member.name} {format_value(effect.member.incarnation)}"
    elif isinstance(effect, Disconnect):
        yield f"← disconnect {format_value(effect.incarnation)}"
    elif isinstance(effect, Stop):
        yield f"← stop {format_job_id(effect.job)}"
    elif isinstance(effect, Persist):
        yield f"← persist {effect.ticket}: {format_value(effect.ops, max_items)}"
    elif isinstance(effect, Sync):
        yield f"← sync {effect.ticket}"
    elif isinstance(effect, Scrub):
        yield "← scrub"
    elif isinstance(effect, Preload):
        yield f"← preload {effect.ticket} to {format_value(effect.to)}"
    else:
        yield f"← reply {effect.ref}: {format_value(effect.answer, max_items)}"


def _format_frame(frame: Frame, max_items: int) -> str:
    numbered = f" from {frame.first_sequence}: {format_value(frame.reliable, max_items)}" if frame.reliable else ""
    return f"{format_value(frame.messages, max_items)}{numbered} ack={frame.ack}"


def _format_run(run: Run) -> str:
    number = f" occurrence={run.number}" if run.number else ""
    return f"{run.header.task} {format_job_id(run.job)} attempt={run.attempt} tries={run.tries}{number}"


def format_job_id(job: JobId) -> str:
    """Format a job id in full, as users see it and as it appears in a trace."""
    return f"{job:032x}"


def format_value(value: Any, max_items: int = _LIST_MAX_COUNT) -> str:
    """Format a value for a trace, with ids in hexadecimal and long values shortened.

    The result is identical in every process.
    """
    if isinstance(value, Enum):
        return str(value.value)
    if isinstance(value, Incarnation):
        return f"{value.node.hex()[:6]}-{value.boot % 1000:03}.{value.rejoin_count}"
    if isinstance(value, MemberInfo):
        return f"{value.name} {format_value(value.incarnation)}"
    if isinstance(value, MemberUpdate):
        return (
            f"<{format_value(value.member)} {value.state.value} count={value.refute_count} joined={value.join_number}>"
        )
    if isinstance(value, Header):
        return f"{value.task}/{value.scope}/{value.priority}"
    if isinstance(value, Mailbox):
        return format_value([*value], max_items)
    if isinstance(value, Letter):
        return f"<{value.kind.value} {format_job_id(value.job or value.id)}>"
    if isinstance(value, bytes):
        return f"{len(value)}B:{value[:_BYTES_MAX].hex()}"
    if isinstance(value, int) and not isinstance(value, bool) and value >> _JOB_BITS_MIN > 0:
        return format_job_id(JobId(value))
    if is_dataclass(value) and not isinstance(value, type):
        shown = (
            (data_field.name, getattr(value, data_field.name))
            for data_field in fields(value)
            if _differs_from_default(value, data_field)
        )
        return f"{type(value).__name__}({' '.join(f'{name}={format_value(item, max_items)}' for name, item in shown)})"
    if isinstance(value, dict):
        pairs = cast("Any", value).items()
        return (
            "{"
            + _join_limited(
                (f"{format_value(key, max_items)}: {format_value(item, max_items)}" for key, item in pairs), max_items
            )
            + "}"
        )
    if isinstance(value, (list, tuple)):
        return "[" + _join_limited((format_value(item, max_items) for item in cast("Any", value)), max_items) + "]"
    return "" if value is None else str(value)


def _differs_from_default(value: Any, data_field: Any) -> bool:
    return bool(getattr(value, data_field.name) != data_field.default)


def _join_limited(texts: Iterable[str], max_items: int) -> str:
    items = list(texts)
    omitted_count = len(items) - max_items
    return ", ".join(items if omitted_count <= 0 else [*items[:max_items], f"and {omitted_count} more"])


class InvariantViolation(Exception):
    """An error raised by a checker when the engine violates a guarantee.

    Attributes:
        message: The guarantee and how it was violated.
        subjects: The strings to search the trace for, such as a job id or a task name.
        trace: The trace lines that mention one of the subjects.
    """

    def __init__(self, message: str, *subjects: JobId | str) -> None:
        super().__init__(message)
        self.message = message
        self.subjects = [subject if isinstance(subject, str) else format_job_id(subject) for subject in subjects]
        self.trace: list[str] = []

    def attach_trace(self, steps: Sequence[TraceStep]) -> None:
        """Store in `trace` the lines of the simulation's trace that explain this violation.

        These lines are stored:

        - Each line that mentions one of `subjects`, such as the id of the affected job.
        - The first line of each simulation step that has such a line.
        - The lines of the last simulation step.
        """
        for step in steps:
            line_pairs = list(zip(step.format_lines(), step.format_lines(sys.maxsize), strict=True))
            matching = [self._excerpt(short, full) for short, full in line_pairs if self._mentions(full)]
            if matching:
                first = line_pairs[0][0]
                self.trace += matching if self._mentions(line_pairs[0][1]) else [first, *matching]
        if len(self.trace) > _TRACE_HEAD_COUNT + _TRACE_TAIL_COUNT:
            omitted_count = len(self.trace) - _TRACE_HEAD_COUNT - _TRACE_TAIL_COUNT
            self.trace[_TRACE_HEAD_COUNT:-_TRACE_TAIL_COUNT] = [f"{'':>11} ... {omitted_count} lines omitted"]
        if steps:
            last = list(steps[-1].format_lines())[:_TRACE_TAIL_COUNT]
            self.trace += [line_pairs for line_pairs in last if line_pairs not in self.trace]

    def _mentions(self, text_line: str) -> bool:
        return any(subject in text_line for subject in self.subjects)

    def _excerpt(self, short: str, full: str) -> str:
        """Shorten a trace line, but keep the part that mentions one of `subjects`, such as the affected job's id."""
        if self._mentions(short[:_LINE_MAX_CHARS]):
            return short[:_LINE_MAX_CHARS]
        at = min(found for subject in self.subjects if (found := full.find(subject)) >= 0)
        before, after = _CONTEXT_CHARS
        return f"{short[:before]} ... {full[max(before, at - before) : at + after]} ..."

    def __str__(self) -> str:
        return "\n".join([self.message, *self.trace])
