"""The commands about one job: `zhero job` and `zhero run-again`."""

import argparse
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress

from zhero._api.client.client import Client
from zhero._api.queries.broadcasts import describe_retries, is_broadcast, member_jobs
from zhero._api.queries.jobs import find_stack
from zhero._api.queries.retries import retry_obstacle
from zhero._api.streams.emit import Part
from zhero._api.streams.reader import batches_of
from zhero._api.streams.texts import to_json, to_text
from zhero._model.rules.search import ID_PART_MIN_LENGTH
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import UNFINISHED_STATES
from zhero._model.views.internal_tasks import task_label
from zhero._model.views.job_notes import (
    NOT_IN_HISTORY,
    describe_cleanup,
    describe_missing_result,
    describe_removal,
    describe_stopping,
    represents_others,
    return_value,
)
from zhero._model.views.local_times import format_time
from zhero._model.views.models import AttemptView, JobView, JobViews
from zhero._runtime.channel import channel_of
from zhero._system.diagnostics.durations import format_duration
from zhero._system.diagnostics.logger import printable
from zhero._system.errors import (
    JobCancelled,
    JobCrashed,
    JobDiscarded,
    JobFailed,
    JobLost,
    JobNotFound,
    JobTimedOut,
    ZheroError,
)

from .durable_steps import show_durable_steps
from .job_text import format_progress, format_reason, format_tags, format_value, shorten
from .output import (
    Untruncated,
    pluralize,
    print_notice,
    printable_lines,
    report_if_failed,
    show_fields,
    show_json,
    show_table,
    warn_unresponsive,
)
from .workflows import show_steps

RESULT_TIMEOUT_S = 5.0
"""The timeout for fetching the result of a job that has already finished."""
SUSPENSIONS_SHOWN_COUNT = 5
"""The number of suspended attempts that are printed. A job that sleeps in a loop has thousands."""

_STATE_BY_ERROR: dict[type[JobFailed], str] = {
    JobCancelled: "cancelled",
    JobTimedOut: "timed out",
    JobCrashed: "crashed",
    JobDiscarded: "discarded",
    JobLost: "lost",
}


async def job(client: Client, args: argparse.Namespace) -> bool:
    if args.follow:
        await follow_output(client, args.id, as_json=args.json)
        return True
    if args.stack:
        found = await find_stack(channel_of(client), args.id)
        print(printable_lines(found.stack))
        cause = "it is not running, or it blocks its node's event loop"
        if found.unreachable:
            cause = f"no reply from {', '.join(found.unreachable)} (frozen, unreachable, or its event loop is blocked)"
        return report_if_failed(bool(found.stack), f"no stack trace for job {args.id}: {cause}")
    view = await client.job(args.id)
    if not view.name:
        await _show_outcome(client, args)
        return True
    if view.silent:
        print_notice(f"no reply from {', '.join(view.silent)}: the job's state may be out of date")
    if args.json:
        show_json(view)
        return True
    show_fields(_job_fields(view, await retry_obstacle(client, view)))
    if view.steps:
        print()
        show_durable_steps(view.steps)
    _show_attempts(view.attempts)
    if view.traceback is not None and all(attempt.traceback is None for attempt in view.attempts[-1:]):
        print("\n" + printable_lines(view.traceback.rstrip()))
    if view.name == WORKFLOW_TASK:
        print()
        show_steps(await client.workflow(args.id))
    if is_broadcast(view):
        members = await member_jobs(channel_of(client), view, client.all_jobs, client.history, client.job)
        _show_members(members)
        if (note := describe_retries(view, members)) is not None:
            print_notice(note)
    return True


async def run_again(client: Client, args: argparse.Namespace) -> bool:
    print((await client.run_again(args.id)).id)
    return True


async def explain_missing_job(client: Client, job_id: str, error: JobNotFound) -> JobNotFound:
    """Return `error`, or a better one if `job_id` is only a part of a generated id."""
    if re.fullmatch(f"[0-9a-f]{{{ID_PART_MIN_LENGTH},31}}", job_id):
        with suppress(ZheroError):  # The search only improves a message.
            found = await client.search(job_id, limit=2)
            if job_id not in found and (ids := [other for other in found if job_id in other]):
                # The jobs of one process share the beginning of their ids, so a command never accepts a part.
                hint = f"`zhero search {job_id}` lists the jobs" if len(found) > 1 else f"did you mean {ids[0]}?"
                return JobNotFound(f"{job_id} is only a part of a job id, and the whole id is needed: {hint}")
    return error


async def _show_outcome(client: Client, args: argparse.Namespace) -> None:
    """Print the outcome of a finished job that is not in the history.

    Raises:
        JobNotFound: The job never existed, or its result has expired.
    """
    fields: dict[str, object] = {"id": args.id, "state": "succeeded"}
    try:
        await client.result(args.id, timeout=RESULT_TIMEOUT_S)
        # Without the job, nothing shows which values in its result are sensitive.
        fields["missing_result"] = NOT_IN_HISTORY
    except JobFailed as error:
        fields |= {"state": _STATE_BY_ERROR.get(type(error), "failed"), "error": str(error)}
    if args.json:
        show_json(fields)
    else:
        show_fields(
            (key, shorten(value) if isinstance(value, str) else format_value(value)) for key, value in fields.items()
        )


def _job_fields(job: JobView, obstacle: str | None) -> Iterator[tuple[str, object]]:
    yield "id", job.id
    yield "task", task_label(job.name)
    yield "queue", job.queue_name
    yield "tags", format_tags(job)
    yield "state", " ".join(_describe_state(job, can_retry=obstacle is None))
    yield "no retry", obstacle
    yield "reason", format_reason(job.reason)
    yield "cleanup", describe_cleanup(job)
    yield "stopping", describe_stopping(job)
    yield "removed", describe_removal(job)
    if job.progress is not None:
        yield "progress", format_progress(job)
    yield "children", ", ".join(f"{count:,} {stage}" for stage, count in job.children.items()) or None
    yield "enqueued", job.enqueued_at
    yield "enqueued by", job.enqueued_by
    yield "schedule", job.schedule
    yield "expires", job.expires_at
    yield "attempts", None if represents_others(job) or job.name == MESSAGE_TASK else job.attempt
    yield from ((f"param {key}", format_value(value)) for key, value in job.params.items())
    yield "part of", job.parent
    if (missing := describe_missing_result(job)) is not None:
        yield "result", f"({missing})"
    elif job.has_result:
        yield "result", format_value(return_value(job.result))
    yield "error", job.error
    if job.is_truncated:
        yield "note", "the history has stored only a part of the arguments or the result"


def _describe_state(job: JobView, *, can_retry: bool) -> Iterator[str]:
    yield job.stage
    if job.state == "delayed":
        if job.run_at is not None and not job.is_suspended:
            yield f"at {format_time(job.run_at)}"
    elif job.state not in UNFINISHED_STATES:
        if job.ended_at is not None:
            yield f"at {format_time(job.ended_at)}"
        if job.state == "dead" and can_retry:
            effect = "sends the message again" if job.name == MESSAGE_TASK else "runs it again"
            yield f"(`zhero retry {shlex.quote(job.id)}` {effect})"
    elif job.node is not None:
        yield f"on {job.node}"
        if job.started_at is not None and job.reason is None:
            yield f"since {format_time(job.started_at)}"


def _show_members(jobs: JobViews) -> None:
    if jobs:
        print()
        rows = [(job.node, job.stage, job.attempt, job.id, Untruncated.of(job.error)) for job in jobs.values()]
        show_table(("MEMBER", "STATE", "ATTEMPT", "ID", "ERROR"), rows)
    warn_unresponsive(jobs.silent)


def _show_attempts(attempts: Sequence[AttemptView]) -> None:
    hidden = set[int]()
    for status in ("suspended", "continued"):
        if earlier := [attempt.number for attempt in attempts if attempt.status == status][:-SUSPENSIONS_SHOWN_COUNT]:
            print(f"\n({pluralize(len(earlier), f'earlier {status} attempt')}; --json shows them)")
            hidden.update(earlier)
    for attempt in attempts:
        if attempt.number not in hidden:
            _show_attempt(attempt)


def _show_attempt(attempt: AttemptView) -> None:
    parts = [
        f"attempt {attempt.number}: {attempt.status.replace('_', ' ')}",
        attempt.node and f"on {attempt.node}",
        attempt.duration_ms is not None and f"after {format_duration(attempt.duration_ms)}",
        attempt.ended_at and f"at {format_time(attempt.ended_at)}",
    ]
    print("\n" + printable(" ".join(part for part in parts if isinstance(part, str))))
    for text in (*attempt.log, attempt.traceback or attempt.error or attempt.reason or ""):
        for line in printable_lines(text.rstrip()).splitlines():
            print(f"  {line}")


# --- job output -------------------------------------------------------------------------------------------------------
# The command `zhero job ID --follow`.


async def follow_output(client: Client, job_id: str, *, as_json: bool) -> None:
    """Print a job's output as it arrives, and raise the error with which its stream ends."""
    printer = _TextPrinter()
    try:
        async with aclosing(batches_of(channel_of(client), job_id, "")) as batches:
            async for parts in batches:
                for part in parts:
                    (_print_json if as_json else printer.print_part)(part)
                sys.stdout.flush()
    finally:
        printer.end_line()


def _print_json(part: Part) -> None:
    print(to_json({"cursor": part.cursor, "value": part.value, "reset": part.reset}))


class _TextPrinter:
    """Prints parts as one text, in which CRLF is a line break even if it is split between two parts."""

    def __init__(self) -> None:
        self._is_line_open = False
        self._held = ""  # a carriage return at the end of the last part

    def print_part(self, part: Part) -> None:
        if part.reset:
            self.end_line()
            print_notice("the output so far was withdrawn, and starts again")
        elif text := (self._held + to_text(part.value)).replace("\r\n", "\n"):
            self._held, self._is_line_open = "\r" if text.endswith("\r") else "", not text.endswith("\n")
            print("\n".join(map(printable, text.removesuffix("\r").split("\n"))), end="")

    def end_line(self) -> None:
        if self._is_line_open:
            print(printable(self._held), flush=True)
        self._held, self._is_line_open = "", False
