"""The commands that change or remove waiting jobs: `zhero cancel`, `wake`, `reschedule` and `erase`."""

import argparse
import asyncio
import os
import sys
import threading
import time

from zhero._api.client.client import Client
from zhero._api.queries import waiting
from zhero._api.queries.jobs import change_job, periodic_task_of, suspension_of
from zhero._api.tasks.selections import select
from zhero._model.schema.requests import CancelJob
from zhero._model.views.local_times import format_time
from zhero._runtime.channel import channel_of
from zhero._system.concurrency.futures import SignalSafeFuture
from zhero._system.errors import ConfigError, ZheroError

from .filters import filter_of
from .job_text import format_reason
from .output import pluralize, print_notice, report_if_failed, warn_unresponsive

PROGRESS_INTERVAL_S = 1.0
ANSWER_MAX_BYTES = 4_096


async def wake(client: Client, args: argparse.Namespace) -> bool:
    suspension = await suspension_of(channel_of(client), args.id)
    if await client.wake(args.id):
        return True
    if suspension is not None:
        hints = {"message": "`zhero send` sends the message", "child": "`zhero job` lists its children"}
        hint = hints.get(suspension.kind, "a sleep cannot be shortened")
        return report_if_failed(
            False, f"job {args.id} is suspended, and is only replayed: it is still {format_reason(suspension)}; {hint}"
        )
    view = await client.job(args.id)
    hint = "; `zhero retry` runs it" if view.state == "dead" or view.stage == "held" else ""
    reason = "" if view.reason is None else f" ({view.reason})"
    return report_if_failed(False, f"job {args.id} is neither scheduled nor retrying: it is {view.stage}{reason}{hint}")


async def reschedule(client: Client, args: argparse.Namespace) -> bool:
    if args.run_in is None and args.run_at is None and args.priority is None:
        raise ConfigError("one of --in, --at and --priority is required")
    if await client.reschedule(args.id, run_in=args.run_in, run_at=args.run_at, priority=args.priority):
        return True
    stage = (await client.job(args.id)).stage
    return report_if_failed(False, f"job {args.id} was not changed, because it is not waiting to start: it is {stage}")


async def cancel(client: Client, args: argparse.Namespace) -> bool:
    if args.id is not None:
        task = await periodic_task_of(channel_of(client), args.id)
        result = await change_job(channel_of(client), args.id, CancelJob)
        if result.done and task is not None and not result.is_running:
            print_notice(f"this run of {task} is skipped, and its schedule continues: `zhero stop-task` stops it")
        if result.done and not await _note_unfinished_steps(client, args.id) and result.is_running:
            print_notice(f"job {args.id} will not start again, but its run cannot be interrupted and may still succeed")
        return report_if_failed(result.done, f"job {args.id} was not cancelled: it has already finished")
    notice = asyncio.get_running_loop().call_later(PROGRESS_INTERVAL_S, print_notice, "counting the jobs")
    try:
        selector = await select(client, filter_of(args, args.all))
        selection = await waiting.select(channel_of(client), selector, args.stage, args.text, args.until)
    except ValueError as error:  # an invalid queue name
        raise ConfigError(str(error)) from None
    finally:
        notice.cancel()
    if selection.step_count:
        steps = pluralize(selection.step_count, "matching workflow step")
        print_notice(f"leaving out {steps}: cancel the workflow by its id instead")
    if selection.last_at is not None and not args.yes:
        warn_unresponsive(selection.silent)
        jobs = f"{pluralize(len(selection.jobs), 'waiting job')}, enqueued until {format_time(selection.last_at)}"
        if not await confirm("cancel", jobs, "nothing was cancelled"):
            return report_if_failed(False, "nothing was cancelled")
    shown_at_s = float("-inf")

    def show_progress(done: int, total: int) -> None:
        nonlocal shown_at_s
        if done < total and time.monotonic() - shown_at_s >= PROGRESS_INTERVAL_S:
            shown_at_s = time.monotonic()
            print_notice(f"cancelling: {done} of {total}")

    count = await waiting.cancel(channel_of(client), selection, show_progress)
    spared = len(selection.jobs) - count
    print(f"{pluralize(count, 'job')} cancelled" + (f"; {spared} had started, finished or changed" if spared else ""))
    return True


async def _note_unfinished_steps(client: Client, job_id: str) -> bool:
    """Name the steps that a cancelled workflow still runs. Return whether the job is a workflow."""
    try:
        view = await client.workflow(job_id)
    except ZheroError:  # Most jobs are no workflows.
        return False
    for step in view.steps if view.id == job_id else ():
        if step.is_cleanup and step.ended_at is None and step.state not in ("cancelled", "skipped", "succeeded"):
            print_notice(f"the cleanup step {step.name} ({step.id}) is not cancelled, and has not finished yet")
        elif step.state == "running":
            print_notice(
                f"the step {step.name} ({step.id}) has not stopped yet: a run in a thread cannot be interrupted, "
                "and may still succeed within its timeout"
            )
    return view.id == job_id


async def confirm(verb: str, what: str, unchanged: str) -> bool:
    """Ask the user whether to go on. Without a terminal, raise `ConfigError`, whose text begins with `unchanged`."""
    if not sys.stdin.isatty():
        raise ConfigError(f"{unchanged}: add --yes to {verb} {what}")
    return (await _ask(f"{verb.capitalize()} {what}? [y/N] ")).strip().lower() in ("y", "yes")


async def _ask(question: str) -> str:
    """Read a line from the terminal while the client stays connected and Ctrl-C still works."""
    print(question, end="", file=sys.stderr, flush=True)
    line = SignalSafeFuture[str]()

    def read() -> None:
        try:  # Not with `sys.stdin`, whose lock this thread would hold at the program's exit after Ctrl-C.
            line.set_result(os.read(sys.stdin.fileno(), ANSWER_MAX_BYTES).decode(errors="replace"))
        except OSError as error:
            line.set_exception(error)

    threading.Thread(target=read, name="zhero-prompt", daemon=True).start()
    return await asyncio.wrap_future(line)


# --- erase ------------------------------------------------------------------------------------------------------------
# The command `zhero erase`.


async def erase(client: Client, args: argparse.Namespace) -> bool:
    tags = dict(args.tags) or None
    if (args.id is None) == (tags is None):
        raise ConfigError("nothing was erased: give either an ID, or at least one --tag")
    shown = " ".join(f"{name}={value}" for name, value in args.tags)
    what = f"all jobs and schedules with {shown}" if tags else f"job {args.id} and its children"
    if not (args.yes or await confirm("erase", f"{what}, for good", "nothing was erased")):
        return report_if_failed(False, "nothing was erased")
    report = await client.erase(args.id, tags=tags)
    print(f"erased; {pluralize(report.cancelled, 'unfinished or failed job')} removed")
    problem = f"not yet erased on {', '.join(report.silent)}: each of these nodes does that as soon as it can"
    return report_if_failed(not report.silent, problem)
