"""The commands that send requests to a running node.

Each command is an async function that takes a client and the parsed arguments, prints the reply, and returns whether it
succeeded. Exceptions propagate to `main`, which prints them.
"""

import argparse
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import cast

from zhero._api.client.client import Client
from zhero._api.queries.bulk import CONCURRENT_COUNT, count_successes
from zhero._api.queries.retries import why_not_retried
from zhero._api.tasks.enqueue import prepare_texts, submit
from zhero._api.tasks.template import JobTemplate
from zhero._model.views.internal_tasks import fold_internal_tasks
from zhero._model.views.job_notes import return_value
from zhero._model.views.outcomes import Outcomes
from zhero._system.errors import NO_MEMBER_HAS_JOB

from .durable_steps import send
from .durations import durations
from .filters import filter_of
from .job_details import job, run_again
from .job_lists import failed, history, jobs, search
from .limits import limits
from .output import (
    COUNTERS_NOTE,
    counter_header,
    pluralize,
    print_notice,
    report_if_failed,
    show_json,
    show_table,
    warn_unresponsive,
)
from .queues import pause, queues, resume
from .schedules import plan, schedules
from .status import members, status
from .top import top
from .ui import ui
from .waiting_jobs import cancel, erase, reschedule, wake
from .workflows import workflow

Command = Callable[[Client, argparse.Namespace], Awaitable[bool]]


async def enqueue(client: Client, args: argparse.Namespace) -> bool:
    options = {name: getattr(args, name) for name in ("priority", "run_in", "run_at", "queue", "expires", "extra")}
    template = JobTemplate(args.name).with_options({**options, "tags": dict(args.tags)})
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


async def stats(client: Client, args: argparse.Namespace) -> bool:
    view = await client.stats()
    if args.json:
        show_json(view)
    else:
        names = list(view.totals)
        rows = [
            (task, *(counts.get(name) for name in names)) for task, counts in fold_internal_tasks(view.tasks).items()
        ]
        show_table(("TASK", *map(counter_header, names)), [*rows, ("all", *view.totals.values())])
        if view.totals.get("dead"):
            print_notice(f"these are {COUNTERS_NOTE}")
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
        count = await client.retry_failed(**filter_of(args, args.all).keywords, text=args.text, error=args.error)
        print(f"{_count_of(count, args.all)} will run again")
        return True
    with suppress(*NO_MEMBER_HAS_JOB):  # The history may have the job.
        if await client.retry(args.id, from_step=args.from_step):
            return True
    return report_if_failed(False, f"job {args.id} was not retried, because {await why_not_retried(client, args.id)}")


async def discard(client: Client, args: argparse.Namespace) -> bool:
    if args.held:
        print(f"{pluralize(await _for_each_held_job(client, client.discard), 'held job')} discarded")
        return True
    if args.id is None:
        count = await client.discard_failed(**filter_of(args, args.all).keywords, text=args.text, error=args.error)
        print(f"{_count_of(count, args.all)} discarded")
        return True
    return report_if_failed(await client.discard(args.id), f"job {args.id} is not in the list of failed jobs")


async def _for_each_held_job(client: Client, action: Callable[[str], Awaitable[bool]]) -> int:
    """Apply an action to each job that waits for an operator's decision, and return how often it succeeded."""
    count, cursor = 0, None
    while True:
        page = await client.all_jobs(limit=CONCURRENT_COUNT, after=cursor)
        count += await count_successes(action, [job_id for job_id, view in page.items() if view.stage == "held"])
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
    "reschedule": reschedule,
    "erase": erase,
    "send": send,
    "retry": retry,
    "discard": discard,
    "stop-task": stop_task,
    "start-task": start_task,
    "plan": plan,
    "pause": pause,
    "resume": resume,
}
