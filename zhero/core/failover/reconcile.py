"""The rules for merging one shard (the source) into another (the target), in a takeover or a handoff.

The rules apply to each job separately:

- A job that has finished in either shard is finished. A success in one outranks any other outcome in the other.
- A failed job in either shard stays a failed job, unless the job was retried later in the other shard.
- An assigned job stays with its worker, unless the target has retried or replaced the job since. If two workers have
  the same job, both run it, and the primary accepts only one result. An assignment to a departed worker yields
  to a later one.
- A job stays held only if neither shard has a reliable copy of it (`hold_rules.py`).
- A job that is unfinished in both shards gets the newer arguments and progress (`job_merge.py`).
- A job that only the source has is added to the target, unless the target has already finished it (`jobs/lineage.py`).

`schedule_merge.py` has the rules for schedules.

Every change is appended to the target's log, so the target's backups apply the same changes.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import replace

from ..dispatch.occurrences import drop_silently
from ..jobs.lineage import INDEX_BITS
from ..jobs.shard import Shard
from ..replication.log import ShardLog
from ..schema.entries import Adopted, Done, Imported, Orphaned, Replaced, Revived, StepCompleted
from ..schema.ids import JobId
from ..schema.members import Incarnation, ShardId
from ..schema.records import (
    BroadcastRecord,
    Chunk,
    FinishedJob,
    JobProgress,
    JobRecord,
    StoredResult,
    broadcast_outcome,
)
from ..schema.values import LOST, JobState, Outcome, Status
from .hold_rules import merge_holds
from .job_merge import continue_transfers, is_outdated_run, merge_cancel_requests, merge_changes, merge_successors
from .schedule_merge import drop_duplicate_occurrences, find_passed_runs, prepare_schedule_import

_WAITING = (JobState.READY, JobState.DELAYED, JobState.WAITING)
NOT_STARTED = (*_WAITING, JobState.HELD)
_UNASSIGNED = (*NOT_STARTED, JobState.COMPLETED)
_LIVE = (*NOT_STARTED, JobState.ASSIGNED, JobState.RUNNING)
_FAILURES = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED, Status.LOST)
"""The statuses of a failed attempt that can make the job a failed job."""
_FINISHED = (JobState.ABSENT, JobState.DEAD)

IsMember = Callable[[Incarnation], bool]
"""A function that returns whether the process of an incarnation is still in the cluster."""


def merge(
    log: ShardLog,
    chunk: Chunk,
    source: ShardId,
    now_ms: int,
    *,
    had: Container[JobId] = (),
    source_logs: Container[int] = (),
    new_logs: Container[int] = (),
    is_member: IsMember = lambda _: True,
) -> int:
    """Merge a chunk of another shard into a local shard. The chunk's timestamps must be on the local clock.

    Args:
        had: The local jobs whose origins the source includes.
        source_logs: The logs that the source has.
        new_logs: Logs from which the local shard had no job before the merge.

    Returns:
        The number of unfinished jobs that were added to the local shard.
    """
    shard = log.shard
    # Decide this before any change, because the merge itself removes some jobs in order to import them again.
    known = set(shard.lineage.finished_among([item for item in chunk.origins if item[1] not in new_logs]))
    ours = [item for item in chunk.origins if item[0] in had] if had else []
    # The lineage may not list a job that came from a damaged journal. An equal origin still shows that it is one job.
    known.update(job for job, log_id, index in ours if shard.lineage.origins.get(job) == log_id << INDEX_BITS | index)
    finished_here = {job for job in known if job not in shard}
    replaced = _drop_earlier_jobs(log, [job for job, _, _ in ours if job not in known])
    origins = {job: log_id << INDEX_BITS | index for job, log_id, index in chunk.origins} if known else {}
    # A known origin that differs from the local job's belongs to an earlier job with the same id, or to the time before
    # the job was revived as a failed job. With equal origins, neither side has revived the job.
    earlier = {job for job in known if shard.lineage.origins.get(job) not in (None, origins[job])}
    undecided = merge_holds(log, chunk, source, source_logs, new_logs)
    results = [item for item in chunk.results if item.job not in earlier]
    finished = {it.job: it.outcome for it in results if not _is_possibly_stale_failure(shard, it.job, it.outcome)}
    finished.update(
        (item.job, item.outcome)
        for item in chunk.dead
        if item.outcome is not None
        and item.job not in earlier
        and (item.job in known or not _is_newer_than_failed_job(shard.jobs.records.get(item.job), item))
    )
    finished.update(_finished_children(shard, chunk.broadcasts, results))
    finished = {job: outcome for job, outcome in finished.items() if shard.jobs.state(job) not in _FINISHED}
    _finish_jobs(log, finished, now_ms)
    # Some jobs finished elsewhere, but their outcomes have expired. Drop them unless they have started here.
    forgotten = dict.fromkeys(job for job, _ in (*chunk.keyed_ids, *chunk.tombstones))
    drop_silently(
        log, [job for job in forgotten if shard.jobs.state(job) in _UNASSIGNED and not _is_child_job(shard, job)]
    )
    # A broadcast that started only on the other side is imported with its child jobs, some of which may be running.
    started = [item.job for item in chunk.broadcasts if shard.jobs.state(item.job) in NOT_STARTED]
    drop_silently(log, started)
    replaced.update(started)
    progress: list[JobProgress] = []
    for record in chunk.records:
        dead = shard.dead.get(record.job)
        if dead is not None and record.job not in known and _is_newer_than_failed_job(record, dead):
            log.append(Revived(record.job, record.target))  # the job was retried on the other side
        if record.job in shard.steps.completed:
            continue  # this workflow step has already succeeded here
        is_current = not (record.job in earlier or record.job in undecided)
        if record.worker is not None and is_current and not is_outdated_run(shard, record):
            yield_to_run(log, record.job, record.attempt, record.worker, is_member)
        if record.job not in earlier and (newer := merge_changes(log, record, now_ms)) is not None:
            progress.append(newer)
        if record.state is JobState.COMPLETED and shard.jobs.state(record.job) in _LIVE:
            _complete_step(log, record, source.primary, now_ms)
        elif record.worker is not None and shard.jobs.state(record.job) in NOT_STARTED:
            if not is_current or is_outdated_run(shard, record) or _has_counted_death(shard, record, is_member):
                continue
            set_step_params(log, record.job, record.params)
            log.append(Adopted([record.job], [record.attempt], record.worker))
    merge_cancel_requests(log, [record for record in chunk.records if record.job not in earlier])
    continue_transfers(log, [record.job for record in chunk.records if record.is_transferring])
    merge_successors(log, (*chunk.records, *chunk.dead), now_ms)

    def is_new(job: JobId) -> bool:
        return job not in shard and job not in finished_here and (job in replaced or not shard.is_gone(job))

    are_all_new = not known and shard.knows_none(chunk.all_job_ids())
    new_part = replace(chunk, results=chunk.results[:], schedules=[]) if are_all_new else chunk.filtered(is_new, ())
    # `ShardMerge` records the absorbed logs after the last chunk.
    new_part.origins, new_part.known_logs, new_part.transferred, new_part.complete_logs = chunk.origins, [], [], []
    new_part.forgotten_logs = None
    new_part.results += [
        item
        for item in chunk.results
        # A broadcast that this merge has finished still lacks the outcomes of its members.
        if (item.child_outcomes and shard.results.child_outcomes(item.job) == {}) or shard.results.is_corrected_by(item)
    ]
    if transferred := shard.lineage.transferred.origins:  # Such a job is gone, but has not finished here.
        new_part.results += [it for it in chunk.results if it.job in transferred and it.job not in known]
    # Import child jobs only together with their broadcast.
    broadcasts = {item.job for item in new_part.broadcasts}
    new_part.records = [item for item in new_part.records if not item.parent or item.parent in broadcasts]
    new_part.dead = [it for it in chunk.dead if is_new(it.job) or (it.job in finished and it.job not in shard)]
    live = set(new_part.jobs)
    new_part.broadcasts = [_with_local_outcomes(log, item, live) for item in new_part.broadcasts]
    new_part.keyed = [job for job in new_part.keyed if job in live]
    passed = find_passed_runs(shard, chunk) if chunk.schedules else []
    prepare_schedule_import(log, chunk, new_part, live)
    new_part.progress = [item for item in progress if shard.jobs.is_live(item.job)]
    log.append(Imported(source, new_part))
    drop_silently(log, [job for job in passed if shard.jobs.state(job) in _WAITING])
    drop_duplicate_occurrences(log, chunk.schedules)
    for item in new_part.broadcasts:
        if not item.pending:
            log.append(Done([item.job], [broadcast_outcome([outcome for _, outcome in item.finished])], now_ms))
    return len(live)


def _finished_children(
    shard: Shard, broadcasts: list[BroadcastRecord], results: list[StoredResult]
) -> dict[JobId, Outcome]:
    """Return the local child jobs that have run according to another copy of their broadcast, finished or not.

    A child job's own result may have been evicted, or may arrive in a later chunk than its broadcast.
    """
    copies = [(item.job, item.finished) for item in broadcasts]
    copies += [(item.job, item.child_outcomes) for item in results if item.child_outcomes]
    finished: dict[JobId, Outcome] = {}
    for job, outcomes in copies:
        if job in shard.broadcasts:
            finished.update(shard.broadcasts[job].finished_in(outcomes))
    return finished


def _has_counted_death(shard: Shard, record: JobRecord, is_member: IsMember) -> bool:
    """Return whether the local job has already outlived the worker that `record` shows. It must not do so twice."""
    local = shard.jobs.record(record.job)
    if local is None or record.worker is None or record.cancel_requested or is_member(record.worker):
        return False
    return local.attempt >= record.attempt and local.crash_count > record.crash_count


def yield_to_run(log: ShardLog, job: JobId, attempt: int, worker: Incarnation, is_member: IsMember) -> None:
    """End a departed worker's assignment if `worker` has the job now, so that the caller can adopt that run.

    Otherwise the job would be requeued with the other jobs of the departed worker, and start beside the run.
    """
    local = log.shard.jobs.records.get(job)
    if local is None or local.worker is None or local.target is not None or local.cancel_requested:
        return
    if attempt >= local.attempt and is_member(worker) and not is_member(local.worker):
        log.append(Orphaned([job], []))


def _drop_earlier_jobs(log: ShardLog, jobs: list[JobId]) -> set[JobId]:
    """Remove local jobs that the source has finished, and then revived or enqueued again. Return the removed jobs."""
    for job in jobs:
        if job in log.shard.dead:
            log.append(Revived(job))  # This deletes the stored failure.
    waiting = [job for job in jobs if log.shard.jobs.state(job) in NOT_STARTED]
    drop_silently(log, waiting)
    return set(waiting)


def _complete_step(log: ShardLog, record: JobRecord, primary: Incarnation, now_ms: int) -> None:
    """Mark a local workflow step as succeeded, because it has succeeded in the shard that is being merged in."""
    assert record.outcome is not None
    if log.shard.jobs.state(record.job) in NOT_STARTED:
        log.append(Adopted([record.job], [record.attempt], primary))
    log.append(StepCompleted(record.job, record.outcome, now_ms))


def set_step_params(log: ShardLog, job: JobId, params: bytes) -> None:
    """Set the arguments of a waiting workflow step, because another primary has already started the same step.

    `params` includes the results of the earlier steps.
    """
    record = log.shard.jobs.records.get(job)
    if record is not None and record.state is JobState.WAITING:
        log.append(Replaced(job, params, record.due_at_ms))


def _is_possibly_stale_failure(shard: Shard, job: JobId, outcome: Outcome) -> bool:
    """Return whether to ignore a job failure that is recorded in a shard that is being merged into `shard`.

    The failure is ignored if the job might have been retried in `shard` after that failure.
    """
    record = shard.jobs.records.get(job)
    # Failures of broadcast jobs and their child jobs are never ignored, because these jobs finish together.
    if record is None or record.parent or (record.header.scope == "all" and record.target is None):
        return False
    # The outcome alone does not show whether the failure came before or after a local retry. But the failure has also
    # created a failed job, which includes the attempt number and is merged separately.
    return record.attempt > 0 and (outcome.status in _FAILURES or (outcome.is_expired and record.never_expires))


def _is_newer_than_failed_job(record: JobRecord | None, dead: JobRecord) -> bool:
    """Return whether the job in `record` was retried after the attempt that created the failed job `dead`."""
    if record is None or record.parent or record.attempt < dead.attempt:
        return False
    return record.attempt > dead.attempt or record.worker is None  # otherwise the failed run itself is still assigned


def _finish_jobs(log: ShardLog, finished: dict[JobId, Outcome], now_ms: int) -> None:
    """Mark local jobs as finished because they have finished in a shard that is being merged into this one.

    If such a job is a broadcast, its child jobs (one per member) are marked as finished too.
    """
    outcomes: dict[JobId, Outcome] = {}
    for job in finished:
        children = log.shard.broadcasts.get(job)
        for child in children.pending if children is not None else ():
            outcomes[child] = finished.get(child, LOST)
    for job, outcome in finished.items():
        outcomes.setdefault(job, outcome)
    if outcomes:
        log.append(Done(list(outcomes), list(outcomes.values()), now_ms))
        for ending in log.shard.endings.finished[-len(outcomes) :]:
            if isinstance(ending, FinishedJob) and ending.record.job in finished:
                ending.is_reported = True


def _with_local_outcomes(log: ShardLog, broadcast: BroadcastRecord, live: set[JobId]) -> BroadcastRecord:
    """Return a copy of `broadcast` that includes the outcomes of the child jobs that finished in the local shard.

    `broadcast` comes from a shard that is being merged in, and has one child job per member. `live` contains the jobs
    that are still unfinished.
    """
    outcome_of = log.shard.results.outcome
    pending = [(child, member) for child, member in broadcast.pending if child in live]
    ended = [(member, outcome_of(child) or LOST) for child, member in broadcast.pending if child not in live]
    return BroadcastRecord(broadcast.job, pending, [*broadcast.finished, *ended])


def _is_child_job(shard: Shard, job: JobId) -> bool:
    record = shard.jobs.records.get(job)
    return record is not None and bool(record.parent)
