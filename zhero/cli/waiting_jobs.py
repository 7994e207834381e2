"""The commands that change waiting jobs: `zhero cancel` and `zhero wake`."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time

from ..channel import channel_of
from ..client import Client
from ..core.schema.requests import CancelJob
from ..errors import ConfigError
from ..queries import waiting
from ..queries.jobs import change_job
from .output import format_time, pluralize, print_notice, report_if_failed, warn_unresponsive

PROGRESS_INTERVAL_S = 1.0


async def wake(client: Client, args: argparse.Namespace) -> bool:
    if await client.wake(args.id):
        return True
    view = await client.job(args.id)
    hint = "; `zhero retry` runs it" if view.state == "dead" or view.stage == "held" else ""
    reason = "" if view.reason is None else f" ({view.reason})"
    return report_if_failed(False, f"job {args.id} is neither scheduled nor retrying: it is {view.stage}{reason}{hint}")


async def cancel(client: Client, args: argparse.Namespace) -> bool:
    if args.id is not None:
        result = await change_job(channel_of(client), args.id, CancelJob)
        if result.is_running:
            print_notice(f"job {args.id} will not start again, but its run cannot be interrupted and may still succeed")
        return report_if_failed(result.done, f"job {args.id} was not cancelled: it has already finished")
    notice = asyncio.get_running_loop().call_later(PROGRESS_INTERVAL_S, print_notice, "counting the jobs")
    try:
        selection = await waiting.select(channel_of(client), args.all, args.queue, args.stage, args.text, args.until)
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
        if not sys.stdin.isatty():
            raise ConfigError(f"nothing was cancelled: add --yes to cancel {jobs}")
        if (await _ask(f"Cancel {jobs}? [y/N] ")).strip().lower() not in ("y", "yes"):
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


async def _ask(question: str) -> str:
    """Read a line from the terminal while the client stays connected and Ctrl-C still works."""
    print(question, end="", file=sys.stderr, flush=True)
    loop, has_line = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sys.stdin, has_line.set)
    try:
        await has_line.wait()
    finally:
        loop.remove_reader(sys.stdin)
    return sys.stdin.readline()
