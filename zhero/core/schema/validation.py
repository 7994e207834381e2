"""Validation of values that peers send: numbers must be in range, and text must be safe to display.

The codec checks only types. An authenticated member could still send a join number of -1, or a task with -7 backups.
Such a value would break this node long after the message arrived, and would spread to other members. Every value that
the node keeps is therefore checked here first. An invalid value is dropped, and a `PeerMisbehaved` event is emitted.

The checks add no per-job cost on the fast path: an entry is checked as a whole, and chunks are rare.

Some errors cannot be detected in advance. If a message handler raises, the engine emits `misbehavior_event` and
continues with the rest of the frame. Between correct members this indicates a bug in zhero, so the simulator and the
tests treat it as a failure.
"""

from __future__ import annotations

from ..limits import (
    BACKUPS_MAX,
    CARRIED_MAX_BYTES,
    CRON_MAX_LENGTH,
    FREQUENCY_MIN_MS,
    LIMITS_MAX_COUNT,
    MEMBER_TEXT_MAX_LENGTH,
    NAME_MAX_LENGTH,
    NUMBER_MAX,
    PAUSE_PARAMS_MAX_BYTES,
    PRIORITY_MAX,
    PROGRESS_TEXT_MAX_LENGTH,
    RUNNING_MAX_COUNT,
    SAVED_MAX_BYTES,
    SENSITIVE_MAX_COUNT,
    SPAN_MAX_MS,
    STEPS_MAX_COUNT,
    UNIQUE_BY_MAX_COUNT,
    UNIQUE_DEFAULTS_MAX_BYTES,
    UNIQUE_KEY_MAX_BYTES,
    VERSION_MAX,
)
from .definitions import DEFINITION_MAX_LENGTH
from .entries import Advanced, DeadLettered, Done, Entry, Imported, Lent, Planned, Put, Replaced, RetryAt, Saved, Spread
from .facts import PeerMisbehaved
from .gossip import Heartbeat
from .records import HEAD, Chunk, Plan, Record
from .values import (
    Header,
    Life,
    Limit,
    Member,
    Pace,
    Pause,
    Progress,
    Rumour,
    State,
    Step,
    TaskSpec,
    UniqueKey,
    UniqueRule,
)

SENSITIVE_MAX_LENGTH = 40_000
"""The maximum total length of the names of a task's sensitive parameters, and of its `unique` parameters."""
LIMIT_NAME_MAX = 2 * NAME_MAX_LENGTH + 10
"""The maximum length of a limit's name. A limit on a parameter is named `task(param)`."""
_HELD = (State.LENT, State.RUNNING)
_LIVE = (State.READY, State.DELAYED, State.SPREAD, State.DOUBTFUL, *_HELD)
TOLD_MAX_LENGTH = 200
"""The maximum length of the exception text in a `PeerMisbehaved` event."""


def misbehaved(sender: Life, message: object, error: Exception) -> PeerMisbehaved:
    """Return the event for a message whose handler raised. It names the message type, the error and its location."""
    trace, place = error.__traceback__, ""
    while trace is not None:
        place = f"{trace.tb_frame.f_code.co_name}:{trace.tb_lineno}"
        trace = trace.tb_next
    why = repr(error)[:TOLD_MAX_LENGTH]
    return PeerMisbehaved(sender, f"sent an invalid {type(message).__name__}: {why} in {place}")


def is_number(*numbers: int) -> bool:
    """Return whether every number is between 0 and `NUMBER_MAX`, the range of counts and recent timestamps."""
    return min(numbers) >= 0 and max(numbers) <= NUMBER_MAX


def _is_instant(at_ms: int) -> bool:
    """Return whether the value is in the range of timestamps, which can be negative after conversion between clocks."""
    return -NUMBER_MAX <= at_ms <= NUMBER_MAX


# --- members ------------------------------------------------------------------------------------------------------


def is_valid(member: Member) -> bool:
    """Return whether the member's text fields are short and printable, and its numbers are in range."""
    texts = member.name, member.endpoint, member.version, member.beats, member.key
    if not all(len(text) <= MEMBER_TEXT_MAX_LENGTH and text.isprintable() for text in texts):
        return False
    return is_number(member.life.boot, member.life.life, member.pid)


def is_valid_rumour(told: Rumour) -> bool:
    """Return whether the update's counters are in range and the member that it describes is valid."""
    return is_number(told.count, told.joined) and is_valid(told.member)


def is_valid_heartbeat(beat: Heartbeat) -> bool:
    """Return whether all numbers in the heartbeat are in range."""
    return is_number(beat.number, beat.joined, beat.slots, beat.held, beat.age_ms, beat.at_ms, beat.full, beat.protocol)


# --- tasks --------------------------------------------------------------------------------------------------------


def _is_name(name: str) -> bool:
    return 0 < len(name) <= NAME_MAX_LENGTH and name.isprintable() and name == name.strip()


def is_valid_header(header: Header | TaskSpec) -> bool:
    """Return whether the options are within the bounds that `tasks/options.py` enforces when a task is defined."""
    return (
        0 <= header.result_ttl_ms <= SPAN_MAX_MS
        and -PRIORITY_MAX <= header.priority <= PRIORITY_MAX
        and (header.backups is None or 0 <= header.backups <= BACKUPS_MAX)
        and (header.unique is None or is_valid_unique(header.unique))
        and (
            not header.sensitive
            or (
                len(header.sensitive) <= SENSITIVE_MAX_COUNT and sum(map(len, header.sensitive)) <= SENSITIVE_MAX_LENGTH
            )
        )
        and len(header.definition) <= DEFINITION_MAX_LENGTH
        and (isinstance(header, TaskSpec) or header.carried_bytes <= CARRIED_MAX_BYTES)
        and (isinstance(header, TaskSpec) or header.step is None or is_valid_step(header.step))
        and (
            not header.limits
            or (len(header.limits) <= LIMITS_MAX_COUNT + 1 and all(map(_is_valid_limit, header.limits)))
        )
    )


def _is_valid_limit(limit: Limit) -> bool:
    """Return whether the limit is of bounded size and allows at least one job to run."""
    return (
        len(limit.name) <= LIMIT_NAME_MAX
        and len(limit.by) <= NAME_MAX_LENGTH
        and 0 <= limit.running <= RUNNING_MAX_COUNT
        and 0 <= limit.starts <= RUNNING_MAX_COUNT
        and 0 <= limit.per_ms <= SPAN_MAX_MS
        and 1 <= limit.burst <= RUNNING_MAX_COUNT
        and len(limit.default) <= PAUSE_PARAMS_MAX_BYTES
    )


def is_valid_step(step: Step) -> bool:
    """Return whether the step depends only on earlier steps, and takes inputs only from its dependencies."""
    needs = frozenset(step.needs)
    before = range(1, step.number) if step.number else range(1, STEPS_MAX_COUNT + 1)
    return (
        0 <= step.number <= STEPS_MAX_COUNT
        and len(needs) == len(step.needs)
        and all(it in before for it in needs)
        and all(it.steps or it.is_list for it in step.given)
        and all(needs.issuperset(it.steps) for it in step.given)
        and (not step.each or step.each in [it.name for it in step.given])
        and 0 <= step.delay_ms <= SPAN_MAX_MS
        and (step.retries is None or 0 <= step.retries <= NUMBER_MAX)
    )


def is_valid_unique(unique: UniqueKey | UniqueRule) -> bool:
    """Return whether a deduplication rule or key is within its size and time bounds."""
    if not 0 <= unique.per_ms <= SPAN_MAX_MS:
        return False
    if isinstance(unique, UniqueKey):
        return len(unique.key) <= UNIQUE_KEY_MAX_BYTES
    return (
        len(unique.by) <= UNIQUE_BY_MAX_COUNT
        and sum(map(len, unique.by)) <= SENSITIVE_MAX_LENGTH
        and 0 <= unique.max_wait_ms <= SPAN_MAX_MS
        and len(unique.defaults) <= UNIQUE_DEFAULTS_MAX_BYTES
    )


def is_valid_spec(spec: TaskSpec) -> bool:
    """Return whether the task's name, options and schedule are valid."""
    return (
        _is_name(spec.name)
        and is_valid_header(spec)
        and (spec.frequency_ms == 0 or FREQUENCY_MIN_MS <= spec.frequency_ms <= SPAN_MAX_MS)
        and len(spec.cron) <= CRON_MAX_LENGTH
        and spec.cron.isprintable()
        and not (spec.cron and spec.frequency_ms)
        and 0 <= spec.jitter_ms <= SPAN_MAX_MS
        and 0 <= spec.max_late_ms <= SPAN_MAX_MS
        and 0 <= spec.version <= VERSION_MAX
    )


def is_valid_pause(pause: Pause) -> bool:
    """Return whether the pause has a valid task name, valid timestamps and a filter of bounded size."""
    return (
        _is_name(pause.task) and is_number(pause.at_ms, pause.until_ms) and len(pause.where) <= PAUSE_PARAMS_MAX_BYTES
    )


def is_valid_progress(progress: Progress) -> bool:
    """Return whether the progress has numbers in range and a text of bounded length."""
    return is_number(progress.done, progress.total) and len(progress.text) <= PROGRESS_TEXT_MAX_LENGTH


# --- shards -------------------------------------------------------------------------------------------------------


def is_valid_entry(entry: Entry) -> bool:
    """Return whether the entry's values are in range. Only the shard can check that it fits the preceding entries."""
    match entry:
        case Put():
            return is_valid_header(entry.header) and _is_name(entry.header.task)
        case Lent():
            return not entry.paces or _are_sound_paces(entry.paces)
        case Done() | DeadLettered() | Spread():
            return _is_instant(entry.at_ms)
        case Saved():
            return len(entry.state) <= SAVED_MAX_BYTES
        case Replaced():
            return 0 <= entry.due_at_ms <= NUMBER_MAX
        case RetryAt():
            return 0 < entry.due_at_ms <= NUMBER_MAX and _are_sound_paces(entry.paces)
        case Advanced():
            return is_number(entry.number, entry.at_ms, entry.due_at_ms) and is_valid_header(entry.header)
        case Planned():
            return _is_sound_plan(entry)
        case Imported():
            return is_valid_chunk(entry.chunk)
        case _:
            return True


def is_valid_chunk(chunk: Chunk) -> bool:
    """Return whether the chunk is internally consistent and its values are in range."""
    count, jobs = len(chunk.headers), chunk.jobs
    queued = (held for queue in (chunk.ready, chunk.delayed) for _, held in queue)
    spread = {it.job: dict(it.open) for it in chunk.parts}
    return (
        len(set(jobs)) == len(jobs)
        and spread.keys() == {it.job for it in chunk.records if it.state is State.SPREAD}
        and {part for parts in spread.values() for part in parts} == {it.job for it in chunk.records if it.parent}
        and all(it.job in spread.get(it.parent, ()) for it in chunk.records if it.parent)
        and all((it.state in _HELD) == (it.executor is not None) for it in chunk.records)
        and all(it.state in _LIVE for it in chunk.records)
        and all(it.target is not None for it in chunk.records if it.state is State.DOUBTFUL)
        and is_number(chunk.epoch)
        and all(map(is_valid_header, chunk.headers))
        and all(len(held) >= HEAD and int.from_bytes(held[:4]) < count for held in queued)
        and all(map(_is_sound_record, chunk.records))
        and all(map(_is_sound_record, chunk.dead))
        and all(map(_is_sound_plan, chunk.plans))
        and _are_sound_paces(chunk.paces)
        and all(is_number(number) for _, _, number in chunk.rounds)
        and all(_is_instant(it.at_ms) and 0 <= it.ttl_ms <= SPAN_MAX_MS for it in chunk.ended)
        and all(_is_instant(at_ms) for table in (chunk.ids, chunk.tombs) for _, at_ms in table)
    )


def _are_sound_paces(paces: list[Pace]) -> bool:
    return all(_is_instant(it.until_ms) and len(it.name) <= LIMIT_NAME_MAX and len(it.value) <= 64 for it in paces)


def _is_sound_plan(plan: Plan | Planned) -> bool:
    return (
        is_number(plan.number, plan.due_at_ms)
        and 0 < plan.frequency_ms <= SPAN_MAX_MS
        and len(plan.cron) <= CRON_MAX_LENGTH
    )


def _is_sound_record(record: Record) -> bool:
    numbers = record.enqueued_at_ms, record.due_at_ms, record.started_at_ms, record.attempt, record.tries, record.kills
    return is_number(*numbers) and is_valid_header(record.header)
