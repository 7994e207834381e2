"""The commands that list jobs: `zhero jobs`, `failed`, `history` and `search`."""

import argparse
import shlex
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta

from zhero._api.client.client import Client
from zhero._api.queries.failures import FailureGroups, group_failures
from zhero._api.queries.filters import warn_if_unknown
from zhero._api.queries.jobs import missing_histories
from zhero._api.tasks.selections import group_failed_attempts
from zhero._model.views.internal_tasks import task_label
from zhero._model.views.job_notes import represents_others, return_value
from zhero._model.views.local_times import format_time
from zhero._model.views.models import JobView, JobViews
from zhero._model.views.redaction import safe_repr
from zhero._runtime.channel import channel_of
from zhero._runtime.history.arguments import parse_period
from zhero._system.diagnostics.durations import format_duration
from zhero._system.errors import ConfigError

from .filters import filter_of
from .job_text import format_params, format_progress, format_reason, format_tags, unescape_repr
from .output import Untruncated, print_notice, show_json, show_table, warn_unresponsive
from .parser import DEFAULT_LIST_COUNT


async def jobs(client: Client, args: argparse.Namespace) -> bool:
    try:
        page = await client.all_jobs(
            **filter_of(args, args.name).keywords, stage=args.stage, text=args.text, limit=list_limit(args)
        )
    except ValueError as error:
        raise ConfigError(str(error)) from None
    show_jobs(page, args)
    return True


def show_jobs(page: JobViews, args: argparse.Namespace) -> None:
    def cells(job: JobView) -> Sequence[object]:
        # The column RUN AT already shows when a scheduled job or a retry is due.
        reason = Untruncated.of(job.reason if job.stage in ("scheduled", "retrying") else format_reason(job.reason))
        progress, params = format_progress(job), format_params(job) or None
        return job.stage, job.queue_name, job.node, _attempt(job), job.run_at, progress, params, reason

    columns = ("STATE", "QUEUE", "NODE", "ATTEMPT", "RUN AT", "PROGRESS", "PARAMS", "WAITS BECAUSE")
    _show_list(page.values(), args, columns, cells)
    _note_missing_jobs(page, args)


async def failed(client: Client, args: argparse.Namespace) -> bool:
    given = filter_of(args, args.name)
    if args.attempts:
        groups = await group_failed_attempts(client, given, args.text, (args.since, args.until))
        if args.name and not groups:
            await warn_if_unknown(channel_of(client), args.name)
        _show_groups(groups, args)
        await _note_missing_histories(client)
    elif args.error is not None or args.since is not None or args.until is not None:
        # The members select neither by group nor by time, so a page of a given size might contain none of the jobs.
        found = await client.failed_jobs(**given.keywords, text=args.text, error=args.error)
        if args.group:
            _show_groups(await group_failures(_in_period(found, args), found.silent), args)
        else:
            show_failed(newest_in_period(found, args), args)
    elif args.group:
        _show_groups(await client.failure_groups(**given.keywords, text=args.text), args)
    else:
        show_failed(await client.failed_jobs(**given.keywords, text=args.text, limit=list_limit(args)), args)
    return True


def newest_in_period(found: JobViews, args: argparse.Namespace) -> JobViews:
    """Return the first page of the jobs that have failed between `--since` and `--until`."""
    newest = sorted(_in_period(found, args), key=_failed_at_s, reverse=True)
    shown = newest[: list_limit(args)]
    return JobViews(shown, found.silent, len(newest), "more" if len(shown) < len(newest) else None)


def _in_period(found: JobViews, args: argparse.Namespace) -> list[JobView]:
    since_s, until_s = parse_period(args.since, args.until, time.time())
    return [job for job in found.values() if since_s <= _failed_at_s(job) <= until_s]


def _failed_at_s(job: JobView) -> float:
    at = job.ended_at or job.started_at or job.enqueued_at
    return 0 if at is None else at.timestamp()


def show_failed(page: JobViews, args: argparse.Namespace) -> None:
    def cells(job: JobView) -> Sequence[object]:
        status = job.status and job.status.replace("_", " ")
        return status, job.ended_at or job.started_at, _attempt(job), job.error, format_params(job)

    _show_list(page.values(), args, ("STATUS", "AT", "ATTEMPT", "ERROR", "PARAMS"), cells)
    _note_missing_jobs(page, args)


def _show_groups(groups: FailureGroups, args: argparse.Namespace) -> None:
    shown = groups[: list_limit(args)]
    if args.json:
        show_json([group.to_dict() for group in shown])
    else:
        show_table(
            ("COUNT", "TASK", "FIRST", "LAST", "EXAMPLE", "ERROR"),
            (
                (
                    group.count,
                    task_label(group.name),
                    group.first_at,
                    group.last_at,
                    group.example,
                    Untruncated(group.error),
                )
                for group in shown
            ),
        )
        if len(shown) < len(groups):
            print_notice(f"showing the largest {len(shown)} of {len(groups)} groups: --limit {len(groups)} shows all")
    _note_older_jobs(None, groups.kept_since)
    warn_unresponsive(groups.silent)


def list_limit(args: argparse.Namespace) -> int | None:
    """Return the maximum number of jobs to list, or None for no limit.

    With `--json` there is no limit by default, because a program that reads the output expects all jobs.
    """
    return args.limit or (None if args.json else DEFAULT_LIST_COUNT)


def _show_list(
    jobs: Iterable[JobView],
    args: argparse.Namespace,
    columns: Sequence[str],
    cells: Callable[[JobView], Sequence[object]],
) -> None:
    """Print jobs as JSON, or as a table in which `columns` follow the id and the task."""
    listed = list(jobs)
    if args.json:
        show_json(listed)
    elif any(job.tags for job in listed):
        rows = ((job.id, task_label(job.name), format_tags(job), *cells(job)) for job in listed)
        show_table(("ID", "TASK", "TAGS", *columns), rows)
    else:
        show_table(("ID", "TASK", *columns), ((job.id, task_label(job.name), *cells(job)) for job in listed))


def _note_missing_jobs(page: JobViews, args: argparse.Namespace) -> None:
    if page.more is not None and not args.json:
        print_notice(f"showing the first {len(page)} of {page.total} jobs: --limit {page.total} shows all")
    warn_unresponsive(page.silent)


async def history(client: Client, args: argparse.Namespace) -> bool:
    page = await client.history(
        **filter_of(args, args.name).keywords,
        status=args.status,
        text=args.text,
        parent=args.parent,
        since=args.since,
        until=args.until,
        limit=args.limit,
        after=args.after,
    )

    def cells(job: JobView) -> Sequence[object]:
        return job.stage, job.ended_at, _duration(job), _attempt(job), format_params(job) or None, _details(job)

    _show_list(page, args, ("STATE", "FINISHED", "DURATION", "ATTEMPT", "PARAMS", "RESULT OR ERROR"), cells)
    if page.dropped:
        print_notice(f"the history is incomplete: {page.dropped} records of this period were dropped")
    if not page.on_disk:
        print_notice("no node keeps a history file, so finished jobs are known only for their result_ttl")
    await _note_missing_histories(client)
    _note_older_jobs(page.more, page.kept_since)
    warn_unresponsive(page.silent)
    return True


async def search(client: Client, args: argparse.Namespace) -> bool:
    page = await client.search(args.text, **filter_of(args, args.name).keywords, limit=args.limit, after=args.after)

    def cells(job: JobView) -> Sequence[object]:
        return job.stage, job.enqueued_at, job.ended_at, format_params(job) or None, _details(job)

    _show_list(page.values(), args, ("STATE", "ENQUEUED", "FINISHED", "PARAMS", "DETAILS"), cells)
    await _note_missing_histories(client)
    _note_older_jobs(page.more, page.kept_since)
    warn_unresponsive(page.silent)
    return True


def _attempt(job: JobView) -> int | None:
    return None if represents_others(job) else job.attempt


def _duration(job: JobView) -> str | None:
    if job.started_at is None or job.ended_at is None:
        return None
    return format_duration((job.ended_at - job.started_at) / timedelta(milliseconds=1))


def _details(job: JobView) -> str | None:
    if job.stage == "succeeded":
        return unescape_repr(safe_repr(return_value(job.result))) if job.has_result else None
    return job.error or format_reason(job.reason)


async def _note_missing_histories(client: Client) -> None:
    if names := ", ".join(await missing_histories(channel_of(client))):
        print_notice(f"the history of {names} is missing: jobs that were recorded there before the death may be absent")


def _note_older_jobs(cursor: str | None, kept_since: datetime | None) -> None:
    if cursor is not None:
        print_notice(f"there may be more jobs: add --after={shlex.quote(cursor)} for the next page")
    elif kept_since is not None:
        print_notice(f"this answer reaches back to {format_time(kept_since)}; older jobs may be missing")
