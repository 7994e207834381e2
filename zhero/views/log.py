"""Formatting of the engine's events as log lines, for both the node and the simulator.

A line has the form `MARK fixed phrase key=value ...`, optionally followed by a colon and an explanation. The mark is
`·` for routine events and `!` for events that need an operator's attention. For a task with `announce=False`, only
failures and retries are logged.
"""

from __future__ import annotations

import logging

from ..core.schema.events import (
    AtMostOnceJobsHeld,
    AwaitingSuccessor,
    DeadLetterDropped,
    Degraded,
    DiskFailed,
    DiskFull,
    EngineEvent,
    FunctionMissing,
    IdentityTaken,
    JobFinished,
    JobMerged,
    JobQueued,
    JobRetried,
    JobsHeld,
    JobsInDoubt,
    JobsLeftBehind,
    JobStarted,
    Joined,
    JournalLate,
    JournalLost,
    MajorityLost,
    MajorityRegained,
    MembershipConfirmed,
    OccurrenceSkipped,
    OwnerChanged,
    PeerDied,
    PeerJoined,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerOutdated,
    PeerSuspected,
    PeerUnreachable,
    PeerUnresponsive,
    ProcessPaused,
    QueueUnserved,
    Recovered,
    Rejoined,
    ReportIgnored,
    ResultsEvicted,
    SeedsSilent,
    ShardLost,
    SuspicionCleared,
    TakeoverCompleted,
    TaskMissing,
    TaskMixed,
    TaskPaused,
    TaskScheduled,
    TaskUnscheduled,
)
from ..core.schema.ids import display_id, format_job_id
from ..core.schema.members import MemberInfo
from ..core.schema.queues import QUEUE_PAUSE_PREFIX
from ..core.schema.releases import UNSUPPORTED_RELEASE
from ..core.schema.values import Failure, Outcome, Status
from ..diagnostics.logger import indented, printable
from ..runtime.cron import format_timestamp, split_zone
from .losses import LossView
from .pauses import format_where

__all__ = ["UNTRUSTED_MAX_LENGTH", "format_event", "printable", "sanitize_untrusted"]

ClusterEvent = (
    MembershipConfirmed
    | Degraded
    | DiskFailed
    | DiskFull
    | JournalLate
    | JournalLost
    | JobsInDoubt
    | JobsHeld
    | AtMostOnceJobsHeld
    | AwaitingSuccessor
    | ShardLost
    | JobsLeftBehind
    | IdentityTaken
    | Joined
    | SeedsSilent
    | MajorityRegained
    | MajorityLost
    | OwnerChanged
    | ProcessPaused
    | PeerDied
    | PeerJoined
    | PeerLagging
    | PeerLeft
    | SuspicionCleared
    | PeerSuspected
    | PeerUnreachable
    | PeerUnresponsive
    | Rejoined
    | Recovered
    | TakeoverCompleted
)

SEEDS_SHOWN_COUNT = 5
"""The maximum number of seed addresses in a log line."""
UNTRUSTED_MAX_LENGTH = 200
"""The maximum number of characters of untrusted text in a log line."""

_NON_ERROR_STATUSES = (Status.SUCCEEDED, Status.CANCELLED, Status.SKIPPED)


def sanitize_untrusted(text: str) -> str:
    """Escape and truncate text from an untrusted source, so that it is safe to log."""
    escaped = printable(text[:UNTRUSTED_MAX_LENGTH])
    return (
        escaped
        if len(text) <= UNTRUSTED_MAX_LENGTH and len(escaped) <= UNTRUSTED_MAX_LENGTH
        else escaped[:UNTRUSTED_MAX_LENGTH] + "..."
    )


def format_event(event: EngineEvent) -> tuple[int, str] | None:
    """Return the `logging` level and the log text for an event, or None if the event is not logged.

    The text is one line in which control characters are escaped. For a failed job, an indented traceback may follow.
    """
    entry = _format_unescaped(event)
    if entry is None:
        return None
    level, text = entry[0], printable(entry[1])
    if (
        level >= logging.ERROR
        and isinstance(event, JobFinished)
        and event.failure is not None
        and event.failure.traceback
    ):
        # Indent the traceback, so that none of its lines can be mistaken for a separate log line.
        text += "\n" + indented(event.failure.traceback.rstrip())
    return level, text


def _format_unescaped(event: EngineEvent) -> tuple[int, str] | None:
    match event:
        case JobQueued(job, task, announce, run_in_ms, key):
            return _info_if(announce, f"· job queued task={task} id={display_id(job, key)} run_in={run_in_ms}ms")
        case JobMerged(job, task, announce, replaced, key):
            arguments = "replaced" if replaced else "unchanged"
            return _info_if(announce, f"· job merged task={task} id={display_id(job, key)} arguments={arguments}")
        case JobStarted(job, task, announce, attempt, key):
            return _info_if(announce, f"· job started task={task} id={display_id(job, key)} attempt={attempt}")
        case JobFinished(job, task, announce, attempt, status, ran_ms, failure, key):
            name = Outcome(status, failure=failure).status_name
            text = f"job {name} task={task} id={display_id(job, key)} attempt={attempt} ran={ran_ms}ms"
            if status in _NON_ERROR_STATUSES:
                return _info_if(announce, f"· {text}")
            return logging.ERROR, f"! {text}{_error_field(failure)}"
        case JobRetried(job, task, announce, attempt, run_in_ms, snoozed, failure, key):
            text = (
                f"task={task} id={display_id(job, key)} attempt={attempt} run_in={run_in_ms}ms{_error_field(failure)}"
            )
            if snoozed:
                return _info_if(announce, f"· job snoozed {text}")
            return logging.WARNING, f"! job will retry {text}"
        case TaskScheduled(task, run_in_ms, cron, due_at_ms):
            cron_fields = f" next={format_timestamp(due_at_ms, split_zone(cron)[1])} cron={cron!r}" if cron else ""
            return logging.INFO, f"· task scheduled task={task} next_in={run_in_ms}ms{cron_fields}"
        case TaskPaused(task, where, since_ms, ends_in_ms, is_resumed, limit):
            where_field = f" where={format_where(where)!r}" if format_where(where) else ""
            if limit and is_resumed:
                return logging.INFO, f"· limit resumed limit={limit!r} task={task}{where_field}"
            if limit:
                fields = f"limit={limit!r} task={task}{where_field} ends_in={ends_in_ms}ms"
                return logging.WARNING, f"! limit paused {fields}: a job raised TooMany"
            kind = "queue" if task.startswith(QUEUE_PAUSE_PREFIX) else "task"
            fields = f"{kind}={task.removeprefix(QUEUE_PAUSE_PREFIX)}{where_field}"
            if is_resumed:
                return logging.INFO, f"· {kind} resumed {fields}"
            end = (
                f" ends_in={ends_in_ms}ms: its jobs wait"
                if ends_in_ms
                else f": its jobs wait until the {kind} is resumed"
            )
            return logging.WARNING, f"! {kind} paused {fields} since={since_ms}ms{end}"
        case OccurrenceSkipped(task, due_at_ms, reason):
            return logging.WARNING, f"! scheduled run skipped task={task} due={format_timestamp(due_at_ms)}: {reason}"
        case TaskUnscheduled(task, reason):
            return logging.INFO, f"· task unscheduled task={task} reason={reason}"
        case TaskMissing(task, waiting):
            return (
                logging.WARNING,
                f"! task missing task={task} waiting={waiting}: no member defines this task, so its jobs cannot start",
            )
        case QueueUnserved(queue, task, waiting):
            return (
                logging.WARNING,
                f"! queue not served queue={queue} task={task} waiting={waiting}: no node with this task serves the "
                "queue, so its jobs cannot start. Add the queue to a node's `queues`",
            )
        case TaskMixed(task, others, functions):
            text = (
                f"! task definitions differ task={task} differing_members={others}: the definition with the highest "
                "`version` is used"
            )
            if functions:
                text += (
                    f"; the task name refers to the functions {' and '.join(functions)}. If these functions belong to "
                    "separate programs, give each program its own cluster (ZHERO_CLUSTER)"
                )
            return logging.WARNING, text
        case FunctionMissing(task, function, replacement):
            return (
                logging.WARNING,
                f"! task function replaced task={task} missing={function} replacement={replacement}: "
                "no worker has the function that the jobs were enqueued for, so the jobs run the replacement function",
            )
        case DeadLetterDropped(job, task):
            return (
                logging.WARNING,
                f"! dead letter dropped task={task} id={format_job_id(job)}: the storage for failed jobs is full, so "
                "this job was deleted",
            )
        case ResultsEvicted(count, size_bytes):
            return (
                logging.WARNING,
                f"! results evicted count={count} bytes={size_bytes}: the node has reached max_bytes, so the oldest "
                "results were deleted before their result_ttl had passed",
            )
        case ReportIgnored(job, attempt):
            return logging.DEBUG, f"· stale result ignored id={format_job_id(job)} attempt={attempt}"
        case PeerOutdated(member, is_fatal):
            return logging.ERROR, (
                f"! {'cannot join the cluster' if is_fatal else 'peer refused'} {_member_fields(member)} "
                f"endpoint={member.endpoint}: that node runs {UNSUPPORTED_RELEASE}"
            )
        case PeerMisbehaved(peer, reason):
            return logging.WARNING, f"! peer message rejected node_id={peer.node.hex()[:8]}: {reason}"
        case _:
            return _format_cluster_event(event)


def _format_cluster_event(event: ClusterEvent) -> tuple[int, str]:
    match event:
        case Joined(join_number, peers):
            return logging.INFO, f"· joined cluster join_number={join_number} peers={peers}"
        case SeedsSilent(seeds, 0):
            return (
                logging.WARNING,
                f"! starting a new cluster although seeds have not answered {_seed_fields(seeds)}: if a cluster runs "
                "there, the two will merge when they meet. Check that this node and the seeds can connect to each "
                "other, and that the names in `join` include nodes that are not ready",
            )
        case SeedsSilent(seeds, remaining_ms):
            return (
                logging.INFO,
                f"· waiting for seeds {_seed_fields(seeds)} solo_in={remaining_ms}ms: calls wait until this node has "
                "joined or `solo_after` has passed",
            )
        case PeerJoined(member, join_number):
            return (
                logging.INFO,
                f"· member joined {_member_fields(member)} join_number={join_number} endpoint={member.endpoint}",
            )
        case PeerSuspected(member, dead_in_ms):
            return logging.INFO, f"· member suspected {_member_fields(member)} dead_in={dead_in_ms}ms"
        case SuspicionCleared(member):
            return logging.INFO, f"· suspicion cleared {_member_fields(member)}"
        case PeerDied(member, cause):
            return logging.WARNING, f"! member declared dead {_member_fields(member)} cause={cause.value}"
        case PeerLeft(member):
            return logging.INFO, f"· member left {_member_fields(member)}"
        case PeerLagging(member, age_ms, lagging=True):
            # The lagging member logs the warning itself, and names the job that blocks its loop.
            return (
                logging.INFO,
                f"· member lagging {_member_fields(member)} delay={age_ms}ms: its event loop is blocked or overloaded",
            )
        case PeerLagging(member):
            return logging.INFO, f"· member no longer lagging {_member_fields(member)}"
        case PeerUnreachable(member, is_over=True):
            return logging.INFO, f"· node is reachable now {_member_fields(member)}"
        case PeerUnreachable(member, waited_ms):
            return (
                logging.ERROR,
                f"! node cannot be reached {_member_fields(member)} endpoint={member.endpoint} waited={waited_ms}ms: "
                "it connects to this node but receives no reply, so it gets no jobs and works as a separate cluster. "
                "Allow connections to its ports, or correct its `bind` or `advertise` setting",
            )
        case PeerUnresponsive(member, is_over=True):
            return logging.INFO, f"· member responds again {_member_fields(member)}"
        case PeerUnresponsive(member, waited_ms):
            return (
                logging.WARNING,
                f"! member unresponsive {_member_fields(member)} endpoint={member.endpoint} waited={waited_ms}ms: it "
                "sends heartbeats but answers no requests; check that both nodes can reach each other's port, or "
                "restart that member",
            )
        case ProcessPaused(duration_ms):
            return (
                logging.WARNING,
                f"! node stalled duration={duration_ms}ms: this node starts no jobs until a peer confirms that this "
                "node is still a member",
            )
        case MembershipConfirmed():
            return logging.INFO, "· membership confirmed: a peer has replied, or no peer is left"
        case MajorityLost(reason):
            return (
                logging.WARNING,
                f"! majority lost: {reason}; this node neither starts nor accepts jobs, but running jobs continue",
            )
        case MajorityRegained():
            return logging.INFO, "· majority restored: this node starts and accepts jobs again"
        case Rejoined(incarnation):
            return (
                logging.WARNING,
                f"! rejoining cluster incarnation={incarnation.rejoin_count}: peers had declared this node dead",
            )
        case IdentityTaken(other):
            return (
                logging.ERROR,
                f"! node id in use by another process {_member_fields(other)} endpoint={other.endpoint}: "
                "this node must stop",
            )
        case OwnerChanged(owner, term, is_local):
            return (
                logging.INFO,
                f"· owner elected {_member_fields(owner)} term={term}{': this node' if is_local else ''}",
            )
        case TakeoverCompleted(name, jobs):
            return logging.INFO, f"· failover complete from={name} jobs={jobs}"
        case JobsInDoubt(name, jobs):
            return (
                logging.WARNING,
                f"! jobs in doubt jobs={jobs} from={name}: these at-most-once jobs may already have started on the "
                "lost node; they wait until that node returns, or until you run `zhero retry ID` or `zhero cancel ID`",
            )
        case JobsHeld(name, jobs):
            return (
                logging.WARNING,
                f"! jobs held jobs={jobs} from={name}: the journal is older than the cluster's record of failovers, so "
                "these jobs may already have run; decide with `zhero retry` or `zhero discard` (ID or --held)",
            )
        case AtMostOnceJobsHeld(jobs):
            return (
                logging.WARNING,
                f"! at-most-once jobs held jobs={jobs}: another node may have started these jobs while this node "
                "was down; decide with `zhero retry` or `zhero discard` (ID or --held)",
            )
        case ShardLost(loss):
            level, phrase = (
                (logging.WARNING, "shard waits for journal") if loss.awaits_journal else (logging.ERROR, "shard lost")
            )
            fields = f"node={loss.name} node_id={loss.member.node.hex()[:8]} shard={loss.shard_id.name}"
            count = "unknown" if loss.jobs is None else loss.jobs
            return level, f"! {phrase} {fields} jobs={count}: {LossView.of(loss).explanation}"
        case Recovered(jobs, replicas):
            return logging.INFO, f"· journal recovered jobs={jobs} replicas={replicas}"
        case DiskFull(is_over=True):
            return logging.INFO, "· journal writable again: new jobs are accepted"
        case DiskFull():
            return (
                logging.ERROR,
                "! journal disk full: new jobs are refused and running jobs continue; free space or raise the disk "
                "quota",
            )
        case DiskFailed(reason):
            return (
                logging.ERROR,
                f"! journal failed: {reason}; the journal's contents are now unknown, so this node must stop",
            )
        case JournalLate(is_over=True):
            return logging.INFO, "· journal caught up"
        case JournalLate():
            return (
                logging.WARNING,
                "! journal writes are delayed (overloaded CPU, or a slow or full disk): jobs are still accepted, but "
                "the newest jobs are lost if all nodes stop before the journal catches up",
            )
        case JournalLost(reason):
            return logging.WARNING, f"! journal failed: {reason}; this node continues without a journal"
        case AwaitingSuccessor(jobs, remaining_ms):
            return (
                logging.WARNING,
                f"! waiting for a successor jobs={jobs} stops_in={remaining_ms}ms: no other node can take these jobs "
                "and schedules yet, and this node's disk may not outlive it",
            )
        case JobsLeftBehind(jobs):
            return (
                logging.WARNING,
                f"! node stopped without a successor jobs={jobs}: these jobs and schedules exist only in its journal, "
                "and are lost if its disk is. If the disk outlives the node, set durable_disk = true",
            )
        case Degraded(jobs=0):
            return logging.INFO, "· replication restored: no job is under-replicated"
        case Degraded(jobs):
            return (
                logging.WARNING,
                f"! jobs under-replicated jobs={jobs}: they have fewer backups than configured, or all their copies "
                "are on one host or in one zone",
            )


def _seed_fields(seeds: tuple[str, ...]) -> str:
    return f"count={len(seeds)} seeds={','.join(seeds[:SEEDS_SHOWN_COUNT])}"


def _member_fields(member: MemberInfo) -> str:
    """Return the log fields that identify a member: its name and also its id, because names need not be unique."""
    return f"node={member.name} node_id={member.incarnation.node.hex()[:8]}"


def _error_field(failure: Failure | None) -> str:
    return f" error={failure.kind}: {failure.message}" if failure is not None else ""


def _info_if(announce: bool, text: str) -> tuple[int, str] | None:
    return (logging.INFO, text) if announce else None
