"""The operations of `Hub` on queued and failed jobs: finding one by its id, listing them, and changing many."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

from zhero._model.rules.search import STATES_BY_STAGE
from zhero._model.schema.ids import NO_JOB, JobId, format_job_id, keyed_id, parse_job_id
from zhero._model.schema.limits import DURATION_MAX_MS, NUMBER_MAX
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import (
    ActionResult,
    AwaitResult,
    Call,
    CancelJob,
    ClusterStatus,
    FindJob,
    GetStatus,
    JobList,
    JobResult,
    ListJobs,
    Refusal,
    Refused,
    RetryFailedJob,
)
from zhero._model.schema.selectors import Selector
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import JobInfo, JobState, SortKey, Status
from zhero._model.views.durable_steps import DurableStepView
from zhero._model.views.models import JobView, JobViews, as_finished, steps_of, to_job_view
from zhero._model.views.reasons import WaitReason
from zhero._runtime.channel import Channel, error_for
from zhero._runtime.executor.failures import escape_surrogates
from zhero._runtime.history import queries as history_queries
from zhero._system.concurrency.blocking import in_thread, running_loop
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NO_MEMBER_HAS_JOB, JobNotFound, JobOutOfReach, NotReached, ParamsInvalid

from .bulk import apply_to_all, cut_off_ms, refuse_empty_filters, refuse_more_jobs, require_all_members
from .children import child_calls, with_children
from .failures import LOST, with_error

PAGE_COUNT = 1_000
"""The default page size of a job list, which applies if the caller passes `after` but no `limit`."""
VIEWS_PER_ITERATION = 100
"""The number of `JobView` objects that a job listing builds before it lets other coroutines run."""
STEPS_ON_LOOP_MAX_BYTES = 16 * 1024
"""The size above which a step record is read in a thread, so that it does not block the event loop."""
LOOKUP_WAIT_S = 15.0
"""How long a lookup waits while the cluster cannot tell whether the job exists, for example during a deploy."""


async def look_up(channel: Channel, call: FindJob, wait_s: float | None = LOOKUP_WAIT_S) -> JobList:
    """Send a lookup, which the node repeats while the cluster cannot tell whether the job exists.

    Args:
        wait_s: How long to repeat the lookup, or None for no limit.

    Raises:
        JobNotFound: No member has such a job.
        NotReached: It is still unknown whether the job exists.
    """
    wait_ms = DURATION_MAX_MS if wait_s is None else round(min(1000 * wait_s, DURATION_MAX_MS))
    return await channel.request(replace(call, wait_ms=wait_ms), JobList)


async def find(channel: Channel, call: FindJob, wait_s: float | None = LOOKUP_WAIT_S) -> list[JobInfo]:
    """Return the jobs that `look_up` finds, or an empty list if no member has such a job."""
    try:
        return (await look_up(channel, call, wait_s)).jobs
    except NO_MEMBER_HAS_JOB:
        return []


async def require_within_reach(channel: Channel, key: str) -> None:
    """Raise `JobOutOfReach` if a custom id or a schedule's name that no member has may be in a missing shard."""
    with suppress(JobNotFound):
        await look_up(channel, FindJob(NO_JOB, key))


async def view_of(channel: Channel, job: JobId, known: JobView) -> JobView:
    """Return a snapshot of a job in any state. If only its outcome is stored, the other fields come from `known`."""
    try:
        view = await queued_view(channel, job, with_steps=True)
    except NO_MEMBER_HAS_JOB as error:
        found = await find_in_history(channel, job)
        if isinstance(error, JobOutOfReach) and found.finished_view() is None:
            raise  # No member has its outcome either.
    else:
        return await history_queries.with_attempts(channel.ask, await with_children(channel, job, view))
    if (finished := await history_queries.finished_view(channel.ask, found)) is not None:
        if (latest := await successor_of(channel, job, found)) is not None:
            return await view_of(channel, latest, known)
        return await with_children(channel, job, finished)
    # The history is off or has dropped the job, or the worker was killed before it wrote the entry.
    try:
        async with asyncio.timeout(LOOKUP_WAIT_S):
            answer = await channel.ask(AwaitResult(job, if_finished=True))
    except TimeoutError:
        raise error_for(Refused(Refusal.NOT_PRIMARY, known.id)) from None
    if isinstance(answer, JobResult):
        return as_finished(known, answer.outcome.status_name, answer.outcome.failure)
    if isinstance(answer, ActionResult):  # The job was enqueued, or its journal has returned, since the lookup.
        return await view_of(channel, job, known)
    if isinstance(refusal := error_for(answer), JobNotFound):
        require_all_histories(found, known.id)
    raise refusal


async def find_in_history(channel: Channel, job: JobId | None, key: str = "") -> history_queries.Found:
    found = await history_queries.find(channel.ask, job, key)
    # A member that has left during the query has handed its history over, and is not asked again.
    return await history_queries.find(channel.ask, job, key) if found.silent and not found.rows else found


async def latest_with_id(channel: Channel, view: JobView) -> JobId:
    """Return the internal id of the latest job with the task and the custom id of `view`."""
    stored = [info.job for info in await find(channel, FindJob(NO_JOB, view.id)) if info.task == view.name]
    rows = [] if stored else (await find_in_history(channel, None, view.id)).rows
    finished = [JobId(int.from_bytes(row.job)) for row in rows if row.task == view.name]
    return next(iter(stored + finished), keyed_id(view.name, view.id))


async def successor_of(channel: Channel, job: JobId, found: history_queries.Found) -> JobId | None:
    """Return the latest job with a custom id, if `job` is the id's first job and `found` shows an earlier one."""
    view = found.finished_view()
    if view is None or view.stage == "succeeded" or job != keyed_id(view.name, view.id):
        return None
    latest = await latest_with_id(channel, view)
    return None if latest.to_bytes(16) == found.rows[0].job else latest


async def find_key_in_history(channel: Channel, key: str) -> JobId | None:
    """Return the internal id of the job that the history has under a custom id, or None."""
    rows = (await find_in_history(channel, None, key)).rows
    return JobId(int.from_bytes(rows[0].job)) if rows else None


def require_all_histories(found: history_queries.Found, job_id: str) -> None:
    if found.silent:
        raise NotReached(f"cannot look up job {job_id} now: no history from {', '.join(found.silent)}") from None


async def queued_view(channel: Channel, job: JobId, *, with_steps: bool = False) -> JobView:
    """Return a snapshot of an unfinished or failed job, or raise `JobNotFound`."""
    info, view = await look_up_view(channel, FindJob(job, with_steps=with_steps), {})
    if not info.checkpoint:
        return view
    read_steps = partial(steps_of, info, channel.time_of_day_ms())
    is_long = len(info.checkpoint) > STEPS_ON_LOOP_MAX_BYTES
    return replace(view, steps=await in_thread("zhero-steps", read_steps) if is_long else read_steps())


async def look_up_view(channel: Channel, call: FindJob, names: dict[Incarnation, str]) -> tuple[JobInfo, JobView]:
    """Look up a job. A caller that follows it passes the same `names` each time, so that they are requested once."""
    found = await look_up(channel, call)
    info, silent, overdue = found.jobs[0], set(found.unreachable), set[JobId]()
    if info.node is not None and info.node not in names:
        status = await channel.request(GetStatus(), ClusterStatus)
        names.update(_names_in(status))
        silent.update(status.unreachable)
        overdue = {thread.job for report in status.health for thread in report.overdue_threads if thread.is_blocking}
        # The member was removed while the queries waited for it, so the job has moved on.
        if info.node not in names:
            info = (await look_up(channel, call)).jobs[0]
    return info, replace(to_job_view(info, names), is_overdue=info.job in overdue, silent=tuple(sorted(silent)))


async def find_stack(channel: Channel, job_id: str) -> JobList:
    """Look up a job together with its current stack trace."""
    return await with_job_id(channel, job_id, lambda job: look_up(channel, FindJob(job, stack=True)))


async def _member_names(channel: Channel) -> dict[Incarnation, str]:
    return _names_in(await channel.request(GetStatus(), ClusterStatus))


def _names_in(status: ClusterStatus) -> dict[Incarnation, str]:
    return {member.member.incarnation: member.member.name for member in status.members}


async def request_action(channel: Channel, call: Call) -> bool:
    """Send a call that changes something, and return whether it had an effect."""
    return (await _request_change(channel, call)).done


async def _request_change(channel: Channel, call: Call) -> ActionResult:
    if type(call) is CancelJob:
        call = replace(call, is_exact=True)
    try:
        result = await channel.request(call, ActionResult)
    except JobOutOfReach:
        if type(call) is CancelJob and await _has_ended(channel, call.job):
            return ActionResult(False)
        raise
    if result.successor:
        result = await channel.request(CancelJob(result.successor), ActionResult)
    if result.is_held:
        raise NotReached(
            "the job was not cancelled: it is held, because an absent node has its newest state and could still run "
            "it. Start that node and try again. If the node is gone for good, use `discard` instead"
        )
    return result


async def with_job_id[R](
    channel: Channel, job_id: str, operation: Callable[[JobId], Awaitable[R]], wait_s: float | None = LOOKUP_WAIT_S
) -> R:
    """Convert the text `job_id` to an internal job id, call `operation` with that id, and return its result.

    `job_id` can be an id that zhero generated, or an id that the application chose. `look_up` describes `wait_s`.
    """
    check_job_id(job_id)
    not_found: Exception = JobNotFound(
        f"job {job_id!r} is not known: either it never existed, or it finished more than `id_ttl` ago. "
        "Pass an id that you chose, or a generated id of 32 hexadecimal digits"
    )
    if (job := parse_job_id(job_id)) is not None:
        try:
            return await operation(job)
        except NO_MEMBER_HAS_JOB as error:
            not_found = error  # A custom id can look like a generated id.
        if isinstance(not_found, JobOutOfReach) and await _has_ended(channel, job):
            not_found = error_for(Refused(Refusal.UNKNOWN_JOB, job_id))
    try:
        keyed_job = await _find_by_key(channel, job_id, wait_s)
    except JobOutOfReach as error:
        raise (error if job is None else not_found) from None  # The primary may have seen the generated id finish.
    if keyed_job is None:
        raise not_found
    try:
        return await operation(keyed_job)
    except NO_MEMBER_HAS_JOB as error:
        error.args = (str(error).replace(format_job_id(keyed_job), repr(job_id)),)
        raise


async def _has_ended(channel: Channel, job: JobId) -> bool:
    """Return whether the history shows that a job has ended for good, so that no absent node can continue it."""
    query = find_in_history(channel, job)  # It needs an event loop, which a blocking call may not have.
    view = (await query if running_loop() else channel.run_sync(query, needs_loop=True)).finished_view()
    # A later job can have the same custom id.
    return view is not None and view.stage in ("succeeded", "cancelled") and parse_job_id(view.id) == job


async def change_job(channel: Channel, job_id: str, change: Callable[[JobId], Call]) -> ActionResult:
    """Send a call, such as a cancellation, for a generated or custom id, and return the reply."""

    async def apply(job: JobId) -> ActionResult:
        result = await _request_change(channel, change(job))
        if result.done or job != parse_job_id(job_id):
            return result
        # The call had no effect, but another job can have the same digits as its custom id.
        try:
            keyed_job = await _find_by_key(channel, job_id, LOOKUP_WAIT_S if result.is_unknown_job else 0)
        except NotReached:
            if result.is_unknown_job:
                raise
            return result  # The job with this generated id exists, and its primary has answered for it.
        return result if keyed_job is None else await _request_change(channel, change(keyed_job))

    return await with_job_id(channel, job_id, apply)


async def _peek(channel: Channel, job_id: str) -> JobView | None:
    """Return a snapshot of a job before a call that changes it, or None if no member reports the job at once."""
    try:
        found = await with_job_id(channel, job_id, lambda job: look_up(channel, FindJob(job), 0), 0)
    except JobNotFound, NotReached:  # The call that follows waits for a failover, and reports an unknown job.
        return None
    return to_job_view(found.jobs[0])


async def suspension_of(channel: Channel, job_id: str) -> WaitReason | None:
    """Return what a suspended job waits for, or None if no member reports the job as suspended."""
    view = await _peek(channel, job_id)
    return view.reason if view is not None and view.is_suspended else None


async def periodic_task_of(channel: Channel, job_id: str) -> str | None:
    """Return the name of the periodic task whose next run has this id, or None."""
    view = await _peek(channel, job_id)
    is_next_run = view is not None and view.stage == "scheduled" and view.number and view.name != SCHEDULE_TASK
    return view.name if view is not None and is_next_run else None


async def change_failed_job(channel: Channel, job_id: str, change: Callable[[JobId], Call]) -> bool:
    """Retry or discard a job like `change_job`. If the job has finished, the error says how."""
    return (await explaining_absence(channel, job_id, change_job(channel, job_id, change))).done


async def explaining_absence[R](channel: Channel, job_id: str, operation: Awaitable[R]) -> R:
    """Await an operation on a failed job. If it does not find the job because that has finished, say how."""
    try:
        return await operation
    except NO_MEMBER_HAS_JOB as error:
        try:
            view = await with_job_id(channel, job_id, lambda job: view_of(channel, job, JobView(job_id, "")))
        except JobNotFound, NotReached:
            raise error from None
        if view.status not in ("succeeded", "skipped", "cancelled", "expired"):  # a failed job that was discarded
            raise
    raise JobNotFound(f"job {job_id} is not among the failed jobs: its status is {view.status}")


async def _find_by_key(channel: Channel, key: str, wait_s: float | None = LOOKUP_WAIT_S) -> JobId | None:
    """Return the internal id of the job whose application-chosen id is `key`, or None if no job has that id."""
    if escape_surrogates(key) != key:  # Such a text cannot be encoded, so it is no job's id.
        return None
    try:
        jobs = (await look_up(channel, FindJob(NO_JOB, key), wait_s)).jobs
    except JobNotFound:
        return None
    # The run of a dynamic schedule shares its id with the internal job that has enqueued it.
    jobs = [
        info for info in jobs if info.task != SCHEDULE_TASK or (info.key and info.state is not JobState.ABSENT)
    ] or jobs
    if len(jobs) > 1:
        candidates = ", ".join(f"{format_job_id(info.job)} ({info.task})" for info in jobs)
        raise ParamsInvalid(
            f"jobs of several tasks have the id {key!r}; use one of these generated ids instead: {candidates}"
        )
    return jobs[0].job if jobs else None


async def find_finished(channel: Channel, job_id: str, not_found: Exception) -> tuple[JobView, history_queries.Found]:
    """Return a job from the history together with its rows, or raise `not_found`."""
    check_job_id(job_id)
    found = await find_in_history(channel, parse_job_id(job_id), job_id)
    if found.rows and int.from_bytes(found.rows[0].job) == parse_job_id(job_id):
        job = None  # A generated id is never reused.
    elif found.rows:
        job = await successor_of(channel, keyed_id(found.rows[0].task, escape_surrogates(job_id)), found)
    else:  # The history does not have a custom id that is very long or contains a sensitive value.
        job = await _find_by_key(channel, job_id)
    if job is not None:
        found = await find_in_history(channel, job)
    view = await history_queries.finished_view(channel.ask, found)
    if view is None:
        require_all_histories(found, job_id)
        await _name_missing_histories(channel, not_found)
        raise not_found
    return view, found


async def _name_missing_histories(channel: Channel, not_found: Exception) -> None:
    """Add the dead members that may have recorded a job to the error that reports the job as unknown."""
    if names := ", ".join(await missing_histories(channel)):
        doubt = f"{names} died, and the history that is missing since may have this job"
        not_found.args = (f"{doubt}. Otherwise, {not_found}",)


async def missing_histories(channel: Channel) -> list[str]:
    """Return the names of the dead members whose history no live member is known to have."""
    try:
        deaths = (await channel.request(GetStatus(), ClusterStatus)).deaths
    except NotReached:  # The caller only adds a note to an answer that it already has.
        return []
    return [*dict.fromkeys(death.member.name for death in deaths if not death.is_directory_in_use)]


async def child_views(channel: Channel, steps: Iterable[DurableStepView]) -> dict[int, JobView]:
    """Return the child job of each of a few calls, by the number of the call. An unknown child is left out."""
    calls, views = child_calls(steps), dict[JobId, JobView]()

    async def add_if_queued(job: JobId) -> None:
        with suppress(NotReached):  # During a failover, the call is shown without its child.
            for info in await find(channel, FindJob(job), 0):
                if info.state is not JobState.ABSENT:
                    views[job] = to_job_view(info)

    await asyncio.gather(*[add_if_queued(job) for job, step in calls.items() if step.outcome != "succeeded"])
    # The history can have an earlier end of a child that was retried.
    if ended := [job for job, step in calls.items() if job not in views and step.outcome != "waiting"]:
        views |= (await history_queries.last_endings(channel.ask, ended))[0]
    return {step.number: views[job] for job, step in calls.items() if job in views}


async def list_jobs(
    channel: Channel, call: ListJobs, limit: int | None, after: str | None, error: str | None = None
) -> JobViews:
    check_text(call.text)
    _check_error(error)
    cursor = None if after is None else _parse_cursor(after)
    if limit is None:
        limit = PAGE_COUNT if cursor is not None else 0
    elif isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
        raise ParamsInvalid(f"limit={limit!r}: expected an integer of at least 1")
    # Request one extra job, to learn whether there is another page.
    listed = await channel.request(replace(call, limit=limit + 1 if limit else 0, after=cursor), JobList)
    jobs = listed.jobs[:limit] if limit else listed.jobs
    at_ms, job = jobs[-1].sort_key if len(jobs) < len(listed.jobs) else (0, NO_JOB)
    views = JobViews((), listed.unreachable, listed.total, None if job == NO_JOB else f"{at_ms}.{format_job_id(job)}")
    if error is not None:
        jobs = await with_error(jobs, error, warns=not limit)  # Another page may have the jobs.
    await _build_views(channel, jobs, views)
    views.total = max(views.total, len(views))
    return views


async def _build_views(channel: Channel, infos: list[JobInfo], views: dict[str, JobView]) -> None:
    """Move each job from the list `infos` to the dict `views`, and convert it to a `JobView` on the way.

    The function pauses regularly to let other coroutines run.
    """
    names: dict[Incarnation, str] | None = None
    # Empty `infos` gradually, because freeing a million objects at once would block the event loop.
    infos.reverse()
    while infos:
        info = infos.pop()
        if infos and not len(infos) % VIEWS_PER_ITERATION:
            await asyncio.sleep(0)
        if info.node is not None and names is None:
            names = await _member_names(channel)
        view = to_job_view(info, names)
        if view.id in views:  # jobs of different tasks can have the same caller-chosen id
            view = to_job_view(replace(info, key=""), names)
        views[view.id] = view


async def change_failed(
    channel: Channel,
    change: Callable[[JobId], Call],
    selector: Selector,
    text: str | None,
    error: str | None,
    until: datetime | timedelta | str | None,
    max_count: int | None = None,
    notes: list[str] | None = None,
) -> int:
    """Retry or discard the failed jobs that match. If there are more than `max_count`, change none and raise.

    The warnings about a retry, such as the reasons for leaving jobs out, are logged and appended to `notes`.
    """
    refuse_empty_filters("failed", text=text, error=error)
    call = replace(ListJobs.of(selector, dead=True, text="" if text is None else text), is_brief=True)
    check_text(call.text)
    _check_error(error)
    until_ms = cut_off_ms(channel, until)
    listed = await channel.request(call, JobList)
    selected = listed.jobs if error is None else await with_error(listed.jobs, error)
    selected = [info for info in selected if info.ended_at_ms <= until_ms]
    refuse_more_jobs("failed", len(selected), max_count)
    notes = [] if notes is None else notes
    if change is RetryFailedJob and (error or "").rstrip() != LOST:
        selected = _without_lost(selected, notes)
    count = await apply_to_all(selected, lambda info: request_action(channel, change(info.job)))
    require_all_members("failed", count, listed.unreachable)
    if change is RetryFailedJob:
        with suppress(NotReached):  # The jobs are retried, whatever happens to these queries.
            for note in await _retry_notes(channel, call, selected, count):
                LOG.warning("! %s", note)
                notes.append(note)
    return count


async def _retry_notes(channel: Channel, call: ListJobs, selected: list[JobInfo], count: int) -> list[str]:
    """Return the warnings about a retry of the `selected` jobs, which has had an effect `count` times."""
    notes: list[str] = []
    if count < len(selected):
        endings = {(info.job, info.ended_at_ms) for info in selected}
        left = [info for info in (await channel.request(call, JobList)).jobs if (info.job, info.ended_at_ms) in endings]
        if flow_count := sum(info.task == WORKFLOW_TASK for info in left):
            notes.append(
                f"{flow_count} of the workflows cannot be retried: their failed steps were discarded or cancelled, or "
                "are lost at-most-once steps, which need a retry by id"
            )
        if duplicate_count := len(left) - flow_count:
            notes.append(f"{duplicate_count} of the jobs cannot be retried: a duplicate takes the place of each")
    return notes


def _without_lost(jobs: list[JobInfo], notes: list[str]) -> list[JobInfo]:
    """Leave out the lost at-most-once jobs, because a retry could repeat their effect."""
    others = [info for info in jobs if info.outcome is None or info.outcome.status is not Status.LOST]
    if lost_count := len(jobs) - len(others):
        LOG.warning(
            '! lost jobs not retried jobs=%d: check them, then retry them by id or by the error "lost"', lost_count
        )
        notes.append(f"{lost_count} of the jobs may have taken effect before being lost: check and retry them by id")
    return others


def _parse_cursor(more: str) -> SortKey:
    """Return the sort key of the last job on the previous page, given its `JobViews.more`."""
    at_ms, _, digits = str(more).partition(".")
    job = parse_job_id(digits)
    if job is None or not at_ms.removeprefix("-").isdecimal() or abs(int(at_ms[:20])) > NUMBER_MAX:
        raise ParamsInvalid(f"after={more!r}: not a valid cursor; pass the `more` attribute of the previous page")
    return int(at_ms), job


def check_job_id(job_id: object) -> None:
    if not isinstance(job_id, str):
        raise TypeError(f"a job id must be a string, such as `job.id`, not {type(job_id).__name__}")


def check_text(text: object) -> None:
    """Raise `ParamsInvalid` unless `text` can be searched for."""
    if not isinstance(text, str):
        raise ParamsInvalid(f"text must be a string, not {type(text).__name__}: to find a number, pass str(number)")


def _check_error(error: object) -> None:
    if not isinstance(error, str | None):
        raise ParamsInvalid(
            f"error={error!r}: expected the `error` string of a group from `failure_groups()`; to search for the name "
            "of an exception, pass it as `text`"
        )


def parse_stage(stage: object) -> str:
    """Return the `stage` argument of a listing as the engine expects it, or raise `ParamsInvalid`."""
    if stage is None:
        return ""
    if not (isinstance(stage, str) and stage in STATES_BY_STAGE):
        raise ParamsInvalid(f"stage={stage!r}: expected one of {', '.join(STATES_BY_STAGE)}")
    return stage
