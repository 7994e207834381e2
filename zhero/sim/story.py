"""The trace of a simulation: its steps, their text form, and the exception that quotes them.

A *step* is one input to one engine, together with the log entries and effects that it produced. Checkers inspect steps,
`--trace` prints them, and an `InvariantViolation` quotes the steps that mention the affected job. Steps hold references
to objects and are formatted only on demand.

Trace lines use the markers of a node's log: `→` input, `←` output, `·` event, `!` warning.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields, is_dataclass
from enum import Enum
from typing import Any, cast

from ..core.schema.effects import (
    Caller,
    Connect,
    Disconnect,
    Effect,
    Emit,
    Persist,
    Probe,
    Reply,
    Send,
    SendToEndpoint,
    Start,
    Stop,
)
from ..core.schema.entries import Entry
from ..core.schema.facts import (
    IdentityTaken,
    PeerDied,
    PeerJoined,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerSuspected,
    SuspicionCleared,
)
from ..core.schema.messages import Frame
from ..core.schema.requests import AbandonRequest, Answer, Call, ClientResponse, JobList
from ..core.schema.values import Header, Incarnation, JobId, MemberInfo, MemberUpdate, Run
from ..views.log import line

_LIST_MAX_COUNT = 6
_BYTES_MAX = 12
_STORY_MAX_COUNT = 30
_STORY_FIRST_COUNT = 10
"""The number of leading lines kept when a long trace is shortened. They show which caller enqueued the job, and where.
"""
_LINE_MAX_CHARS = 300
_AROUND_CHARS = (60, 160)
_OF_MEMBERS = (
    *(PeerJoined, PeerSuspected, SuspicionCleared, PeerDied, PeerLeft, PeerLagging, PeerMisbehaved),
    IdentityTaken,
)
_JOB_BITS_MIN = 64  # job ids have 128 bits, and no other integer in a trace comes close


@dataclass(slots=True)
class Step:
    """One input to one engine, and everything that the engine produced in response.

    Attributes:
        at_us: The true time, in microseconds since the simulation started.
        node_clock_us: The time since the simulation started, as measured by the node's clock.
        now_ms: The time that was passed to the engine.
        node: The name of the node.
        method: The name of the input, which is usually the engine method that was called.
        argument: The value passed to the engine.
        calls: The calls in this input, in order, each with its caller. With a single node, an enqueue call made before
            the node joined is listed in the step in which it joins.
        entries: The new log entries, each with the name of its shard.
        effects: The effects that the engine returned.
        joins_now: Whether the node became a member in this step.
        has_joined: Whether the node is a member after this step.
        executed_count: The number of effects executed before the process crashes, or None if all are executed.
        has_more: Whether the engine has postponed work until a later input.
        is_about_jobs: Whether the step involves a caller, a job or an executor. Set by `classify`.
    """

    at_us: int
    own_us: int
    now_ms: int
    node: str
    what: str
    given: Any
    calls: list[tuple[Caller, Call | AbandonRequest]] = field(
        default_factory=list[tuple[Caller, Call | AbandonRequest]]
    )
    entries: list[tuple[str, Entry]] = field(default_factory=list[tuple[str, Entry]])
    effects: list[Effect] = field(default_factory=list[Effect])
    joins: bool = False
    joined: bool = True
    done_count: int | None = None
    more: bool = False
    is_about_jobs: bool = False

    def answers(self) -> dict[Caller, list[Answer]]:
        """Return the replies in this step by caller. The parts of a long job list are joined into one reply."""
        found: dict[Caller, list[Answer]] = {}
        parts: dict[Caller, list[Any]] = {}
        for effect in self.effects[: self.done_count]:
            if isinstance(effect, Reply):
                found.setdefault(effect.ref, []).append(effect.answer)
            elif isinstance(effect, Send):
                for message in effect.frame.messages:
                    if isinstance(message, ClientResponse):
                        asker = (effect.to, message.ref)
                        answer = message.answer
                        if isinstance(answer, JobList):
                            jobs = parts.setdefault(asker, [])
                            jobs += answer.jobs
                            if message.more:
                                continue
                            answer = JobList(parts.pop(asker), answer.total, answer.unreachable)
                        found.setdefault(asker, []).append(answer)
        return found

    def told_parts(self) -> set[Caller]:
        """Return the callers that received a part of a long job list and will receive more."""
        sent = [effect for effect in self.effects[: self.done_count] if isinstance(effect, Send)]
        return {
            (effect.to, message.ref)
            for effect in sent
            for message in effect.frame.messages
            if isinstance(message, ClientResponse) and message.more
        }

    def sum_up(self) -> None:
        """Set `is_about_jobs` for the checkers, after the engine has processed the input."""
        self.is_about_jobs = bool(self.calls or self.entries) or any(map(_is_about_jobs, self.effects))

    def lines(self, most: int = _LIST_MAX_COUNT) -> Iterator[str]:
        """Yield the trace lines of this step, showing at most `max_items` items of each list."""
        yield f"{self.at_us / 1000:>11.3f} → {self.node} {self.what} {text(self.given, most)}".rstrip()
        for name, entry in self.entries:
            yield f"{'':>11} · {name}: {text(entry, most)}"
        for effect in self.effects:
            yield from (f"{'':>11} {told}" for told in _effect_lines(effect, most))


def _is_about_jobs(effect: Effect) -> bool:
    if isinstance(effect, Emit):
        return not isinstance(effect.event, _OF_MEMBERS)
    if isinstance(effect, Send):
        return any(isinstance(message, ClientResponse) for message in effect.frame.messages)
    return isinstance(effect, (Reply, Start, Stop))


def _effect_lines(effect: Effect, most: int) -> Iterator[str]:
    if isinstance(effect, Emit):
        said = line(effect.event)
        yield said[1].partition("\n")[0] if said is not None else f"· {text(effect.event, most)}"
    elif isinstance(effect, Start):
        for run in effect.runs:
            yield f"← start {_run_text(run)}"
    elif isinstance(effect, Send):
        yield f"← to {text(effect.to)}: {_frame_text(effect.frame, most)}"
    elif isinstance(effect, SendToEndpoint):
        yield f"← join request to {effect.endpoint}: {_frame_text(effect.frame, most)}"
    elif isinstance(effect, (Connect, Probe)):
        yield f"← {type(effect).__name__.lower()} {effect.member.name} {text(effect.member.incarnation)}"
    elif isinstance(effect, Disconnect):
        yield f"← disconnect {text(effect.incarnation)}"
    elif isinstance(effect, Stop):
        yield f"← stop {job_name(effect.job)}"
    elif isinstance(effect, Persist):
        yield f"← persist {effect.ticket}: {text(effect.ops, most)}"
    else:
        yield f"← reply {effect.ref}: {text(effect.answer, most)}"


def _frame_text(frame: Frame, most: int) -> str:
    numbered = f" from {frame.first_sequence}: {text(frame.reliable, most)}" if frame.reliable else ""
    return f"{text(frame.messages, most)}{numbered} ack={frame.ack}"


def _run_text(run: Run) -> str:
    number = f" occurrence={run.number}" if run.number else ""
    return f"{run.header.task} {job_name(run.job)} attempt={run.attempt} tries={run.tries}{number}"


def job_name(job: JobId) -> str:
    """Format a job id in full, as users see it and as it appears in a trace."""
    return f"{job:032x}"


def text(value: Any, most: int = _LIST_MAX_COUNT) -> str:
    """Format a value for a trace, with ids in hexadecimal and long values shortened.

    The result is identical in every process.
    """
    if isinstance(value, Enum):
        return str(value.value)
    if isinstance(value, Incarnation):
        return f"{value.node.hex()[:6]}-{value.boot % 1000:03}.{value.rejoin_count}"
    if isinstance(value, MemberInfo):
        return f"{value.name} {text(value.incarnation)}"
    if isinstance(value, MemberUpdate):
        return f"<{text(value.member)} {value.state.value} count={value.refute_count} joined={value.join_number}>"
    if isinstance(value, Header):
        return f"{value.task}/{value.scope}/{value.priority}"
    if isinstance(value, bytes):
        return f"{len(value)}B:{value[:_BYTES_MAX].hex()}"
    if isinstance(value, int) and not isinstance(value, bool) and value >> _JOB_BITS_MIN > 0:
        return job_name(JobId(value))
    if is_dataclass(value) and not isinstance(value, type):
        shown = ((one.name, getattr(value, one.name)) for one in fields(value) if _differs(value, one))
        return f"{type(value).__name__}({' '.join(f'{name}={text(item, most)}' for name, item in shown)})"
    if isinstance(value, dict):
        pairs = cast("Any", value).items()
        return "{" + _several((f"{text(key, most)}: {text(item, most)}" for key, item in pairs), most) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + _several((text(item, most) for item in cast("Any", value)), most) + "]"
    return "" if value is None else str(value)


def _differs(value: Any, one: Any) -> bool:
    """Return whether a dataclass field differs from its default."""
    return bool(getattr(value, one.name) != one.default)


def _several(told: Iterable[str], most: int) -> str:
    items = list(told)
    more = len(items) - most
    return ", ".join(items if more <= 0 else [*items[:most], f"and {more} more"])


class BrokenPromise(Exception):
    """An error raised by a checker when the engine violates a guarantee.

    Attributes:
        message: The guarantee and how it was violated.
        subjects: The strings to search the trace for, such as a job id or a task name.
        trace: The trace lines that mention one of the subjects.
    """

    def __init__(self, what: str, *subjects: JobId | str) -> None:
        super().__init__(what)
        self.what = what
        self.subjects = [subject if isinstance(subject, str) else job_name(subject) for subject in subjects]
        self.story: list[str] = []

    def tell(self, steps: Sequence[Step]) -> None:
        """Store the trace lines that mention a subject, each under its step's first line, and then the last step."""
        for step in steps:
            told = list(zip(step.lines(), step.lines(sys.maxsize), strict=True))
            about = [self._excerpt(short, whole) for short, whole in told if self._mentions(whole)]
            if about:
                first = told[0][0]
                self.story += about if self._mentions(told[0][1]) else [first, *about]
        if len(self.story) > _STORY_FIRST_COUNT + _STORY_MAX_COUNT:
            left_out = len(self.story) - _STORY_FIRST_COUNT - _STORY_MAX_COUNT
            self.story[_STORY_FIRST_COUNT:-_STORY_MAX_COUNT] = [f"{'':>11} ... {left_out} lines omitted"]
        if steps:
            last = list(steps[-1].lines())[:_STORY_MAX_COUNT]
            self.story += [told for told in last if told not in self.story]

    def _mentions(self, told: str) -> bool:
        return any(subject in told for subject in self.subjects)

    def _excerpt(self, short: str, whole: str) -> str:
        """Return the short form of a line or, if that omits every subject, the full form around the first subject."""
        if self._mentions(short[:_LINE_MAX_CHARS]):
            return short[:_LINE_MAX_CHARS]
        at = min(found for subject in self.subjects if (found := whole.find(subject)) >= 0)
        before, behind = _AROUND_CHARS
        return f"{short[:before]} ... {whole[max(before, at - before) : at + behind]} ..."

    def __str__(self) -> str:
        return "\n".join([self.what, *self.story])
