"""When a hold starts, what it awaits, and when it ends. `hold.py` applies these decisions.

| a hold starts when | it awaits | it ends with |
|---|---|---|
| a backup takes over an unreliable replica | the primary's log | `merge_holds`, `release_unjournaled` |
| an at-most-once job that was assigned at such a takeover is returned or retried | that primary | `merge_holds` |
| a primary restarts, or stops during a transfer | its absent peers | `merge_holds`, `release_answered` |
| a copy is damaged, incomplete or forgotten | a reliable copy | `merge_holds` |

The result of a held job's former worker and an operator's decision end any hold, because they decide the job itself.
"""

from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import replace
from functools import cache, partial

from zhero._model.schema.entries import Adopted, Done, HoldEnded
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import STUCK_AFTER_MS
from zhero._model.schema.members import NO_PRIMARY, Incarnation, MemberState, ShardId
from zhero._model.schema.messages import QueryAssignments
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import LOST, JobState

from ..dispatch.final_entries import append_final
from ..dispatch.primary.dispositions import update_held
from ..membership.member_list import DepartedMember
from ..replication.backup import Replica
from ..replication.log import ShardLog
from ..replication.roles import BackupRole, Role
from ..shard.lineage import (
    INDEX_BITS,
    UNCLAIMED,
    answer_mark,
    covers,
    end_mark,
    log_id_of,
    overflow_mark,
    peer_mark,
    unclaimed_logs,
    unlisted_mark,
)
from ..shard.shard import Shard
from .context import FailoverContext
from .copies import Copy
from .hold import NOT_RUNNING, Hold, HoldReason, held_records, stop_awaiting_primary
from .job_merge import is_outdated_run
from .recovery_query import RecoveryQuery

# --- the start of a hold ----------------------------------------------------------------------------------------------


def hold_for_replica(
    context: FailoverContext, shard_id: ShardId, replica: Replica, query: RecoveryQuery
) -> Hold | None:
    """Return the hold for a replica that this node is about to merge, or None if the replica is reliable."""
    primary, members = shard_id.primary, context.members
    if replica.is_damaged:
        return Hold(HoldReason.DAMAGED)
    if query.is_forgotten(replica.shard):
        return Hold(HoldReason.FORGOTTEN)
    has_continued = context.shards.handed_off.has_newer_than(Copy.of_replica(shard_id, replica).position)
    held_by = None if has_continued else members.local.incarnation.node
    hold = partial(Hold, awaited_log=log_id_of(shard_id), held_by=held_by)
    if context.is_outdated(shard_id, replica):
        return hold(HoldReason.OUTDATED)
    if replica.role is BackupRole.FROZEN:
        return hold(HoldReason.MAY_HAVE_STARTED, NO_PRIMARY if members.get_by_node(primary.node) else primary)
    # A primary that only became unreachable may still start its at-most-once jobs, and one that continued without
    # this backup may have started them.
    is_current = members.has_stopped_for_certain(primary) and not replica.may_be_outdated
    return None if is_current else hold(HoldReason.MAY_HAVE_STARTED, primary)


def hold_after_restart(
    context: FailoverContext, log: ShardLog, query: RecoveryQuery, peers: Mapping[NodeId, int], now_ms: int
) -> None:
    """Hold the affected jobs of a shard from this node's journal.

    Args:
        peers: The nodes that may have continued the shard, each with the boot time of its last known process, or 0.
    """
    hold, count = Hold(HoldReason.UNCONFIRMED), 0
    if query.is_forgotten(log.shard):
        hold = Hold(HoldReason.FORGOTTEN)
        count = hold.apply_to_shard(log, now_ms)
    else:
        if query.moved_into is not None:
            count = hold.apply_to_jobs(log, _old_unconfirmed_jobs(log, query, now_ms - context.limits.id_ttl_ms))
        # Membership is not enough, because a member can stop before it has answered. A successor does not answer for
        # the absent peers, because it may have taken over an outdated replica.
        if absent := tuple(node for node in peers if node not in query.answered):
            reason = HoldReason.OUTDATED if log.is_outdated else HoldReason.MAY_HAVE_STARTED
            waiting = Hold(reason, awaited_log=log_id_of(log.id), awaited_nodes=absent)
            if (waiting_count := waiting.apply_to_shard(log, now_ms)) and query.moved_into is None:
                hold, count = waiting, waiting_count  # The merge with a reliable successor ends this hold at once.
            if held_records(log.shard):
                _record_marks(log, {peer_mark(log_id_of(log.id), node): peers[node] for node in absent})
    if count:
        context.effects.emit(hold.event(context.members.local.info.name, count))


def _old_unconfirmed_jobs(log: ShardLog, query: RecoveryQuery, forgotten_ms: int) -> list[JobId]:
    """Return the jobs that the successor has never had from this log, and whose ids it may have forgotten.

    Their callers got no reply, and may have sent them again. Only its id shows that such a job is the same one.
    """
    shard, log_id = log.shard, log_id_of(log.id)
    return [
        job
        for job, origin in shard.lineage.origins.items()
        if origin >> INDEX_BITS == log_id and not covers(query.known_logs, origin)
        if shard.jobs.is_live(job) and (info := shard.info(job)) and info.enqueued_at_ms < forgotten_ms
    ]


def hold_unconfirmed_transfers(log: ShardLog, peers: tuple[NodeId, ...]) -> None:
    """Hold the jobs that a stopping node leaves in its journal, although one of these peers may have received them."""
    jobs = [job for job in log.shard.queue.misplaced if log.shard.jobs.is_transferring(job)]
    Hold(HoldReason.OUTDATED, awaited_log=log_id_of(log.id), awaited_nodes=peers).apply_to_jobs(log, jobs)


def record_overflow(log: ShardLog) -> None:
    """Record that the jobs which a shard's lineage does not list can finish from now on, if its gate is open.

    Behind a closed gate, no waiting job starts or is cancelled. A copy that arrives meanwhile therefore needs no hold.
    """
    known = log.shard.lineage.known
    logs = () if log.is_gated else unclaimed_logs(known, unlisted_mark)
    if marks := sorted(set(map(overflow_mark, logs)) - known.keys()):
        log.amend(Chunk(known_logs=[(mark, UNCLAIMED) for mark in marks]))


def hold_undecided(log: ShardLog, origin_logs: Mapping[JobId, int]) -> None:
    """Hold the jobs that one side of a merge has, and of which the other side cannot show whether it has had them.

    Args:
        origin_logs: The log that has enqueued each job, or 0 for a job without an origin.
    """
    for log_id in sorted(set(origin_logs.values())):
        # A further copy of the job's log cannot show that either, so it must not end the hold.
        hold = Hold(HoldReason.DAMAGED, awaited_log=log_id and overflow_mark(log_id))
        hold.apply_to_jobs(log, [job for job, key in origin_logs.items() if key == log_id])


# --- the end of a hold ------------------------------------------------------------------------------------------------


def awaited_nodes(shard: Shard) -> set[NodeId]:
    """Return the nodes for whose answers some held job waits."""
    return {node for nodes in {record.awaited_nodes for record in held_records(shard)} for node in nodes}


def _awaited_logs(shard: Shard) -> dict[int, NodeId | None]:
    """Return the logs for whose primary some held job waits, each with the node that has taken the job over."""
    held = held_records(shard)
    return {record.awaited_log: record.held_by for record in held if record.awaited_log and not record.awaited_nodes}


def lacks_answer(shard: Shard, process: Incarnation) -> bool:
    """Return whether the primary for which a held job waits might later need an answer for this process."""
    known = shard.lineage.known
    return any(known.get(answer_mark(log_id, process.node), -1) < process.boot for log_id in _awaited_logs(shard))


def expect_primary(context: FailoverContext, log: ShardLog, shard_id: ShardId) -> bool:
    """Have the next clean survey recorded for the primary of an unreliable replica, and return whether it needs that.

    Its journal may have at-most-once jobs that the replica lacks. It will hold them, even if `log` holds no job.
    """
    members = context.members
    # Each answer takes a place in the lineage, so a cluster without such tasks records none.
    has_at_most_once = any(spec.once for member in members for spec in member.specs.values())
    if is_expected := has_at_most_once and members.get_by_node(shard_id.primary.node) is None:
        log.unanswered_logs.add(log_id_of(shard_id))
    return is_expected


def record_answers(log: ShardLog, answered: Collection[Incarnation], returned: Container[NodeId]) -> None:
    """Keep the answers of a clean survey for the primaries that the held jobs await, or that may hold jobs.

    Such a primary will await its former peers, but a reload or a recovery may retire their node ids before it returns.
    Its peers are among the members at the takeover, and among the nodes that have `returned` from a journal since.
    """
    awaited = dict.fromkeys(sorted(log.unanswered_logs)) | _awaited_logs(log.shard)
    log.unanswered_logs.clear()
    for log_id, held_by in awaited.items():
        is_first = held_by is None or answer_mark(log_id, held_by) not in log.shard.lineage.known
        peers = [peer for peer in answered if is_first or peer.node in returned]
        _record_marks(log, {answer_mark(log_id, peer.node): peer.boot for peer in peers})


def record_leavers(context: FailoverContext, log: ShardLog, shard_id: ShardId) -> None:
    """Answer for the nodes that left while the primary of `shard_id` was silent, and so before any takeover."""
    members = context.members
    if (primary := members.departed.get(shard_id.primary)) is not None:
        # A primary whose event loop is blocked misses departures too, and sends heartbeats until it counts as stuck.
        window_ms = STUCK_AFTER_MS + context.swim.detection_max_ms
        latest = {incarnation.node: departed for incarnation, departed in members.departed.items()}
        leavers = [
            departed.info.incarnation
            for node, departed in latest.items()
            if departed.state is MemberState.LEFT and members.get_by_node(node) is None
            if 0 < primary.since_ms - departed.since_ms <= window_ms
        ]
        _record_marks(log, {answer_mark(log_id_of(shard_id), peer.node): peer.boot for peer in leavers})


def record_own_answer(context: FailoverContext, departed: DepartedMember) -> None:
    """Record that this node has not continued the shards of a dead primary without backups.

    No node takes such a shard over. The mark stays in the own shard, and so outlasts this node's id.
    """
    members, own = context.members, context.shards.own
    if context.limits.backups or departed.state is not MemberState.DEAD or own.role is not Role.SERVING:
        return
    staying = [member for member in members if not member.is_leaving]
    for shard_id in [summary.shard_id for summary in departed.shards if not summary.backups]:
        logs = [log_id_of(shard_id)]
        has_had = context.known_to(QueryAssignments(0, shard_id, 0, logs)) or context.replicas.get(shard_id)
        if has_had or context.moves.successor_of(shard_id) or context.shards.handed_off.has_newer_than(logs):
            continue
        peers = [members.local]
        # One member answers for those that may have no shard any more. Two shards with one mark would overlap.
        if not any(member.is_older_than(members.local) for member in staying) and not members.local.is_leaving:
            record_leavers(context, own, shard_id)
            peers += [member for member in members.others if member.is_leaving]
        _record_marks(own, {answer_mark(logs[0], peer.incarnation.node): peer.incarnation.boot for peer in peers})


def awaited_answers(shard: Shard) -> list[int]:
    """Return the marks of the answers for which some held job waits."""
    holds = {(record.awaited_log, record.awaited_nodes) for record in held_records(shard)}
    return sorted({answer_mark(log_id, node) for log_id, nodes in holds for node in nodes})


def _record_marks(log: ShardLog, boots: Mapping[int, int]) -> None:
    if marks := [(mark, boot) for mark, boot in boots.items() if boot > log.shard.lineage.known.get(mark, 0)]:
        log.amend(Chunk(known_logs=sorted(marks)))


def _has_answered(known: Mapping[int, int], log_id: int, node: NodeId) -> bool:
    # A primary that was only cut off can have met a later process of the node, which may have continued the log.
    return known.get(answer_mark(log_id, node), -1) >= known.get(peer_mark(log_id, node), 0)


def release_answered(
    log: ShardLog, answered: Container[NodeId], forgetful: Collection[NodeId] = (), marks: Mapping[int, int] = {}
) -> None:
    """Record that these nodes have nothing newer than a local shard, and release the jobs that await no other node.

    Args:
        marks: The answers of absent nodes that other shards have recorded.
    """
    # A node that may have forgotten the shard cannot give that answer, now or later.
    forgotten = [record.job for record in held_records(log.shard) if {*forgetful} & {*record.awaited_nodes}]
    Hold(HoldReason.FORGOTTEN).apply_to_jobs(log, forgotten)
    known = log.shard.lineage.known
    known = known | {mark: boot for mark, boot in marks.items() if boot > known.get(mark, -1)}

    @cache
    def unanswered(log_id: int, nodes: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        return tuple(node for node in nodes if node not in answered and not _has_answered(known, log_id, node))

    changed = [
        replace(record, awaited_nodes=nodes)
        for record in held_records(log.shard)
        if (nodes := unanswered(record.awaited_log, record.awaited_nodes)) != record.awaited_nodes
    ]
    update_held(log, [record for record in changed if record.awaited_nodes])
    _release(log, [record for record in changed if not record.awaited_nodes])


def _release(log: ShardLog, records: list[JobRecord]) -> None:
    """End the holds of these jobs. A job that may have started is treated like any other job of its former worker."""
    unassigned = [record.job for record in records if record.former_worker is None]  # `Adopted` clears that field.
    for record in records:
        if record.former_worker is not None:
            log.append(Adopted([record.job], [record.attempt], record.former_worker))
    if unassigned:
        log.append(HoldEnded(unassigned))


def _is_answered(record: JobRecord, *copies: Container[int]) -> bool:
    """Return whether a hold awaits only a log, and one of these copies includes the state of that log's primary."""
    return not record.awaited_nodes and any(end_mark(record.awaited_log) in logs for logs in copies)


def release_unjournaled(log: ShardLog, now_ms: int) -> None:
    """End the holds that the awaited primary has not decided, because it lacks the job. No newer state can arrive."""
    records = [record for record in held_records(log.shard) if _is_answered(record, log.shard.lineage.known)]
    # The primary cannot tell a kill from a power cut, after which a job may have started without a trace.
    lost = {record.job: LOST for record in records if record.header.once and _may_have_been_due(record)}
    _release(log, [record for record in records if record.job not in lost])
    if lost:
        append_final(log, Done([*lost], [*lost.values()], now_ms))


def _may_have_been_due(record: JobRecord) -> bool:
    # The due time in this copy proves nothing, because a wake or a replacement may have cleared it since.
    # Only the owner can have started a job that is being transferred, and it will recognize the transfer.
    return not record.is_transferring


def _combined(local: JobRecord, incoming: JobRecord, node: NodeId, *, is_newer: bool, is_older: bool) -> JobRecord:
    """Return a job that both copies hold, as the shard of `node` holds it after their merge.

    `incoming` is newer if it has a log that `local` lacks, and older in the opposite case. Diverged copies are both.
    """
    # If both copies have the same log, the restarted primary's copy decides, and awaits only its absent peers.
    is_from_primary = not is_older and incoming.awaited_nodes and not local.awaited_nodes
    deciding = incoming if is_newer or is_from_primary else local
    nodes = deciding.awaited_nodes
    if nodes and is_newer is is_older:  # Neither copy follows the other, so the peers of both may have continued.
        nodes = (*local.awaited_nodes, *incoming.awaited_nodes)
    # The state of the peer that took the job over is now here, even if that peer has since been removed.
    nodes = tuple(dict.fromkeys(node if item in (local.held_by, incoming.held_by) else item for item in nodes))
    held = replace(local, target=deciding.target, awaited_log=deciding.awaited_log, awaited_nodes=nodes)
    # The latest assignment may be in progress, even if the copy that knows of it is the older one.
    copies = [item for item in (deciding, incoming, local) if not _has_ended_in(item, local, incoming)]
    latest = max(copies, key=lambda item: (item.former_worker is not None, item.attempt))
    return replace(held, former_worker=latest.former_worker, attempt=max(local.attempt, incoming.attempt))


def _has_ended_in(held: JobRecord, *copies: JobRecord) -> bool:
    """Return whether one of `copies` has recorded the end of the assignment that an at-most-once job remembers."""
    # Any other job can have two runs with one attempt number, and the remembered one may still be in progress.
    if not held.header.once or held.former_worker is None or held.cancel_requested:
        return False
    newer = [item for item in copies if item.attempt >= held.attempt and item.progress_version > held.progress_version]
    return any(item.former_worker is None for item in newer)


def _is_confirmed(shard: Shard, theirs: JobRecord, primary: Incarnation) -> bool:
    """Return whether a job that was assigned at a takeover awaits `primary`, which has started no further run of it."""
    ours = shard.jobs.stored_records.get(theirs.job)
    if ours is None or ours.target is None or ours.header.scope != "any" or ours.state is JobState.HELD:
        return False
    if ours.target.node != primary.node or theirs.target is not None:
        return False
    if theirs.attempt == ours.attempt:  # A returned job keeps its attempt number when it goes to another worker.
        return ours.worker is None or theirs.worker in (None, ours.worker)
    # The worker has returned the job to that primary. After a restart, the journal may just lack the assignment.
    return theirs.attempt < ours.attempt and theirs.worker is None and ours.target.boot == primary.boot


def _has_missed_retry(shard: Shard, theirs: JobRecord, primary: Incarnation) -> bool:
    """Return whether a held retry awaits `primary`, which still lists the previous run and so has not started it."""
    ours = shard.jobs.stored_records.get(theirs.job)
    if ours is None or ours.target is None or ours.target.node != primary.node or theirs.target is not None:
        return False
    return not ours.awaited_log and theirs.attempt == ours.attempt and is_outdated_run(shard, theirs)


def merge_holds(
    log: ShardLog, chunk: Chunk, source: ShardId, source_logs: Container[int], new_logs: Container[int] = ()
) -> set[JobId]:
    """Decide which of the jobs that a local shard and a merged chunk both have are held. The newer copy decides.

    Returns:
        The jobs that stay held because the chunk, whose shard has the logs `source_logs`, is too old to decide.
    """
    shard = log.shard
    incoming = {item.job: item for item in chunk.records if item.state is JobState.HELD}
    # If a worker returned one of these jobs after this merge, nothing would end its hold.
    stop_awaiting_primary(log, [item.job for item in chunk.records if _is_confirmed(shard, item, source.primary)])
    local_logs = _logs_before_merge(log, source, new_logs) if incoming else set[int]()
    _hold_outdated(log, incoming.values(), local_logs)
    if not shard.jobs.count(JobState.HELD):
        return set()
    held = [shard.jobs.record_of(job) for job in chunk.jobs if shard.jobs.state(job) is JobState.HELD]
    undecided = {record.job for record in held if _awaits_other_log(record, source_logs)}
    _combine_holds(log, [(item, incoming[item.job]) for item in held if item.job in incoming], local_logs, source_logs)
    _end_holds(log, held, chunk, source.primary, kept={*incoming, *undecided})
    return undecided


def _logs_before_merge(log: ShardLog, source: ShardId, new_logs: Container[int]) -> set[int]:
    """Return the logs that a local shard had before the merge with `source` began."""
    # The merge has listed the source's log and `new_logs` as unclaimed, although the local shard has never had them.
    known = log.shard.lineage.known.items()
    had = [key for key, index in known if index != UNCLAIMED or (key != log_id_of(source) and key not in new_logs)]
    return {log_id_of(log.id), *had}


def _awaits_other_log(held: JobRecord, logs: Container[int]) -> bool:
    """Return whether a hold awaits a log that a copy with these logs has never had. That copy is then older still."""
    return bool(held.awaited_log) and held.awaited_log not in logs


def _hold_outdated(log: ShardLog, incoming: Iterable[JobRecord], local_logs: Container[int]) -> None:
    """Hold the local jobs that are held in a newer copy."""
    outdated = [item.job for item in incoming if _awaits_other_log(item, local_logs)]
    # A run that is known to be in progress continues, so that its result counts.
    Hold(HoldReason.OUTDATED).apply_to_jobs(log, [job for job in outdated if log.shard.jobs.state(job) in NOT_RUNNING])


def _combine_holds(
    log: ShardLog, pairs: list[tuple[JobRecord, JobRecord]], local_logs: Container[int], source_logs: Container[int]
) -> None:
    """Update the jobs that both copies hold. Each pair has the local record and that of the source."""
    combined: list[JobRecord] = []
    for ours, theirs in pairs:
        # A copy with the state of the awaited primary is the newer one, whichever logs the other copy has.
        is_newer = _awaits_other_log(theirs, local_logs) or _is_answered(ours, source_logs)
        is_older = _awaits_other_log(ours, source_logs) or _is_answered(theirs, local_logs)
        combined.append(_combined(ours, theirs, log.primary.node, is_newer=is_newer, is_older=is_older))
    update_held(log, [item for item in combined if item != log.shard.jobs.record_of(item.job)])


def _end_holds(log: ShardLog, held: list[JobRecord], chunk: Chunk, primary: Incarnation, *, kept: set[JobId]) -> None:
    """Release the held jobs of which the chunk from `primary` has a reliable copy, except those in `kept`."""
    # An assigned at-most-once job goes straight to its worker, and is never ready in between.
    once = [item for item in chunk.records if item.worker and item.header.once]
    assigned = {item.job for item in once if not _has_missed_retry(log.shard, item, primary)}
    if cleared := [record.job for record in held if record.job not in kept and record.job not in assigned]:
        log.append(HoldEnded(cleared))
