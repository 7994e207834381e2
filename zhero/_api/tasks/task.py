"""The public `Task` class, which is the base of every task.

A task can be defined in three forms: a function decorated with `@zhero.task`, a subclass of `Task`, or a dict passed to
`zhero.task_from`. Each form produces a `Task` that holds a `TaskDefinition` with the function and the
parsed options.

Defining a task does not register it anywhere: you pass each node its tasks explicitly. A task enqueues its jobs through
the node that was chosen with `Task.on`. If no node was chosen, it uses the node that `default_node` returns.
Only `enqueue_sync` and `get_job` also work without a node, except in a project with the Django backend.

Type checkers derive the parameter types and the result type of `enqueue` from the task's `run` method. The tests in
`tests/typing` verify these types with mypy and pyright.
"""

# No `from __future__ import annotations`, because `OPTIONS` is built from the annotations of `Task`.
import functools
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from datetime import tzinfo
from typing import Annotated, Any, Never, Protocol, Self, Unpack, cast, get_args, overload

from zhero._model.cron.expressions import parse_zone
from zhero._model.schema.queues import DEFAULT_QUEUE
from zhero._model.schema.requests import Refusal, Refused
from zhero._model.schema.values import Scope, TaskSpec
from zhero._model.views.refusals import error_from_refusal
from zhero._runtime.channel import channel_of, parent_node, require_no_event_loop
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.executor.handlers import ChildOptions
from zhero._system.concurrency.blocking import drive, running_loop
from zhero._system.errors import NotRunning, TaskInvalid
from zhero._system.units import Duration

from . import parsers, times
from .definition import TaskDefinition
from .enqueue import prepare
from .inline import run_inline
from .job import Job
from .job_options import JobKeywords
from .limits import Limit, parse_running, parse_shared_limits, validate_rate
from .lookup import find_job
from .middleware import MiddlewareLike, parse_middleware
from .options import Delivery, Executor, Option, OptionTable, ParsedOptions
from .running_nodes import THREAD_HINT, any_hub, find_default_node, node_for, require_hub
from .template import HubBase, JobTemplate, TaskBase, definition_of
from .transactions import submit_or_defer, submit_or_defer_soon, submit_or_defer_sync
from .unique import Unique, parse_unique

type Async[R] = Coroutine[Any, Any, R]


class HasRun[**P, C](Protocol):
    """An object with a `run` method, from which type checkers infer a task's parameters and result."""

    def run(self, *args: P.args, **kwargs: P.kwargs) -> C: ...


class HasApiParamsRun[C](Protocol):
    """An object whose `run` method takes the node and one dict of arguments: `run(api, params)`."""

    # `Never` lets `api` be annotated with any type.
    def run(self, api: Never, params: dict[str, Any]) -> C: ...


class Task(TaskBase):
    """A named function, with its options, that the nodes of a cluster can run as background jobs.

    Most tasks are created by decorating a function with `@zhero.task`, which accepts the options of this class as
    keyword arguments. You can also subclass `Task`, set the options on the class, and define `run`:

        class CleanLogs(zhero.Task):
            name = "clean_logs"
            retries = 3

            async def run(self, max_bytes: int) -> None: ...

    `docs/reference/options.md` lists the options with their defaults, and `docs/guides/tasks.md` has the rules for
    arguments, timeouts and renames.
    """

    # Each option is declared only here. After a change, run `python -m tests.reference_tables`, which writes the
    # manual's table and the keywords of the decorator.
    name: Annotated[str, Option(parsers.name, TaskSpec)]
    """The name under which jobs are enqueued. It must be unique among a node's tasks."""
    description: Annotated[str, Option(parsers.text, ParsedOptions)]
    """Text shown in the dashboard and the command line."""
    scope: Annotated[Scope, Option(parsers.one_of(*get_args(Scope)), TaskSpec)] = "any"
    """With "any", each job runs on one node. With "all", each job is broadcast to every node."""
    frequency: Annotated[Duration, Option(times.frequency_ms, TaskSpec, "frequency_ms")] = 0
    """The period of a periodic task, such as "5m"."""
    fixed_rate: Annotated[bool, Option(parsers.flag, TaskSpec)] = False
    """Whether the period counts from the previous due time, and not from the end of the previous run."""
    run_on_start: Annotated[bool, Option(parsers.flag, TaskSpec)] = False
    """Whether the first periodic run is due immediately. With `cron`, it is the run for the latest matching time."""
    cron: Annotated[str | None, Option(parsers.cron_expression)] = None
    """A cron expression, such as "0 9 * * mon-fri" or "@daily"."""
    tz: Annotated[str | tzinfo, Option(parse_zone)] = "UTC"
    """The time zone of `cron`, as a name or a `ZoneInfo`."""
    jitter: Annotated[Duration, Option(times.duration_ms, TaskSpec, "jitter_ms")] = 0
    """The maximum extra delay of each cron run."""
    max_late: Annotated[Duration | None, Option(parsers.max_late_ms, TaskSpec, "max_late_ms")] = None
    """How late a cron run may start. A later run is skipped."""
    announce: Annotated[bool, Option(parsers.flag, TaskSpec)] = True
    """Whether to log the start and the end of each job. Errors are always logged."""
    timeout: Annotated[Duration | None, Option(parsers.timeout_ms, ParsedOptions, "timeout_ms")] = None
    """The time limit of one run."""
    retries: Annotated[int, Option(parsers.retries, ParsedOptions)] = 0
    """How many times a failed job is run again."""
    backoff: Annotated[Duration | Backoff | None, Option(parsers.backoff, ParsedOptions)] = None
    """The delay before the first retry, or a `Backoff`."""
    retry_on: Annotated[
        type[Exception] | tuple[type[Exception], ...] | None, Option(parsers.retry_on, ParsedOptions)
    ] = None
    """The exception class, or tuple of classes, that causes a retry. None means any exception. A timeout counts as a
    `TimeoutError`. A crash of the job's process is retried regardless of this option."""
    discard_on: Annotated[type[Exception] | tuple[type[Exception], ...], Option(parsers.discard_on, ParsedOptions)] = ()
    """The exception class, or tuple of classes, that discards the job as if it had raised `Discard`."""
    priority: Annotated[int, Option(parsers.priority, TaskSpec)] = 0
    """An integer from -100 to 100. Jobs with a higher priority run first."""
    backups: Annotated[int | None, Option(parsers.backups, TaskSpec)] = None
    """How many other nodes (0 to 2) must store a job before it may start. By default, the node's setting applies."""
    max_running: Annotated[int | None, Option(parse_running)] = None
    """Concurrency limit: how many jobs of this task may run at once in the cluster."""
    rate: Annotated[str | None, Option(validate_rate)] = None
    """Rate limit: how many jobs may start per interval in the cluster, such as "100/min"."""
    in_order: Annotated[bool, Option(parsers.flag)] = False
    """Whether jobs run one at a time, in strict FIFO order. A job that is waiting for a retry blocks later ones."""
    limits: Annotated[Collection[Limit], Option(parse_shared_limits)] = ()
    """Named `Limit` objects that this task shares with other tasks."""
    delivery: Annotated[Delivery, Option(parsers.one_of(*get_args(Delivery)))] = "at_least_once"
    """With "at_least_once", a job whose node dies runs again on another node. With "at_most_once", a job that may have
    started never runs again, so it can be lost."""
    executor: Annotated[Executor, Option(parsers.one_of(*get_args(Executor)), ParsedOptions)] = "auto"
    """Where the function runs: "async", "thread" or "process". "auto" means "async" for a coroutine function, and
    otherwise "thread"."""
    grace: Annotated[Duration, Option(times.duration_ms, ChildOptions, "grace_ms")] = 5
    """The time that a job in a child process gets to stop after `Interrupted`, before the process is killed."""
    jobs_per_child: Annotated[int | None, Option(parsers.job_count, ChildOptions, "jobs")] = None
    """The number of this task's jobs after which a child process is replaced."""
    child_memory: Annotated[int | str | None, Option(parsers.memory_bytes, ChildOptions, "memory_bytes")] = None
    """The resident memory, such as "1GiB", above which a child process is replaced after a job of this task."""
    factory: Annotated[Callable[[str], Task] | None, Option(parsers.factory, ParsedOptions)] = None
    """For a task that is created at run time, a function that a child process calls with the task's name to get the
    task. It can be a `functools.partial` with string arguments."""
    result_ttl: Annotated[Duration, Option(times.duration_ms, TaskSpec, "result_ttl_ms")] = 60
    """How long the result of a finished job stays available."""
    reenqueue_on_error: Annotated[bool, Option(parsers.flag, TaskSpec)] = True
    """Whether a periodic task stays scheduled after a failed run."""
    history: Annotated[bool, Option(parsers.flag, TaskSpec)] = True
    """Whether finished jobs are written to the history file. If not, they are known for `result_ttl`."""
    interruptible: Annotated[bool, Option(parsers.flag, TaskSpec)] = True
    """Whether a node that is stopping may still start a job, which it may have to interrupt. With False, or with
    at-most-once delivery, the job waits for the next node."""
    sensitive: Annotated[Collection[str], Option(parsers.parameter_names, TaskSpec)] = ()
    """Names of parameters whose values are redacted from job lists, failed jobs, logs, events and errors."""
    middleware: Annotated[Iterable[MiddlewareLike], Option(parse_middleware, ParsedOptions)] = ()
    """Middleware that wraps each enqueue call and each run, inside the node's middleware."""
    version: Annotated[int, Option(parsers.version, TaskSpec)] = 0
    """If nodes define the task differently, as during a rolling deploy, the highest version applies."""
    queue: Annotated[str, Option(parsers.queue, TaskSpec)] = DEFAULT_QUEUE
    """The name of the queue of the task's jobs."""
    expires: Annotated[Duration | None, Option(parsers.expires_ms, TaskSpec, "expires_ms")] = None
    """How long after a job has become due it may still start."""
    on_failure: Annotated[Task | None, Option(parsers.failure_task, ParsedOptions)] = None
    """A task that is enqueued whenever a job of this task has failed for good. It can have the parameters `job_id`,
    `task`, `arguments`, `error` and `traceback`."""
    unique: Annotated[bool | str | Collection[str] | Unique | None, Option(parse_unique, TaskSpec)] = None
    """Which jobs are duplicates: True to compare all arguments, the names of those to compare, or a `Unique`."""
    renamed_from: Annotated[str | Collection[str], Option(parsers.earlier_names, ParsedOptions)] = ()
    """The task's earlier name, or a list of them. The task also runs the jobs that have these names."""

    function_name: str
    """The module and qualified name of the function or class. zhero sets this attribute."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.__module__ == __name__:
            return
        label = f"class {cls.__qualname__}"
        for field, value in vars(cls).items():
            if field in OPTIONS.names:
                OPTIONS.parse_one(field, value, label)
            elif not field.startswith("_") and not callable(value) and (suggestion := OPTIONS.suggest(field)):
                raise TaskInvalid(
                    f"{label}: unknown option {field}; did you mean {suggestion}? (if the attribute is not meant as an "
                    "option, rename it)"
                )

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        """Create an instance of a subclass and validate its options. `FunctionTask` overrides this method.

        Raises:
            TaskInvalid: `run` is missing or an option is invalid. The message names the class and the option.
        """
        task = super().__new__(cls)
        label = f"class {cls.__qualname__}"
        if cls.run is Task.run:
            raise TaskInvalid(f"{label}: the method `run` is missing: write `async def run(self, ...)`")
        attributes = {field: getattr(cls, field, None) for field in OPTIONS.names}
        fields = {field: value for field, value in attributes.items() if value is not getattr(Task, field, None)}
        definition = TaskDefinition(OPTIONS.parse(fields, label), task.run, cls, label)
        task.__attach(JobTemplate.of(definition))
        task.name, task.description = definition.name, definition.description
        if not hasattr(cls, "function_name"):
            task.function_name = definition.code.function
        return task

    def __attach(self, template: JobTemplate) -> None:
        """Store the template, and wrap `run` so that a direct call checks and copies its arguments like an enqueue."""
        self.__dict__["__zhero__"] = template
        self.__dict__["run"] = functools.wraps(definition_of(self).function)(functools.partial(run_inline, template))

    def __zhero_copy__(self, template: JobTemplate) -> Self:
        """Return a copy of the task that has another template."""
        clone = object.__new__(type(self))
        clone.__dict__.update(self.__dict__)
        clone.__attach(template)
        return clone

    def __zhero_call__(self, params: dict[str, Any], api: Any) -> Any:
        """Run a job in a child process."""
        return definition_of(self).runner(api)(params)

    def __getstate__(self) -> dict[str, Any]:
        """Return the instance's attributes and job options. Unpickling rebuilds the definition from the class."""
        attributes = {name: value for name, value in self.__dict__.items() if name != "run"}
        return {**attributes, "__zhero__": self.__zhero__.options}

    def __setstate__(self, state: dict[str, Any]) -> None:
        template = self.__zhero__
        self.__dict__.update(state, __zhero__=template._replace(options=state.get("__zhero__", template.options)))

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    def run(self, *args: Any, **kwargs: Any) -> Any:
        """Do the work of the task. Subclasses must override this method.

        Calling `run` on a task runs it inline, without a queue. The arguments are encoded and decoded first, so the
        function receives what it would receive in a queued job.
        """
        raise NotImplementedError

    @overload
    async def enqueue[R](self: HasApiParamsRun[Async[R]], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    async def enqueue[R](self: HasApiParamsRun[R], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    async def enqueue[**P, R](self: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    async def enqueue[**P, R](self: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    async def enqueue(self, *args: Any, **kwargs: Any) -> Job[Any]:
        """Enqueue a job and wait until the cluster has accepted it.

        Example:
            ```python
            job = await send_email.enqueue(to="ann@example.com")
            receipt = await job.result()
            ```

        Args:
            *args: Positional arguments for the task's function, without the `api` argument.
            **kwargs: Keyword arguments for the task's function.

        Returns:
            A handle to the job.

        Raises:
            ParamsInvalid: The arguments do not match the function, cannot be encoded, or are too large.
            NotBound: No node is running in this process, or several are. Choose one with `on`.
            TaskNotFound: No node in the cluster has this task.
            AlreadyQueued: The job is a duplicate under `Unique(then="raise")`, or the periodic task is already
                scheduled.
            QueueFull: The node has reached `max_jobs` or `max_bytes`.
            NotRunning: The node is stopping or has stopped.
            NotAccepted: The job was stored but not replicated within `accept_timeout`. It may still run.
        """
        template = self.__zhero__
        hub = template.hub or find_default_node(template.task)  # Invalid arguments are reported before a missing node.
        prepared = prepare(hub, template, [definition_of(self).bind(args, kwargs)])
        (job,) = await submit_or_defer(hub or node_for(template), prepared)
        return job

    async def enqueue_many(self, batch: Iterable[Mapping[str, Any]]) -> list[Job[Any]]:
        """Enqueue several jobs in one request. Either all of them are enqueued or none is.

        Args:
            batch: Any iterable with one dict of keyword arguments for each job.

        Returns:
            The job handles, in the order of `batch`.

        Raises:
            ParamsInvalid: Some arguments are invalid, or the batch is too large for one request.
            ZheroError: Any other error that `enqueue` raises.
        """
        template = self.__zhero__
        prepared = prepare(template.hub or find_default_node(template.task), template, batch)
        return await submit_or_defer(node_for(template), prepared)

    def enqueue_many_sync(self, batch: Iterable[Mapping[str, Any]]) -> list[Job[Any]]:
        """Enqueue several jobs like `enqueue_many`, from synchronous code in any process like `enqueue_sync`."""
        require_no_event_loop("enqueue_many_sync()", "use `await task.enqueue_many(...)` here")
        template = self.__zhero__
        hub = template.hub or any_hub(template.task, self)
        return submit_or_defer_sync(hub, prepare(hub, template, batch))

    @overload
    def enqueue_sync[R](self: HasApiParamsRun[Async[R]], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_sync[R](self: HasApiParamsRun[R], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_sync[**P, R](self: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    def enqueue_sync[**P, R](self: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    def enqueue_sync(self, *args: Any, **kwargs: Any) -> Job[Any]:
        """Enqueue a job from synchronous code in any process, and block until it is accepted.

        If no node is running, the job is written to the project's journal, where the next node finds it. See
        `docs/guides/enqueueing.md`.

        Example:
            ```python
            job = send_email.enqueue_sync(to="ann@example.com")
            ```

        Args:
            *args: Positional arguments for the task's function, without the `api` argument.
            **kwargs: Keyword arguments for the task's function.

        Returns:
            A handle to the job.

        Raises:
            NotReached: No node is running and the journal cannot be used, or a node did not reply. The message says
                why, and whether the job may exist.
            NotBound: This process has several nodes. Choose one with `on`.
            NotRunning: An event loop is running in this thread. Use `await task.enqueue(...)` there.
            DataDirInvalid: No node is running, and the job cannot be written to the journal.
            ZheroError: Any other error that `enqueue` raises.
        """
        require_no_event_loop("enqueue_sync()", THREAD_HINT)
        (job,) = Task.enqueue_many_sync(self, [definition_of(self).bind(args, kwargs)])
        return job

    @overload
    def enqueue_soon[R](self: HasApiParamsRun[Async[R]], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_soon[R](self: HasApiParamsRun[R], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_soon[**P, R](self: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    def enqueue_soon[**P, R](self: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    def enqueue_soon(self, *args: Any, **kwargs: Any) -> Job[Any]:
        """Enqueue a job without waiting for the cluster to accept it. Safe to call from any thread.

        If the cluster refuses the job later, the error is logged, and `Job.wait_accepted` and `Job.result` raise it.

        Args:
            *args: Positional arguments for the task's function, without the `api` argument.
            **kwargs: Keyword arguments for the task's function.

        Returns:
            A handle to the job, which may not be accepted yet.

        Raises:
            ParamsInvalid: The arguments do not match the function, cannot be encoded, or are too large.
            NotBound: No node is running in this process, or several are. Choose one with `on`.
            NotRunning: The node has stopped.
            AlreadyQueued: The task is periodic, and the option `extra` is not set. Outside an event loop, this applies
                only while the schedule is active.
            TaskNotFound, QueueFull, NoMajority: The node of this process would refuse the job.
        """
        template, definition = self.__zhero__, definition_of(self)
        prepared = prepare(template.hub or find_default_node(template.task), template, [definition.bind(args, kwargs)])
        hub = node_for(template)
        if not definition.options.spec.is_periodic or template.options.is_extra:
            return submit_or_defer_soon(hub, prepared)
        # This call restarts a stopped schedule. Only the owner knows whether the schedule is stopped, so wait for its
        # reply. An event loop cannot wait, and assumes that the schedule is active.
        if running_loop() is None:
            return submit_or_defer_sync(hub, prepared)[0]
        error = error_from_refusal(Refused(Refusal.ALREADY_QUEUED, template.task))
        error.add_note("To restart a stopped schedule from async code, use `await node.start_task(name)`.")
        raise error

    @overload
    async def invoke[R](self: HasApiParamsRun[Async[R]], *args: Any, **kwargs: Any) -> R: ...
    @overload
    async def invoke[R](self: HasApiParamsRun[R], *args: Any, **kwargs: Any) -> R: ...
    @overload
    async def invoke[**P, R](self: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    async def invoke[**P, R](self: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> R: ...
    async def invoke(self, *args: Any, **kwargs: Any) -> Any:
        """Run a child job of the current job, and return its result. The current job is suspended meanwhile.

        The child is enqueued once, and its outcome is saved like that of a durable step. Cancelling the current job
        cancels the child. `docs/guides/child-jobs.md` has the rules.

        Example:
            ```python
            @zhero.task
            async def publish(urls: list[str]) -> list[str]:
                return await asyncio.gather(*[resize.options(queue="images").invoke(url) for url in urls])
            ```

        Args:
            *args: Positional arguments for the task's function, without the `api` argument.
            **kwargs: Keyword arguments for the task's function.

        Returns:
            The task's return value.

        Raises:
            JobFailed: The child has finished without a result, as in `Job.result`, or its result is over 256 KiB.
            ParamsInvalid: The arguments are invalid as for `enqueue`, or a child cannot have one of the options.
            TaskNotFound: No node in the cluster has this task.
            TaskInvalid: The call is inside a step.
            NotRunning: The call is outside a job.
        """
        params = definition_of(self).bind(args, kwargs)
        return await _node_of_job(self.__zhero__.task)._invoke(self.__zhero__, params)  # pyright: ignore[reportPrivateUsage]

    @overload
    def invoke_sync[R](self: HasApiParamsRun[Async[R]], *args: Any, **kwargs: Any) -> R: ...
    @overload
    def invoke_sync[R](self: HasApiParamsRun[R], *args: Any, **kwargs: Any) -> R: ...
    @overload
    def invoke_sync[**P, R](self: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def invoke_sync[**P, R](self: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> R: ...
    def invoke_sync(self, *args: Any, **kwargs: Any) -> Any:
        """Run a child job like `invoke`, in a plain function."""
        require_no_event_loop("invoke_sync()", "use `await task.invoke(...)` here")
        return drive(Task.invoke(self, *args, **kwargs))

    @overload
    async def get_job[R](self: HasRun[..., Async[R]], job_id: str) -> Job[R]: ...
    @overload
    async def get_job[R](self: HasRun[..., R], job_id: str) -> Job[R]: ...
    async def get_job(self, job_id: str) -> Job[Any]:
        """Return a handle to a job of this task, in any process. The handle works like the one from `enqueue`.

        Example:
            ```python
            job = await send_email.get_job(job_id)
            receipt = await job.result()
            ```

        Args:
            job_id: The job's `id`.

        Raises:
            JobNotFound: No job has this id, or the job belongs to another task.
            ParamsInvalid: `job_id` is not a string.
            NotBound: This process has several nodes. Choose one with `on`.
            NotReached: No node is running, or a member that may have the job did not reply.
        """
        template = self.__zhero__
        return await find_job(channel_of(template.hub or any_hub(template.task, self)), definition_of(self), job_id)

    @overload
    def get_job_sync[R](self: HasRun[..., Async[R]], job_id: str) -> Job[R]: ...
    @overload
    def get_job_sync[R](self: HasRun[..., R], job_id: str) -> Job[R]: ...
    def get_job_sync(self, job_id: str) -> Job[Any]:
        """Call `get_job` and block until it returns. Use this in a thread with no event loop."""
        require_no_event_loop("get_job_sync()", "use `await task.get_job(...)` here")
        template = self.__zhero__
        channel = channel_of(template.hub or any_hub(template.task, self))
        return channel.run_sync(find_job(channel, definition_of(self), job_id), needs_loop=True)

    def options(self, **options: Unpack[JobKeywords]) -> Self:
        """Return a copy of the task that enqueues its jobs with the given options.

        Example:
            ```python
            await send_email.options(run_in="1m", priority=10).enqueue(to="ann@example.com")
            ```

        Keyword Args:
            run_in: The delay before the job may start.
            run_at: The earliest start time, as an aware `datetime` or in milliseconds since the Unix epoch. A time in
                the past means now. Cannot be combined with `run_in`.
            priority: An integer from -100 to 100. Jobs with a higher priority run first.
            id: An idempotency key that becomes the job's id. Enqueueing twice with the same id creates one job.
            announce: Whether to log the start and the end of the job.
            unique: A deduplication rule that overrides the task's `unique` option. Cannot be combined with `id`.
            queue: The name of the job's queue, in place of the task's queue.
            expires: How long after it has become due the job may still start, or the time by which it must start as an
                aware `datetime`.
            headers: Strings that are stored with the job. The job reads them from `zhero.current().headers`.
            tags: Up to 8 short strings by which you can list, pause and erase the job, such as `{"tenant": "acme"}`.
                Every job that it causes inherits them. They override inherited tags with the same names.
            extra: Whether to enqueue an ordinary job of a periodic task. Such a job can have arguments, and does not
                affect the schedule.
            enqueue_on_commit: Whether a call inside Django's `atomic` enqueues the job only when the transaction
                commits. That is the default.

        Raises:
            ParamsInvalid: An option is invalid. The message names it.
        """
        return self.__zhero_copy__(self.__zhero__.with_options(options))

    def on(self, node: HubBase) -> Self:
        """Return a copy of the task that enqueues its jobs through the given node or client.

        Args:
            node: A `Node` or a `Client`.
        """
        return self.__zhero_copy__(self.__zhero__._replace(hub=require_hub(node)))


def _node_of_job(task: str) -> HubBase:
    """Return the node that runs the current job, or raise `NotRunning`."""
    if (running := RUNNING.get(None)) is None or (node := running.node or parent_node()) is None:
        raise NotRunning(
            f"{task}.invoke was called outside a job: call `enqueue` and then `result` on the job, and in a test use "
            "`zhero.testing.TestNode`. A thread that a job starts must run in a copy of the job's context"
        )
    return cast("HubBase", node)


OPTIONS = OptionTable(Task)
"""All task options."""
