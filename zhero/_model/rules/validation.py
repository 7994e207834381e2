"""Validation of the values that peers send: numbers must be in range, and text must be safe to display.

The message decoder checks only types, so a peer could still send a meaningless value, such as a task with -7 backups.
If the node stored that value, the node could fail much later, and could pass the value on to other members. The node
therefore checks every value with these functions before it stores the value. It drops an invalid value and emits a
`PeerMisbehaved` event.

The checks are cheap, because they examine a log entry once and not once for each of its jobs. Snapshot chunks cost more
to check, but are rare.

The checks cannot find every error. If a message handler raises an exception, the engine reports the exception (see
`misbehavior_event`) and continues with the next message. Simulations and tests treat such an exception as a bug in
zhero.
"""

from collections.abc import Sequence

from ..schema.batching import BATCH_SIZE_MAX, BATCH_WAIT_MAX_MS
from ..schema.columns import Columns
from ..schema.constraints import LimitHistory, LimitSpec, RateLimiterState, UniqueKey, UniqueRule
from ..schema.definitions import DEFINITION_MAX_LENGTH
from ..schema.entries import (
    Assigned,
    BroadcastStarted,
    CheckpointSaved,
    Delivered,
    Done,
    Entry,
    Erased,
    Imported,
    MarkedFailed,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    StepCompleted,
)
from ..schema.events import PeerMisbehaved
from ..schema.exports import RestorePart
from ..schema.gossip import Heartbeat, VoterInfo
from ..schema.health import ShardLoss
from ..schema.limits import (
    ADDED_HEADERS_MAX_BYTES,
    BACKUPS_MAX,
    CARRIED_MAX_BYTES,
    CHILD_RESULT_MAX_BYTES,
    CRON_MAX_LENGTH,
    DURATION_MAX_MS,
    FREQUENCY_MIN_MS,
    KEY_MAX_LENGTH,
    LIMITS_MAX_COUNT,
    MEMBER_TEXT_MAX_LENGTH,
    MESSAGE_MAX_BYTES,
    NAME_MAX_LENGTH,
    NUMBER_MAX,
    PAUSE_PARAMS_MAX_BYTES,
    PRIORITY_MAX,
    PROGRESS_TEXT_MAX_LENGTH,
    RUNNING_MAX_COUNT,
    SENSITIVE_MAX_COUNT,
    SHAPE_MAX_BYTES,
    STEP_RECORD_MAX_BYTES,
    STEPS_MAX_COUNT,
    SUMMARY_BACKUPS_MAX_COUNT,
    UNIQUE_BY_MAX_COUNT,
    UNIQUE_DEFAULTS_MAX_BYTES,
    UNIQUE_KEY_MAX_BYTES,
    VERSION_MAX,
)
from ..schema.mail import Letter, LetterKind
from ..schema.members import Incarnation, MemberInfo, MemberUpdate
from ..schema.overrides import LimitOverride
from ..schema.payloads import carried_size
from ..schema.queues import ANY_QUEUE, DEFAULT_QUEUE, QUEUES_MAX_COUNT, PoolSlots, is_queue_name
from ..schema.records import PREFIX_BYTES, Chunk, JobRecord, ScheduleState
from ..schema.stored_as_jobs import RESTORE_TASK
from ..schema.values import FAILURE_PARAMETERS, FailureHandler, Header, JobState, Pause, ProgressReport, TaskSpec
from ..schema.waits import MemoryWait
from ..schema.workflows import StepSpec
from .overrides import has_valid_values

SENSITIVE_MAX_LENGTH = 40_000
"""The maximum total length, in characters, of the parameter names in a task's `sensitive` or `unique` option."""
LIMIT_NAME_MAX = 2 * NAME_MAX_LENGTH + 10
"""The maximum length of the name of a concurrency or rate limit. The name can have the form `task(param)`."""
_IN_FLIGHT = (JobState.ASSIGNED, JobState.RUNNING)
_STEP_STATES = (JobState.WAITING, JobState.COMPLETED)
_LIVE = (JobState.READY, JobState.DELAYED, JobState.BROADCAST, JobState.HELD, *_STEP_STATES, *_IN_FLIGHT)
ERROR_TEXT_MAX_LENGTH = 200
"""The maximum length of the exception text in a `PeerMisbehaved` event."""


def misbehavior_event(sender: Incarnation, message: object, error: Exception) -> PeerMisbehaved:
    """Return the event that reports an exception in the handler of a peer's message.

    The event names the message type, the exception, and the place in the code where it was raised.
    """
    trace, location = error.__traceback__, ""
    while trace is not None:
        location = f"{trace.tb_frame.f_code.co_name}:{trace.tb_lineno}"
        trace = trace.tb_next
    reason = repr(error)[:ERROR_TEXT_MAX_LENGTH]
    return PeerMisbehaved(sender, f"sent an invalid {type(message).__name__}: {reason} in {location}")


def are_valid_numbers(*numbers: int) -> bool:
    """Return whether every number is between 0 and `NUMBER_MAX`, which is the valid range of counts and timestamps."""
    return min(numbers) >= 0 and max(numbers) <= NUMBER_MAX


def _is_timestamp(at_ms: int) -> bool:
    """Return whether `at_ms` is in the valid range for a timestamp."""
    # A timestamp that was converted from another node's clock can be negative.
    return -NUMBER_MAX <= at_ms <= NUMBER_MAX


# --- members ------------------------------------------------------------------------------------------------------


def is_valid_member(member: MemberInfo) -> bool:
    """Return whether the member's text fields are short and printable, and its numbers are in range."""
    texts = member.name, member.endpoint, member.version, member.heartbeat_endpoint, member.secret_id, member.zone
    if not all(len(text) <= MEMBER_TEXT_MAX_LENGTH and text.isprintable() for text in texts):
        return False
    return are_valid_numbers(member.incarnation.boot, member.incarnation.rejoin_count, member.pid)


def is_valid_member_update(update: MemberUpdate) -> bool:
    """Return whether the update's counters are in range and the member that it describes is valid."""
    return are_valid_numbers(update.refute_count, update.join_number) and is_valid_member(update.member)


def is_valid_voter(voter: VoterInfo) -> bool:
    """Return whether the voter's host is short, and its join number is not negative."""
    return len(voter.host) <= MEMBER_TEXT_MAX_LENGTH and voter.join_number >= 0


def is_valid_heartbeat(heartbeat: Heartbeat) -> bool:
    """Return whether all numbers in the heartbeat are in range."""
    if len(heartbeat.shards) > 2 or any(len(item.backups) > SUMMARY_BACKUPS_MAX_COUNT for item in heartbeat.shards):
        return False
    if len(heartbeat.slow_task) > NAME_MAX_LENGTH:
        return False
    return are_valid_pools(heartbeat.pools) and are_valid_numbers(
        *[summary.jobs for summary in heartbeat.shards],
        heartbeat.number,
        heartbeat.join_number,
        heartbeat.slots,
        heartbeat.busy,
        heartbeat.age_ms,
        heartbeat.at_ms,
        heartbeat.full_percent,
        heartbeat.protocol,
        heartbeat.directory_id,
        heartbeat.machine_id,
    )


def are_valid_pools(pools: PoolSlots) -> bool:
    """Return whether a member's slot pools have valid names and numbers of slots."""
    return len(pools) <= QUEUES_MAX_COUNT and all(
        (name == ANY_QUEUE or is_queue_name(name)) and are_valid_numbers(slots) for name, slots in pools
    )


def is_valid_loss(loss: ShardLoss) -> bool:
    """Return whether the numbers and the name in the record of a lost shard are in range."""
    return are_valid_numbers(loss.at_ms, loss.jobs or 0) and len(loss.name) <= MEMBER_TEXT_MAX_LENGTH


# --- tasks --------------------------------------------------------------------------------------------------------


def _is_name(name: str) -> bool:
    return 0 < len(name) <= NAME_MAX_LENGTH and name.isprintable() and name == name.strip()


def is_valid_header(header: Header | TaskSpec) -> bool:
    """Return whether the job options in `header` are in the ranges that `_api/tasks/options.py` allows for a task."""
    # This runs for every entry, so an option causes a further call only if the job has that option.
    is_in_range = (
        0 <= header.result_ttl_ms <= DURATION_MAX_MS
        and -1 <= header.expires_ms <= DURATION_MAX_MS
        and -PRIORITY_MAX <= header.priority <= PRIORITY_MAX
        and (header.backups is None or 0 <= header.backups <= BACKUPS_MAX)
        and len(header.definition) <= DEFINITION_MAX_LENGTH
    )
    has_valid_job_fields = isinstance(header, TaskSpec) or (
        -NUMBER_MAX <= header.due_after_ms <= NUMBER_MAX
        and header.carried_bytes <= CARRIED_MAX_BYTES + ADDED_HEADERS_MAX_BYTES
        and (header.step is None or is_valid_step(header.step))
    )
    return (
        is_in_range
        and has_valid_job_fields
        and (header.queue == DEFAULT_QUEUE or is_queue_name(header.queue))
        and (header.unique is None or is_valid_unique(header.unique))
        and (header.on_failure is None or _is_valid_handler(header.on_failure))
        and (not header.sensitive or _are_valid_sensitive_names(header.sensitive))
        and (not header.limits or _are_valid_limits(header.limits))
    )


def _are_valid_columns(columns: Columns, shared: Header, count: int) -> bool:
    """Return whether the columns fit `count` jobs, and have only values that `is_valid_header` accepts."""
    return (
        columns.fit(shared, count)
        and max(map(len, columns.unique), default=0) <= UNIQUE_KEY_MAX_BYTES
        and max(map(carried_size, columns.carried), default=0) <= CARRIED_MAX_BYTES + ADDED_HEADERS_MAX_BYTES
        and all(-1 <= expires_ms <= DURATION_MAX_MS for expires_ms in columns.expires_ms)
        and all(map(_is_timestamp, columns.due_after_ms))
    )


def _are_valid_sensitive_names(names: Sequence[str]) -> bool:
    return len(names) <= SENSITIVE_MAX_COUNT and sum(map(len, names)) <= SENSITIVE_MAX_LENGTH


def _are_valid_limits(limits: Sequence[LimitSpec]) -> bool:
    return len(limits) <= LIMITS_MAX_COUNT + 1 and all(map(_is_valid_limit, limits))


def _is_valid_handler(handler: FailureHandler) -> bool:
    names = handler.parameters
    return _is_name(handler.task) and len(names) <= len(FAILURE_PARAMETERS) and set(names) <= set(FAILURE_PARAMETERS)


def _is_valid_limit(limit: LimitSpec) -> bool:
    """Return whether a concurrency or rate limit is not too large to store, and allows at least one job to run."""
    return (
        len(limit.name) <= LIMIT_NAME_MAX
        and len(limit.by) <= NAME_MAX_LENGTH
        and 0 <= limit.running <= RUNNING_MAX_COUNT
        and 0 <= limit.starts <= RUNNING_MAX_COUNT
        and 0 <= limit.per_ms <= DURATION_MAX_MS
        and 1 <= limit.burst <= RUNNING_MAX_COUNT
        and (not limit.per or (limit.per in ("host", "node") and limit.running > 0))
        and len(limit.default) <= PAUSE_PARAMS_MAX_BYTES
    )


def is_valid_step(step: StepSpec) -> bool:
    """Return whether a workflow step depends only on earlier steps, and takes its inputs only from its dependencies."""
    needs = frozenset(step.needs)
    before = range(1, step.number) if step.number else range(1, STEPS_MAX_COUNT + 1)
    return (
        0 <= step.number <= STEPS_MAX_COUNT
        and len(needs) == len(step.needs)
        and all(item in before for item in needs)
        and all(item.steps or item.is_list for item in step.inputs)
        and all(needs.issuperset(item.steps) for item in step.inputs)
        and (not step.each or step.each in [item.name for item in step.inputs])
        and not (step.each and step.is_cleanup)
        and (step.is_cleanup or not step.needs_failure)
        and 0 <= step.delay_ms <= DURATION_MAX_MS
        and (step.retries is None or 0 <= step.retries <= NUMBER_MAX)
    )


def is_valid_unique(unique: UniqueKey | UniqueRule) -> bool:
    """Return whether a deduplication rule or key has a valid size and valid durations."""
    if not 0 <= unique.per_ms <= DURATION_MAX_MS:
        return False
    if isinstance(unique, UniqueKey):
        return len(unique.key) <= UNIQUE_KEY_MAX_BYTES
    return (
        len(unique.by) <= UNIQUE_BY_MAX_COUNT
        and sum(map(len, unique.by)) <= SENSITIVE_MAX_LENGTH
        and 0 <= unique.max_wait_ms <= DURATION_MAX_MS
        and len(unique.defaults) <= UNIQUE_DEFAULTS_MAX_BYTES
    )


def is_valid_spec(spec: TaskSpec) -> bool:
    """Return whether the task's name, options and schedule are valid."""
    return (
        _is_name(spec.name)
        and is_valid_header(spec)
        and (spec.frequency_ms == 0 or FREQUENCY_MIN_MS <= spec.frequency_ms <= DURATION_MAX_MS)
        and len(spec.cron) <= CRON_MAX_LENGTH
        and spec.cron.isprintable()
        and not (spec.cron and spec.frequency_ms)
        and 0 <= spec.jitter_ms <= DURATION_MAX_MS
        and 0 <= spec.max_late_ms <= DURATION_MAX_MS
        and 0 <= spec.version <= VERSION_MAX
        and 0 <= spec.batch_size <= BATCH_SIZE_MAX
        and 0 <= spec.batch_wait_ms <= BATCH_WAIT_MAX_MS
        and 0 <= spec.batch_waiting_count <= 2 * BATCH_SIZE_MAX
        and len(spec.renamed_to) <= NAME_MAX_LENGTH
        and len(spec.shape) <= SHAPE_MAX_BYTES
    )


def is_valid_pause(pause: Pause) -> bool:
    """Return whether a rule that pauses jobs is valid.

    The task name and the timestamps must be valid, and the argument filter must not be too large.
    """
    return (
        _is_name(pause.task)
        and are_valid_numbers(pause.at_ms, pause.until_ms)
        and len(pause.defaults) + sum(map(len, pause.defaults)) <= len(pause.where)
        and len(pause.where) <= PAUSE_PARAMS_MAX_BYTES
    )


def is_valid_override(override: LimitOverride) -> bool:
    """Return whether an override or its tombstone has a valid name, key, values and timestamps."""
    has_name = 0 < len(override.name) <= LIMIT_NAME_MAX
    has_times = are_valid_numbers(override.at_ms, override.until_ms, override.moment_ms)
    return has_name and has_times and has_valid_values(override)


def is_valid_progress(progress: ProgressReport) -> bool:
    """Return whether a job's progress report has numbers in the valid range and texts that are not too long."""
    wait = progress.wait or MemoryWait("", "")
    length = max(len(progress.text), len(wait.text), len(wait.obstacle))
    numbers = progress.done, progress.total, wait.until_ms, wait.harmless_ms
    return are_valid_numbers(*numbers) and length <= PROGRESS_TEXT_MAX_LENGTH


# --- shards -------------------------------------------------------------------------------------------------------


def is_valid_entry(entry: Entry) -> bool:
    """Return whether the values in a log entry are in their valid ranges.

    This does not check that the entry is consistent with earlier entries. The shard checks that when it applies the
    entry.
    """
    match entry:
        case Put():
            if entry.columns is not None and not _are_valid_columns(entry.columns, entry.header, len(entry.jobs)):
                return False
            has_valid_origin = entry.log_id >= 0 and entry.is_series * len(entry.jobs) <= entry.position < 1 << 48
            has_valid_mail = not entry.mailbox.size or all(map(is_valid_letter, entry.mailbox))
            return is_valid_header(entry.header) and _is_name(entry.header.task) and has_valid_origin and has_valid_mail
        case Delivered():
            return _is_timestamp(entry.at_ms) and entry.log_id >= 0 and all(map(is_valid_letter, entry.letters))
        case Assigned():
            return not entry.limiter_states or _is_valid_use_of_limits(entry)
        case Done() | MarkedFailed() | BroadcastStarted() | StepCompleted() | Erased():
            return _is_timestamp(entry.at_ms)
        case CheckpointSaved():
            return entry.offset >= 0 and entry.offset + len(entry.state) <= STEP_RECORD_MAX_BYTES
        case Replaced():
            return _is_valid_replacement(entry)
        case Revived():
            return entry.log_id >= 0 and len(entry.checkpoint or b"") <= STEP_RECORD_MAX_BYTES
        case RetryAt():
            is_valid = entry.progress is None or is_valid_progress(entry.progress)
            return is_valid and 0 < entry.due_at_ms <= NUMBER_MAX and _are_valid_limiter_states(entry.limiter_states)
        case ScheduleAdvanced():
            return are_valid_numbers(entry.number, entry.at_ms, entry.due_at_ms) and is_valid_header(entry.header)
        case ScheduleSet():
            return _is_valid_schedule(entry)
        case ScheduleStopped():
            return are_valid_numbers(entry.switched_at_ms)
        case Imported():
            return is_valid_chunk(entry.chunk)
        case _:
            return True


def is_valid_letter(letter: Letter) -> bool:
    """Return whether a letter is within the limits, and has the fields that its kind needs."""
    start, outcome, label = letter.start, letter.outcome, letter.name + letter.key
    return (
        len(letter.value) + len(letter.text or "") <= MESSAGE_MAX_BYTES
        and len(label) <= 2 * KEY_MAX_LENGTH
        and label.isprintable()
        and bool(letter.name) != bool(letter.job)
        and (outcome is not None) == (letter.kind is LetterKind.OUTCOME)
        and (outcome is None or len(outcome.result) <= CHILD_RESULT_MAX_BYTES)
        and 0 <= letter.at_us <= 1000 * NUMBER_MAX
        and are_valid_numbers(letter.number, letter.index, 0 if start is None else start.hops)
        and (
            start is None or (is_valid_header(start.header) and _is_name(start.header.task) and start.header.key != "")
        )
    )


def _is_valid_use_of_limits(entry: Assigned) -> bool:
    return (
        _are_valid_limiter_states(entry.limiter_states)
        and are_valid_numbers(entry.at_ms)
        and all(map(_is_valid_limit_history, entry.starts))
    )


def _is_valid_replacement(entry: Replaced) -> bool:
    has_valid_header = entry.header is None or is_valid_header(entry.header)
    return has_valid_header and are_valid_numbers(entry.due_at_ms, *(entry.version or ()))


def is_valid_chunk(chunk: Chunk) -> bool:
    """Return whether the chunk is internally consistent and its values are in range."""
    jobs = chunk.jobs
    return (
        len(set(jobs)) == len(jobs)
        and _has_consistent_broadcasts(chunk)
        and _has_consistent_states(chunk)
        and _has_valid_packed_jobs(chunk)
        and all(map(_is_valid_record, chunk.records))
        and all(map(_is_valid_record, chunk.dead))
        and _has_valid_progress(chunk)
        and _has_valid_schedules(chunk)
        and _are_valid_limiter_states(chunk.limiter_states)
        and all(map(_is_valid_limit_history, chunk.limit_histories))
        and _has_valid_lineage(chunk)
        and _has_valid_finished_jobs(chunk)
    )


def _has_consistent_broadcasts(chunk: Chunk) -> bool:
    """Return whether the broadcasts and their pending child jobs are exactly those that have records."""
    pending = {item.job: dict(item.pending) for item in chunk.broadcasts}
    parents = {item.job for item in chunk.records if item.state is JobState.BROADCAST}
    children = [item for item in chunk.records if item.parent]
    return (
        pending.keys() == parents
        and {job for jobs in pending.values() for job in jobs} == {item.job for item in children}
        and all(item.job in pending.get(item.parent, ()) for item in children)
    )


def _has_consistent_states(chunk: Chunk) -> bool:
    """Return whether each job is unfinished, and has the fields that its state needs."""
    return (
        all(item.state in _LIVE for item in chunk.records)
        and all((item.state in _IN_FLIGHT) == (item.worker is not None) for item in chunk.records)
        and all(item.header.step is not None for item in chunk.records if item.state in _STEP_STATES)
        and all(item.target is not None for item in chunk.records if item.state is JobState.HELD)
    )


def _has_valid_packed_jobs(chunk: Chunk) -> bool:
    """Return whether the headers are valid, and each packed job is complete and refers to one of them."""
    if not all(map(is_valid_header, chunk.headers)):
        return False
    queued = [packed for queue in (chunk.ready, chunk.delayed) for _, packed in queue]
    if not queued:
        return True
    # A packed job begins with its header number, so the greatest one has the highest number.
    return min(map(len, queued)) >= PREFIX_BYTES and int.from_bytes(max(queued)[:4]) < len(chunk.headers)


def _has_valid_progress(chunk: Chunk) -> bool:
    return all(
        are_valid_numbers(*item.version, *item.checkpoint_version, item.tries, item.attempt)
        and len(item.checkpoint) <= STEP_RECORD_MAX_BYTES
        for item in chunk.progress
    )


def _has_valid_schedules(chunk: Chunk) -> bool:
    are_valid = all(
        _is_valid_schedule(item)
        and are_valid_numbers(*item.definition_version, *item.stopped_version, *item.numbering_version)
        for item in chunk.schedules
    )
    return are_valid and all(are_valid_numbers(number) for _, _, number in chunk.occurrences)


def _has_valid_lineage(chunk: Chunk) -> bool:
    return (
        are_valid_numbers(chunk.epoch)
        and all(log_id > 0 and 0 <= index <= NUMBER_MAX for _, log_id, index in (*chunk.origins, *chunk.transferred))
        and all(log_id > 0 and 0 <= index <= NUMBER_MAX for log_id, index in chunk.known_logs)
    )


def _has_valid_finished_jobs(chunk: Chunk) -> bool:
    """Return whether the results, the remembered ids and the calls of finished unique jobs are in range."""
    return (
        all(_is_timestamp(item.at_ms) and 0 <= item.ttl_ms <= DURATION_MAX_MS for item in chunk.results)
        and all(_is_timestamp(at_ms) for table in (chunk.keyed_ids, chunk.tombstones) for _, at_ms in table)
        and all(len(item.key) <= UNIQUE_KEY_MAX_BYTES for item in chunk.finished_calls)
    )


def is_valid_restore_part(part: RestorePart) -> bool:
    """Return whether the owner can add a part of an export to its shard."""
    pauses = (*part.pauses, *map(Pause, part.paused_tasks))
    return (
        all(map(is_valid_pause, pauses))
        and all(map(is_valid_override, part.overrides))
        and all(map(_is_restorable, part.chunks))
    )


def _is_restorable(chunk: Chunk) -> bool:
    """Return whether a chunk has only unassigned jobs, failed jobs and schedules, and all of them are valid."""
    permitted = Chunk(
        chunk.headers,
        chunk.ready,
        chunk.delayed,
        chunk.records,
        chunk.dead,
        schedules=chunk.schedules,
        occurrences=chunk.occurrences,
        epoch=chunk.epoch,
    )
    ids = [*chunk.jobs, *[item.job for item in chunk.dead]]
    return (
        chunk == permitted
        and is_valid_chunk(chunk)
        and len(set(ids)) == len(ids)
        and all(ids)
        and _has_restorable_tasks(chunk)
        and not any(header.is_unshared for header in chunk.headers)
        and _are_restorable_jobs(chunk.records)
        and all(item.state is JobState.DEAD and item.outcome is not None for item in chunk.dead)
        and all(len(item.checkpoint) <= STEP_RECORD_MAX_BYTES for item in (*chunk.records, *chunk.dead))
    )


def _has_restorable_tasks(chunk: Chunk) -> bool:
    tasks = {header.task for header in chunk.headers}
    tasks.update(item.header.task for item in (*chunk.records, *chunk.dead))
    tasks.update(item.task for item in chunk.schedules)
    return RESTORE_TASK not in tasks and all(map(_is_name, tasks))


def _are_restorable_jobs(records: list[JobRecord]) -> bool:
    """Return whether these unfinished jobs depend on no member, and have the fields that their states need."""
    return (
        not any(item.worker or item.is_transferring or item.cancel_requested for item in records)
        and all(item.due_at_ms for item in records if item.state is JobState.DELAYED)
        and all(item.outcome is not None for item in records if item.state is JobState.COMPLETED)
    )


def _are_valid_limiter_states(states: list[RateLimiterState]) -> bool:
    return all(
        _is_timestamp(item.until_ms) and len(item.name) <= LIMIT_NAME_MAX and len(item.value) <= 64 for item in states
    )


def _is_valid_limit_history(history: LimitHistory) -> bool:
    pause, state = history.pause, RateLimiterState(history.name, history.value, history.started_at_ms)
    return (
        _are_valid_limiter_states([state])
        and are_valid_numbers(history.interval_ms)
        and (
            pause is None
            or (
                are_valid_numbers(*pause.version)
                and all(map(_is_timestamp, (pause.since_ms, pause.until_ms)))
                and _is_name(pause.task)
                and len(pause.where) <= PAUSE_PARAMS_MAX_BYTES
            )
        )
    )


def _is_valid_schedule(schedule: ScheduleState | ScheduleSet) -> bool:
    return (
        are_valid_numbers(schedule.number, schedule.due_at_ms, schedule.switched_at_ms)
        and 0 < schedule.frequency_ms <= DURATION_MAX_MS
        and len(schedule.cron) <= CRON_MAX_LENGTH
    )


def _is_valid_record(record: JobRecord) -> bool:
    numbers = (
        record.enqueued_at_ms,
        record.due_at_ms,
        record.started_at_ms,
        record.attempt,
        record.tries,
        record.crash_count,
        record.row,
        *record.params_version,
        *record.progress_version,
        *record.checkpoint_version,
    )
    return are_valid_numbers(*numbers) and is_valid_header(record.header) and all(map(is_valid_letter, record.mailbox))
