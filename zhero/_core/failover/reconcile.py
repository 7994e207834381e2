"""The rules for merging one shard (the source) into another (the target), in a takeover or a handoff.

The rules apply to each job separately:

- A job that has finished in either shard is finished. A success in one outranks any other outcome in the other.
- A failed job in either shard stays a failed job, unless the job was retried later in the other shard.
- An assigned job stays with its worker, unless the target has retried or replaced the job since. If two workers have
  the same job, both run it, and the primary accepts only one result. An assignment to a departed worker yields
  to a later one.
- A job stays held only if neither shard has a reliable copy of it (`hold_rules.py`).
- A job that is unfinished in both shards gets the newer arguments and progress (`job_merge.py`).
- A job that only the source has is added to the target, unless the target has already finished it (`shard/lineage.py`).

`schedule_merge.py` has the rules for schedules.

Every change is appended to the target's log, so the target's backups apply the same changes.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass, replace

from zhero._model.schema.entries import Adopted, Done, Imported, Orphaned, Replaced, Revived, StepCompleted
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.records import (
    BroadcastRecord,
    Chunk,
    FinishedJob,
    JobProgress,
    JobRecord,
    StoredResult,
    broadcast_outcome,
)
from zhero._model.schema.values import LOST, JobState, Outcome, Status

from ..dispatch.occurrences import drop_silently
from ..replication.log import ShardLog
from ..shard.lineage import INDEX_BITS
from ..shard.shard import Shard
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

_Origins = list[tuple[JobId, int, int]]
"""Jobs, each with the log and the index of the entry that enqueued it."""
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
    spared: Container[JobId] = (),
    is_member: IsMember = lambda _: True,
) -> int:
    """Merge a chunk of another shard into a local shard. The chunk's timestamps must be on the local clock.

    Args:
        had: The local jobs whose origins the source includes.
        source_logs: The logs that the source has.
        new_logs: Logs from which the local shard had no job before the merge.
        spared: The jobs that are new, although other jobs with their ids have ended here (see `freed_ids.py`).

    Returns:
        The number of unfinished jobs that were added to the local shard.
    """
    steps = _ChunkMerge(log, chunk, source, now_ms, is_member, spared)
    steps.compare_origins(had, new_logs)
    undecided = merge_holds(log, chunk, source, source_logs, new_logs)
    finished = steps.outcomes_in_source()
    _finish_jobs(log, finished, now_ms)
    steps.drop_forgotten_jobs()
    steps.drop_unstarted_broadcasts()
    progress = steps.merge_live_jobs(undecided)
    steps.merge_marks()
    return steps.import_new_jobs(finished, progress)


@dataclass(eq=False, repr=False)
class _ChunkMerge:
    """The steps of `merge`, and what the origins in the chunk have shown about its jobs."""

    _log: ShardLog
    _chunk: Chunk
    _source: ShardId
    _now_ms: int
    _is_member: IsMember
    _spared: Container[JobId]

    def __post_init__(self) -> None:
        self._shard = self._log.shard
        self._known: set[JobId] = set()  # The local shard includes the entries that enqueued these jobs of the chunk.
        self._finished_here: set[JobId] = set()  # The known jobs that the local shard no longer has.
        self._earlier: set[JobId] = set()  # The known jobs whose ids now belong to later local jobs.
        self._replaced: set[JobId] = set()  # The local jobs that were removed in order to import them again.

    def compare_origins(self, had: Container[JobId], new_logs: Container[int]) -> None:
        """Find the chunk's jobs that the local shard has had, and remove the local jobs that they replace."""
        shard, origins = self._shard, self._chunk.origins
        ours = [item for item in origins if item[0] in had] if had else []
        # Decide this before any change, because the merge itself removes some jobs in order to import them again.
        self._known = known = _known_jobs(shard, origins, ours, new_logs)
        self._finished_here = {job for job in known if job not in shard}
        self._replaced = _drop_earlier_jobs(self._log, [job for job, _, _ in ours if job not in known])
        theirs = {job: log_id << INDEX_BITS | index for job, log_id, index in origins} if known else {}
        # A known origin that differs from the local job's belongs to an earlier job with the same id, or to the time
        # before the job was revived as a failed job. With equal origins, neither side has revived the job.
        self._earlier = {job for job in known if shard.lineage.origins.get(job) not in (None, theirs[job])}

    # --- the jobs that have finished in the source --------------------------------------------------------------------

    def outcomes_in_source(self) -> dict[JobId, Outcome]:
        """Return the unfinished local jobs that have finished in the source, each with its outcome."""
        shard, chunk, earlier = self._shard, self._chunk, self._earlier
        results = [item for item in chunk.results if item.job not in earlier]
        finished = {it.job: it.outcome for it in results if not _is_possibly_stale_failure(shard, it.job, it.outcome)}
        for dead in chunk.dead:
            if dead.outcome is None or dead.job in earlier:
                continue
            if dead.job in self._known or not _is_newer_than_failed_job(shard.jobs.records.get(dead.job), dead):
                finished[dead.job] = dead.outcome
        finished.update(_finished_children(shard, chunk.broadcasts, results))
        return {job: outcome for job, outcome in finished.items() if shard.jobs.state(job) not in _FINISHED}

    def drop_forgotten_jobs(self) -> None:
        """Remove the jobs that finished in the source, whose outcomes have expired, unless they have started here."""
        shard, chunk = self._shard, self._chunk
        forgotten = dict.fromkeys(job for job, _ in (*chunk.keyed_ids, *chunk.tombstones))
        jobs = [job for job in forgotten if shard.jobs.state(job) in _UNASSIGNED and not _is_child_job(shard, job)]
        drop_silently(self._log, jobs)

    # --- the jobs that both shards have -------------------------------------------------------------------------------

    def drop_unstarted_broadcasts(self) -> None:
        """Remove the broadcasts that have started only in the source."""
        # Such a broadcast is imported with its child jobs, some of which may be running.
        jobs = [item.job for item in self._chunk.broadcasts if self._shard.jobs.state(item.job) in NOT_STARTED]
        drop_silently(self._log, jobs)
        self._replaced.update(jobs)

    def merge_live_jobs(self, undecided: Container[JobId]) -> list[JobProgress]:
        """Apply the retries, arguments and runs of the source's unfinished jobs to their local copies.

        Args:
            undecided: The held jobs for which the source is too old to decide.

        Returns:
            The progress that the local jobs must take from the source.
        """
        log, shard, earlier, now_ms = self._log, self._shard, self._earlier, self._now_ms
        progress: list[JobProgress] = []
        for record in self._chunk.records:
            job = record.job
            if job in shard.dead:
                self._revive_if_retried(record)
            if job in shard.steps.completed:
                continue  # this workflow step has already succeeded here
            worker = None if job in earlier or job in undecided else record.worker  # Only a current run counts.
            if worker is not None and not is_outdated_run(shard, record):
                yield_to_run(log, job, record.attempt, worker, self._is_member)
            if job not in earlier and (newer := merge_changes(log, record, now_ms)) is not None:
                progress.append(newer)
            if record.state is JobState.COMPLETED and shard.jobs.state(job) in _LIVE:
                _complete_step(log, record, self._source.primary, now_ms)
            elif worker is not None and shard.jobs.state(job) in NOT_STARTED:
                self._adopt_run(record, worker)
        return progress

    def _revive_if_retried(self, record: JobRecord) -> None:
        """Revive a local failed job if the source has retried it."""
        if record.job not in self._known and _is_newer_than_failed_job(record, self._shard.dead[record.job]):
            self._log.append(Revived(record.job, record.target))

    def _adopt_run(self, record: JobRecord, worker: Incarnation) -> None:
        """Assign a waiting local job to the worker that has it in the source, unless that run is known to be over."""
        if is_outdated_run(self._shard, record) or _has_counted_death(self._shard, record, self._is_member):
            return
        set_step_params(self._log, record.job, record.params)
        self._log.append(Adopted([record.job], [record.attempt], worker))

    def merge_marks(self) -> None:
        """Copy the cancellation requests, transfers, successors and aliases of the source's jobs."""
        log, chunk, earlier = self._log, self._chunk, self._earlier
        merge_cancel_requests(log, [record for record in chunk.records if record.job not in earlier])
        continue_transfers(log, [record.job for record in chunk.records if record.is_transferring])
        merge_successors(log, (*chunk.records, *chunk.dead), self._now_ms)

    # --- the jobs that only the source has ----------------------------------------------------------------------------

    def import_new_jobs(self, finished: Container[JobId], progress: list[JobProgress]) -> int:
        """Append the entry that imports the new jobs, the schedules and `progress`.

        Args:
            finished: The local jobs that this merge has finished.

        Returns:
            The number of unfinished jobs that were added.
        """
        log, shard, chunk = self._log, self._shard, self._chunk
        new_part = self._new_part(finished)
        live = set(new_part.jobs)
        new_part.broadcasts = [_with_local_outcomes(log, item, live) for item in new_part.broadcasts]
        new_part.keyed = [job for job in new_part.keyed if job in live]
        passed = find_passed_runs(shard, chunk) if chunk.schedules else []
        prepare_schedule_import(log, chunk, new_part, live)
        new_part.progress = [item for item in progress if shard.jobs.is_live(item.job)]
        log.append(Imported(self._source, new_part))
        drop_silently(log, [job for job in passed if shard.jobs.state(job) in _WAITING])
        drop_duplicate_occurrences(log, chunk.schedules)
        _finish_broadcasts(log, new_part.broadcasts, self._now_ms)
        return len(live)

    def _new_part(self, finished: Container[JobId]) -> Chunk:
        """Return a copy of the chunk with only the jobs and results that the local shard lacks."""
        shard, chunk, is_new = self._shard, self._chunk, self._is_new
        are_all_new = not self._known and shard.knows_none(chunk.all_job_ids())
        part = replace(chunk, results=chunk.results[:], schedules=[]) if are_all_new else chunk.filtered(is_new, ())
        part.origins = chunk.origins
        # `ShardMerge` records the absorbed logs after the last chunk.
        part.known_logs, part.transferred, part.complete_logs, part.forgotten_logs = [], [], [], None
        part.results += self._further_results()
        # Import child jobs only together with their broadcast.
        broadcasts = {item.job for item in part.broadcasts}
        part.records = [item for item in part.records if not item.parent or item.parent in broadcasts]
        part.dead = [
            item for item in chunk.dead if is_new(item.job) or (item.job in finished and item.job not in shard)
        ]
        return part

    def _is_new(self, job: JobId) -> bool:
        shard = self._shard
        is_gone = shard.is_gone(job) and job not in self._replaced and job not in self._spared
        return job not in shard and job not in self._finished_here and not is_gone

    def _further_results(self) -> list[StoredResult]:
        """Return the results that the local shard needs, although their jobs may not be new to it."""
        results, local = self._chunk.results, self._shard.results
        further = [
            item
            for item in results
            # A broadcast that this merge has finished still lacks the outcomes of its members.
            if (item.child_outcomes and local.child_outcomes(item.job) == {}) or local.is_corrected_by(item)
        ]
        if transferred := self._shard.lineage.transferred.origins:  # Such a job is gone, but has not finished here.
            further += [item for item in results if item.job in transferred and item.job not in self._known]
        return further


def _known_jobs(shard: Shard, origins: _Origins, ours: _Origins, new_logs: Container[int]) -> set[JobId]:
    """Return the jobs in `origins` that the shard has or has had. It has a job with the id of each one in `ours`."""
    known = set(shard.lineage.finished_among([item for item in origins if item[1] not in new_logs]))
    # The lineage may not list a job that came from a damaged journal. An equal origin still shows that it is one job.
    known.update(job for job, log_id, index in ours if shard.lineage.origins.get(job) == log_id << INDEX_BITS | index)
    return known


def _finish_broadcasts(log: ShardLog, broadcasts: list[BroadcastRecord], now_ms: int) -> None:
    """Finish the imported broadcasts whose last child jobs had finished in the local shard."""
    for item in broadcasts:
        if not item.pending:
            log.append(Done([item.job], [broadcast_outcome([outcome for _, outcome in item.finished])], now_ms))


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
