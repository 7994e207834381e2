"""The operations that nodes and clients share: enqueueing, waiting for results, and inspecting the cluster.

`Hub` sends each operation to the cluster as a request, and converts the reply to a public object such as `JobView`.
`Node` and `Client` both inherit these operations from `Hub`. They differ in how they send a request (see `Channel`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from os import PathLike
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from .codec.values import encode
from .core.limits import NUMBER_MAX
from .core.schema.ids import NO_JOB, JobId, format_job_id, parse_job_id
from .core.schema.members import Incarnation
from .core.schema.queues import QUEUE_PAUSE_PREFIX
from .core.schema.requests import (
    ActionResult,
    Answer,
    Call,
    CancelJob,
    ClusterStatus,
    CountJobs,
    DiscardDeadLetter,
    FindJob,
    GetStats,
    GetStatus,
    JobCounts,
    JobList,
    ListJobs,
    PauseJobs,
    Refused,
    RetryDeadLetter,
    StartTask,
    Stats,
    StopTask,
)
from .core.schema.search import Stage
from .core.schema.values import JobInfo, Queue, SortKey
from .errors import Bug, JobNotFound, NotReached, ParamsInvalid, TaskInvalid
from .history import queries as history_queries
from .queries.failures import FailureGroups, apply_to_all, group_failures, has_error
from .queries.filters import check_text, parse_stage
from .queries.search import search_jobs
from .queries.workflows import WorkflowView, load_workflow
from .tasks.history_api import HistoryApi
from .tasks.internals import internals
from .tasks.job import NO_OPTIONS, Job, JobOptions, enqueue_all, require_no_event_loop
from .tasks.options import time_left_ms
from .tasks.routing_options import parse_queue
from .tasks.schedule_api import ScheduleApi
from .tasks.task import Task
from .views.exports import ExportSummary, ImportSummary
from .views.models import ClusterView, JobView, JobViews, QueueLength, StatsView
from .views.refusals import error_from_refusal

A = TypeVar("A")
H = TypeVar("H", bound=ScheduleApi)
P = ParamSpec("P")
R = TypeVar("R")

PAGE_COUNT = 1_000
"""The default page size of a job list, which applies if the caller passes `after` but no `limit`."""
VIEWS_PER_ITERATION = 100
"""The number of `JobView` objects that a job listing builds before it lets other coroutines run."""


def _make_sync(
    method: Callable[Concatenate[H, P], Coroutine[Any, Any, R]], *, needs_loop: bool = True
) -> Callable[Concatenate[H, P], R]:
    """Return a blocking version of an async method, for threads with no event loop. See `Channel.run_sync`."""
    name = method.__name__

    def wait(hub: H, /, *args: P.args, **kwargs: P.kwargs) -> R:
        require_no_event_loop(f"{name}_sync()", f"`await {name}(...)` here")
        bound = getattr(hub, name)
        is_overridden = getattr(bound, "__func__", None) is not method  # an application's method may await anything
        with hub.waiting_sync():
            return cast("R", hub.run_sync(bound(*args, **kwargs), needs_loop=needs_loop or is_overridden))

    wait.__name__ = f"{name}_sync"
    wait.__qualname__ = f"{method.__qualname__}_sync"
    wait.__doc__ = f"Call `{name}` and block until it returns. Use this in a thread with no event loop."
    return wait


class Hub(HistoryApi):
    """The common base class of `Node` and `Client`.

    Each async operation has a blocking version whose name ends in `_sync`, such as `result_sync`. Use it in threads
    with no event loop: in a synchronous program, or in a task that is a plain function.
    """

    # --- enqueue --------------------------------------------------------------------------------------------------

    async def enqueue(
        self,
        task: str | Task,
        params: Mapping[str, Any] | None = None,
        *,
        run_in: float | timedelta | None = None,
        run_at: float | datetime | None = None,
        priority: int | None = None,
        id: str | None = None,
        announce: bool | None = None,
        queue: str | None = None,
        expires: float | timedelta | datetime | None = None,
        headers: Mapping[str, str] | None = None,
        extra: bool | None = None,
    ) -> Job[Any]:
        """Enqueue a job and wait until the cluster has accepted it.

        The keyword options override those that were set with `Task.options`.

        Example:
            ```python
            job = await node.enqueue("send_email", {"to": "ann@example.com"}, run_in=60)
            ```

        Args:
            task: A task or its name.
            params: The job's keyword arguments.
            run_in: The delay before the job may start, in seconds or as a `timedelta`.
            run_at: The earliest start time, as an aware `datetime` or in milliseconds since the Unix epoch.
            priority: An integer from -100 to 100. Jobs with a higher priority run first.
            id: An idempotency key that becomes the job's id. Enqueueing twice with the same id creates one job.
            announce: Whether to log the start and the end of the job.
            queue: The name of the job's queue, in place of the task's queue.
            expires: How long after it has become due the job may still start, or the time by which it must start.
            headers: Strings that are stored with the job.
            extra: Whether to enqueue an ordinary job of a periodic task, without affecting the schedule.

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
        options = self._default_options(task).updated(
            run_in=run_in, run_at=run_at, priority=priority, id=id, announce=announce
        )
        if not (queue is None and expires is None and headers is None and extra is None):
            options = options.routed(queue=queue, expires=expires, headers=headers, extra=extra)
        (job,) = await self._enqueue(task, [{} if params is None else params], options)
        return job

    async def enqueue_many(self, task: str | Task, batch: Sequence[Mapping[str, Any]]) -> list[Job[Any]]:
        """Enqueue several jobs in one request. Either all of them are enqueued or none is.

        Args:
            task: A task or its name. Options set with `Task.options` apply to every job.
            batch: One dict of keyword arguments for each job.

        Returns:
            The job handles, in the order of `batch`.

        Raises:
            ParamsInvalid: Some arguments are invalid, or the batch is too large for one request.
            ZheroError: Any other error that `enqueue` raises.
        """
        return await self._enqueue(task, batch, self._default_options(task))

    def _default_options(self, task: str | Task) -> JobOptions:
        """Return the default job options of a task, which is given as a `Task` or by its name.

        If this process has no task with the given name, return empty options.
        """
        if isinstance(task, Task):
            return internals(task).job_options
        local_task = self.find_task(task) if isinstance(task, str) else None  # pyright: ignore[reportUnnecessaryIsInstance]
        return NO_OPTIONS if local_task is None else internals(local_task).job_options.task_defaults

    async def _enqueue(
        self, task: str | Task, batch: Sequence[Mapping[str, Any]], options: JobOptions
    ) -> list[Job[Any]]:
        """Enqueue one job for each dict of arguments in `batch`.

        If this process has the task's definition, check and convert the arguments first.
        """
        if not isinstance(task, str | Task):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise TaskInvalid(f"{task!r} is not a task: pass a task or its name")
        local_task, name = (self.find_task(task), task) if isinstance(task, str) else (task, task.name)
        kinds = {*map(type, batch)}  # a user may pass anything
        if kinds != {dict} and not all(issubclass(kind, Mapping) for kind in kinds):
            wrong = next(params for params in batch if not isinstance(params, Mapping))  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ParamsInvalid(f"task {name}: `params` must be a dict, not {type(wrong).__name__}")
        if local_task is None:
            return await enqueue_all(self, name, batch, options)
        batch = internals(local_task).plain_batch(batch)
        try:
            return internals(local_task).typed(await enqueue_all(self, name, batch, options))
        except ParamsInvalid:
            with internals(local_task).redacting_errors(*batch):
                raise

    # --- jobs -----------------------------------------------------------------------------------------------------

    async def result(self, job_id: str, timeout: float | None = None) -> Any:
        """Wait until a job finishes, and return its result. The job may have been enqueued by any process.

        Args:
            job_id: The id of the job.
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The task's return value, or an `Outcomes` if the task has `scope="all"`.

        Raises:
            JobFailed: The job finished without a result.
            JobNotFound: The job is unknown, or its result has expired (`result_ttl`).
            TimeoutError: The job did not finish in time. It is not cancelled.
        """
        return await self._with_job_id(job_id, lambda job: Job[Any](self, f"job {job_id}", job).result(timeout))

    async def all_jobs(
        self,
        name: str | None = None,
        *,
        queue: Queue | str | None = None,
        stage: Stage | None = None,
        text: str = "",
        limit: int | None = None,
        after: str | None = None,
    ) -> JobViews:
        """List the unfinished jobs of the cluster, including the next run of each schedule.

        Args:
            name: List only jobs of this task.
            queue: List only jobs in this named queue, or in the built-in "global", "local", "delayed" or "processing".
            stage: List only jobs that are "waiting" to start, "scheduled" for later, "retrying" or "running". Workflows
                and dynamic schedules are then left out, but the steps of workflows are listed.
            text: List only jobs that contain this text in an argument or in their last error, ignoring case. A number
                matches only as a whole, and `sensitive` arguments are not searched.
            limit: The page size. The jobs that are due first come first. By default, all jobs are listed in no
                particular order.
            after: The `more` cursor of the previous page.

        Returns:
            A dict from job id to `JobView`. Its attribute `total` counts all matching jobs, `more` is the cursor for
            the next page, and `silent` names the members that did not reply.

        Raises:
            ParamsInvalid: `stage`, `text`, `limit` or `after` is invalid.
            ValueError: `queue` is not the name of a queue.
        """
        call = ListJobs(name, text=text, stage=parse_stage(stage))
        if queue in [*Queue, *[built_in.value for built_in in Queue]]:
            call.queue = Queue(queue).value
        elif queue is not None:
            await self.queue_length(queue)  # This raises if the name seems to be a mistake.
            call.queue_name = str(queue)
        return await self._list_jobs(call, limit, after)

    async def failed_jobs(
        self,
        name: str | None = None,
        *,
        text: str = "",
        error: str | None = None,
        limit: int | None = None,
        after: str | None = None,
    ) -> JobViews:
        """List the dead letters: the jobs that have failed permanently.

        Args:
            name: List only jobs of this task.
            text: List only jobs that contain this text in an argument or in their error, as for `all_jobs`.
            error: List only the jobs of the `FailureGroup` with this `error`. A page can then be shorter than `limit`,
                and `total` also counts the other errors.
            limit: The page size. The newest jobs come first. By default, all dead letters are listed.
            after: The `more` cursor of the previous page.

        Returns:
            A dict from job id to `JobView`, with the attributes `total`, `more` and `silent`, as for `all_jobs`.

        Raises:
            ParamsInvalid: `limit` or `after` is invalid.
        """
        return await self._list_jobs(ListJobs(name, dead=True, text=text), limit, after, error)

    async def failure_groups(self, name: str | None = None, *, text: str = "") -> FailureGroups:
        """Group the dead letters by task and error. `name` and `text` select them as for `failed_jobs`.

        Returns:
            A list of `FailureGroup`, largest first. Its attribute `silent` names the members that did not reply.
        """
        call = ListJobs(name, dead=True, text=text, is_brief=True)
        return await group_failures(await self._list_jobs(call, None, None))

    async def retry_failed(self, name: str | None = None, *, text: str | None = None, error: str | None = None) -> int:
        """Retry all dead letters that `failed_jobs` lists for these arguments, and return how many were requeued.

        Raises:
            ParamsInvalid: A filter is an empty string, which would select every dead letter.
            NotReached: A member did not reply. The dead letters of the other members have been retried.
        """
        return await self._change_failed(name, text, error, RetryDeadLetter)

    async def discard_failed(
        self, name: str | None = None, *, text: str | None = None, error: str | None = None
    ) -> int:
        """Delete all dead letters that `failed_jobs` lists for these arguments, and return how many were deleted.

        Raises:
            ParamsInvalid: A filter is an empty string, which would select every dead letter.
            NotReached: A member did not reply. The dead letters of the other members have been deleted.
        """
        return await self._change_failed(name, text, error, DiscardDeadLetter)

    async def job(self, job_id: str) -> JobView:
        """Return a snapshot of a job, with its attempts. A finished job comes from the history.

        Args:
            job_id: The id of the job.

        Raises:
            JobNotFound: The job is unknown, or has finished and is no longer in the history.
        """
        try:
            view = await self.queued_job(job_id)
        except JobNotFound as error:
            return (await self._find_finished(job_id, error))[0]
        return await history_queries.with_attempts(self.ask, view)

    async def run_again(self, job_id: str) -> Job[Any]:
        """Enqueue a new job with the task, the arguments and the queue of a finished job from the history.

        Args:
            job_id: The id of the finished job.

        Returns:
            A handle to the new job, which has a new id.

        Raises:
            JobNotFound: The job is unknown, or is no longer in the history.
            ParamsInvalid: The job has not finished, or the history does not have its complete arguments.
            ZheroError: Any other error that `enqueue` raises.
        """
        try:
            view, queue = await self._find_finished(job_id, JobNotFound(f"job {job_id!r} is not in the history"))
        except JobNotFound:
            if (await self.queued_job(job_id)).state == "dead":
                raise
            raise ParamsInvalid(f"job {job_id} has not finished, so it cannot run again yet") from None
        if not view.can_run_again:
            raise ParamsInvalid(f"job {job_id} cannot run again: {history_queries.why_not_again(view)}")
        options = self._default_options(view.name).routed(queue=queue, extra=True if view.number else None)
        (job,) = await self._enqueue(view.name, [view.params], options)
        return job

    async def _find_finished(self, job_id: str, not_found: JobNotFound) -> tuple[JobView, str | None]:
        """Return a job from the history and the queue that was chosen for it, or raise `not_found`."""
        if not isinstance(job_id, str):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise TypeError(f"a job id must be a string, such as `job.id`, not {type(job_id).__name__}")
        found = await history_queries.find(self.ask, parse_job_id(job_id), job_id)
        # The history does not have a custom id that is very long or contains a sensitive value.
        if not found.rows and (job := await self._find_by_key(job_id)) is not None:
            found = await history_queries.find(self.ask, job)
        view = found.finished_view()
        if view is None:
            raise JobNotFound(f"{not_found} (no history from {', '.join(found.silent)})") if found.silent else not_found
        return view, found.own_queue()

    async def queued_job(self, job_id: str) -> JobView:
        """Return a snapshot of an unfinished job or a dead letter, without reading the history. For internal use.

        Raises:
            JobNotFound: The job is unknown, or has finished and is not a dead letter.
        """
        listed = await self._with_job_id(job_id, lambda job: self._request(FindJob(job), JobList))
        views: dict[str, JobView] = {}
        await self._build_views(listed.jobs, views)
        (view,) = views.values()
        return view

    async def search(self, text: str, *, limit: int = 50, after: str | None = None) -> JobViews:
        """Find jobs in any state by their id, task name, error or any argument value, ignoring case.

        Unfinished jobs come first, then dead letters, and then the history. `sensitive` arguments are not searched.

        Args:
            text: The text or number to find.
            limit: The page size, from 1 to 1,000. A page that is not the last one can be shorter.
            after: The `more` cursor of the previous page.

        Returns:
            A dict from job id to `JobView`. Its attribute `more` is the cursor for the next page, and `silent` names
            the members that did not reply.

        Raises:
            ParamsInvalid: An argument is invalid.
        """
        return await search_jobs(self._list_jobs, self.history, self.job, text, limit, after)

    async def workflow(self, job_id: str) -> WorkflowView:
        """Return the steps of a running or finished workflow, with their states, durations and dependencies.

        Args:
            job_id: The id of the workflow, or of one of its steps.

        Raises:
            JobNotFound: The job is unknown, or does not belong to a workflow.
        """
        return await load_workflow(lambda call: self._request(call, JobList), self.history, self.job, job_id)

    async def stack(self, job_id: str) -> str:
        """Return the current stack trace of a running job, on any node. Use this to diagnose a job that hangs.

        Args:
            job_id: The id of the job.

        Returns:
            The stack trace, or an empty string if the job is not running or its node does not reply. A job that blocks
            the event loop prevents the reply; the log of that node then names the job.

        Raises:
            JobNotFound: The job is unknown or has finished.
        """
        return (await self._with_job_id(job_id, lambda job: self._request(FindJob(job, stack=True), JobList))).stack

    async def queue_length(self, queue: Queue | str) -> QueueLength:
        """Return the number of jobs in a queue, across the cluster.

        Args:
            queue: A named queue, to count its jobs that are due and have not started. Or one of the built-in names,
                which count the jobs of all queues by state: "global", "local", "delayed" or "processing".

        Returns:
            The count. Its attribute `silent` names the members that did not reply.

        Raises:
            ValueError: No task and no node names this queue, and no job has used it since the nodes started.
        """
        name = queue.value if isinstance(queue, Queue) else queue
        counted = await self._request(CountJobs(), JobCounts)
        counts = counted.named_queues | counted.queues
        if not isinstance(name, str) or name not in counts:  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ValueError(f"there is no queue {name!r}; expected one of {', '.join(sorted(counts))}")
        return QueueLength(counts[name], counted.unreachable)

    async def cancel(self, job_id: str) -> bool:
        """Cancel a job.

        Args:
            job_id: The id of the job.

        Returns:
            True if the job will not run or was stopped. False if it has already finished, or is running and cannot be
            stopped.

        Raises:
            JobNotFound: The job is unknown.
        """
        return await self._with_job_id(job_id, lambda job: self._request_action(CancelJob(job)))

    async def retry(self, job_id: str) -> bool:
        """Run a permanently failed job (a dead letter) again, with its full number of retries.

        This also releases a job whose state is "doubtful".

        Args:
            job_id: The id of the job.

        Returns:
            True if the job was requeued, or False if it is not a dead letter or a newer unique job has replaced it.
            Also False for a workflow that has failed only because a step was cancelled, discarded or lost.

        Raises:
            JobNotFound: The job is unknown.
        """
        return await self._with_job_id(job_id, lambda job: self._request_action(RetryDeadLetter(job)))

    async def discard(self, job_id: str) -> bool:
        """Delete a permanently failed job (a dead letter), or cancel a job whose state is "doubtful".

        Args:
            job_id: The id of the job.

        Returns:
            True if the job was deleted, or False if it is not a dead letter.

        Raises:
            JobNotFound: The job is unknown.
        """
        return await self._with_job_id(job_id, lambda job: self._request_action(DiscardDeadLetter(job)))

    # --- tasks ----------------------------------------------------------------------------------------------------

    async def stop_task(self, name: str) -> bool:
        """Stop scheduling a periodic task in the whole cluster. This also works while a run is in progress.

        Args:
            name: The name of the task.

        Returns:
            True if the task was stopped, or False if it had been stopped before.

        Raises:
            TaskNotFound: No node has the task.
            TaskInvalid: The task is not periodic.
        """
        return await self._request_action(StopTask(name))

    async def start_task(self, name: str) -> bool:
        """Resume scheduling a periodic task after `stop_task`. Its next run is due one period from now.

        Args:
            name: The name of the task.

        Returns:
            True if the task was restarted, or False if it was not stopped.

        Raises:
            TaskNotFound: No node has the task.
            TaskInvalid: The task is not periodic.
        """
        return await self._request_action(StartTask(name))

    async def pause(
        self,
        name: str | Task | None = None,
        where: Mapping[str, Any] | None = None,
        *,
        queue: str | None = None,
        until: float | datetime | timedelta | None = None,
    ) -> list[str]:
        """Stop starting the jobs of a task or a queue in the whole cluster. New jobs are still accepted, and wait.

        Jobs that are running or already assigned to a worker continue. Runs of a periodic task that become due while
        the task is paused are skipped. Nodes that join later also respect the pause. Calling `pause` again for the same
        jobs changes the end time.

        Args:
            name: A task or its name.
            where: Pause only the jobs that have these argument values. By default, all jobs of the task are paused.
            queue: The name of the queue to pause, in place of a task. Scheduled runs in this queue wait too.
            until: When the pause ends: an aware `datetime`, milliseconds since the Unix epoch, or a `timedelta` from
                now. By default, it lasts until `resume` is called.

        Returns:
            The names of the members that did not reply in time and may still start jobs. Empty if all replied.

        Raises:
            TaskNotFound: No node has the task.
            ParamsInvalid: `until` is invalid, or an argument in `where` is unknown, sensitive or cannot be encoded.
        """
        try:
            for_ms = 0 if until is None else time_left_ms(until, self.wall_ms())
        except ValueError as error:
            raise ParamsInvalid(f"until={until!r}: {error}") from None
        return await self.pause_typed(_pause_target(name, where, queue), where or {}, for_ms=for_ms) or []

    async def resume(
        self, name: str | Task | None = None, where: Mapping[str, Any] | None = None, *, queue: str | None = None
    ) -> bool:
        """Undo a call of `pause`, so that the waiting jobs of the task can start.

        If there was no such call, lift the pauses that `TooMany` has set on the task's limits.

        Args:
            name: A task or its name.
            where: The same argument values that were passed to `pause`.
            queue: The name of the queue to resume, in place of a task.

        Returns:
            True if the jobs were resumed, or False if the task was not paused with these argument values.

        Raises:
            TaskNotFound: No node has the task.
            ParamsInvalid: An argument in `where` is unknown or cannot be encoded.
        """
        return await self.pause_typed(_pause_target(name, where, queue), where or {}, lifted=True) is not None

    async def pause_typed(
        self,
        name: str | Task,
        where: Mapping[str, Any],
        texts: dict[str, str] | None = None,
        *,
        for_ms: int = 0,
        lifted: bool = False,
    ) -> list[str] | None:
        """Pause or resume the jobs of a task. For internal use.

        Unlike `pause` and `resume`, this method also accepts argument values as unparsed text from the command line.

        Args:
            name: A task or its name.
            where: The argument values that select the jobs.
            texts: The raw text of the values that came from the command line, by name.
            for_ms: The length of the pause, or 0 for no end.
            lifted: Whether to resume the jobs instead of pausing them.

        Returns:
            The names of the members that did not reply, or None if `lifted` is set but the jobs were not paused.
        """
        task = name if isinstance(name, str) else name.name
        local_task = self.find_task(task) if isinstance(name, str) else name
        if local_task is not None:
            where = internals(local_task).some_params(where, is_resume=lifted)
        call = PauseJobs(task, encode({**where}, "params"), for_ms, lifted, texts or None)
        answer = await self._request(call, ActionResult)
        return answer.unreachable if answer.done else None

    # --- the cluster ----------------------------------------------------------------------------------------------

    async def stats(self) -> StatsView:
        """Return the job counters of the cluster, which continue through a rolling restart.

        The attribute `silent` of the result names the members that did not reply.
        """
        return StatsView.of(await self._request(GetStats(), Stats))

    async def status(self) -> ClusterView:
        """Return a snapshot of the cluster: its members, its elected leader (`owner`), and the length of each queue.

        The attribute `silent` of the snapshot names the members that did not reply.
        """
        return ClusterView.of(await self._request(GetStatus(), ClusterStatus))

    # --- backup and restore ---------------------------------------------------------------------------------------

    async def export_jobs(self, file: str | PathLike[str], *, salvage: bool = False) -> ExportSummary:
        """Write the cluster's jobs, dead letters, schedules and pauses to a file, as `zhero export` does.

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

        return await export_to_file(self.ask, Path(file), salvage=salvage)

    async def import_jobs(self, file: str | PathLike[str], *, paused: bool = False) -> ImportSummary:
        """Add all of an export to the cluster or nothing, as `zhero import` does. Repeating an import adds nothing.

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

        return await import_from_file(self.ask, Path(file), paused=paused)

    # --- blocking versions --------------------------------------------------------------------------------------------

    enqueue_sync = _make_sync(enqueue, needs_loop=False)
    enqueue_many_sync = _make_sync(enqueue_many, needs_loop=False)
    result_sync = _make_sync(result)
    all_jobs_sync = _make_sync(all_jobs, needs_loop=False)
    failed_jobs_sync = _make_sync(failed_jobs, needs_loop=False)
    failure_groups_sync = _make_sync(failure_groups, needs_loop=False)
    retry_failed_sync = _make_sync(retry_failed)
    discard_failed_sync = _make_sync(discard_failed)
    job_sync = _make_sync(job)
    queued_job_sync = _make_sync(queued_job, needs_loop=False)
    run_again_sync = _make_sync(run_again)
    history_sync = _make_sync(HistoryApi.history)
    last_runs_sync = _make_sync(HistoryApi.last_runs)
    timeline_sync = _make_sync(HistoryApi.timeline)
    search_sync = _make_sync(search)
    workflow_sync = _make_sync(workflow)
    stack_sync = _make_sync(stack, needs_loop=False)
    queue_length_sync = _make_sync(queue_length, needs_loop=False)
    cancel_sync = _make_sync(cancel, needs_loop=False)
    retry_sync = _make_sync(retry, needs_loop=False)
    discard_sync = _make_sync(discard, needs_loop=False)
    stop_task_sync = _make_sync(stop_task, needs_loop=False)
    start_task_sync = _make_sync(start_task, needs_loop=False)
    pause_sync = _make_sync(pause, needs_loop=False)
    resume_sync = _make_sync(resume, needs_loop=False)
    plan_sync = _make_sync(ScheduleApi.plan)
    plans_sync = _make_sync(ScheduleApi.plans)
    pause_plan_sync = _make_sync(ScheduleApi.pause_plan)
    resume_plan_sync = _make_sync(ScheduleApi.resume_plan)
    run_plan_sync = _make_sync(ScheduleApi.run_plan)
    remove_plan_sync = _make_sync(ScheduleApi.remove_plan)
    stats_sync = _make_sync(stats, needs_loop=False)
    status_sync = _make_sync(status, needs_loop=False)
    export_jobs_sync = _make_sync(export_jobs)
    import_jobs_sync = _make_sync(import_jobs)

    # --- private ------------------------------------------------------------------------------------------------------

    async def _with_job_id(self, job_id: str, operation: Callable[[JobId], Awaitable[R]]) -> R:
        """Convert the text `job_id` to an internal job id, call `operation` with that id, and return its result.

        `job_id` can be an id that zhero generated, or an id that the application chose.
        """
        if not isinstance(job_id, str):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise TypeError(f"a job id must be a string, such as `job.id`, not {type(job_id).__name__}")
        job = parse_job_id(job_id)
        not_found: JobNotFound | None = None
        if job is not None:
            try:
                result = await operation(job)
            except JobNotFound as error:
                not_found = error
            else:
                if result is not False:
                    return result
        # An id that the application chose can look like a generated id (32 hexadecimal digits). So if `operation` found
        # no job or returned False above, also try `job_id` as a chosen id.
        keyed_job = await self._find_by_key(job_id)
        if keyed_job is not None:
            try:
                return await operation(keyed_job)
            except JobNotFound as error:
                raise JobNotFound(str(error).replace(format_job_id(keyed_job), repr(job_id))) from None
        if job is None or not_found is not None:
            raise not_found or JobNotFound(
                f"job {job_id!r} is not known: either it never existed, or it finished more than `id_ttl` ago. "
                "Pass an id that you chose, or a generated id of 32 hexadecimal digits"
            )
        return cast("R", False)

    async def _find_by_key(self, key: str) -> JobId | None:
        """Return the internal id of the job whose application-chosen id is `key`, or None if no job has that id."""
        answer = await self.ask(FindJob(NO_JOB, key))
        if not isinstance(answer, JobList):
            return None
        if len(answer.jobs) > 1:
            candidates = ", ".join(f"{format_job_id(info.job)} ({info.task})" for info in answer.jobs)
            raise ParamsInvalid(
                f"jobs of several tasks have the id {key!r}; use one of these generated ids instead: {candidates}"
            )
        return answer.jobs[0].job if answer.jobs else None

    async def _change_failed(
        self, name: str | None, text: str | None, error: str | None, change: Callable[[JobId], Call]
    ) -> int:
        for argument, value in {"name": name, "text": text, "error": error}.items():
            if value == "":  # An unset variable must not select every dead letter.
                raise ParamsInvalid(f"`{argument}` is empty: pass a filter, or omit it to select all failed jobs")
        call = ListJobs(name, dead=True, text="" if text is None else text, is_brief=True)
        check_text(call.text)
        listed = await self._request(call, JobList)
        count = await apply_to_all(listed.jobs, error, lambda job: self._request_action(change(job)))
        if listed.unreachable:
            silent = ", ".join(listed.unreachable)
            raise NotReached(f"done for {count} failed jobs, but {silent} did not reply and may have more: try again")
        return count

    async def _list_jobs(
        self, call: ListJobs, limit: int | None, after: str | None, error: str | None = None
    ) -> JobViews:
        check_text(call.text)
        cursor = None if after is None else _parse_cursor(after)
        if limit is None:
            limit = PAGE_COUNT if cursor is not None else 0
        elif isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise ParamsInvalid(f"limit={limit!r}: expected an integer of at least 1")
        # Request one extra job, to learn whether there is another page.
        listed = await self._request(replace(call, limit=limit + 1 if limit else 0, after=cursor), JobList)
        jobs = listed.jobs[:limit] if limit else listed.jobs
        at_ms, job = jobs[-1].sort_key if len(jobs) < len(listed.jobs) else (0, NO_JOB)
        views = JobViews(
            (), listed.unreachable, listed.total, None if job == NO_JOB else f"{at_ms}.{format_job_id(job)}"
        )
        await self._build_views(jobs, views, lambda info: has_error(info, error))
        views.total = max(views.total, len(views))
        return views

    async def _build_views(
        self, infos: list[JobInfo], views: dict[str, JobView], includes: Callable[[JobInfo], bool] = lambda info: True
    ) -> None:
        """Move each job from the list `infos` to the dict `views`, and convert it to a `JobView` on the way.

        Only the jobs that `includes` selects are kept. This method pauses regularly to let other coroutines run.
        """
        names: dict[Incarnation, str] | None = None
        # Empty `infos` gradually, because freeing a million objects at once would block the event loop.
        infos.reverse()
        while infos:
            info = infos.pop()
            if infos and not len(infos) % VIEWS_PER_ITERATION:
                await asyncio.sleep(0)
            if not includes(info):
                continue
            if info.node is not None and names is None:
                status = await self._request(GetStatus(), ClusterStatus)
                names = {member.member.incarnation: member.member.name for member in status.members}
            view = JobView.of(info, names)
            if view.id in views:  # jobs of different tasks can have the same caller-chosen id
                view = JobView.of(replace(info, key=""), names)
            views[view.id] = view

    async def _request_action(self, call: Call) -> bool:
        return (await self._request(call, ActionResult)).done

    async def _request(self, call: Call, kind: type[A]) -> A:
        answer: Answer = await self.ask(call)
        if isinstance(answer, Refused):
            raise error_from_refusal(answer)
        if not isinstance(answer, kind):
            raise Bug(f"the request {type(call).__name__} got an unexpected reply of type {type(answer).__name__}")
        return answer


def _pause_target(name: str | Task | None, where: object, queue: str | None) -> str | Task:
    """Return the task to pause or resume, or the name under which the engine pauses `queue`."""
    if name is not None and queue is None:
        return name
    if name is not None or where or queue is None:
        raise ParamsInvalid("pass either a task, with or without `where`, or `queue`")
    try:
        return QUEUE_PAUSE_PREFIX + parse_queue(queue)
    except ValueError as error:
        raise ParamsInvalid(f"queue={queue!r}: {error}") from None


def _parse_cursor(more: str) -> SortKey:
    """Parse a pagination cursor (`JobViews.more`), and return the sort key of the last job on the previous page.

    Raises:
        ParamsInvalid: The cursor is invalid.
    """
    at_ms, _, digits = str(more).partition(".")
    job = parse_job_id(digits)
    if job is None or not at_ms.removeprefix("-").isdecimal() or abs(int(at_ms[:20])) > NUMBER_MAX:
        raise ParamsInvalid(f"after={more!r}: not a valid cursor; pass the `more` attribute of the previous page")
    return int(at_ms), job
