"""What may be taken in of what others say: numbers in their bounds, texts that people can be shown.

The codec sees to types, not to sense. A member that holds the secret may say that it joined as number -1, or that a
task wants -7 copies; taken in, that would break this node long after the message, and be passed on to others. So
whatever stays is looked at here first: what is not sound is left out, and `PeerMisbehaved` tells so.

Nothing here is done for each job on its usual way: entries are looked at as a whole, and pieces of shards come seldom.

Not all can be seen before. So a message that raises when it is dealt with is the last that counts of what it is about:
it is told as `misbehaved`, and the others of its frame are heard. Where no member is mad that is a fault of our own,
and the simulator and the tests take it for one.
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
"""Characters in the names of all sensitive params of a task together; and of those that are compared."""
LIMIT_NAME_MAX = 2 * NAME_MAX_LENGTH + 10
"""Characters in the name of a limit; that of a param is called `task(param)`."""
_HELD = (State.LENT, State.RUNNING)
_LIVE = (State.READY, State.DELAYED, State.SPREAD, State.DOUBTFUL, *_HELD)
TOLD_MAX_LENGTH = 200
"""Characters of an exception that are told."""


def misbehaved(sender: Life, message: object, error: Exception) -> PeerMisbehaved:
    """What is told where a message could not be dealt with: which, why and where."""
    trace, place = error.__traceback__, ""
    while trace is not None:
        place = f"{trace.tb_frame.f_code.co_name}:{trace.tb_lineno}"
        trace = trace.tb_next
    why = repr(error)[:TOLD_MAX_LENGTH]
    return PeerMisbehaved(sender, f"sent a {type(message).__name__} that makes no sense: {why} in {place}")


def is_number(*numbers: int) -> bool:
    """Whether each may be a count, or an instant that is not over for long."""
    return min(numbers) >= 0 and max(numbers) <= NUMBER_MAX


def _is_instant(at_ms: int) -> bool:
    """Whether it may be one, on whatever clock."""
    return -NUMBER_MAX <= at_ms <= NUMBER_MAX


# --- members ------------------------------------------------------------------------------------------------------


def is_valid(member: Member) -> bool:
    """Whether people can be shown what it calls itself, that takes little memory, and it may be a life."""
    texts = member.name, member.endpoint, member.version, member.beats, member.key
    if not all(len(text) <= MEMBER_TEXT_MAX_LENGTH and text.isprintable() for text in texts):
        return False
    return is_number(member.life.boot, member.life.life, member.pid)


def is_valid_rumour(told: Rumour) -> bool:
    """The same of what is said of a member."""
    return is_number(told.count, told.joined) and is_valid(told.member)


def is_valid_heartbeat(beat: Heartbeat) -> bool:
    """Whether its numbers can be."""
    return is_number(beat.number, beat.joined, beat.slots, beat.held, beat.age_ms, beat.at_ms, beat.full, beat.protocol)


# --- tasks --------------------------------------------------------------------------------------------------------


def _is_name(name: str) -> bool:
    return 0 < len(name) <= NAME_MAX_LENGTH and name.isprintable() and name == name.strip()


def is_valid_header(header: Header | TaskSpec) -> bool:
    """Whether a definition can have these options: see `options`, which reads them where a task is defined."""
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
    """Whether a definition can have it: what it takes is bounded, and somebody can run."""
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
    """Whether a flow can have it: it needs only steps before it, and is given only what it needs."""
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
    """Whether jobs may be compared like that."""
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
    """Whether it may be the definition of a task."""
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
    """Whether somebody may have said so."""
    return (
        _is_name(pause.task) and is_number(pause.at_ms, pause.until_ms) and len(pause.where) <= PAUSE_PARAMS_MAX_BYTES
    )


def is_valid_progress(progress: Progress) -> bool:
    """Whether a run may have said so."""
    return is_number(progress.done, progress.total) and len(progress.text) <= PROGRESS_TEXT_MAX_LENGTH


# --- shards -------------------------------------------------------------------------------------------------------


def is_valid_entry(entry: Entry) -> bool:
    """Whether its numbers can be. Whether it follows from those before it only the shard knows."""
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
    """Whether a piece of a shard holds together by itself."""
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
