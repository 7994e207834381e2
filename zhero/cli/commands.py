"""The commands that send requests to a running node.

Each command is an async function that takes a client and the parsed arguments, prints the reply, and returns whether it
succeeded. Exceptions propagate to `main`, which prints them.
"""

from __future__ import annotations

import argparse
import asyncio
import shlex
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import cast

from ..client import Client
from ..core.schema.workflows import WORKFLOW_TASK
from ..diagnostics.durations import format_duration
from ..errors import JobNotFound, NotReached
from ..queries.bulk import CONCURRENT_COUNT, count_successes
from ..queries.problems import collect_problems
from ..tasks.enqueue import prepare_texts, submit
from ..tasks.template import JobTemplate
from ..views.internal_tasks import fold_internal_tasks, is_internal_task
from ..views.models import ClusterView
from ..views.outboxes import OutboxView
from ..views.outcomes import Outcomes
from ..views.problems import Problem
from .durable_steps import send
from .durations import durations
from .job_details import job, run_again
from .job_lists import failed, history, jobs, search
from .job_text import return_value
from .output import (
    pluralize,
    print_notice,
    report_if_failed,
    show_json,
    show_table,
    warn_unresponsive,
)
from .queues import QUEUE_COLUMNS, format_pause, limits, pause, queue_rows, queues, resume, show_limits, uses_queues
from .schedules import plan, schedules, show_periodic_tasks
from .top import top
from .ui import ui
from .waiting_jobs import cancel, wake
from .workflows import workflow

Command = Callable[[Client, argparse.Namespace], Awaitable[bool]]

WAIT_POLL_S = 0.5
"""The time between two queries of `zhero status --wait`."""


async def enqueue(client: Client, args: argparse.Namespace) -> bool:
    options = {name: getattr(args, name) for name in ("priority", "run_in", "run_at", "queue", "expires", "extra")}
    template = JobTemplate(args.name).with_options(options)
    (job,) = await submit(client, prepare_texts(client, template, args.json, dict(args.params)))
    if job.existed:
        print_notice("the job is a duplicate of an existing unique job, so the existing job is used instead")
    if not args.wait:
        print(job.id)
        return True
    result = await job.result()
    if not isinstance(result, Outcomes):
        show_json(return_value(result))
        return True
    outcomes = cast("Outcomes[object]", result)
    show_json(
        {
            name: {
                "status": outcome.status,
                "value": return_value(outcome.value),
                "error": str(outcome.error) if outcome.error is not None else None,
            }
            for name, outcome in outcomes.items()
        }
    )
    return report_if_failed(outcomes.ok, f"{args.name} did not succeed on every member")


async def status(client: Client, args: argparse.Namespace) -> bool:
    view, problems = await _status_when_safe(client, args.wait or 0, args.ignore)
    if args.json:
        show_json({"cluster": client.cluster, **view.to_dict(), "problems": [item.to_dict() for item in problems]})
    else:
        if args.long:
            await _show_details(client, view)
        else:
            print(f"cluster {client.cluster}: {', '.join(summary(view))}")
        for problem in problems:
            print_notice(problem.text)
    problems = [problem for problem in problems if problem.kind not in args.ignore]
    if args.wait is None:
        return not (args.check and problems)
    kinds = ", ".join(dict.fromkeys(problem.kind for problem in problems if problem.blocks_restart))
    return report_if_failed(not kinds, f"it is not safe to restart a node yet: {kinds}")


async def _status_when_safe(client: Client, wait_s: float, ignored: list[str]) -> tuple[ClusterView, list[Problem]]:
    """Return the status and its problems as soon as none of them blocks a restart, or else after `wait_s`."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            view = await client.status()
        except NotReached:  # The client's node may be the one that is restarting.
            if time.monotonic() >= deadline:
                raise
        else:
            problems = await collect_problems(client, view)
            is_blocked = any(problem.blocks_restart and problem.kind not in ignored for problem in problems)
            if time.monotonic() >= deadline or not is_blocked:
                return view, problems
        await asyncio.sleep(min(WAIT_POLL_S, deadline - time.monotonic()))


def summary(view: ClusterView) -> Iterator[str]:
    """Yield the parts of a one-line cluster summary, such as "3 members" and "2 failed". Omit counts of zero."""
    if view.pauses:
        yield f"PAUSED {', '.join(map(format_pause, view.pauses))}"
    active = [member for member in view.members if member.standing in ("alive", "suspect")]
    yield pluralize(len(active), "member")
    queues = view.queues
    counts = {
        "running": queues["processing"],
        "waiting": queues["global"] + queues["local"],
        "scheduled": queues["delayed"],
        "failed": view.dead,
    }
    nonzero = [(label, count) for label, count in counts.items() if count]
    for number, (label, count) in enumerate(nonzero):
        yield f"{pluralize(count, 'job') if not number else count} {label}"
    if uses_queues(view):
        yield from (f"{queue.waiting} waiting in {name}" for name, queue in view.named_queues.items() if queue.waiting)
    for limit, count in view.limited.items():
        yield f"the limit {limit} blocks {count} of the waiting jobs"
    if not nonzero:
        yield "no jobs"
    yield from map(_describe_outbox, view.outboxes)


def _describe_outbox(outbox: OutboxView) -> str:
    rows = "an unknown number of rows" if outbox.rows is None else pluralize(outbox.rows, "row")
    return f"{rows} in the outbox {outbox.name}" + (
        f" (oldest {format_duration(outbox.oldest_ms)})" if outbox.rows else ""
    )


async def _show_details(client: Client, view: ClusterView) -> None:
    """Print the output of `zhero status --long`."""
    owner = view.owner.name if view.owner is not None else "no member"
    for pause_view in view.pauses:
        print("PAUSED", format_pause(pause_view))
    print(f"cluster {client.cluster}, owner: {owner}, up {format_duration(view.uptime_ms)}")
    print("queues  ", "  ".join(f"{queue} {count}" for queue, count in view.queues.items()), f" failed {view.dead}")
    for outbox in view.outboxes:
        print(_describe_outbox(outbox))
    print()
    _show_members(view)
    if uses_queues(view):
        print()
        show_table(QUEUE_COLUMNS, queue_rows(view))
    if view.limits:
        print()
        show_limits(view.limits)
    if view.plans:
        print()
        await show_periodic_tasks(client, view, await client.last_runs())


async def members(client: Client, args: argparse.Namespace) -> bool:
    view = await client.status()
    if args.json:
        show_json(view.members)
    else:
        _show_members(view)
        warn_unresponsive(view.silent)
    return True


def _show_members(view: ClusterView) -> None:
    show_table(
        (
            *("MEMBER", "STATE", "LAGGING", "OWNER", "JOINED", "BUSY", "UNDER-REPLICATED", "REPLIED", "LAST SEEN"),
            *("ENDPOINT", "PID", "VERSION", "TASKS"),
        ),
        (
            (
                member.name,
                member.standing,
                _yes_no(member.lagging),
                _yes_no(member.owner),
                member.joined or None,
                f"{member.busy}/{member.slots}",
                member.degraded,
                _yes_no(member.answered),
                f"{format_duration(member.silent_ms)} ago",
                member.endpoint,
                member.pid,
                member.version,
                ", ".join(task for task in member.tasks if not is_internal_task(task)),
            )
            for member in view.members
        ),
    )


def _yes_no(flag: bool) -> str:
    return "yes" if flag else "no"


async def stats(client: Client, args: argparse.Namespace) -> bool:
    view = await client.stats()
    if args.json:
        show_json(view)
    else:
        names = list(view.totals)
        rows = [
            (task, *(counts.get(name) for name in names)) for task, counts in fold_internal_tasks(view.tasks).items()
        ]
        show_table(("TASK", *(name.upper() for name in names)), [*rows, ("all", *view.totals.values())])
        if view.dropped:
            print()
            show_table(("REJECTED OR DROPPED", "COUNT"), sorted(view.dropped.items()))
    warn_unresponsive(view.silent)
    return True


async def retry(client: Client, args: argparse.Namespace) -> bool:
    if args.held:
        print(f"{pluralize(await _for_each_held_job(client, client.retry), 'held job')} will run")
        return True
    if args.id is None:
        count = await client.retry_failed(args.all, text=args.text, error=args.error)
        print(f"{_count_of(count, args.all)} will run again")
        return True
    with suppress(JobNotFound):  # The history may have the job.
        if await client.retry(args.id):
            return True
    return report_if_failed(False, f"job {args.id} was not retried, because {await _why_not_retried(client, args.id)}")


async def _why_not_retried(client: Client, job_id: str) -> str:
    try:
        view = await client.queued_job(job_id)
    except JobNotFound:
        status = (await client.job(job_id)).status
        return f"it has finished ({status}) and is not in the list of failed jobs; `zhero run-again` repeats it"
    if view.state != "dead":
        return f"it is not in the list of failed jobs: its state is {view.state}"
    if view.name != WORKFLOW_TASK:
        command = f"zhero jobs --name {shlex.quote(view.name)}"
        return f"a duplicate of it takes its place; `{command}` lists the unfinished jobs"
    jobs = [job for step in (await client.workflow(job_id)).steps for job in step.elements or (step,)]
    if lost := [job.id for job in jobs if job.state == "failed"]:
        return f"only lost at-most-once steps have failed; check them, and retry them by id: {', '.join(lost)}"
    return "the unfinished steps of this workflow were cancelled or discarded"


async def discard(client: Client, args: argparse.Namespace) -> bool:
    if args.held:
        print(f"{pluralize(await _for_each_held_job(client, client.discard), 'held job')} discarded")
        return True
    if args.id is None:
        count = await client.discard_failed(args.all, text=args.text, error=args.error)
        print(f"{_count_of(count, args.all)} discarded")
        return True
    return report_if_failed(await client.discard(args.id), f"job {args.id} is not in the list of failed jobs")


async def _for_each_held_job(client: Client, action: Callable[[str], Awaitable[bool]]) -> int:
    """Apply an action to each job that waits for an operator's decision, and return how often it succeeded."""
    count, cursor = 0, None
    while True:
        page = await client.all_jobs(limit=CONCURRENT_COUNT, after=cursor)
        count += await count_successes(action, [job_id for job_id, view in page.items() if view.state == "doubtful"])
        cursor = page.more
        if cursor is None:
            return count


def _count_of(count: int, task: str | None) -> str:
    return pluralize(count, "job") + ("" if task is None else f" of {task}")


async def stop_task(client: Client, args: argparse.Namespace) -> bool:
    return report_if_failed(await client.stop_task(args.name), f"task {args.name} is already stopped")


async def start_task(client: Client, args: argparse.Namespace) -> bool:
    return report_if_failed(await client.start_task(args.name), f"task {args.name} is not stopped")


COMMANDS: dict[str, Command] = {
    "enqueue": enqueue,
    "status": status,
    "schedules": schedules,
    "jobs": jobs,
    "job": job,
    "failed": failed,
    "search": search,
    "history": history,
    "durations": durations,
    "workflow": workflow,
    "run-again": run_again,
    "members": members,
    "limits": limits,
    "queues": queues,
    "stats": stats,
    "top": top,
    "ui": ui,
    "cancel": cancel,
    "wake": wake,
    "send": send,
    "retry": retry,
    "discard": discard,
    "stop-task": stop_task,
    "start-task": start_task,
    "plan": plan,
    "pause": pause,
    "resume": resume,
}
