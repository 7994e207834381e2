"""The rules for merging one shard into another, in a takeover or a handoff.

The rules apply job by job:

- A job that has finished on either side is finished. A dead letter on either side stays a dead letter, unless the other
  side has retried the job since.
- An assigned job stays with its worker. If two workers hold the same job, both run it, and the primary accepts the
  result of one.
- Otherwise a local job stays as it is, and an unknown job is imported.
- A waiting at-most-once job of an unreachable primary is in doubt until that primary returns or an operator decides.
- Of two schedules for a task, the higher occurrence number wins, and an unstarted occurrence of the other is dropped. A
  cron schedule that has had no occurrence yet does not override the other one.

Every change is appended to the log of the target shard, so its replicas follow.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ..dispatch.rounds import drop_silently, is_superseded, is_unstarted
from ..jobs.shard import Shard
from ..replication.log import ShardLog
from ..schema.entries import (
    Adopted,
    DeadLettered,
    Done,
    DoubtCleared,
    Imported,
    Orphaned,
    Replaced,
    RetryAt,
    Revived,
    Unassigned,
    WorkerRejoined,
)
from ..schema.messages import ActiveAssignment
from ..schema.records import BroadcastRecord, Chunk, JobRecord, ScheduleState, broadcast_outcome
from ..schema.validation import is_valid_chunk
from ..schema.values import NO_JOB, Failure, Incarnation, JobId, JobState, MemberState, NodeId, Outcome, ShardId, Status

POISON_KILLS = 3
"""Number of members that may die while running a job before the job becomes a dead letter."""
_LOST = Outcome(Status.LOST)
_SKIPPED = Outcome(Status.SKIPPED)
_WAITS = (JobState.READY, JobState.DELAYED)
_UNBEGUN = (*_WAITS, JobState.DOUBTFUL)
_LIVE = (*_UNBEGUN, JobState.ASSIGNED, JobState.RUNNING)
_FAILURES = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED)
"""The statuses with which a run can turn its job into a dead letter."""
_OVER = (JobState.ABSENT, JobState.DEAD)


def merge(log: ShardLog, chunk: Chunk, source: ShardId, now_ms: int, *, surely: bool = True) -> int:
    """Merge a chunk of another shard into a local shard. The chunk's timestamps must be on the local clock.

    Args:
        is_source_current: Whether the chunk shows the latest state of its jobs. False if their primary became
            unreachable and may still be running them.

    Returns:
        The number of unfinished jobs that were imported.
    """
    shard = log.shard
    if surely:
        _clear(log, chunk)
    else:
        chunk = chunk.with_doubtful_jobs(source.primary)
    over = {it.job: it.outcome for it in chunk.results}
    over = {job: outcome for job, outcome in over.items() if not _may_go_on(shard, job, outcome)}
    over.update((it.job, it.outcome) for it in chunk.dead if it.outcome is not None and not _is_ahead(shard, it))
    over = {job: outcome for job, outcome in over.items() if shard.state(job) not in _OVER}
    _end(log, over, now_ms)
    # Some jobs finished elsewhere, but their outcomes have expired. Drop them unless they have started here.
    forgotten = dict.fromkeys(job for job, _ in (*chunk.keyed_ids, *chunk.tombstones))
    drop_silently(log, [job for job in forgotten if shard.state(job) in _UNBEGUN and not _is_part(shard, job)])
    # A broadcast that started only on the other side is imported with its child jobs, some of which may be running.
    drop_silently(log, [it.job for it in chunk.broadcasts if shard.state(it.job) in _WAITS])
    for record in chunk.records:
        dead = shard.dead.get(record.job)
        if dead is not None and _has_gone_on(record, dead):
            log.append(Revived(record.job, record.target))  # the job was retried on the other side
        if record.job in shard.steps.kept:
            continue  # this workflow step has already succeeded here
        if record.is_completed_step and shard.state(record.job) in _LIVE:
            _keep(log, record, source.primary)
        elif record.worker is not None and shard.state(record.job) in _UNBEGUN:
            _give_params(log, record.job, record.params)
            log.append(Adopted([record.job], [record.attempt], record.worker))

    def is_new(job: JobId) -> bool:
        return job not in shard and not shard.is_over(job)

    tasks = {plan.task for plan in chunk.schedules if plan.task not in shard.plans}
    fresh = chunk.filtered(_any if shard.never_had(chunk.all_job_ids()) else is_new, tasks)
    # Import child jobs only together with their broadcast.
    spread = {it.job for it in fresh.broadcasts}
    fresh.records = [it for it in fresh.records if not it.parent or it.parent in spread]
    # Skip jobs that are in doubt because of this node. It does not have them, so it has handed them off since.
    home = shard.home.node
    fresh.records = [it for it in fresh.records if it.state is not JobState.DOUBTFUL or _node_of(it) != home]
    fresh.dead = [it for it in chunk.dead if is_new(it.job) or (it.job in over and it.job not in shard)]
    live = set(fresh.jobs)
    fresh.broadcasts = [_with_ends(log, it, live) for it in fresh.broadcasts]
    fresh.keyed = [job for job in fresh.keyed if job in live]
    drop_silently(log, [shard.plans[it.task].running for it in chunk.schedules if _is_behind(shard, it)])
    known = tasks | shard.plans.keys()
    fresh.occurrences = [it for it in chunk.occurrences if (it[0] in live or it[0] in shard) and it[1] in known]
    fresh.occurrences = [it for it in fresh.occurrences if it[0] not in shard.rounds and it[0] not in shard.dead]
    for plan in fresh.schedules:
        if plan.running not in live and shard.state(plan.running) in _OVER:
            plan.running = NO_JOB
    both = [merged for plan in chunk.schedules if plan.task not in tasks and (merged := _merged(shard, plan, live))]
    fresh.schedules = fresh.schedules + both
    log.append(Imported(source, fresh))
    _drop_second_rounds(log, chunk.schedules)
    for it in fresh.broadcasts:
        if not it.pending:
            log.append(Done([it.job], [broadcast_outcome([outcome for _, outcome in it.finished])], now_ms))
    return len(live)


def _keep(log: ShardLog, record: JobRecord, home: Incarnation) -> None:
    """Mark a local workflow step as completed because it has succeeded in the other shard."""
    assert record.outcome is not None
    if log.shard.state(record.job) in _UNBEGUN:
        log.append(Adopted([record.job], [record.attempt], home))
    log.append(RetryAt(record.job, record.outcome, record.due_at_ms, uses_retry=False))


def _give_params(log: ShardLog, job: JobId, params: bytes) -> None:
    """Copy the arguments, which include the results of earlier steps, to a waiting step that started elsewhere."""
    record = log.shard.records.get(job)
    if record is not None and record.is_waiting_step:
        log.append(Replaced(job, params, record.due_at_ms))


def _any(job: JobId) -> bool:
    return True


def _clear(log: ShardLog, chunk: Chunk) -> None:
    """Release the jobs in doubt that the chunk shows as still waiting, and therefore not started."""
    shard = log.shard
    if not shard.count(JobState.DOUBTFUL):
        return
    waits = [job for job, _ in (*chunk.ready, *chunk.delayed)]
    waits += [it.job for it in chunk.records if it.state in _WAITS]
    cleared = [job for job in waits if shard.state(job) is JobState.DOUBTFUL]
    if cleared:
        log.append(DoubtCleared(cleared))


def _node_of(record: JobRecord) -> NodeId | None:
    """Return the id of the node to which the job is pinned, or which may have started it if it is in doubt."""
    return None if record.target is None else record.target.node


def _may_go_on(shard: Shard, job: JobId, outcome: Outcome) -> bool:
    """Return whether a failure stored in the other shard must not finish the local job.

    Such a failure created a dead letter, which is merged separately and includes the attempt number. Without the dead
    letter it is unknown whether the failure came before or after a local retry. Broadcasts and child jobs are excluded,
    because they finish together.
    """
    record = shard.records.get(job)
    if record is None or record.parent or (record.header.scope == "all" and record.target is None):
        return False
    return record.attempt > 0 and outcome.status in _FAILURES


def _is_ahead(shard: Shard, dead: JobRecord) -> bool:
    """Return whether the local job is newer than a dead letter from the other shard."""
    record = shard.records.get(dead.job)
    return record is not None and _has_gone_on(record, dead)


def _has_gone_on(record: JobRecord, dead: JobRecord) -> bool:
    """Return whether a job was restarted or requeued after the run that made it a dead letter elsewhere."""
    if record.parent or record.attempt < dead.attempt:
        return False
    return record.attempt > dead.attempt or record.worker is None  # otherwise the failed run itself is still assigned


def _end(log: ShardLog, over: dict[JobId, Outcome], now_ms: int) -> None:
    """Finish local jobs that have finished in the other shard, together with their unfinished child jobs."""
    ends: dict[JobId, Outcome] = {}
    for job in over:
        parts = log.shard.parts.get(job)
        for part in parts.pending if parts is not None else ():
            ends[part] = over.get(part, _LOST)
    for job, outcome in over.items():
        ends.setdefault(job, outcome)
    if ends:
        log.append(Done(list(ends), list(ends.values()), now_ms))


def _with_ends(log: ShardLog, it: BroadcastRecord, live: set[JobId]) -> BroadcastRecord:
    """Return an imported broadcast, updated with the outcomes of child jobs that have finished here."""
    ended = list(it.finished)
    for part, member in it.pending:
        if part not in live:
            ended.append((member, log.shard.memory.outcome(part) or _LOST))
    return BroadcastRecord(it.job, [(part, member) for part, member in it.pending if part in live], ended)


def _merged(shard: Shard, plan: ScheduleState, live: set[JobId]) -> ScheduleState | None:
    """Merge an imported schedule with the local one for the same task. Return None if the local one is unchanged."""
    ours = shard.plans[plan.task]
    running = ours.running
    is_late = not ours.is_new and plan.number < ours.number and is_unstarted(shard, plan.running)
    if not running and not is_late and (plan.running in live or shard.state(plan.running) not in _OVER):
        running = plan.running
    if ours.is_new or plan.is_new:  # a newly created schedule does not know which occurrences the other has missed
        older = min(ours, plan, key=lambda it: (it.is_new, it.number))
        number, due_at_ms = older.number, older.due_at_ms
    else:
        number, due_at_ms = max(ours.number, plan.number), max(ours.due_at_ms, plan.due_at_ms)
    is_new, stopped = ours.is_new and plan.is_new, ours.stopped or plan.stopped
    merged = replace(ours, number=number, due_at_ms=due_at_ms, running=running, stopped=stopped, is_new=is_new)
    return None if merged == ours else merged


def _drop_second_rounds(log: ShardLog, plans: Sequence[ScheduleState]) -> None:
    """Drop an imported occurrence that has not started if its schedule already has another current occurrence."""
    shard = log.shard
    second = [plan.running for plan in plans if plan.running and plan.running != shard.plans[plan.task].running]
    drop_silently(log, [job for job in second if shard.state(job) is JobState.READY])


def _is_behind(shard: Shard, plan: ScheduleState) -> bool:
    """Return whether the imported schedule is ahead of the local one, whose occurrence has not started."""
    ours = shard.plans.get(plan.task)
    return ours is not None and not plan.is_new and ours.number < plan.number and is_unstarted(shard, ours.running)


def _is_part(shard: Shard, job: JobId) -> bool:
    record = shard.records.get(job)
    return record is not None and bool(record.parent)


def adopt(
    log: ShardLog,
    executor: Incarnation,
    loans: Sequence[ActiveAssignment],
    asked: Sequence[JobId],
    source: ShardId,
    now_ms: int,
) -> None:
    """Update a shard from a worker's complete list of the jobs that it holds from the source shard.

    Args:
        expected_jobs: The jobs that the source shard showed as assigned to the worker. Any that the worker does not
            report never reached it, and are requeued.
    """
    shard = log.shard
    told = {it.run.job: it for it in loans}
    for job in asked:
        record = shard.records.get(job)
        if job not in told and record is not None and record.worker == executor and shard.allows(job, Unassigned):
            if record.cancel_requested:
                log.append(Done([job], [Outcome(Status.CANCELLED)], now_ms))
            else:
                log.append(Unassigned([job]))
    for job, loan in told.items():
        state = shard.state(job)
        record = shard.records.get(job)
        if record is not None and loan.report is not None and record.attempt >= loan.run.attempt:
            continue  # the result of this run is already known
        if job in shard.steps.kept:
            continue
        if state in _UNBEGUN:
            _give_params(log, job, loan.run.params)
            log.append(Adopted([job], [loan.run.attempt], executor))
        elif state is JobState.ABSENT and not shard.is_over(job) and is_valid_chunk(chunk := _chunk_of(loan, executor)):
            log.append(Imported(source, chunk))


def _chunk_of(loan: ActiveAssignment, executor: Incarnation) -> Chunk:
    """Return a chunk for a job that only its worker knows, because it had no replicas or crossed a partition."""
    run = loan.run
    record = JobRecord(
        run.job, run.header, run.params, run.enqueued_at_ms, JobState.ASSIGNED, run.attempt, run.tries - 1
    )
    record.worker, record.checkpoint = executor, run.checkpoint
    if run.header.scope == "all":
        record.target = executor  # an assigned job of scope "all" is a child job, pinned to its worker
    return Chunk(records=[record])


def orphan(log: ShardLog, life: Incarnation, now_ms: int, *, ended: MemberState | None, unseen: bool = False) -> None:
    """Requeue the jobs of a member that is gone, or finish those that cannot run again.

    Args:
        final_state: DEAD or LEFT, or None if that is not known. Only a death counts towards `POISON_KILLS`.
        is_progress_unknown: Whether this node was not the primary, and so cannot know which jobs had started.
    """
    shard = log.shard
    for parts in list(shard.parts.values()):
        its = [shard.record_of(part) for part, member in parts.pending.items() if member == life]
        # A broadcast that reaches a member as it leaves has not failed.
        outcomes = [_SKIPPED if ended is MemberState.LEFT and not it.attempt else _LOST for it in its]
        if its:
            log.append(Done([it.job for it in its], outcomes, now_ms))
    revived = [it.job for it in shard.records.values() if it.target == life and it.state in _WAITS]
    if revived:
        log.append(Done(revived, [_LOST] * len(revived), now_ms))
    if life not in shard.lent:
        return
    again: list[JobId] = []
    killed: list[JobId] = []
    for record in [it for it in shard.records.values() if it.worker == life]:
        may_have_killed = ended is MemberState.DEAD and (unseen or record.state is JobState.RUNNING)
        if record.header.once or record.target == life or is_superseded(shard, record.job):
            log.append(Done([record.job], [_LOST], now_ms))
        elif record.cancel_requested:
            log.append(Done([record.job], [Outcome(Status.CANCELLED)], now_ms))
        elif may_have_killed and record.crash_count + 1 >= POISON_KILLS:
            log.append(DeadLettered(record.job, _poisoned(record), now_ms))
        else:
            again.append(record.job)
            if may_have_killed:
                killed.append(record.job)
    if again:
        log.append(Orphaned(again, killed))


def follow(log: ShardLog, before: Incarnation, now: Incarnation) -> None:
    """Move the assigned and pinned jobs of a member that has rejoined to its new incarnation."""
    shard = log.shard
    if before in shard.lent or before in pinned(shard):
        log.append(WorkerRejoined(before, now))


def pinned(shard: Shard) -> set[Incarnation]:
    """Return the members to which a job is pinned, which means that no other member may run it."""
    members = {member for parts in shard.parts.values() for member in parts.pending.values()}
    return members | {record.target for record in shard.records.values() if record.target is not None}


def _poisoned(record: JobRecord) -> Outcome:
    what = f"{POISON_KILLS} members died while they ran it, {record.attempt} runs in all; it is not run again"
    return Outcome(Status.CRASHED, b"", Failure("Poisoned", what))
