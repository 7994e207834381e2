"""Keeping a shard's assignments true when its primary changes, and when a worker dies, leaves or rejoins."""

from collections.abc import Sequence

from zhero._model.rules.validation import is_valid_chunk
from zhero._model.schema.entries import (
    Adopted,
    Done,
    Imported,
    MarkedFailed,
    Orphaned,
    RetryAt,
    Unassigned,
    WorkerRejoined,
)
from zhero._model.schema.events import JobRetried
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.messages import ActiveAssignment, ShardMoved
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import LOST, Disposition, FinalReport, JobState, Outcome, Status

from ..dispatch.final_entries import append_final
from ..dispatch.occurrences import is_superseded
from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.crashes import (
    POISON_DEATHS,
    SUSPECT_DEATHS,
    can_kill,
    is_suspect,
    poison_outcome,
    rerun_delay_ms,
    suspect_outcome,
)
from ..shard.lineage import INDEX_BITS, covers, intake_log_id, log_id_of
from ..shard.shard import Shard
from .context import FailoverContext
from .hold import held_records
from .reconcile import NOT_STARTED, IsMember, set_step_params, yield_to_run
from .recovery_query import RecoveryQuery

_SKIPPED = Outcome(Status.SKIPPED)
_WAITING = (JobState.READY, JobState.DELAYED)
_ENDINGS = (Disposition.DONE, Disposition.DEAD)


def adopt_query_result(
    context: FailoverContext, target: ShardLog, query: RecoveryQuery, now_ms: int, *, more: bool = False
) -> None:
    """Announce that `target` has the jobs of the queried shard, and record which workers hold them.

    Args:
        more: Whether unassigned jobs remain to be merged into `target`.
    """
    shard_id, moves = query.shard_id, context.moves
    moved = ShardMoved(shard_id, target.id, more)
    context.broadcast(moved)
    for source in moves.destinations:
        if source.primary in context.members and moves.resolve(source) == shard_id:
            # The node that first took over `source` may not have notified the primary of `source`.
            context.effects.send_reliable(source.primary, ShardMoved(source, target.id, more))
    latest: dict[JobId, int] = {}
    for run in [assignment.run for assignments in query.assignments.values() for assignment in assignments]:
        latest[run.job] = max(run.attempt, latest.get(run.job, 0))
    for worker, assignments in query.assignments.items():
        newest = [assignment for assignment in assignments if assignment.run.attempt == latest[assignment.run.job]]
        adopt_reported(target, query, worker, newest, now_ms, context.members.has_process)
    requeue_orphans(context, target, now_ms)
    if target.id == shard_id:
        context.primary_changes.resume_shard(shard_id)
    else:
        context.primary_changes.handle_shard_moved(moved)
    for worker in query.assignments:
        _apply_reports(context, target, query, worker, now_ms)


def adopt_late_reply(context: FailoverContext, query: RecoveryQuery, worker: Incarnation, now_ms: int) -> None:
    """Apply a worker's reply that has arrived after the recovery query timed out."""
    target = context.shards.get_active(context.moves.resolve(query.shard_id))
    if target is not None:
        adopt_reported(target, query, worker, query.assignments[worker], now_ms, context.members.has_process)
        _apply_reports(context, target, query, worker, now_ms)


def _apply_reports(
    context: FailoverContext, target: ShardLog, query: RecoveryQuery, worker: Incarnation, now_ms: int
) -> None:
    if reports := [assignment.report for assignment in query.assignments[worker] if assignment.report is not None]:
        context.dispositions.handle_reports(target, worker, reports, now_ms)


def requeue_orphans(context: FailoverContext, log: ShardLog, now_ms: int, *, only_node: NodeId | None = None) -> None:
    """Release the jobs of all workers that departed before this node began to serve the shard.

    Args:
        only_node: If given, handle only the earlier incarnations of this node.
    """
    # First apply the results that arrived while the shard was not served, so that finished jobs do not run again.
    buffered, log.buffered_reports = log.buffered_reports, {}
    for worker, report in buffered.values():
        # A live worker includes the job in its reply to the recovery query, or has returned it.
        if report is not None and worker not in context.members:
            context.dispositions.handle_reports(log, worker, [report], now_ms)
    former = filter(None, [record.former_worker for record in held_records(log.shard)])
    for worker in sorted({*_pinned_members(log.shard), *log.shard.jobs.assigned_counts, *former}):
        if worker not in context.members and only_node in (None, worker.node):
            release_worker(context, log, worker, now_ms, is_progress_unknown=True)


def requeue_unreceived(log: ShardLog, query: RecoveryQuery) -> None:
    """Requeue the jobs that a restarted primary had assigned to its backup, although no member has received them.

    Such a job may have been accepted locally. Otherwise the successor would notice only later that it is not running.
    """
    shard, origins = log.shard, log.shard.lineage.origins
    own_logs = log_id_of(log.id), intake_log_id(log.id)
    held = {assignment.run.job for assignments in query.assignments.values() for assignment in assignments}
    # An at-most-once job is assigned only after its commit, so an absent node has received it.
    jobs = [
        job
        for job, record in shard.jobs.records.items()
        if record.worker in query.assignments and job not in held and job in origins and record.attempt == 1
        if origins[job] >> INDEX_BITS in own_logs and not covers(query.known_logs, origins[job])
        if not (record.header.once or record.cancel_requested or record.target) and shard.allows(job, Unassigned)
    ]
    if jobs:
        log.append(Unassigned(jobs))


def apply_final_report(context: FailoverContext, log: ShardLog, final: FinalReport, now_ms: int) -> None:
    """Apply the part of a worker's final report that concerns the jobs of one shard."""
    # A later attempt may have started, and a broadcast's child cannot move to another worker.
    records = filter(None, map(log.shard.jobs.record, dict.fromkeys(final.unstarted)))
    unstarted = [record.job for record in records if record.attempt == 1 and record.target is None]
    context.dispositions.handle_returned(log, final.worker, unstarted, now_ms)
    # A held job takes only its end from the report. Another copy may have made the retry already.
    held = {record.job for record in held_records(log.shard) if record.former_worker == final.worker}
    ended = {report.job for report in final.reports if report.job in held and report.disposition in _ENDINGS}
    if reports := [report for report in final.reports if report.job in ended or log.shard.jobs.is_assigned(report.job)]:
        context.dispositions.handle_reports(log, final.worker, reports, now_ms)


def release_worker(
    context: FailoverContext, log: ShardLog, worker: Incarnation, now_ms: int, *, is_progress_unknown: bool = False
) -> None:
    """Requeue the jobs of a departed worker. If its process has rejoined, the process keeps them instead."""
    current = context.members.current_incarnation(worker)
    if current is not None:
        if worker in log.shard.jobs.assigned_counts or worker in _pinned_members(log.shard):
            log.append(WorkerRejoined(worker, current))
        return
    final_state = context.members.final_state(worker)
    context.sender.return_unsent(log, now_ms, worker)
    if (final := context.departures.report_of(worker)) is not None:
        final_state = MemberState.LEFT
        apply_final_report(context, log, final, now_ms)
    if log.is_gated and log.role is Role.SERVING:
        return  # Another copy may show that the jobs have finished. The gate calls again when it opens.
    if final_state is MemberState.DEAD and any(item.worker == worker for item in log.shard.jobs.assigned_suspects()):
        context.reruns.handle_suspect_crashed(now_ms)
    events = requeue_jobs_of(log, worker, now_ms, final_state=final_state, is_progress_unknown=is_progress_unknown)
    for event in events:
        context.effects.emit(event)


def adopt_reported(
    log: ShardLog,
    query: RecoveryQuery,
    worker: Incarnation,
    assignments: Sequence[ActiveAssignment],
    now_ms: int,
    is_member: IsMember,
) -> None:
    """Make a shard match `assignments`, which is the worker's complete list of the jobs of the queried shard."""
    shard = log.shard
    reported = {assignment.run.job: assignment for assignment in assignments}
    expected = () if worker in query.redirected else query.expected.get(worker, ())
    for job in expected:  # An assignment that the worker does not list never reached it.
        record = shard.jobs.records.get(job)
        if job not in reported and record is not None and record.worker == worker and shard.allows(job, Unassigned):
            if record.cancel_requested:
                append_final(log, Done([job], [Outcome(Status.CANCELLED)], now_ms))
            else:
                log.append(Unassigned([job]))
    for job, assignment in reported.items():
        record = shard.jobs.records.get(job)
        if record is not None and assignment.report is not None and record.attempt >= assignment.run.attempt:
            continue  # the result of this run is already known
        if job in shard.steps.completed:
            continue
        yield_to_run(log, job, assignment.run.attempt, worker, is_member)
        state = shard.jobs.state(job)
        if state in NOT_STARTED:
            set_step_params(log, job, assignment.run.params)
            log.append(Adopted([job], [assignment.run.attempt], worker))
        elif (
            state is JobState.ABSENT
            and not shard.is_gone(job)
            and is_valid_chunk(chunk := _chunk_of(assignment, worker))
        ):
            log.append(Imported(query.shard_id, chunk))


def _chunk_of(assignment: ActiveAssignment, worker: Incarnation) -> Chunk:
    """Wrap a job that a worker has reported in a `Chunk`, so that the job can be added to a shard.

    This is needed after a failover if the new primary does not have the job. Either the job had no replicas, or it was
    assigned on the other side of a network partition.
    """
    run = assignment.run
    record = JobRecord(
        run.job, run.header, run.params, run.enqueued_at_ms, JobState.ASSIGNED, run.attempt, run.tries - 1
    )
    record.worker, record.checkpoint = worker, run.checkpoint
    if run.header.scope == "all":
        record.target = worker  # an assigned job of scope "all" is a child job, pinned to its worker
    return Chunk(records=[record], epoch=run.epoch)


def requeue_jobs_of(
    log: ShardLog,
    incarnation: Incarnation,
    now_ms: int,
    *,
    final_state: MemberState | None,
    is_progress_unknown: bool = False,
) -> list[JobRetried]:
    """Requeue the jobs of a member that has died or left. Jobs that cannot run again are finished instead.

    Args:
        final_state: DEAD or LEFT, or None if that is not known. Only a death counts against a job.
        is_progress_unknown: Whether this node has just become the primary, and so does not know which jobs had started.

    Returns:
        An event for each job that must wait before it runs again (see `shard/crashes.py`).
    """
    _finish_child_jobs(log, incarnation, final_state, now_ms, is_progress_unknown=is_progress_unknown)
    _finish_revived_child_jobs(log, incarnation, now_ms)
    if incarnation not in log.shard.jobs.assigned_counts:
        return []
    killed = _requeue_assigned(log, incarnation, now_ms, has_died=final_state is MemberState.DEAD)
    records = [log.shard.jobs.record_of(job) for job in killed]
    return [_delay_suspect(log, record, now_ms) for record in records if record.crash_count >= SUSPECT_DEATHS]


def _finish_child_jobs(
    log: ShardLog, worker: Incarnation, final_state: MemberState | None, now_ms: int, *, is_progress_unknown: bool
) -> None:
    """Finish a departed worker's child job of each broadcast. No other member can run it."""
    shard = log.shard
    for children in list(shard.broadcasts.values()):
        records = [shard.jobs.record_of(job) for job, member in children.pending.items() if member == worker]
        # A broadcast that reaches a member as it leaves has not failed.
        outcomes = [
            _SKIPPED if final_state is MemberState.LEFT and _is_unstarted(record, is_progress_unknown) else LOST
            for record in records
        ]
        if records:
            append_final(log, Done([record.job for record in records], outcomes, now_ms))


def _finish_revived_child_jobs(log: ShardLog, worker: Incarnation, now_ms: int) -> None:
    """Finish the waiting jobs that are still pinned to a departed worker, such as a retried child job."""
    pinned = [record for record in log.shard.jobs.records.values() if record.target == worker]
    if revived := [record.job for record in pinned if record.state in _WAITING]:
        append_final(log, Done(revived, [LOST] * len(revived), now_ms))


def _requeue_assigned(log: ShardLog, worker: Incarnation, now_ms: int, *, has_died: bool) -> list[JobId]:
    """Requeue or finish each job of a departed worker. Return the requeued jobs that may have killed the worker."""
    requeued: list[JobId] = []
    killed: list[JobId] = []
    assigned = [record for record in log.shard.jobs.records.values() if record.worker == worker]
    suspects = [record.job for record in assigned if is_suspect(record)]
    for record in assigned:
        if record.header.once and log.role is Role.PREPARING:
            continue  # The successor of this shard may know that the job has finished.
        # The job need not be RUNNING: a job that blocks the event loop kills its worker before the start is reported.
        may_have_killed = has_died and can_kill(record.header)
        if (outcome := _outcome_without_rerun(log.shard, record, worker)) is not None:
            append_final(log, Done([record.job], [outcome], now_ms))
        elif may_have_killed and suspects == [record.job] and record.crash_count + 1 >= POISON_DEATHS:
            append_final(log, MarkedFailed(record.job, poison_outcome(record), now_ms))
        else:
            requeued.append(record.job)
            if may_have_killed:
                killed.append(record.job)
    if requeued:
        log.append(Orphaned(requeued, killed))
    return killed


def _outcome_without_rerun(shard: Shard, record: JobRecord, worker: Incarnation) -> Outcome | None:
    """Return the outcome of a departed worker's job that must not run again, or None if it may."""
    if record.header.once or record.target == worker or is_superseded(shard, record.job):
        return LOST
    return Outcome(Status.CANCELLED) if record.cancel_requested else None


def _is_unstarted(record: JobRecord, is_progress_unknown: bool) -> bool:
    """Return whether a job had never started when its worker left gracefully."""
    # A leaving worker reports every job that it has started, so this assignment was still on its way.
    is_in_transit = record.attempt == 1 and record.state is JobState.ASSIGNED and not is_progress_unknown
    return is_in_transit or not record.attempt


def _delay_suspect(log: ShardLog, record: JobRecord, now_ms: int) -> JobRetried:
    """Postpone a job that has just been requeued, and return the event that reports this."""
    job, header, outcome = record.job, record.header, suspect_outcome(record)
    delay_ms = rerun_delay_ms(record, log.shard.limits.crash_delay_ms)
    # Only `Orphaned` counts a death, and it requeues the job. `RetryAt` delays only a job that is assigned.
    log.append(Adopted([job], [record.attempt], log.shard.primary))
    log.append(RetryAt(job, outcome, deadline_after(now_ms, delay_ms), uses_retry=False))
    return JobRetried(job, header.task, header.announce, record.attempt, delay_ms, False, outcome.failure, header.key)


def _pinned_members(shard: Shard) -> set[Incarnation]:
    """Return the members that have jobs reserved for them in the shard. Broadcasts create such jobs."""
    members = {member for children in shard.broadcasts.values() for member in children.pending.values()}
    return members | {record.target for record in shard.jobs.records.values() if record.target is not None}
