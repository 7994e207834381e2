"""The log entries that add jobs to a shard, and those that change the schedules which create jobs."""

from collections.abc import Collection
from dataclasses import replace
from itertools import cycle

from zhero._model.schema.cleanups import inherits_turn
from zhero._model.schema.entries import BroadcastStarted, Put, ScheduleAdvanced, ScheduleSet, ScheduleStopped
from zhero._model.schema.ids import JobId, child_job_id
from zhero._model.schema.limits import UNPACKED_BYTES
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import BroadcastState, JobRecord
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, RESTORE_TASK, SCHEDULE_TASK
from zhero._model.schema.values import Header, JobState, Outcome, Status
from zhero._model.schema.workflows import is_never

from .mail import add_receipts
from .parts import ShardParts


def apply_put(shard: ShardParts, entry: Put) -> None:
    if entry.more:
        shard.open_batch.append(entry)
        return
    if shard.open_batch:
        close_batch(shard)
    if entry.jobs:
        _insert(shard, entry)
    elif entry.position:
        shard.lineage.claim(entry.log_id, entry.position)


def close_batch(shard: ShardParts) -> None:
    """Add the jobs of the open batch. The entry that causes them closes it too (`dispatch/remains.py`)."""
    batch, shard.open_batch = shard.open_batch, []
    for part in batch:
        _insert(shard, part)


def _insert(shard: ShardParts, entry: Put) -> None:
    header = entry.header
    if entry.log_id:
        shard.lineage.record_put(entry, entry.position or shard.last_index)
    # Packing would copy large arguments. A job above `LARGE_BYTES` is the only job of its entry.
    is_large = entry.jobs and len(entry.jobs[0][1]) > UNPACKED_BYTES
    table, headers = shard.jobs.headers, [header] if entry.columns is None else entry.headers()
    if entry.mailbox.size or is_large or any(it.is_unshared or not table.has_room(it) for it in headers):
        _insert_records(shard, entry, headers if entry.columns else headers * len(entry.jobs))
    else:
        _insert_packed(shard, entry, headers)


def _insert_packed(shard: ShardParts, entry: Put, headers: list[Header]) -> None:
    """Store the jobs of `entry` as bytes. `headers` has one header for all of them, or one for each."""
    header, due_at_ms = entry.header, entry.due_at_ms
    times = entry.at_ms.to_bytes(6) + due_at_ms.to_bytes(6)
    prefixes = [shard.jobs.headers.intern(it).to_bytes(4) + times for it in headers]
    table = shard.jobs.delayed if due_at_ms else shard.jobs.ready
    new = dict(entry.jobs)
    _require_new(shard, entry, new)
    for (job, params), prefix in zip(entry.jobs, cycle(prefixes)):
        table[job] = prefix + params
    if shard.jobs.external_ids is not None:
        shard.jobs.external_ids.add(entry.jobs)
    if header.task == MESSAGE_TASK:
        shard.jobs.mail.add_parcels(new, is_old=True)
    shard.jobs.bytes += sum(map(len, new.values()))
    jobs = list(new)
    if entry.keyed:
        shard.jobs.keyed.update(jobs)
    if due_at_ms:
        shard.queue.enqueue_delayed(due_at_ms, jobs)
    else:
        own_headers = None if entry.columns is None else dict(zip(jobs, headers, strict=True))
        shard.queue.enqueue_ready(header, jobs, own_headers=own_headers)


def _insert_records(shard: ShardParts, entry: Put, headers: list[Header]) -> None:
    """Insert the jobs of `entry` into the shard, and create a `JobRecord` for each job.

    Use this function if the jobs have options that no other enqueue call shares.
    """
    # Other jobs are stored as bytes that refer to the shard's table of headers. That table never shrinks, so a
    # header that is used only once must not be added to it.
    at_ms, due_at_ms, jobs = entry.at_ms, entry.due_at_ms, [job for job, _ in entry.jobs]
    state = queued_state(entry.header, due_at_ms)
    _require_new(shard, entry, dict.fromkeys(jobs))
    for row, ((job, params), header) in enumerate(zip(entry.jobs, headers, strict=True)):
        record = JobRecord(job, header, params, at_ms, state)
        record.due_at_ms, record.mailbox, record.checkpoint = due_at_ms, entry.mailbox, entry.checkpoint
        record.row = row if header.key else 0
        _index(shard, record)
    if state is JobState.READY:
        own_headers = None if entry.columns is None else dict(zip(jobs, headers, strict=True))
        shard.queue.enqueue_ready(entry.header, jobs, front=_goes_first(entry.header), own_headers=own_headers)
    if entry.keyed:
        shard.jobs.keyed.update(jobs)
    if entry.keyed and entry.mailbox.size:
        add_receipts(shard, entry.mailbox, entry.at_ms)
    shard.queue.prune_if_needed()


def _require_new(shard: ShardParts, entry: Put, jobs: Collection[JobId]) -> None:
    """Raise `Bug` unless the distinct ids `jobs` are all jobs of `entry`, and the shard has none of them."""
    if len(jobs) < len(entry.jobs):
        raise shard.jobs.bug(f"a job id appears twice in {entry}")
    if not shard.jobs.contains_none(jobs):
        for job in jobs:
            shard.jobs.require_transition(job, entry)


def add_record(shard: ShardParts, record: JobRecord) -> None:
    _index(shard, record)
    if record.state is JobState.READY:
        front = not record.attempt and _goes_first(record.header)
        shard.queue.enqueue_ready(record.header, [record.job], record.target, front=front)


def _goes_first(header: Header) -> bool:
    # The limiter sorts the jobs at the front of a lane by age, which would move a cleanup job to the back again.
    return inherits_turn(header) and not header.limits


def _index(shard: ShardParts, record: JobRecord) -> None:
    """Store a job in every part of the shard that needs it, except the queues of ready jobs."""
    header, queue = record.header, shard.queue
    shard.jobs.add_record(record)
    if header.task == SCHEDULE_TASK:
        shard.dynamic_schedules.add(record)
    elif header.task == RESTORE_TASK:
        shard.restores.add_row(record)
    shard.unique.add(record)
    if header.step is not None:
        shard.steps.update(record)
    if record.worker is not None:
        shard.jobs.assign_to(record, record.worker)
    if queue.limiter is not None:
        queue.withdraw_blocked(record)
        has_turn = record.worker is not None or record.attempt or inherits_turn(header)
        if has_turn or shard.jobs.is_held_in_line(record.job):
            queue.limiter.adopt(record.job)
    if record.state is JobState.DELAYED:
        queue.due.push(record.due_at_ms, record.job)
    if shard.name == "own" or record.is_transferring:
        queue.note_if_misplaced(record)


def apply_broadcast(shard: ShardParts, entry: BroadcastStarted) -> None:
    shard.jobs.require_transition(entry.job, entry)
    record = shard.jobs.ensure_record(entry.job)
    shard.jobs.set_state(record, JobState.BROADCAST)
    skipped = Outcome(Status.SKIPPED)
    broadcast = shard.jobs.broadcasts[entry.job] = BroadcastState({}, dict.fromkeys(entry.skipped, skipped))
    header = record.header
    if header.key or header.unique is not None:
        header = replace(header, key="", unique=None)  # the key and the unique key belong to the parent only
    for member in entry.members:
        job = child_job_id(entry.job, member.node)
        child = JobRecord(job, header, record.params, record.enqueued_at_ms, JobState.READY)
        child.parent, child.target = entry.job, member
        if job in shard.jobs.dead:  # a failed job of an earlier broadcast with the same keyed id
            shard.endings.remove_failed_job(job)
        shard.lineage.origins.pop(job, None)
        shard.jobs.add_record(child)
        broadcast.pending[job] = member
        shard.queue.enqueue_ready(child.header, [job], member)


def apply_schedule_set(shard: ShardParts, entry: ScheduleSet) -> None:
    shard.schedule_table.put(entry, shard.version)


def apply_schedule_stopped(shard: ShardParts, entry: ScheduleStopped) -> None:
    shard.schedule_table.stop(entry, shard.version)


def apply_schedule_advanced(shard: ShardParts, entry: ScheduleAdvanced) -> None:
    shard.jobs.require_transition(entry.job, entry)
    shard.schedule_table.advance(entry)
    _insert(shard, Put(entry.header, [(entry.job, NO_PARAMS)], entry.at_ms, log_id=entry.log_id))


def queued_state(header: Header, due_at_ms: int) -> JobState:
    """Return the state of an unassigned job that has this due time."""
    if not due_at_ms:
        return JobState.READY
    return JobState.WAITING if header.step is not None and is_never(due_at_ms) else JobState.DELAYED
