"""The commands that find finished jobs: `zhero history` and `zhero search`."""

from __future__ import annotations

import argparse
import shlex
from datetime import timedelta

from ..client import Client
from ..views.models import JobView
from ..views.redaction import safe_repr
from .job_text import format_params, format_reason, return_value, state_label, task_label
from .output import format_duration, print_notice, show_json, show_table, warn_unresponsive


async def history(client: Client, args: argparse.Namespace) -> bool:
    page = await client.history(
        args.name,
        params=dict(args.params) or None,
        status=args.status,
        text=args.text,
        queue=args.queue,
        parent=args.parent,
        since=args.since,
        until=args.until,
        limit=args.limit,
        after=args.after,
    )
    if args.json:
        show_json(list(page))
    else:
        show_table(
            ("ID", "TASK", "STATUS", "FINISHED", "DURATION", "ATTEMPT", "PARAMS", "RESULT OR ERROR"),
            (
                (
                    *(job.id, task_label(job), state_label(job), job.ended_at, _duration(job), job.attempt),
                    *(format_params(job) or None, _details(job)),
                )
                for job in page
            ),
        )
    if page.dropped:
        print_notice(f"the history is incomplete: {page.dropped} records of this period were dropped")
    if not page.on_disk:
        print_notice("no node keeps a history file, so finished jobs are known only for their result_ttl")
    _note_next_page(page.more)
    warn_unresponsive(page.silent)
    return True


async def search(client: Client, args: argparse.Namespace) -> bool:
    page = await client.search(args.text, limit=args.limit, after=args.after)
    if args.json:
        show_json(list(page.values()))
    else:
        show_table(
            ("ID", "TASK", "STATE", "ENQUEUED", "FINISHED", "PARAMS", "DETAILS"),
            (
                (
                    *(job.id, task_label(job), state_label(job), job.enqueued_at, job.ended_at),
                    *(format_params(job) or None, _details(job)),
                )
                for job in page.values()
            ),
        )
    _note_next_page(page.more)
    warn_unresponsive(page.silent)
    return True


def _duration(job: JobView) -> str | None:
    if job.started_at is None or job.ended_at is None:
        return None
    return format_duration((job.ended_at - job.started_at) / timedelta(milliseconds=1))


def _details(job: JobView) -> str | None:
    if job.state == "succeeded":
        return safe_repr(return_value(job.result))
    return job.error or format_reason(job.reason)


def _note_next_page(cursor: str | None) -> None:
    if cursor is not None:
        print_notice(f"there may be more jobs: add --after={shlex.quote(cursor)} for the next page")
