"""What nodes and clients can both do: enqueue by name, ask about jobs and members, wait for results.

This is the one place that knows which call a question is and which view its answer becomes. `Node` and `Client` inherit
it and add how a call reaches an engine (`Channel`), so the two can't drift apart.

Each method has a twin for programs without asyncio, named with `_sync` at its end: `node.result_sync(id)`. It is for
threads in which no event loop runs: those of a synchronous program, or of jobs that are plain functions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from .codec.values import encode
from .core.limits import NUMBER_MAX
from .core.schema.requests import (
    Answer,
    AskStats,
    AskStatus,
    Call,
    Cancel,
    ClusterStatus,
    Counted,
    CountJobs,
    Did,
    Discard,
    FindJob,
    Listed,
    ListJobs,
    PauseJobs,
    Refused,
    Retry,
    StartTask,
    Stats,
    StopTask,
)
from .core.schema.values import NO_JOB, JobId, JobInfo, Life, Place, Queue, job_from_text, job_text
from .errors import Bug, JobNotFound, ParamsInvalid, TaskInvalid
from .planning import Planning
from .tasks.job import NO_OPTIONS, Job, JobOptions, enqueue_all, refuse_on_a_loop
from .tasks.options import time_left_ms
from .tasks.task import Task, internals
from .views.models import ClusterView, JobView, JobViews, QueueLength, StatsView
from .views.refusals import error_of

A = TypeVar("A")
H = TypeVar("H", bound=Planning)
P = ParamSpec("P")
R = TypeVar("R")

PAGE_COUNT = 1_000
"""Jobs on a page after the first, where nobody says how many."""
VIEWS_PER_TURN = 500
"""So many jobs are made views of in one turn of the loop."""


def _sync(method: Callable[Concatenate[H, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[H, P], R]:
    """The same method for a thread in which no event loop runs."""
    name = method.__name__

    def wait(hub: H, /, *args: P.args, **kwargs: P.kwargs) -> R:
        refuse_on_a_loop(f"{name}_sync()", f"`await {name}(...)` here")
        with hub.waiting_sync():
            return cast("R", hub.run_sync(getattr(hub, name)(*args, **kwargs)))

    wait.__name__ = f"{name}_sync"
    wait.__qualname__ = f"{method.__qualname__}_sync"
    wait.__doc__ = f"`{name}` for a thread in which no event loop runs."
    return wait


class Hub(Planning):
    """What can be done through a node, and through a client."""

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
    ) -> Job[Any]:
        """Hand a job to the cluster; it is accepted when this returns.

        Args:
            task: or its name.
            params: of the job.
            run_in, run_at, priority, id, announce: as those of `Task.options`, in place of what those said.

        Raises:
            TaskNotFound, TaskInvalid, ParamsInvalid, AlreadyQueued, QueueFull: nothing was enqueued.
            NotAccepted: it is held, but its copies did not exist in time; it may run.
            NotReached: no answer came, so the job may have been enqueued or not.
        """
        options = self._options_of(task).given(
            run_in=run_in, run_at=run_at, priority=priority, id=id, announce=announce
        )
        (job,) = await self._enqueue(task, [{} if params is None else params], options)
        return job

    async def enqueue_many(self, task: str | Task, batch: Sequence[Mapping[str, Any]]) -> list[Job[Any]]:
        """Hand many jobs to the cluster, in one message: all or none.

        Args:
            task: or its name; what `Task.options` said holds for each job.
            batch: params of each job.

        Raises:
            ParamsInvalid: also if they are too much for one message.
            TaskNotFound, AlreadyQueued, QueueFull, NotAccepted, NotReached: as `enqueue`.
        """
        return await self._enqueue(task, batch, self._options_of(task))

    def _options_of(self, task: str | Task) -> JobOptions:
        """What a task was given by `Task.options`. A mere name means the function that has it here, if there is one."""
        if isinstance(task, Task):
            return internals(task).job_options
        found = self.find_task(task) if isinstance(task, str) else None  # pyright: ignore[reportUnnecessaryIsInstance]
        return NO_OPTIONS if found is None else internals(found).job_options.of_task

    async def _enqueue(
        self, task: str | Task, batch: Sequence[Mapping[str, Any]], options: JobOptions
    ) -> list[Job[Any]]:
        """Params are checked here, and sent as the task has them, where it is at hand."""
        if not isinstance(task, str | Task):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise TaskInvalid(f"{task!r} is no task: give one, or its name")
        found, name = (self.find_task(task), task) if isinstance(task, str) else (task, task.name)
        kinds = {*map(type, batch)}  # a user may pass anything
        if kinds != {dict} and not all(issubclass(kind, Mapping) for kind in kinds):
            wrong = next(it for it in batch if not isinstance(it, Mapping))  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ParamsInvalid(f"task {name}: its params are a {type(wrong).__name__}: give a dict")
        if found is None:
            return await enqueue_all(self, name, batch, options)
        batch = internals(found).plain_batch(batch)
        try:
            return internals(found).typed(await enqueue_all(self, name, batch, options))
        except ParamsInvalid:
            with internals(found).hiding(*batch):
                raise

    # --- jobs -----------------------------------------------------------------------------------------------------

    async def result(self, job_id: str, timeout: float | None = None) -> Any:
        """Wait until a job has ended, whoever enqueued it, and return what its task returned.

        Args:
            timeout: seconds to wait at most; None: as long as it takes.

        Raises:
            JobFailed, JobNotFound, TimeoutError: as `Job.result`.
        """
        return await self._about(job_id, lambda job: Job[Any](self, f"job {job_id}", job).result(timeout))

    async def all_jobs(
        self,
        name: str | None = None,
        *,
        queue: Queue | str | None = None,
        text: str = "",
        limit: int | None = None,
        after: str | None = None,
    ) -> JobViews:
        """The jobs in the four queues, each once, by id; the next round of each schedule is one too.

        `silent` of the answer, as of those of `failed_jobs`, `queue_length`, `stats` and `status`, names the members
        that did not answer.

        Args:
            name: only jobs of this task.
            queue: only those in this one: "global", "local", "delayed" or "processing".
            text: only those that have it in a text of their params, or in the error of their last run. Params of tasks
                with `sensitive` ones are not looked through.
            limit: so many at most, those that are due next first; `total` of the answer says how many there are.
                Default: all, in no order.
            after: `more` of the page before, for the next one.

        Raises:
            ParamsInvalid: `limit` or `after` is wrong.
            ValueError: there is no such queue.
        """
        call = ListJobs(name, queue="" if queue is None else _queue(queue).value, text=text)
        return await self._list(call, limit, after)

    async def failed_jobs(
        self, name: str | None = None, *, text: str = "", limit: int | None = None, after: str | None = None
    ) -> JobViews:
        """The dead letters, by id: jobs that failed for good.

        Args:
            name, text, limit, after: as those of `all_jobs`; the newest come first.
        """
        return await self._list(ListJobs(name, dead=True, text=text), limit, after)

    async def job(self, job_id: str) -> JobView:
        """One job, also if it is a dead letter.

        Raises:
            JobNotFound: nobody knows it, or it has ended.
        """
        listed = await self._about(job_id, lambda job: self._answer(FindJob(job), Listed))
        views: dict[str, JobView] = {}
        await self._view(listed.jobs, views)
        (view,) = views.values()
        return view

    async def stack(self, job_id: str) -> str:
        """Where the code of a running job is now, on whatever member, as a traceback: for one that does not end.

        Returns:
            An empty text, if it does not run, or its member gives no answer: a job that blocks the event loop keeps it
            from answering, and the log of that member names it.

        Raises:
            JobNotFound: nobody knows it, or it has ended.
        """
        return (await self._about(job_id, lambda job: self._answer(FindJob(job, stack=True), Listed))).stack

    async def queue_length(self, queue: Queue | str) -> QueueLength:
        """How many jobs are in a queue: "global", "local", "delayed" or "processing".

        Raises:
            ValueError: there is no such queue.
        """
        named = _queue(queue)
        counted = await self._answer(CountJobs(), Counted)
        return QueueLength(counted.queues[named.value], counted.silent)

    async def cancel(self, job_id: str) -> bool:
        """Do not run a job (any more).

        Returns:
            True if it will not run, or not to its end; False if it has ended, or runs on.
        """
        return await self._about(job_id, lambda job: self._did(Cancel(job)))

    async def retry(self, job_id: str) -> bool:
        """Run a dead letter again, its tries counted from new.

        Returns:
            False if the job is no dead letter.

        Raises:
            JobNotFound: nobody knows it.
        """
        return await self._about(job_id, lambda job: self._did(Retry(job)))

    async def discard(self, job_id: str) -> bool:
        """Forget a dead letter.

        Returns:
            False if the job is no dead letter.

        Raises:
            JobNotFound: nobody knows it.
        """
        return await self._about(job_id, lambda job: self._did(Discard(job)))

    # --- tasks ----------------------------------------------------------------------------------------------------

    async def stop_task(self, name: str) -> bool:
        """Stop the schedule of a periodic task in the whole cluster, also while a round of it runs.

        Returns:
            False if it was stopped already.

        Raises:
            TaskNotFound: nobody has such a task.
            TaskInvalid: it is not periodic.
        """
        return await self._did(StopTask(name))

    async def start_task(self, name: str) -> bool:
        """Start the schedule of a periodic task again: its next round is due one period from now.

        Returns:
            False if it was not stopped.

        Raises:
            TaskNotFound: nobody has such a task.
            TaskInvalid: it is not periodic.
        """
        return await self._did(StartTask(name))

    async def pause(
        self,
        name: str | Task,
        where: Mapping[str, Any] | None = None,
        *,
        until: float | datetime | timedelta | None = None,
    ) -> list[str]:
        """Start no more jobs of a task, in the whole cluster: they are accepted, and wait.

        What runs goes on, and so does what a worker has taken already. Runs that would be due meanwhile, of a periodic
        task, are left out. Members that join later know of it. The same again is another end for it.

        Args:
            name: of the task, or the task itself.
            where: only jobs that were enqueued with these params; None: all.
            until: when it ends by itself: an aware datetime, ms since the Unix epoch, or a timedelta from now; None:
                with `resume`.

        Returns:
            Names of members that did not answer in time, and may still start some. Empty: no member does.

        Raises:
            TaskNotFound: nobody has such a task.
            ParamsInvalid: the task takes no such params, they can't be sent, are hidden, or `until` is no such time.
        """
        try:
            for_ms = 0 if until is None else time_left_ms(until, self.wall_ms())
        except ValueError as error:
            raise ParamsInvalid(f"until={until!r}: {error}") from None
        return await self.pause_typed(name, where or {}, for_ms=for_ms) or []

    async def resume(self, name: str | Task, where: Mapping[str, Any] | None = None) -> bool:
        """Start the jobs of a task again that `pause` holds back.

        Args:
            name, where: as they were given to `pause`.

        Returns:
            False if there was no such pause.

        Raises:
            TaskNotFound, ParamsInvalid: as `pause`.
        """
        return await self.pause_typed(name, where or {}, lifted=True) is not None

    async def pause_typed(
        self,
        name: str | Task,
        where: Mapping[str, Any],
        texts: dict[str, str] | None = None,
        *,
        for_ms: int = 0,
        lifted: bool = False,
    ) -> list[str] | None:
        """Pause, or resume, with params of which some were typed in a shell: name -> text.

        Returns:
            Who did not answer; None: there was nothing to lift.
        """
        task = name if isinstance(name, str) else name.name
        known = self.find_task(task) if isinstance(name, str) else name
        if known is not None:
            where = internals(known).some_params(where)
        call = PauseJobs(task, encode({**where}, "params"), for_ms, lifted, texts or None)
        answer = await self._answer(call, Did)
        return answer.silent if answer.done else None

    # --- the cluster ----------------------------------------------------------------------------------------------

    async def stats(self) -> StatsView:
        """What has been done since the start."""
        return StatsView.of(await self._answer(AskStats(), Stats))

    async def status(self) -> ClusterView:
        """Who is here, who owns the delayed queue, how much is to do."""
        return ClusterView.of(await self._answer(AskStatus(), ClusterStatus))

    # --- without asyncio ------------------------------------------------------------------------------------------

    enqueue_sync = _sync(enqueue)
    enqueue_many_sync = _sync(enqueue_many)
    result_sync = _sync(result)
    all_jobs_sync = _sync(all_jobs)
    failed_jobs_sync = _sync(failed_jobs)
    job_sync = _sync(job)
    stack_sync = _sync(stack)
    queue_length_sync = _sync(queue_length)
    cancel_sync = _sync(cancel)
    retry_sync = _sync(retry)
    discard_sync = _sync(discard)
    stop_task_sync = _sync(stop_task)
    start_task_sync = _sync(start_task)
    pause_sync = _sync(pause)
    resume_sync = _sync(resume)
    plan_sync = _sync(Planning.plan)
    plans_sync = _sync(Planning.plans)
    pause_plan_sync = _sync(Planning.pause_plan)
    resume_plan_sync = _sync(Planning.resume_plan)
    run_plan_sync = _sync(Planning.run_plan)
    remove_plan_sync = _sync(Planning.remove_plan)
    stats_sync = _sync(stats)
    status_sync = _sync(status)

    # --- from calls to views --------------------------------------------------------------------------------------

    async def _about(self, job_id: str, act: Callable[[JobId], Awaitable[R]]) -> R:
        """Do something about a job that is named by its 32 digits, or by the id that the application gave it.

        An application may give ids that look like ours, so what nobody knows by its digits is looked for once more.
        """
        job = job_from_text(job_id)
        unknown: JobNotFound | None = None
        if job is not None:
            try:
                done = await act(job)
            except JobNotFound as error:
                unknown = error
            else:
                if done is not False:
                    return done
        own = await self._own(job_id)
        if own is not None:
            try:
                return await act(own)
            except JobNotFound as error:
                raise JobNotFound(str(error).replace(job_text(own), repr(job_id))) from None
        if job is None or unknown is not None:
            raise unknown or JobNotFound(
                f"job {job_id!r} is not known: no job was given that id, or it has ended longer ago than ids are "
                "remembered (id_ttl); ids that were not given have 32 hexadecimal digits"
            )
        return cast("R", False)

    async def _own(self, key: str) -> JobId | None:
        """The job to which the application gave that id."""
        answer = await self.ask(FindJob(NO_JOB, key))
        if not isinstance(answer, Listed):
            return None
        if len(answer.jobs) > 1:
            which = ", ".join(f"{job_text(info.job)} ({info.task})" for info in answer.jobs)
            raise ParamsInvalid(f"jobs of several tasks have the id {key!r}: name one by its digits: {which}")
        return answer.jobs[0].job if answer.jobs else None

    async def _list(self, call: ListJobs, limit: int | None, after: str | None) -> JobViews:
        place = None if after is None else _place_of(after)
        if limit is None:
            limit = PAGE_COUNT if place is not None else 0
        elif isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
            raise ParamsInvalid(f"limit={limit!r}: give a whole number of 1 or more")
        # One more is asked for than is shown: so it is known whether another page follows.
        listed = await self._answer(replace(call, limit=limit + 1 if limit else 0, after=place), Listed)
        jobs = listed.jobs[:limit] if limit else listed.jobs
        at_ms, job = jobs[-1].place if len(jobs) < len(listed.jobs) else (0, NO_JOB)
        views = JobViews((), listed.silent, listed.total, None if job == NO_JOB else f"{at_ms}.{job_text(job)}")
        await self._view(jobs, views)
        views.total = max(views.total, len(views))
        return views

    async def _view(self, infos: list[JobInfo], views: dict[str, JobView]) -> None:
        """Put views of all these there, in turns, as the loop is that of the program; `infos` is empty then.

        What is not needed any more leaves in the same turns: to free a million objects at once takes long as well.
        """
        names: dict[Life, str] | None = None
        infos.reverse()
        while infos:
            info = infos.pop()
            if info.node is not None and names is None:
                status = await self._answer(AskStatus(), ClusterStatus)
                names = {member.member.life: member.member.name for member in status.members}
            view = JobView.of(info, names)
            if view.id in views:  # two tasks may have jobs to which one id was given
                view = JobView.of(replace(info, key=""), names)
            views[view.id] = view
            if not len(views) % VIEWS_PER_TURN:
                await asyncio.sleep(0)

    async def _did(self, call: Call) -> bool:
        return (await self._answer(call, Did)).done

    async def _answer(self, call: Call, kind: type[A]) -> A:
        answer: Answer = await self.ask(call)
        if isinstance(answer, Refused):
            raise error_of(answer)
        if not isinstance(answer, kind):
            raise Bug(f"{type(call).__name__} was answered with {type(answer).__name__}")
        return answer


def _queue(name: Queue | str) -> Queue:
    """Raises:
    ValueError: there is no such queue.
    """
    try:
        return Queue(name)
    except ValueError:
        known = ", ".join(known.value for known in Queue)
        raise ValueError(f"there is no queue {name!r}, only {known}") from None


def _place_of(more: str) -> Place:
    """Where a page ended.

    Raises:
        ParamsInvalid: it is no `more` of a list.
    """
    at_ms, _, digits = str(more).partition(".")
    job = job_from_text(digits)
    if job is None or not at_ms.removeprefix("-").isdecimal() or abs(int(at_ms[:20])) > NUMBER_MAX:
        raise ParamsInvalid(f"after={more!r}: give what `more` of the page before says")
    return int(at_ms), job
