"""The table of durable steps that `zhero job` prints, and the command `zhero send`."""

import argparse
from collections.abc import Iterator, Sequence

from zhero._api.client.client import Client
from zhero._api.steps.messages import send_text
from zhero._model.views.durable_steps import DurableStepView
from zhero._model.views.job_notes import describe_delivery
from zhero._model.views.local_times import format_time
from zhero._runtime.channel import channel_of
from zhero._system.diagnostics.durations import format_duration

from .job_text import unescape_repr
from .output import Untruncated, format_table, print_notice, report_if_failed

FIRST_SHOWN_COUNT, LAST_SHOWN_COUNT = 10, 30
"""The number of calls that are printed from the beginning and from the end. Between them, only open ones are."""
OPEN_SHOWN_COUNT = 20
"""The number of calls that are printed in between."""
_DONE = ("succeeded", "received")


def show_durable_steps(steps: Sequence[DurableStepView]) -> None:
    """Print a table of a job's steps, sleeps and messages. A long list is shortened in the middle."""
    middle = steps[FIRST_SHOWN_COUNT:-LAST_SHOWN_COUNT]
    notable = [step for step in middle if step.outcome not in _DONE][-OPEN_SHOWN_COUNT:]
    shown = [*steps[:FIRST_SHOWN_COUNT], *notable, *steps[FIRST_SHOWN_COUNT:][-LAST_SHOWN_COUNT:]]
    for line in format_table(("#", "KIND", "NAME", "OUTCOME", "TRIES", "DURATION", "SIZE", "DETAILS"), _rows(shown)):
        print(line)
    if len(shown) < len(steps):
        print(f"(showing {len(shown)} of {steps[-1].number} calls; --json shows {len(steps)})")


def _rows(steps: Sequence[DurableStepView]) -> Iterator[Sequence[object]]:
    next_number = 1
    for step in steps:
        if step.number != next_number:
            yield "...", *[""] * 7
        next_number = step.number + 1
        until = None if step.until is None else f"until {format_time(step.until)}"
        error = ": ".join(filter(None, (step.error, step.error_message)))
        value = step.value and unescape_repr(step.value)
        yield (
            step.number,
            "queued message" if step.is_queued else step.kind,
            Untruncated(step.label) or None,
            step.outcome.replace("_", " "),
            step.tries or None,
            None if step.duration_ms is None else format_duration(step.duration_ms),
            f"{step.size_bytes:,} B" if step.size_bytes else None,
            Untruncated(" ".join(filter(None, (error, until, value, step.child_id and f"job {step.child_id}"))))
            or None,
        )


async def send(client: Client, args: argparse.Namespace) -> bool:
    view = await client.job(args.id)  # The job is read first, because the message may let it go on.
    label = f"{args.message}[{args.key}]" if args.key else args.message
    if not await send_text(channel_of(client), args.id, args.message, args.value, args.key, queued=args.queued):
        return report_if_failed(False, f"nothing was sent: job {args.id} already has the message {label}")
    print(f"sent {label} to job {args.id}")
    if (note := describe_delivery(view, args.message, args.key)) is not None:
        print_notice(note)
    return True
