"""Facts as lines for people and machines: `mark event key=value ...`, the same from a node and from the simulator.

Marks: `·` it happened here, `!` somebody should look. A job that is not to be announced makes no line at its start,
wait and end, except where it went wrong.
"""

from __future__ import annotations

import logging

from ..core.schema.facts import (
    Confirmed,
    DeadLetterDropped,
    Degraded,
    DiskFailed,
    DiskFull,
    Doubted,
    Fact,
    FunctionMissing,
    IdentityTaken,
    JobEnded,
    JobMerged,
    JobQueued,
    JobRetried,
    JobStarted,
    Joined,
    JournalLate,
    JournalLost,
    MajorityFound,
    MajorityLost,
    OwnerChanged,
    Paused,
    PeerDied,
    PeerJoined,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerRefuted,
    PeerSuspected,
    PeerUnresponsive,
    Reborn,
    Recovered,
    RoundLeftOut,
    TaskMissing,
    TaskMixed,
    TaskPaused,
    TaskScheduled,
    TaskUnscheduled,
    TookOver,
    VerdictIgnored,
)
from ..core.schema.values import Member, Status, job_text, shown_id
from ..logger import indented, printable
from ..runtime.cron import parted, shown
from .pauses import where_text

__all__ = ["TOLD_MAX_LENGTH", "line", "printable", "told_by_others"]

MemberFact = (
    Confirmed
    | Degraded
    | DiskFailed
    | DiskFull
    | JournalLate
    | JournalLost
    | Doubted
    | IdentityTaken
    | Joined
    | MajorityFound
    | MajorityLost
    | OwnerChanged
    | Paused
    | PeerDied
    | PeerJoined
    | PeerLagging
    | PeerLeft
    | PeerRefuted
    | PeerSuspected
    | PeerUnresponsive
    | Reborn
    | Recovered
    | TookOver
)

TOLD_MAX_LENGTH = 200
"""Characters of what strangers say."""

_FINE = (Status.SUCCEEDED, Status.CANCELLED, Status.SKIPPED)


def told_by_others(text: str) -> str:
    """The same of what strangers say, cut to `TOLD_MAX_LENGTH`."""
    shown = printable(text[:TOLD_MAX_LENGTH])
    return shown if len(text) <= TOLD_MAX_LENGTH and len(shown) <= TOLD_MAX_LENGTH else shown[:TOLD_MAX_LENGTH] + "..."


def line(fact: Fact) -> tuple[int, str] | None:
    """Return the `logging` level and text for an event, or None if it is not logged.

    The text is one line without control characters. A traceback follows it indented, so it cannot forge a log line.
    """
    entry = _unescaped_line(fact)
    if entry is None:
        return None
    level, text = entry[0], printable(entry[1])
    if level >= logging.ERROR and isinstance(fact, JobEnded) and fact.failure is not None and fact.failure.traceback:
        text += "\n" + indented(fact.failure.traceback.rstrip())
    return level, text


def _unescaped_line(fact: Fact) -> tuple[int, str] | None:
    match fact:
        case JobQueued(job, task, announce, run_in_ms, key):
            return _said(announce, f"· queued {task} id={shown_id(job, key)} run_in={run_in_ms}ms")
        case JobMerged(job, task, announce, replaced, key):
            return _said(
                announce, f"· merged {task} id={shown_id(job, key)} with={'new' if replaced else 'its'} params"
            )
        case JobStarted(job, task, announce, attempt, key):
            return _said(announce, f"· started {task} id={shown_id(job, key)} attempt={attempt}")
        case JobEnded(job, task, announce, attempt, status, ran_ms, failure, key):
            what = f"{status.value} {task} id={shown_id(job, key)} attempt={attempt} ran={ran_ms}ms"
            if status in _FINE:
                return _said(announce, f"· {what}")
            why = f" why={failure.kind}: {failure.message}" if failure is not None else ""
            return logging.ERROR, f"! {what}{why}"
        case JobRetried(job, task, announce, attempt, run_in_ms, snoozed, failure, key):
            why = f" why={failure.kind}: {failure.message}" if failure is not None else ""
            what = f"{task} id={shown_id(job, key)} attempt={attempt} run_in={run_in_ms}ms{why}"
            return _said(announce, f"· snoozed {what}") if snoozed else (logging.WARNING, f"! retry of {what}")
        case TaskScheduled(task, run_in_ms, cron, instant):
            by = f" next={shown(instant, parted(cron)[1])} cron={cron!r}" if cron else ""
            return logging.INFO, f"· scheduled {task} next_in={run_in_ms}ms{by}"
        case TaskPaused(task, where, since_ms, ends_in_ms, lifted):
            which = f" where={where_text(where)!r}" if where_text(where) else ""
            if lifted:
                return logging.INFO, f"· resumed {task}{which}"
            ends = f"ends_in={ends_in_ms}ms" if ends_in_ms else "until somebody resumes it"
            return logging.WARNING, f"! paused {task}{which} since={since_ms}ms {ends}: its jobs are not started"
        case RoundLeftOut(task, instant, why):
            return logging.WARNING, f"! left out {task} of {shown(instant)}: {why}"
        case TaskUnscheduled(task, why):
            return logging.INFO, f"· unscheduled {task} why={why}"
        case TaskMissing(task, waiting):
            return logging.WARNING, f"! missing {task} waiting={waiting}: no member has this task, its jobs wait"
        case TaskMixed(task, others, functions):
            why = f"{others} members have another definition than the one that counts here"
            cure = "the highest version= does"
            if functions:
                why += f", as it is {' and '.join(functions)}"
                cure += "; if these are two programs, give each a cluster of its own (ZHERO_CLUSTER)"
            return logging.WARNING, f"! mixed {task}: {why}; {cure}"
        case FunctionMissing(task, function, instead):
            why = f"no member that works has {function}, for which its jobs were enqueued: they run {instead}"
            return logging.WARNING, f"! renamed {task}: {why}"
        case DeadLetterDropped(job, task):
            return logging.WARNING, f"! dropped dead letter {task} id={job_text(job)}: the store is full"
        case VerdictIgnored(job, attempt):
            return logging.DEBUG, f"· ignored verdict id={job_text(job)} attempt={attempt}"
        case PeerMisbehaved(peer, what):
            return logging.WARNING, f"! peer {peer.node.hex()[:8]} {what}"
        case _:
            return _of_members(fact)


def _of_members(fact: MemberFact) -> tuple[int, str]:
    match fact:
        case Joined(joined, others):
            return logging.INFO, f"· member joined={joined} others={others}"
        case PeerJoined(member, joined):
            return logging.INFO, f"· joined {_who(member)} joined={joined} at={member.endpoint}"
        case PeerSuspected(member, dead_in_ms):
            return logging.INFO, f"· suspected {_who(member)} dead_in={dead_in_ms}ms"
        case PeerRefuted(member):
            return logging.INFO, f"· refuted {_who(member)}"
        case PeerDied(member, how):
            return logging.WARNING, f"! died {_who(member)} how={how.value}"
        case PeerLeft(member):
            return logging.INFO, f"· left {_who(member)}"
        case PeerLagging(member, age_ms, lagging=True):
            # The late member logs the warning itself, and names the job that blocks its loop.
            return logging.INFO, f"· lagging {_who(member)} age={age_ms}ms: its event loop is late"
        case PeerLagging(member):
            return logging.INFO, f"· recovered {_who(member)}: its event loop turns again"
        case PeerUnresponsive(member, is_over=True):
            return logging.INFO, f"· member responds again {_who(member)}"
        case PeerUnresponsive(member, waited_ms):
            return (
                logging.WARNING,
                f"! member unresponsive {_who(member)} at={member.endpoint} waited={waited_ms}ms: it sends heartbeats "
                "but answers no requests; check that both nodes can reach each other's port, or restart it",
            )
        case Paused(span_ms):
            return logging.WARNING, f"! paused span={span_ms}ms: this node starts nothing until a peer confirms it"
        case Confirmed():
            return logging.INFO, "· confirmed: the pause is over"
        case MajorityLost(why):
            return (
                logging.WARNING,
                f"! no majority: {why}; nothing starts here and nothing is accepted, what runs goes on",
            )
        case MajorityFound():
            return logging.INFO, "· majority: enough members see one another, this node works on"
        case Reborn(life):
            return logging.WARNING, f"! reborn life={life.life}: others had given this node up"
        case IdentityTaken(other):
            return logging.ERROR, f"! identity taken by {_who(other)} at={other.endpoint}: this node has to stop"
        case OwnerChanged(owner, epoch, mine):
            return logging.INFO, f"· owner {_who(owner)} epoch={epoch}{': this node' if mine else ''}"
        case TookOver(name, jobs):
            return logging.INFO, f"· took over {name} jobs={jobs}: they are answered for here now"
        case Doubted(name, jobs):
            return (
                logging.WARNING,
                f"! doubtful jobs={jobs}: they may run at most once, and {name} may have begun them: "
                "they wait for it, or for you (zhero retry ID, zhero cancel ID)",
            )
        case Recovered(jobs, copies):
            return logging.INFO, f"· recovered jobs={jobs} copies={copies} from the journal"
        case DiskFull(is_over=True):
            return logging.INFO, "· the journal can write again: new jobs are taken"
        case DiskFull():
            return (
                logging.ERROR,
                "! the disk under the journal is full, or a quota there: no new job is taken, what runs goes on",
            )
        case DiskFailed(why):
            return logging.ERROR, f"! the journal has failed: {why}; nobody knows what it holds, this node has to stop"
        case JournalLate(is_over=True):
            return logging.INFO, "· the journal has all jobs again"
        case JournalLate():
            return (
                logging.WARNING,
                "! journal writes are delayed (overloaded CPU, or a slow or full disk): jobs are still accepted, but "
                "the newest are lost if all nodes stop before the journal catches up",
            )
        case JournalLost(why):
            return logging.WARNING, f"! the journal has failed: {why}; this node works on without one"
        case Degraded(jobs=0):
            return logging.INFO, "· degraded jobs=0: all have their copies again"
        case Degraded(jobs):
            return logging.WARNING, f"! degraded jobs={jobs}: they have fewer copies than was asked for"


def _who(member: Member) -> str:
    """A member as lines name it; names need not differ, ids do."""
    return f"{member.name} node={member.life.node.hex()[:8]}"


def _said(announce: bool, text: str) -> tuple[int, str] | None:
    return (logging.INFO, text) if announce else None
