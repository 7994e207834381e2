"""The commands that send requests to a running node.

Each command is an async function that takes a client and the parsed arguments, prints the reply, and returns whether it
succeeded. Exceptions propagate to `main`, which prints them.
"""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import cast

from ..client import Client
from ..core.schema.values import NodeId
from ..dead_letters import for_each_dead_letter
from ..errors import JobCancelled, JobCrashed, JobDiscarded, JobFailed, JobLost, JobNotFound, JobTimedOut
from ..runtime.journal.data_dir import unheld
from ..settings import resolve as settings
from ..settings.fields import AUTO
from ..tasks.job import NO_OPTIONS, enqueue_typed
from ..views.models import ClusterView, JobView, JobViews
from ..views.outcomes import Outcomes
from ..views.redaction import text_of
from .output import moment, printable_lines, say, show_fields, show_json, show_table, span
from .parser import LIMIT_COUNT
from .pauses import pause, resume
from .pauses import shown as shown_pause
from .plans import plan
from .schedules import schedules, show_plans
from .top import top
from .ui import ui

ENDED_WITHIN_S = 5.0
"""The timeout for fetching the outcome of a job that is no longer in any queue."""

_ENDS: dict[type[JobFailed], str] = {
    JobCancelled: "cancelled",
    JobTimedOut: "timed out",
    JobCrashed: "crashed",
    JobDiscarded: "discarded",
    JobLost: "lost",
}

Command = Callable[[Client, argparse.Namespace], Awaitable[bool]]


async def enqueue(client: Client, args: argparse.Namespace) -> bool:
    given = NO_OPTIONS.given(priority=args.priority, run_in=args.run_in, run_at=args.run_at)
    job = await enqueue_typed(client, args.name, args.json, dict(args.params), given)
    if job.existed:
        say("this is a duplicate of an existing unique job, so that job is used")
    if not args.wait:
        print(job.id)
        return True
    result = await job.result()
    if not isinstance(result, Outcomes):
        show_json(_return_value(result))
        return True
    outcomes = cast("Outcomes[object]", result)
    show_json(
        {
            name: {
                "status": it.status,
                "value": _return_value(it.value),
                "error": str(it.error) if it.error is not None else None,
            }
            for name, it in outcomes.items()
        }
    )
    return _did(outcomes.ok, f"{args.name} did not succeed on every member")


def _return_value(result: object) -> object:
    """Return what the task's function returned. The job of a Django task wraps it in a record."""
    match result:
        case {"task": str(), "asked": list(), "began": float(), "ended": float()}:
            return cast("dict[str, object]", result).get("value")
        case _:
            return result


async def status(client: Client, args: argparse.Namespace) -> bool:
    found = await client.status()
    if args.json:
        show_json({"cluster": client.cluster, **found.to_dict()})
        return True
    if args.long:
        _show_details(client, found)
    else:
        print(f"cluster {client.cluster}: {', '.join(summary(found))}")
        _say_silent(found.silent)
    if found.degraded:
        say(f"{_count(found.degraded, 'job')} under-replicated (fewer backups than configured)")
    for folder, jobs in _waiting_journals(args, found):
        say(f"no node uses the journal in {folder}: start one more node to recover {jobs} from it")
    for member in found.members:
        if member.fenced:
            say(f"{member.name} sees no majority of the cluster: it neither starts nor accepts jobs until it does")
    for task in found.missing:
        say(f"jobs are waiting for {task}, but no member defines it: was it renamed? (`zhero jobs --name {task}`)")
    for task in found.mixed:
        say(f"members have different definitions of {task}: the highest version is used; on a tie, the owner's")
    return True


def _waiting_journals(args: argparse.Namespace, found: ClusterView) -> Iterator[tuple[Path, str]]:
    """Yield the folder and a job count, as text, for each journal that has jobs but no running node."""
    alive = {NodeId(bytes.fromhex(it.id)) for it in found.members if it.standing in ("alive", "suspect")}
    for slots in settings.resolve(cluster=args.cluster, data_dir=AUTO).slots():
        for folder in unheld(slots):
            from ..runtime.journal.leftovers import leftover  # Imported late: most commands need no database.

            left = leftover(folder)
            if left.is_needed(alive):
                yield folder, _count(left.jobs, "job") if left.jobs else "jobs"


def summary(found: ClusterView) -> Iterator[str]:
    """Yield the phrases of a one-line cluster summary. Counts of zero are omitted."""
    if found.pauses:
        yield f"PAUSED {', '.join(map(shown_pause, found.pauses))}"
    here = [member for member in found.members if member.standing in ("alive", "suspect")]
    yield _count(len(here), "member")
    queues = found.queues
    counts = {
        "running": queues["processing"],
        "waiting": queues["global"] + queues["local"],
        "scheduled": queues["delayed"],
        "failed": found.dead,
    }
    told = [(what, count) for what, count in counts.items() if count]
    for number, (what, count) in enumerate(told):
        yield f"{_count(count, 'job') if not number else count} {what}"
    for limit, count in found.limited.items():
        yield f"{count} waiting for the limit {limit}"
    if not told:
        yield "no jobs"


def _count(count: int, what: str) -> str:
    return f"{count} {what}{'' if count == 1 else 's'}"


def _show_details(client: Client, found: ClusterView) -> None:
    """Print the output of `zhero status --long`."""
    owner = found.owner.name if found.owner is not None else "no member"
    for it in found.pauses:
        print("PAUSED", shown_pause(it))
    print(f"cluster {client.cluster}, delayed queue owned by {owner}, up {span(found.uptime_ms)}")
    print("queues  ", "  ".join(f"{queue} {count}" for queue, count in found.queues.items()), f" dead {found.dead}")
    if found.limited:
        print("limits  ", "  ".join(f"{limit} {count}" for limit, count in found.limited.items()))
    print()
    _show_members(found)
    if found.plans:
        print()
        show_plans(found.plans)


async def members(client: Client, args: argparse.Namespace) -> bool:
    found = await client.status()
    if args.json:
        show_json(found.members)
    else:
        _show_members(found)
    return True


def _show_members(found: ClusterView) -> None:
    """Print a table of the members, and a notice about those that did not reply."""
    show_table(
        (
            *("MEMBER", "STATE", "LAGGING", "OWNER", "JOINED", "BUSY", "UNDER-REPLICATED", "REPLIED", "LAST SEEN"),
            *("ENDPOINT", "PID", "VERSION", "TASKS"),
        ),
        (
            (
                member.name,
                member.standing,
                _yes(member.lagging),
                _yes(member.owner),
                member.joined or None,
                f"{member.busy}/{member.slots}",
                member.degraded,
                _yes(member.answered),
                f"{span(member.silent_ms)} ago",
                member.endpoint,
                member.pid,
                member.version,
                ", ".join(member.tasks),
            )
            for member in found.members
        ),
    )
    _say_silent(found.silent)


def _say_silent(names: Sequence[str]) -> None:
    """Warn that the output is incomplete, if any members did not reply."""
    if names:
        say(f"no reply from {', '.join(names)}: their jobs are not counted")


def _yes(so: bool) -> str:
    return "yes" if so else "no"


async def jobs(client: Client, args: argparse.Namespace) -> bool:
    found = await client.all_jobs(args.name, text=args.text, limit=_limit(args))
    if args.json:
        show_json(list(found.values()))
    else:
        show_table(
            ("ID", "TASK", "QUEUE", "NODE", "ATTEMPT", "RUN AT", "PROGRESS", "PARAMS"),
            (
                (job.id, job.name, _place(job), job.node, job.attempt, job.run_at, _progress(job), _params(job))
                for job in found.values()
            ),
        )
        _say_more(found)
    _say_silent(found.silent)
    return True


def _limit(args: argparse.Namespace) -> int | None:
    """Return the maximum number of jobs to list. JSON output is for programs, so it has no default limit."""
    return args.limit or (None if args.json else LIMIT_COUNT)


def _say_more(found: JobViews) -> None:
    if found.more is not None:
        say(f"showing the first {len(found)} of {found.total} jobs: --limit {found.total} shows all")


def _place(job: JobView) -> str | None:
    """Return the job's queue, or "doubtful" if the job waits for an operator or for a lost member to return."""
    return "doubtful" if job.state == "doubtful" else job.queue


async def failed(client: Client, args: argparse.Namespace) -> bool:
    found = await client.failed_jobs(args.name, text=args.text, limit=_limit(args))
    if args.json:
        show_json(list(found.values()))
    else:
        show_table(
            ("ID", "TASK", "STATUS", "AT", "ATTEMPT", "ERROR", "PARAMS"),
            (
                (job.id, job.name, job.status, job.ended_at or job.started_at, job.attempt, job.error, _params(job))
                for job in found.values()
            ),
        )
        _say_more(found)
    _say_silent(found.silent)
    return True


def _params(job: JobView) -> str:
    return " ".join(f"{key}={text_of(value)}" for key, value in job.params.items())


async def job(client: Client, args: argparse.Namespace) -> bool:
    if args.stack:
        stack = await client.stack(args.id)
        print(printable_lines(stack))
        return _did(bool(stack), f"no stack trace for job {args.id}: it is not running, or it blocks its node")
    try:
        found = await client.job(args.id)
    except JobNotFound:
        await _show_ended(client, args)
        return True
    if args.json:
        show_json(found)
    else:
        show_fields(_told(found))
        if found.traceback is not None:
            print("\n" + printable_lines(found.traceback.rstrip()))
    return True


async def _show_ended(client: Client, args: argparse.Namespace) -> None:
    """Print the outcome of a finished job.

    Raises:
        JobNotFound: The job never existed, or its result has expired.
    """
    told: dict[str, object] = {"id": args.id, "state": "succeeded"}
    try:
        told["result"] = _return_value(await client.result(args.id, timeout=ENDED_WITHIN_S))
    except JobFailed as error:
        told |= {"state": _ENDS.get(type(error), "failed"), "error": str(error)}
    if args.json:
        show_json(told)
    else:
        show_fields((key, value if isinstance(value, str) else text_of(value)) for key, value in told.items())


def _told(job: JobView) -> Iterator[tuple[str, object]]:
    """Yield the labels and values that `zhero job` prints for a job."""
    yield "id", job.id
    yield "task", job.name
    yield "state", " ".join(_whereabouts(job))
    if job.progress is not None:
        yield "progress", _progress(job)
    yield "enqueued", job.enqueued_at
    yield "attempts", job.attempt
    yield from ((f"param {key}", text_of(value)) for key, value in job.params.items())
    if job.parent is not None:
        yield "part of", job.parent
    if job.error is not None:
        yield "error", job.error


def _progress(job: JobView) -> str | None:
    """Format a job's progress, such as `40/200 page 40`, and the steps that it waits for."""
    waits = f"waits for {', '.join(job.waits_for)}" if job.waits_for else None
    if job.progress is None:
        return waits
    done, total, text = job.progress.done, job.progress.total, job.progress.text
    return " ".join(filter(None, (f"{done}/{total}" if total else str(done), text, waits)))


def _whereabouts(job: JobView) -> Iterator[str]:
    if job.waits_for:
        yield f"waiting for {', '.join(job.waits_for)}"
        return
    if job.state == "delayed" and job.status == "cancelled":  # A step of a failed workflow.
        yield "cancelled"
        return
    words = {"lent": "assigned", "ready": "waiting", "delayed": "scheduled", "dead": job.status or "failed"}
    yield words.get(job.state, job.state)
    if job.state == "dead":
        yield f"at {moment(job.ended_at)}, `zhero retry {job.id}` runs it again" if job.ended_at else ""
    elif job.state == "delayed" and job.run_at is not None:
        yield f"at {moment(job.run_at)}"
    elif job.node is not None:
        yield f"on {job.node}"
        if job.started_at is not None:
            yield f"since {moment(job.started_at)}"


async def stats(client: Client, args: argparse.Namespace) -> bool:
    found = await client.stats()
    if args.json:
        show_json(found)
    else:
        names = list(found.totals)
        rows = [(task, *(counts.get(name) for name in names)) for task, counts in sorted(found.tasks.items())]
        show_table(("TASK", *(name.upper() for name in names)), [*rows, ("all", *found.totals.values())])
        if found.dropped:
            print()
            show_table(("REJECTED OR DROPPED", "COUNT"), sorted(found.dropped.items()))
    _say_silent(found.silent)
    return True


async def cancel(client: Client, args: argparse.Namespace) -> bool:
    return _did(await client.cancel(args.id), f"job {args.id} was not cancelled: it has finished, or cannot be stopped")


async def retry(client: Client, args: argparse.Namespace) -> bool:
    if args.all is not None:
        print(
            f"{_count(await for_each_dead_letter(client, args.all, client.retry), 'job')} of {args.all} will run again"
        )
        return True
    return _did(await client.retry(args.id), f"job {args.id} is not in the list of failed jobs")


async def discard(client: Client, args: argparse.Namespace) -> bool:
    if args.all is not None:
        print(f"{_count(await for_each_dead_letter(client, args.all, client.discard), 'job')} of {args.all} discarded")
        return True
    return _did(await client.discard(args.id), f"job {args.id} is not in the list of failed jobs")


async def stop_task(client: Client, args: argparse.Namespace) -> bool:
    return _did(await client.stop_task(args.name), f"task {args.name} is already stopped")


async def start_task(client: Client, args: argparse.Namespace) -> bool:
    return _did(await client.start_task(args.name), f"task {args.name} is not stopped")


def _did(done: bool, otherwise: str) -> bool:
    if not done:
        say(otherwise)
    return done


COMMANDS: dict[str, Command] = {
    "enqueue": enqueue,
    "status": status,
    "schedules": schedules,
    "jobs": jobs,
    "job": job,
    "failed": failed,
    "members": members,
    "stats": stats,
    "top": top,
    "ui": ui,
    "cancel": cancel,
    "retry": retry,
    "discard": discard,
    "stop-task": stop_task,
    "start-task": start_task,
    "plan": plan,
    "pause": pause,
    "resume": resume,
}
