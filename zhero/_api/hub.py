"""The operations that nodes and clients share: enqueueing, waiting for results, and inspecting the cluster.

`Hub` sends each operation to the cluster as a request, and converts the reply to a public object such as `JobView`.
`Node` and `Client` both inherit these operations from `Hub`. They differ in the `Channel` that they hold.
"""

import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator, Iterable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta, tzinfo
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, Literal, Never, Unpack

from zhero._model.rules.search import Stage
from zhero._model.schema.ids import JobId, keyed_id, parse_job_id
from zhero._model.schema.requests import (
    ActionResult,
    AreIdsUnused,
    CancelJob,
    ClusterStatus,
    DiscardFailedJob,
    GetStats,
    GetStatus,
    ListJobs,
    RescheduleJob,
    RetryFailedJob,
    StartTask,
    Stats,
    StopTask,
    WakeJob,
)
from zhero._model.views.erasures import ErasureReport
from zhero._model.views.exports import ExportSummary, ImportSummary
from zhero._model.views.limits import LimitOverrides
from zhero._model.views.models import ClusterView, JobView, JobViews, QueueLength, StatsView, to_stats_view
from zhero._model.views.problems import Problem
from zhero._runtime.channel import blocking
from zhero._runtime.history import queries as history_queries
from zhero._runtime.history.arguments import parse_search, parse_series, parse_text
from zhero._runtime.history.rows import SCHEDULE_PREFIX
from zhero._runtime.history.views import HistoryPage, LastRuns, Timeline
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NO_MEMBER_HAS_JOB, ParamsInvalid, ResultExpired, TaskNotFound
from zhero._system.units import Duration

from .commits.after_commit import ask_or_keep
from .commits.django_commit import defer, defer_call
from .queries import erasure, filters, jobs, waiting
from .queries.failures import FailureGroups, group_failures
from .queries.outboxes import complete_status
from .queries.problems import collect_problems
from .queries.rewind import retry_from_step
from .queries.search import search_jobs
from .queries.workflows import WorkflowView, load_workflow
from .steps.children import invoke
from .steps.own_calls import enqueue_once
from .streams.emit import Part
from .streams.reader import batches_of, each_part, each_part_sync
from .tasks.dynamic_schedules import plan as schedules
from .tasks.dynamic_schedules.plan import Plan
from .tasks.enqueue import Prepared, prepare, submit
from .tasks.job import Job
from .tasks.job_options import NO_OPTIONS, JobKeywords
from .tasks.limit_overrides import Omitted, list_overrides, reset_limit, set_limit
from .tasks.limits import Limit
from .tasks.run_again import run_again
from .tasks.selections import Filter, group_failed_attempts, pause_filter, search_history, select, set_pause
from .tasks.tags import parse_tags
from .tasks.task import Task
from .tasks.template import HubBase, JobTemplate, template_for
from .tasks.times import time_left_ms, timeout_s
from .tasks.transactions import blocking_enqueue, submit_or_defer


class Hub(HubBase):
    """The common base class of `Node` and `Client`.

    Each async operation has a blocking version whose name ends in `_sync`, such as `result_sync`. Use it in threads
    with no event loop: in a synchronous program, or in a task that is a plain function.
    """

    async def _invoke(self, template: JobTemplate, params: Mapping[str, Any]) -> Any:
        return await invoke(self, template, params)

    async def _submit_once(self, prepared: Prepared) -> list[Job[Any]]:
        return await enqueue_once(self, prepared)

    def _defer(self, prepared: Prepared) -> list[Job[Any]]:
        return defer(self, prepared)

    def _defer_call(self, send: Callable[[], object], task: str, job_id: str) -> bool:
        """Call `send` after the commit of the calling thread's Django transaction. Return False if it has none."""
        return defer_call(self, send, task, job_id)

    async def _enqueue_now(self, task: str | Task, params: Mapping[str, Any], **options: Any) -> Job[Any]:
        """Enqueue a job without following a commit, and without saving the call with the current job."""
        return (await submit(self, prepare(self, template_for(task, self).with_options(options), [params])))[0]

    async def _enqueue_or_keep(self, task: str | Task, params: Mapping[str, Any], **options: Any) -> Job[Any]:
        """Enqueue a job whose caller has not waited. After any refusal but `TaskNotFound`, it waits in the inbox."""
        prepared = prepare(self, template_for(task, self).with_options(options), [params])
        return (await submit(self, prepared, partial(ask_or_keep, self, handled=(TaskNotFound,))))[0]

    # --- enqueue --------------------------------------------------------------------------------------------------

    async def enqueue(
        self, task: str | Task, params: Mapping[str, Any] | None = None, **options: Unpack[JobKeywords]
    ) -> Job[Any]:
        """Enqueue a job and wait until the cluster has accepted it.

        The task's middleware and return type apply if you pass the task, or if the node has a task with the given name.
        A client or a child process has no tasks, so a job that it enqueues by name returns plain data.

        Example:
            ```python
            job = await node.enqueue("send_email", {"to": "ann@example.com"}, run_in=timedelta(minutes=1))
            ```

        Args:
            task: A task or its name.
            params: The job's keyword arguments.
            **options: Job options, as for `Task.options`. They override those that the task has.

        Returns:
            A handle to the job.

        Raises:
            TaskInvalid: `task` is neither a task nor a name.
            TaskNotFound: No node in the cluster has the task.
            ParamsInvalid: The arguments or options are invalid.
            AlreadyQueued: The job is a duplicate under `Unique(then="raise")`, or the periodic task is already
                scheduled.
            QueueFull: The node has reached `max_jobs` or `max_bytes`.
            NotAccepted: The job was stored but not replicated within `accept_timeout`. It may still run.
            NotReached: No reply arrived, so it is unknown whether the job was enqueued.
        """
        template = template_for(task, self).with_options(options)
        (job,) = await submit_or_defer(self, prepare(self, template, [{} if params is None else params]))
        return job

    async def enqueue_many(
        self, task: str | Task, batch: Iterable[Mapping[str, Any]], **options: Unpack[JobKeywords]
    ) -> list[Job[Any]]:
        """Enqueue several jobs in one request. Either all of them are enqueued or none is.

        Args:
            task: A task or its name.
            batch: Any iterable with one dict of keyword arguments for each job.
            **options: Job options, as for `Task.options`. They override those that the task has.

        Returns:
            The job handles, in the order of `batch`.

        Raises:
            ParamsInvalid: Some arguments are invalid, or the batch is too large for one request.
            ZheroError: Any other error that `enqueue` raises.
        """
        return await submit_or_defer(self, prepare(self, template_for(task, self).with_options(options), batch))

    # --- jobs -----------------------------------------------------------------------------------------------------

    async def result(self, job_id: str, timeout: Duration | None = None) -> Any:
        """Wait until a job finishes, and return its result. The job may have been enqueued by any process.

        Args:
            job_id: The id of the job.
            timeout: The maximum wait, as a `Duration`, or None to wait indefinitely.

        Returns:
            The task's return value, or an `Outcomes` if the task has `scope="all"`. Unlike `Job.result`, this method
            returns plain data, such as a dict for a dataclass.

        Raises:
            JobFailed: The job finished without a result.
            ResultExpired: The job's `result_ttl` has passed, and the history does not have its unchanged result.
            JobNotFound: The job is unknown.
            TimeoutError: The job did not finish in time. It is not cancelled.
            NotReached: The cluster could not look up a custom id in time.
        """
        limit_s, started_at_s = timeout_s(timeout), time.monotonic()

        def wait(job: JobId) -> Awaitable[Any]:
            # A slow lookup counts towards the timeout, in whole seconds so that the error shows a round number.
            left_s = None if limit_s is None else max(0, limit_s - int(time.monotonic() - started_at_s))
            is_found = job != parse_job_id(job_id)  # Only a lookup converts a custom id.
            return Job[Any](self._channel, f"job {job_id}", job, is_known=is_found).result(left_s)

        try:
            return await jobs.with_job_id(self._channel, job_id, wait, limit_s)
        except ResultExpired:
            raise
        except NO_MEMBER_HAS_JOB:  # The history can keep a custom id for longer than `id_ttl`.
            if (job := await jobs.find_key_in_history(self._channel, job_id)) is None:
                raise
        return await wait(job)

    def stream(self, job_id: str, *, after: str = "") -> AsyncGenerator[Part]:
        """Yield the parts that a job passes to `zhero.emit`, and end with the job. Any process may read them.

        The stream continues through retries, suspensions, deploys and crashes. If parts that it has yielded are
        withdrawn, it yields a part whose `reset` is true, and then the output from its start.
        `docs/guides/streams.md` has the rules.

        Example:
            ```python
            text = ""
            async for part in node.stream(job_id):
                text = "" if part.reset else text + part.value
            ```

        Args:
            job_id: The id of the job.
            after: The `cursor` of the last part that the caller has received. By default, start at the first part.

        Raises:
            ParamsInvalid: `after` is not a cursor.
            JobFailed: The job finished without a result.
            JobNotFound: The job is unknown, or its result has expired (`result_ttl`).
            OutputTruncated: The job has succeeded, but has emitted more than 1 MiB.
            NotReached: The cluster could not look up the job in time, or a client has lost the cluster.
        """
        return each_part(batches_of(self._channel, job_id, after))

    def stream_sync(self, job_id: str, *, after: str = "", timeout: Duration | None = None) -> Generator[Part]:
        """Yield the parts of `stream`, and block between them. Use this in a thread with no event loop.

        Args:
            job_id: The id of the job.
            after: The `cursor` of the last part that the caller has received. By default, start at the first part.
            timeout: The maximum wait for each part, as a `Duration`, or None to wait indefinitely.

        Raises:
            TimeoutError: No part arrived in time. The job is not cancelled.
            asyncio.CancelledError: The caller is a job that has been asked to stop.
            ZheroError: Any error that `stream` raises.
        """
        return each_part_sync(self._channel, batches_of(self._channel, job_id, after), timeout_s(timeout))

    async def all_jobs(
        self,
        name: str | Task | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        stage: Stage | None = None,
        text: str = "",
        limit: int | None = None,
        after: str | None = None,
    ) -> JobViews:
        """List the unfinished jobs of the cluster, including the next run of each schedule.

        `docs/production/managing-jobs.md` has the rules.

        Args:
            name: List only jobs of this task.
            queue: List only jobs in this queue.
            tags: List only jobs that have all of these tags.
            params: List only jobs that have all of these argument values. Equal values match however they are written.
            stage: List only jobs that are "waiting" to start, "scheduled" for later, "retrying", "suspended" (sleeping
                or waiting for a message) or "running". Workflows and dynamic schedules are then left out, but the steps
                of workflows are listed.
            text: List only jobs that contain this text in an argument or in their last error, ignoring case. A number
                matches only as a whole, `name=value` only that argument, and `sensitive` arguments are not searched.
            limit: The page size. The jobs that are due first come first. By default, all jobs are listed in no
                particular order.
            after: The `more` cursor of the previous page.

        Returns:
            A dict from job id to `JobView`. Its attribute `total` counts all matching jobs, `more` is the cursor for
            the next page, and `silent` names the members that did not reply.

        Raises:
            ParamsInvalid: An argument is invalid.
            ValueError: `queue` is not the name of a queue.
        """
        selector = await select(self, Filter(name, queue, tags, params))
        call = await filters.listing_call(self._channel, selector, stage, text)
        return await self._checked(name, await jobs.list_jobs(self._channel, call, limit, after))

    async def _jobs_with_celery_id(self, celery_id: str) -> JobViews:
        """List the unfinished jobs that may have a Celery task id. Unlike `all_jobs`, this takes constant time."""
        return await jobs.list_jobs(self._channel, ListJobs(text=celery_id, is_external_id=True), None, None)

    async def failed_jobs(
        self,
        name: str | Task | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        text: str = "",
        error: str | None = None,
        limit: int | None = None,
        after: str | None = None,
    ) -> JobViews:
        """List the jobs that have failed permanently, also known as dead letters.

        Args:
            name: List only jobs of this task.
            queue: List only jobs in this queue.
            tags: List only jobs that have all of these tags.
            params: List only jobs that have all of these argument values.
            text: List only jobs that contain this text in an argument or in their error, as for `all_jobs`.
            error: List only the jobs of the `FailureGroup` with this `error`, or with exactly this `JobView.error`. A
                page can then be shorter than `limit`, and `total` also counts the other errors.
            limit: The page size. The newest jobs come first. By default, all failed jobs are listed.
            after: The `more` cursor of the previous page.

        Returns:
            A dict from job id to `JobView`, with the attributes `total`, `more` and `silent`, as for `all_jobs`.

        Raises:
            ParamsInvalid: An argument is invalid.
        """
        call = ListJobs.of(await select(self, Filter(name, queue, tags, params)), dead=True, text=text)
        return await self._checked(name, await jobs.list_jobs(self._channel, call, limit, after, error), queue)

    async def failure_groups(
        self,
        name: str | Task | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        text: str = "",
        attempts: bool = False,
    ) -> FailureGroups:
        """Group the failed jobs by task and error. The filters select them as for `failed_jobs`.

        With `attempts`, group the newest 10,000 attempts without success in the history instead, including those that
        were retried. `text` then selects by the error or by the arguments of the job, and `params` is refused.

        Returns:
            A list of `FailureGroup`, largest first. Its attribute `silent` names the members that did not reply.
        """
        given = Filter(name, queue, tags, params)
        if attempts:
            return await self._checked(name, await group_failed_attempts(self, given, text), queue)
        call = replace(ListJobs.of(await select(self, given), dead=True, text=text), is_brief=True)
        failed = await self._checked(name, await jobs.list_jobs(self._channel, call, None, None), queue)
        return await group_failures(failed.values(), failed.silent)

    async def retry_failed(
        self,
        name: str | Task | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        text: str | None = None,
        error: str | None = None,
        until: datetime | timedelta | str | None = None,
    ) -> int:
        """Retry all failed jobs that `failed_jobs` lists for these arguments, and return how many were requeued.

        Lost at-most-once jobs may have taken effect, so only `error="lost"` retries them. `until` leaves out the jobs
        that failed later than an aware `datetime`, such as `FailureGroup.last_at`, or than a `timedelta` ago.

        Raises:
            ParamsInvalid: A filter is an empty string, which would select every failed job.
            NotReached: A member did not reply. The failed jobs of the other members have been retried.
        """
        selector = await select(self, Filter(name, queue, tags, params).refuse_empty("failed"))
        count = await jobs.change_failed(self._channel, RetryFailedJob, selector, text, error, until)
        return await self._checked(name, count, queue)

    async def discard_failed(
        self,
        name: str | Task | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        text: str | None = None,
        error: str | None = None,
        until: datetime | timedelta | str | None = None,
    ) -> int:
        """Delete all failed jobs that `failed_jobs` lists for these arguments, and return how many were deleted.

        `until` leaves out the jobs that failed later, as for `retry_failed`.

        Raises:
            ParamsInvalid: A filter is an empty string, which would select every failed job.
            NotReached: A member did not reply. The failed jobs of the other members have been deleted.
        """
        selector = await select(self, Filter(name, queue, tags, params).refuse_empty("failed"))
        count = await jobs.change_failed(self._channel, DiscardFailedJob, selector, text, error, until)
        return await self._checked(name, count, queue)

    async def _checked[T](self, task: str | Task | None, matches: T, queue: str | None = None) -> T:
        """Return what a filter has matched. If that is nothing, check the names of the task and the queue."""
        if not matches and queue:
            await filters.warn_if_unknown_queue(self._channel, queue)
        if not matches and isinstance(task, str) and task and self._find_task(task) is None:
            await filters.warn_if_unknown(self._channel, task)
        return matches

    async def job(self, job_id: str) -> JobView:
        """Return a snapshot of a job, with its attempts. A finished job comes from the history.

        If the history lacks a job whose result is still stored, the snapshot has only the id, the state and the error.
        Its `name` is then empty.

        Args:
            job_id: The id of the job.

        Raises:
            JobNotFound: The job is unknown, or is no longer in the history and its result has expired.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        channel = self._channel
        try:
            return await jobs.with_job_id(channel, job_id, lambda job: jobs.view_of(channel, job, JobView(job_id, "")))
        except NO_MEMBER_HAS_JOB as error:  # The history can keep a custom id for longer than `id_ttl`.
            return (await jobs.find_finished(channel, job_id, error))[0]

    async def run_again(self, job_id: str, **options: Unpack[JobKeywords]) -> Job[Any]:
        """Enqueue a new job with the task, the arguments, headers, tags and queue of a job from the history.

        A job whose arguments were shortened or redacted in the history cannot run again. To continue a failed job under
        its own id, use `retry`, which does not depend on the history.

        Args:
            job_id: The id of the finished job.
            **options: Job options, as for `Task.options`.

        Returns:
            A handle to the new job, which has a new id. For a duplicate, it is the existing job, and `existed` is true.

        Raises:
            JobNotFound: The job is unknown, or is no longer in the history.
            ParamsInvalid: The job has not finished, or the history does not have its arguments.
            ZheroError: Any other error that `enqueue` raises.
        """
        return await run_again(self, job_id, options)

    async def _are_ids_unused(self, task: str, job_ids: Iterable[str]) -> bool:
        """Return True if it is certain that no job of a task has any of these custom ids. This needs one request."""
        answer = await self._channel.ask(AreIdsUnused([keyed_id(task, job_id) for job_id in job_ids]))
        return answer == ActionResult(True)

    async def _queued_job(self, job_id: str) -> JobView:
        """Return a snapshot of an unfinished job or a failed job, without reading the history.

        Raises:
            JobNotFound: The job is unknown, or has finished and is not a failed job.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        return await jobs.with_job_id(self._channel, job_id, partial(jobs.queued_view, self._channel))

    async def search(
        self,
        text: str,
        name: str | Task | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        limit: int = 50,
        after: str | None = None,
    ) -> JobViews:
        """Find jobs in any state by their id, task name, error or any argument value, ignoring case.

        Unfinished jobs come first, then failed jobs, and then the history. `sensitive` arguments are not searched.

        `docs/production/managing-jobs.md` describes the forms of `text`.

        Example:
            ```python
            await node.search("order=4711")
            ```

        Args:
            text: The text or number to find.
            name: Find only jobs of this task.
            queue: Find only jobs in this queue.
            tags: Find only jobs that have all of these tags.
            params: Find only jobs that have all of these argument values.
            limit: The page size, from 1 to 1,000. A page that is not the last one can be shorter.
            after: The `more` cursor of the previous page.

        Returns:
            A dict from job id to `JobView`. Its attribute `more` is the cursor for the next page, and `silent` names
            the members that did not reply. On the last page, `kept_since` is how far back the history reaches.

        Raises:
            ParamsInvalid: An argument is invalid.
        """
        given = Filter(name, queue, tags, params)
        list_page, history = partial(jobs.list_jobs, self._channel), partial(self.history, **given.keywords)
        return await search_jobs(list_page, history, self.job, await select(self, given), text, limit, after)

    async def workflow(self, job_id: str) -> WorkflowView:
        """Return the steps of a running or finished workflow, with their states, durations and dependencies.

        Args:
            job_id: The id of the workflow, or of one of its steps.

        Raises:
            JobNotFound: The job is unknown, or does not belong to a workflow.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        return await load_workflow(self._channel, self.history, self.job, job_id)

    async def stack(self, job_id: str) -> str:
        """Return the current stack trace of a running job, on any node. Use this to diagnose a job that hangs.

        Args:
            job_id: The id of the job.

        Returns:
            The stack trace, or an empty string if the job is not running or its node does not reply. A job that blocks
            the event loop prevents the reply; the log of that node then names the job.

        Raises:
            JobNotFound: The job is unknown or has finished.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        return (await jobs.find_stack(self._channel, job_id)).stack

    async def queue_length(
        self,
        queue: str,
        name: str | Task | None = None,
        *,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
    ) -> QueueLength:
        """Return the number of jobs in a queue that are due and have not started, across the cluster.

        Args:
            queue: The name of the queue.
            name: Count only jobs of this task.
            tags: Count only jobs that have all of these tags.
            params: Count only jobs that have all of these argument values.

        Returns:
            The count. Its attribute `silent` names the members that did not reply.

        Raises:
            ParamsInvalid: A filter is invalid.
            ValueError: No task and no node names this queue, and no job has used it since the nodes started.
        """
        selector = await select(self, Filter(name, None, tags, params))
        return await self._checked(name, await filters.queue_length(self._channel, queue, selector))

    async def cancel(self, job_id: str) -> bool:
        """Cancel a job.

        Args:
            job_id: The id of the job.

        Returns:
            True if the job will not start again. A run in a thread cannot be interrupted, and may still succeed. False
            if the job has already finished. An unknown id in the form of a generated id counts as finished.

        Raises:
            JobNotFound: No job has this custom id.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        return (await jobs.change_job(self._channel, job_id, CancelJob)).done

    async def cancel_waiting(
        self,
        name: str | Task | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        stage: Stage | None = None,
        text: str | None = None,
        until: datetime | timedelta | str | None = None,
        max_count: int | None = None,
        progress: Callable[[int, int], object] | None = None,
    ) -> int:
        """Cancel the waiting jobs that `all_jobs` lists for these filters, and return how many were cancelled.

        Held jobs, schedules and workflows are spared. `docs/production/managing-jobs.md` has the rules.

        Args:
            name: Cancel only jobs of this task.
            queue: Cancel only jobs in this queue.
            tags: Cancel only jobs that have all of these tags.
            params: Cancel only jobs that have all of these argument values.
            stage: Cancel only jobs that are "waiting" to start, "scheduled" for later, "retrying" or "suspended".
            text: Cancel only jobs that contain this text in an argument or in their last error.
            until: Spare the jobs that were enqueued later than an aware `datetime`, or than a `timedelta` ago.
            max_count: Cancel nothing if more jobs match.
            progress: A function that is called after each part, with the numbers of handled and of selected jobs.

        Raises:
            ParamsInvalid: A filter is invalid or empty, or more than `max_count` jobs match.
            ValueError: `queue` is not the name of a queue.
            NotReached: A member did not reply, or not in time. The error says how many jobs were cancelled, and for how
                many that is unknown.
        """
        selector = await select(self, Filter(name, queue, tags, params).refuse_empty("waiting"))
        selection = await waiting.select(self._channel, selector, stage, text, until, max_count)
        if selection.step_count:
            LOG.warning("! workflow steps not cancelled jobs=%d: cancel their workflows by id", selection.step_count)
        return await waiting.cancel(self._channel, selection, progress)

    async def wake(self, job_id: str) -> bool:
        """Run a job now that is delayed or waits for a retry. Pauses, limits and strict ordering still apply.

        The job keeps its retry count, its checkpoint and its expiry time. `docs/production/managing-jobs.md` has the
        rules for each kind of job.

        Returns:
            True if the job is now due. False if it was not waiting for a time: it is already due, is running, is held,
            waits for other workflow steps, or has finished. Also False for a suspended job.

        Raises:
            ParamsInvalid: The job is a schedule or its next run, or is suspected of killing its workers. The message
                says what to do instead.
            JobNotFound: The job is unknown.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        suspension = await jobs.suspension_of(self._channel, job_id)
        return (await jobs.change_job(self._channel, job_id, WakeJob)).done and suspension is None

    async def reschedule(
        self,
        job_id: str,
        *,
        run_in: Duration | None = None,
        run_at: datetime | None = None,
        priority: int | None = None,
    ) -> bool:
        """Change the time or the priority of a job that waits to start or to be retried.

        The job keeps its id, its retry count, its checkpoint and its expiry time.

        Returns:
            Whether the job was changed. It is not if it is assigned, running, suspended or held, or has finished.

        Raises:
            ParamsInvalid: No change is given, the job would expire first, or a workflow or a schedule decides its time.
            JobNotFound: The job is unknown.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        changes = NO_OPTIONS.updated({"run_in": run_in, "run_at": run_at, "priority": priority})
        if run_in is None and run_at is None and priority is None:
            raise ParamsInvalid("`reschedule` needs `run_in`, `run_at` or `priority`")

        def call(job: JobId) -> RescheduleJob:
            delay_ms = None if run_in is None and run_at is None else changes.delay_ms(self._channel.wall_ms())
            return RescheduleJob(job, delay_ms, changes.priority)

        return (await jobs.change_job(self._channel, job_id, call)).done

    async def erase(
        self, job_id: str | None = None, *, tags: Mapping[str, str] | None = None, timeout: Duration | None = 60
    ) -> ErasureReport:
        """Cancel jobs, and remove everything that zhero has stored about them from all members. This cannot be undone.

        A member that is absent erases its copies when it returns, and starts none of them. Until the call returns, an
        enqueue with the tags raises `QueueFull`, and later jobs are not affected. `docs/guides/tenants.md` lists
        what an erasure cannot reach.

        Args:
            job_id: Erase this job with its children. Only tags reach everything that a job causes.
            tags: Erase all jobs, workflows and schedules that have all of these tags.
            timeout: How long to wait for the members, or None. The report names those that have not finished.

        Raises:
            ParamsInvalid: Neither an id nor a tag is given, or both are.
            JobNotFound: The custom id is unknown.
            NotReached: No node replied. It is safe to repeat the call.
        """
        if job_id is not None and tags is not None:
            raise ParamsInvalid("`erase` takes a job's id or tags, but not both")
        return await erasure.erase(self._channel, job_id, () if tags is None else parse_tags(tags), timeout_s(timeout))

    async def retry(self, job_id: str, *, from_step: int | None = None) -> bool:
        """Run a permanently failed job again, with its full number of retries.

        This also releases a held job.

        You can retry a failed workflow, or one of its failed steps. A step that was cancelled or discarded cannot be
        retried, so enqueue a new workflow.

        Args:
            job_id: The id of the job.
            from_step: The number of a durable step, as in `JobView.steps`. The job forgets that call and all later
                ones, and makes them again. By default it continues after its saved steps.

        Returns:
            True if the job was requeued, or False if it is not a failed job or a duplicate takes its place. Also False
            for a workflow that is still running, or that has failed only because a step was cancelled, discarded or
            lost.

        Raises:
            JobNotFound: The job is unknown, or has finished and is not a failed job.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
            ParamsInvalid: The job has no step with the number `from_step`.
        """
        if from_step is not None:
            return await retry_from_step(self._channel, job_id, from_step)
        return await jobs.change_failed_job(self._channel, job_id, RetryFailedJob)

    async def discard(self, job_id: str) -> bool:
        """Delete a permanently failed job, or cancel a held job.

        Args:
            job_id: The id of the job.

        Returns:
            True if the job was deleted, or False if it is not a failed job.

        Raises:
            JobNotFound: The job is unknown, or has finished and is not a failed job.
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        return await jobs.change_failed_job(self._channel, job_id, DiscardFailedJob)

    # --- history ------------------------------------------------------------------------------------------------------

    async def history(
        self,
        name: str | Task | None = None,
        *,
        params: Mapping[str, Any] | None = None,
        status: str | Collection[str] | None = None,
        text: str = "",
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        parent: str | None = None,
        schedule: str | None = None,
        since: datetime | timedelta | str | None = None,
        until: datetime | timedelta | str | None = None,
        limit: int = 50,
        after: str | None = None,
    ) -> HistoryPage:
        """List the finished jobs of the cluster that match all given filters. The job that finished last comes first.

        `docs/production/managing-jobs.md` describes what is stored, and for how long.

        Example:
            ```python
            await node.history("send_invoice", params={"customer": 7}, since=timedelta(days=1))
            ```

        Args:
            name: A task or its name.
            params: Argument values, which select jobs by the same rules as for `pause`. Equal values match
                however they are written, so "7" and 7.0 match the number 7.
            status: One or more outcomes, such as "succeeded", "failed", "cancelled" or "expired".
            text: A text that occurs in the job's id, task name, error or any argument value, ignoring case.
            queue: The name of the job's queue.
            tags: Tags that the job must all have.
            parent: The id of the workflow or broadcast that the job belongs to, or of the job that enqueued it.
            schedule: The name of a periodic task, or "plan:" followed by the name of a dynamic schedule.
            since: The earliest end time: an aware `datetime`, or a `Duration` that means how long ago.
            until: The latest end time, in the same form.
            limit: The page size, from 1 to 1,000.
            after: The `more` cursor of the previous page.

        Returns:
            A list of `JobView`. Its attribute `more` is the cursor for the next page, and `silent` names the members
            that did not reply. `kept_since` is how far back the history reaches. Use `job` to see a job's attempts.

        Raises:
            ParamsInvalid: An argument is invalid.
        """
        task, now_s = _name_of(name), self._channel.time_of_day_ms() / 1000
        search = parse_search(task, params, status, text, queue, schedule, (since, until), (limit, after), now_s)
        parent = None if parent is None else parse_text("parent", parent)
        page = await search_history(self, Filter(name, queue, tags, params), search, parent)
        if not page and queue:
            await filters.warn_if_unknown_queue(self._channel, queue)
        is_task_schedule = schedule and not schedule.startswith(SCHEDULE_PREFIX)
        return await self._checked(name or (schedule if is_task_schedule else None), page)

    async def last_runs(self) -> LastRuns:
        """Return the last finished job of each periodic task and each dynamic schedule.

        Returns:
            A dict from the name of the task, or from "plan:" and the name of the schedule, to a `JobView`. Its
            attribute `silent` names the members that did not reply.
        """
        return await history_queries.last_runs(self._channel.ask)

    async def timeline(
        self,
        name: str | Task | None = None,
        *,
        since: datetime | timedelta | str = timedelta(hours=1),
        until: datetime | timedelta | str | None = None,
        step: Literal["minute", "hour"] | None = None,
    ) -> Timeline:
        """Return the counts, run times and wait times of each task over time, and the times of deploys.

        Args:
            name: A task or its name. By default, all tasks are included.
            since: The start of the time range: an aware `datetime`, or a `Duration` that means how long ago.
            until: The end of the time range, in the same form. The default is now.
            step: The length of each period. Minutes are available for the last day, and are the default for a range of
                up to six hours.

        Raises:
            ParamsInvalid: An argument is invalid.
        """
        task = _name_of(name)
        series = parse_series(task, since, until, step, self._channel.time_of_day_ms() / 1000)
        timeline = await history_queries.timeline(self._channel.ask, series)
        await self._checked(name, timeline.tasks)
        return timeline

    # --- dynamic schedules --------------------------------------------------------------------------------------------

    async def plan(
        self,
        /,
        name: str,
        task: str | Task,
        params: Mapping[str, Any] | None = None,
        *,
        cron: str | None = None,
        tz: str | tzinfo | None = None,
        frequency: Duration = 0,
        until: datetime | timedelta | str | None = None,
        times: int | None = None,
        priority: int | None = None,
        announce: bool | None = None,
        headers: Mapping[str, str] | None = None,
        tags: Mapping[str, str] | None = None,
        **unsupported: Never,
    ) -> Plan:
        """Create or update a named schedule that enqueues a job repeatedly.

        At each due time, one job is enqueued for the whole cluster. The call is atomic and idempotent, so every process
        can make it at startup. `docs/guides/schedules.md` has the rules for repeated calls, runs and restarts.

        Example:
            ```python
            await node.plan("sync-acme", sync, {"customer": 7}, cron="0 * * * *")
            ```

        Args:
            name: The name of the schedule, at most 200 characters.
            task: A task or its name. Its options `priority`, `announce`, `headers` and `tags` apply to each job. Set
                `queue` and `expires` in the task's decorator. The task cannot have its own `frequency` or `cron`.
            params: The keyword arguments of each job. Sensitive arguments are not allowed.
            cron: A cron expression, as for the task option `cron`.
            tz: The time zone of `cron`, as a name or a `ZoneInfo`. Defaults to UTC.
            frequency: A period to use instead of `cron`, such as "1h". The first job is due after one period.
            until: When the schedule ends: an aware `datetime`, or a `timedelta` or a string such as "30d" that counts
                from the first call that passed it.
            times: The number of jobs after which the schedule ends.
            priority: The priority of each job, in place of the task's.
            announce: Whether to log the start and the end of each job, in place of the task's option.
            headers: The headers of each job. `Carry` and the application's enqueue hooks add theirs in this call.
            tags: The tags of the schedule, which each job inherits. Enqueue hooks add theirs in this call.
            **unsupported: Any other option, such as `max_late` or `jitter`, is rejected.

        Returns:
            A snapshot of the schedule.

        Raises:
            TaskNotFound: No node has the task.
            ParamsInvalid: An argument is invalid. The message names it.
        """
        schedules.refuse_unsupported(name, unsupported)
        timing = schedules.parse_timing(name, cron, tz, frequency, until, times, self._channel.time_of_day_ms())
        template = template_for(task, self).with_options(
            {"priority": priority, "announce": announce, "headers": headers, "tags": tags}
        )
        return await schedules.set_schedule(self, name, template, params, timing, until)

    async def plans(self) -> list[Plan]:
        """Return a snapshot of every dynamic schedule that has not ended, sorted by name.

        If no member has a schedule, the call waits up to 15 seconds for a running failover or recovery. If that has not
        ended, or jobs may be out of reach (see `JobOutOfReach`), the list is empty although schedules may exist. The
        node or client then logs a warning, once for as long as this lasts.
        """
        return await schedules.look_up_schedules(self)

    async def pause_plan(self, name: str) -> None:
        """Pause a dynamic schedule. Runs that become due during the pause are skipped.

        A job that the schedule has already enqueued still runs, unless you cancel it.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
            JobOutOfReach: No member has the schedule, but an unreachable node or an unused journal may have it.
        """
        await schedules.change(self._channel, "pause", name)

    async def resume_plan(self, name: str) -> None:
        """Resume a paused dynamic schedule. Its next job is enqueued at the first due time after now.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
            JobOutOfReach: No member has the schedule, but an unreachable node or an unused journal may have it.
        """
        await schedules.change(self._channel, "resume", name)

    async def run_plan(self, name: str, **options: Unpack[JobKeywords]) -> Job[Any]:
        """Enqueue a schedule's task with the schedule's arguments now. The regular runs are not affected.

        Args:
            name: The name of the schedule.
            **options: Job options, as for `Task.options`.

        Returns:
            A handle to the job.

        Raises:
            JobNotFound: No schedule has this name.
            JobOutOfReach: No member has the schedule, but an unreachable node or an unused journal may have it.
        """
        return await schedules.run_now(self, name, options)

    async def remove_plan(self, name: str) -> None:
        """Remove a dynamic schedule. A job that it has already enqueued still runs, unless you cancel it.

        A schedule that has ended can be removed too. `plan` then starts it again from the beginning.

        Args:
            name: The name of the schedule.

        Raises:
            JobNotFound: No schedule has this name.
            JobOutOfReach: No member has the schedule, but an unreachable node or an unused journal may have it.
        """
        await schedules.change(self._channel, "remove", name)

    # --- tasks ----------------------------------------------------------------------------------------------------

    async def stop_task(self, name: str | Task) -> bool:
        """Stop scheduling a periodic task in the whole cluster. This also works while a run is in progress.

        Args:
            name: A task or its name.

        Returns:
            True if the task was stopped, or False if it had been stopped before.

        Raises:
            TaskNotFound: No node has the task.
            TaskInvalid: The task is not periodic.
        """
        return (await filters.change_task(self._channel, StopTask(template_for(name, None).task))).done

    async def start_task(self, name: str | Task) -> bool:
        """Resume scheduling a periodic task after `stop_task`. Its next run is due one period from now.

        Args:
            name: A task or its name.

        Returns:
            True if the task was restarted, or False if it was not stopped.

        Raises:
            TaskNotFound: No node has the task.
            TaskInvalid: The task is not periodic.
        """
        return (await filters.change_task(self._channel, StartTask(template_for(name, None).task))).done

    async def pause(
        self,
        name: str | Task | None = None,
        where: Mapping[str, Any] | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
        until: datetime | timedelta | str | None = None,
    ) -> list[str]:
        """Stop starting the jobs that match a filter, in the whole cluster. New jobs are still accepted, and wait.

        Jobs that are running or already assigned to a worker continue. `docs/production/managing-jobs.md` has the rules
        for schedules, and describes how `params` compares values.

        Example:
            ```python
            await node.pause(send_email, params={"customer": 7}, until=timedelta(hours=1))
            await node.pause(tags={"tenant": "acme"})
            ```

        Args:
            name: Pause only the jobs of this task.
            where: Another name for `params`.
            queue: Pause only the jobs in this queue. Scheduled runs in this queue wait too.
            tags: Pause only the jobs that have all of these tags.
            params: Pause only the jobs that have all of these argument values.
            until: When the pause ends: an aware `datetime`, or a `timedelta` or a string such as "1h" from
                now. By default, it lasts until `resume` is called.

        Returns:
            The names of the members that did not reply in time and may still start jobs. Empty if all replied.

        Raises:
            TaskNotFound: No node has the task.
            ParamsInvalid: `until` is invalid, the filter is empty, or one of its arguments is unknown or sensitive.
        """
        try:
            for_ms = 0 if until is None else time_left_ms(until, self._channel.wall_ms())
        except ValueError as error:
            raise ParamsInvalid(f"until={until!r}: {error}") from None
        given = pause_filter(Filter(name, queue, tags, params), where)
        if queue is not None:  # before the pause, which makes the queue known
            await filters.warn_if_unknown_queue(self._channel, queue)
        return (await set_pause(self, given, for_ms=for_ms)).unreachable

    async def resume(
        self,
        name: str | Task | None = None,
        where: Mapping[str, Any] | None = None,
        *,
        queue: str | None = None,
        tags: Mapping[str, str] | None = None,
        params: Mapping[str, Any] | None = None,
    ) -> bool:
        """Undo the call of `pause` that had the same filter, so that its waiting jobs can start.

        If there was no such call, lift the pauses that `TooMany` has set on the task's limits.

        Args:
            name: A task or its name.
            where: Another name for `params`.
            queue: The queue that was passed to `pause`.
            tags: The tags that were passed to `pause`.
            params: The argument values that were passed to `pause`.

        Returns:
            True if the jobs were resumed, or False if there was no pause with this filter.

        Raises:
            TaskNotFound: No node has the task.
            ParamsInvalid: The filter is empty, or one of its arguments is unknown or cannot be encoded.
        """
        given = pause_filter(Filter(name, queue, tags, params), where)
        is_resumed = (await set_pause(self, given, is_resume=True)).done
        if not is_resumed and queue is not None:
            await filters.warn_if_unknown_queue(self._channel, queue)
        return is_resumed

    async def set_limit(
        self,
        name: str | Limit | Task,
        *,
        key: object = Omitted.KEY,
        running: int | None = None,
        rate: str | None = None,
        burst: int | None = None,
        until: datetime | timedelta | str | None = None,
    ) -> list[str]:
        """Override a limit in the whole cluster, without a deploy. This replaces an earlier override with this key.

        Waiting jobs follow the new values at once, and running jobs continue. `docs/guides/limits.md` has the rules.

        Example:
            ```python
            await node.set_limit("stripe", rate="10/s", until=timedelta(hours=2))
            ```

        Args:
            name: A limit, a task, or the name of either. A task means its own limit, or with `key` its per-key limit.
            key: The one key of a per-key limit to change. By default, all keys change.
            running: The maximum number of jobs that run at once. None leaves it as it is without this override.
            rate: The maximum number of job starts per interval, such as "100/min", or None.
            burst: How many jobs may start together after a quiet period, or None.
            until: When the override ends, as for `pause`. By default, it lasts until `reset_limit` is called.

        Returns:
            The names of the members that did not reply in time. Empty if all replied.

        Raises:
            ParamsInvalid: The name is unknown, or the key or a value does not fit the limit.
        """
        return await set_limit(self, name, key, running, rate, burst, until)

    async def reset_limit(self, name: str | Limit | Task, *, key: object = Omitted.KEY) -> bool:
        """Remove the override that `set_limit` has set with this `name` and `key`. Return whether there was one.

        Raises:
            ParamsInvalid: There is no such override, and the name is unknown or the key does not fit the limit.
        """
        return (await reset_limit(self, name, key)).done

    async def limit_overrides(
        self, name: str | Limit | Task | None = None, *, key: object = Omitted.KEY
    ) -> LimitOverrides:
        """List the overrides of all limits, of one limit, of a task's limits or of one key, with their current use.

        Raises:
            ParamsInvalid: There is no such override, and the name is unknown or the key does not fit the limit.
        """
        return await list_overrides(self, name, key)

    # --- the cluster ----------------------------------------------------------------------------------------------

    async def stats(self) -> StatsView:
        """Return the job counters of the cluster, which continue through a rolling restart.

        A member that is killed loses only the counts of about its last second.
        The attribute `silent` of the result names the members that did not reply.
        """
        return to_stats_view(await self._channel.request(GetStats(), Stats))

    async def status(self) -> ClusterView:
        """Return a snapshot of the cluster: its members, its owner, and the length of each queue.

        The attribute `silent` of the snapshot names the members that did not reply.
        """
        return await complete_status(self._channel, await self._channel.request(GetStatus(), ClusterStatus))

    async def problems(self) -> list[Problem]:
        """Return what needs an operator's attention, errors first. The list is empty if the cluster is healthy.

        A stuck inbox and journals that no node uses are found only in the data directory of this process's project.

        `docs/reference/delivery.md` explains the reports of lost jobs.
        """
        return await collect_problems(self, await self.status())

    # --- backup and restore ---------------------------------------------------------------------------------------

    async def export_jobs(self, file: str | PathLike[str], *, salvage: bool = False) -> ExportSummary:
        """Write the cluster's jobs, failed jobs, schedules and pauses to a file, as `zhero export` does.

        An export has every job that was unfinished at one moment near its start, and the cluster keeps working
        meanwhile. `docs/production/storage.md` has the limits and the format of the file.

        Args:
            file: The file to create or replace. It contains sensitive values, and gets the mode 600.
            salvage: Whether to export the remaining jobs while others are only on the durable disk of a dead node.

        Returns:
            The number of exported items of each kind.

        Raises:
            NotReached: A member did not reply, or jobs are missing and `salvage` is false. The file is unchanged.
            OSError: The file cannot be written.
        """
        from .exports.operations import export_to_file  # Imported late, because few programs need it.

        return await export_to_file(self._channel.ask, Path(file), salvage=salvage)

    async def import_jobs(self, file: str | PathLike[str], *, paused: bool = False) -> ImportSummary:
        """Add all of an export to the cluster or nothing, as `zhero import` does. Repeating an import adds nothing.

        If the call fails, repeat it. `docs/production/storage.md` has the rules for duplicates and for each kind of
        job.

        Args:
            file: A file that `export_jobs` or `zhero export` has written.
            paused: Whether to pause the imported tasks, so that no job starts until you resume them.

        Returns:
            What was added, skipped and paused.

        Raises:
            ExportInvalid: The file is damaged or truncated.
            QueueFull: The cluster has no capacity for the jobs.
            NotReached: The cluster did not reply. Repeat the import.
            OSError: The file cannot be read.
        """
        from .exports.operations import import_from_file  # Imported late, because few programs need it.

        return await import_from_file(self._channel.ask, Path(file), paused=paused)

    # --- blocking versions --------------------------------------------------------------------------------------------

    enqueue_sync = blocking(enqueue, needs_loop=False)
    enqueue_many_sync = blocking(enqueue_many, needs_loop=False)
    result_sync = blocking(result, is_query=True)
    all_jobs_sync = blocking(all_jobs, is_query=True)
    failed_jobs_sync = blocking(failed_jobs, is_query=True)
    failure_groups_sync = blocking(failure_groups, is_query=True)
    retry_failed_sync = blocking(retry_failed)
    discard_failed_sync = blocking(discard_failed)
    job_sync = blocking(job, is_query=True)
    _queued_job_sync = blocking(_queued_job, is_query=True)
    run_again_sync = blocking_enqueue(run_again)
    history_sync = blocking(history, is_query=True)
    last_runs_sync = blocking(last_runs, is_query=True)
    timeline_sync = blocking(timeline, is_query=True)
    search_sync = blocking(search, is_query=True)
    workflow_sync = blocking(workflow, is_query=True)
    stack_sync = blocking(stack, is_query=True)
    queue_length_sync = blocking(queue_length, is_query=True)
    cancel_sync = blocking(cancel)
    cancel_waiting_sync = blocking(cancel_waiting)
    wake_sync = blocking(wake)
    retry_sync = blocking(retry)
    discard_sync = blocking(discard)
    stop_task_sync = blocking(stop_task)
    start_task_sync = blocking(start_task)
    pause_sync = blocking(pause)
    resume_sync = blocking(resume)
    set_limit_sync = blocking(set_limit)
    reset_limit_sync = blocking(reset_limit)
    limit_overrides_sync = blocking(limit_overrides, is_query=True)
    plan_sync = blocking(plan)
    plans_sync = blocking(plans, is_query=True)
    pause_plan_sync = blocking(pause_plan)
    resume_plan_sync = blocking(resume_plan)
    run_plan_sync = blocking_enqueue(run_plan)
    remove_plan_sync = blocking(remove_plan)
    reschedule_sync = blocking(reschedule)
    erase_sync = blocking(erase)
    stats_sync = blocking(stats, is_query=True)
    status_sync = blocking(status, is_query=True)
    problems_sync = blocking(problems, is_query=True)
    export_jobs_sync = blocking(export_jobs, is_query=True)
    import_jobs_sync = blocking(import_jobs)


def _name_of(task: str | Task | None) -> str | None:
    return task.name if isinstance(task, Task) else task
