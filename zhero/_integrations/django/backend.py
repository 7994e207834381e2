"""The task backend: validates tasks, enqueues them and looks up their results."""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from functools import partial
from importlib import import_module
from typing import Any, cast

from zhero._api.commits.after_commit import ask_or_keep
from zhero._api.commits.django_commit import awaited_connections, send_after_commit
from zhero._api.hub import Hub
from zhero._api.queries.jobs import look_up, queued_view, with_job_id
from zhero._api.tasks.django_backend import main_alias
from zhero._api.tasks.enqueue import Prepared, prepare, submit
from zhero._api.tasks.task import OPTIONS
from zhero._api.tasks.template import HubBase, definition_of
from zhero._api.tasks.transactions import outside_loop, submit_once
from zhero._model.codec.values import decode
from zhero._model.schema.ids import JobId, format_job_id, parse_job_id
from zhero._model.schema.requests import AwaitResult, FindJob, JobResult
from zhero._model.schema.values import Outcome, Status
from zhero._model.views.models import JobView, to_job_view
from zhero._model.views.outcomes import Outcomes
from zhero._runtime.channel import Channel, channel_of, require_no_event_loop
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.settings.process_kind import is_test
from zhero._system.concurrency.blocking import running_loop
from zhero._system.errors import (
    NO_MEMBER_HAS_JOB,
    ConfigError,
    JobExpired,
    JobFailed,
    JobLost,
    JobNotFound,
    NotAccepted,
    NotReached,
    TaskError,
    TaskNotFound,
)

from ..outbox.outbox import bypasses_outbox
from .calls import Call, CallHeader, is_wrapped
from .contract import (
    BaseTaskBackend,
    ImproperlyConfigured,
    InvalidTask,
    TaskResultDoesNotExist,
    TaskResultMismatch,
    apps,
    checks,
    connections,
    normalize_json,
    request_started,
    sync_to_async,
    task_backends,
)
from .contract import ImmediateBackend as DjangoImmediateBackend
from .contract import Task as DjangoTask
from .definition import BackendTask
from .duplicates import REDIRECT, TARGET, add_redirect, target_in
from .execution import Announcement
from .outbox import APP, DjangoOutbox, outbox_of
from .process import Process, find_celery_app, is_client, process_of
from .results import from_job, from_record, from_unfinished, mark_refused, new_result, update

RESULT_WAIT_S = 5.0
"""The timeout for fetching the stored result of a finished job."""
LOOKUP_HEAD_START_S = 0.05
"""How long `get_result` waits for one query before it sends the next.

The queries search the stored results, then the unfinished jobs, and then the results and the history.
"""

type _Queued = tuple[JobView, dict[str, str]]
"""An unfinished or failed job with its headers."""


_OPTIONS = tuple(name for name in OPTIONS.names if name not in ("name", "priority", "queue", "factory"))
"""The task options that `@task` accepts. Django has its own ways to set the others."""

_TaskWithOptions: Any = make_dataclass(
    "_TaskWithOptions",
    [(name, Any, field(default=None, hash=False)) for name in _OPTIONS],  # A task with a list must stay hashable.
    bases=(DjangoTask,),
    frozen=True,
    slots=True,
    kw_only=True,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(_TaskWithOptions):  # type: ignore[misc]
    """A Django task that also accepts the options of `zhero.Task`, as in `@task(retries=5, timeout=30)`.

    In Django 6.0, the `@task` decorator does not accept these extra options. With that version, set them in the
    backend's `OPTIONS["TASKS"]` setting.
    """

    def get_result(self, result_id: str) -> Any:
        """Return the current `TaskResult` of the job with this id, which must be a job of this task."""
        return _check_task_matches(self, self.get_backend().get_result(result_id))

    async def aget_result(self, result_id: str) -> Any:
        """Return the current `TaskResult` of the job with this id. This is the async version of `get_result`."""
        return _check_task_matches(self, await self.get_backend().aget_result(result_id))


def unknown_task() -> None:
    """A placeholder task that does nothing.

    It is used as `result.task` for a job that has expired, or was lost and then discarded. The cluster does not keep
    the task name of such a job.
    """


def _check_task_matches(task: Any, result: Any) -> Any:
    """Return `result` if it belongs to `task`, and otherwise raise `TaskResultMismatch`."""
    # The cluster does not keep the task of a job that has expired. Assume that the caller passed the right task.
    if result.task.func is unknown_task:
        update(result, task=task)
    elif result.task.func != task.func:
        raise TaskResultMismatch(f"Task does not match (received {result.task.module_path!r})")
    return result


class ImmediateBackend(DjangoImmediateBackend):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """Django's `ImmediateBackend` for tests, extended to accept and ignore zhero's options in `@task(...)`."""

    task_class = Task


class Backend(BaseTaskBackend):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """A backend for Django's task framework that runs tasks on a zhero cluster.

    `OPTIONS` accepts the arguments of `zhero.Node` apart from `tasks`, and four more keys:

    - `outbox`: Store jobs in the current transaction, in a table. The value is True or a database alias.
    - `enqueue_on_commit`: Whether a job that is enqueued inside `atomic` waits for the commit. The default is True.
      With a database alias, only the transactions of that database count.
    - `TASKS`: A dict from the dotted path of a task to its options, as `zhero.task` accepts them.
    - `native_tasks`: With False, the node does not run the native tasks in the applications' `tasks.py`.

    Example:
        ```python
        TASKS = {"default": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"workers": 4}}}
        ```

    Raises:
        ImproperlyConfigured: An option is unknown or invalid.
    """

    task_class = Task
    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)  # pyright: ignore[reportUnknownMemberType]
        options = dict(self.options)
        database, self._on_commit = _pop_databases(alias, options)
        self._outbox = None if database is None else outbox_of(database)
        self._task_options: Mapping[str, Mapping[str, Any]] = options.pop("TASKS", None) or {}
        if not _is_task_options(self._task_options):
            raise ImproperlyConfigured(
                f'TASKS["{alias}"]["OPTIONS"]["TASKS"] must map task paths to options, '
                'as in {"shop.tasks.send_receipt": {"retries": 5}}'
            )
        native_tasks = options.pop("native_tasks", None)
        if native_tasks is not None and (not isinstance(native_tasks, bool) or alias != main_alias()):
            raise ImproperlyConfigured(
                f'TASKS["{alias}"]["OPTIONS"]["native_tasks"] must be True or False, and belongs to the backend that '
                f'runs native tasks, TASKS["{main_alias()}"]'
            )
        if "tasks" in options:
            raise ImproperlyConfigured(
                f'TASKS["{alias}"]["OPTIONS"]["tasks"]: the backend finds its tasks itself: define or import them in '
                'the tasks.py of an installed application. The options of single tasks belong in "TASKS"'
            )
        try:
            self._process = process_of(options)
        except (TypeError, ConfigError) as error:
            text = str(error).replace("Node.__init__()", "the backend")
            raise ImproperlyConfigured(f'TASKS["{alias}"]["OPTIONS"]: {text}') from error
        if alias == main_alias():
            self._process.runs_native_tasks = native_tasks is not False
        if self._outbox is not None:
            self._process.add_outbox(self._outbox.task)
        self._process.expect(self._task_options)
        request_started.connect(start_at_request, dispatch_uid="zhero")

    def __zhero_hub__(self) -> Hub:
        """Implement `get_hub`. `zhero.celery` calls this method too, because it must not import this package."""
        configured_processes()  # The node may start now, and must then know the Celery application.
        return self._process.hub()

    def validate_task(self, task: Any) -> None:
        """Check and register a task. Django calls this when the task is defined.

        Raises:
            InvalidTask: Other processes cannot import the task, or an option is invalid.
        """
        if task.func is not unknown_task:
            self._register(task)

    def _register(self, task: Any) -> BackendTask:
        if task.func is unknown_task:
            raise InvalidTask(
                "`result.task` cannot be enqueued: it is only a placeholder, because the job has expired or was lost, "
                "and the cluster no longer has the task's name. Import the real task and enqueue it directly"
            )
        super().validate_task(task)  # pyright: ignore[reportUnknownMemberType]
        path = task.module_path
        backend_task = self._process.find(path)
        if backend_task is None or backend_task.origin.func is not task.func:
            if "<" in task.func.__qualname__:
                raise InvalidTask(f"other processes cannot import {task.func.__qualname__}: define it with `def`")
            decorated = {name: value for name in _OPTIONS if (value := getattr(task, name, None)) is not None}
            options = {**self._task_options.get(path, {}), **decorated}
            if isinstance(options.get("on_failure"), str | DjangoTask):
                options["on_failure"] = self._register(_import_task(options["on_failure"], path))
            try:
                backend_task = BackendTask(task, options, type(self))
                self._process.add(backend_task)
            except (TaskError, TypeError) as error:
                raise InvalidTask(str(error)) from error
        elif backend_task.origin.backend != self.alias and path in self._task_options:
            raise InvalidTask(
                f'the options of {path} in TASKS["{self.alias}"] would have no effect: '
                f'set them in TASKS["{backend_task.origin.backend}"], the backend that the task is defined with'
            )
        return backend_task

    def check(self, **kwargs: Any) -> Iterable[Any]:
        """Return the errors in the settings for `manage.py check`, and warnings about small pools."""
        if self._task_options:
            self._process.discover()
        messages = [
            checks.Error(f'TASKS["{self.alias}"]["OPTIONS"]["TASKS"]: there is no task {path}', id="zhero.E001")
            for path in self._task_options
            if self._process.find(path) is None
        ]
        if problem := self._database_problem():
            messages.append(checks.Error(problem, id="zhero.E002"))
        if self._outbox is not None and not apps.is_installed(APP):
            hint = f'Add "{APP}" to INSTALLED_APPS, and run `manage.py migrate`.'
            messages.append(checks.Error(f'the outbox of TASKS["{self.alias}"] has no table', hint, id="zhero.E004"))
        slots = self._process.slot_count
        return messages + [
            checks.Warning(
                f'DATABASES["{alias}"] has a pool of {size} connections, but TASKS["{self.alias}"] runs {slots} jobs '
                "at once, so jobs can leave no connection for requests",
                hint=f'Set "pool": {{"max_size": {slots + 4}}} (the jobs plus the request threads of one process) in '
                "the database's OPTIONS, or lower `workers`.",
                id="zhero.W003",
            )
            for alias, size in _pool_sizes().items()
            if size <= slots
        ]

    def enqueue_on_commit(self) -> bool | str:
        """Return the option `enqueue_on_commit`, or raise `ImproperlyConfigured` if an option names no database."""
        if problem := self._database_problem():
            raise ImproperlyConfigured(problem)
        return self._on_commit

    def open_outbox(self, hub: HubBase) -> DjangoOutbox | None:
        """Return the outbox if a job that the calling thread enqueues now must be written to it."""
        outbox = self._outbox
        return outbox if outbox is not None and outbox.is_in_transaction and not bypasses_outbox(hub) else None

    def _database_problem(self) -> str | None:
        for option, database in ("outbox", self._outbox and self._outbox.alias), ("enqueue_on_commit", self._on_commit):
            if isinstance(database, str) and database not in list(connections):
                where = f'TASKS["{self.alias}"]["OPTIONS"]["{option}"]'
                return f"{where}: there is no database {database!r}; use True or an alias from DATABASES"
        return None

    # --- enqueue --------------------------------------------------------------------------------------------------

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Enqueue a task, and wait until the cluster has stored the job.

        Inside a transaction, the call checks the arguments and returns a result with the status `READY`, and the job is
        enqueued at the commit. `docs/guides/outbox.md` has the rules for failures and duplicates.

        Raises:
            InvalidTask, TypeError, ParamsInvalid: The task or its arguments are invalid; nothing was enqueued.
            ZheroError: The cluster refused the job, or neither a node nor the journal can take it.
            ImproperlyConfigured: The database or the table of its outbox does not exist.
        """
        require_no_event_loop("enqueue()", "`await task.aenqueue(...)` here")
        awaited = awaited_connections(self)
        outbox = self._outbox and self.open_outbox(self._process.hub())
        result, announcement, prepared, send = self._prepare(task, args, kwargs, is_deferred=bool(awaited))

        def send_and_announce() -> None:
            with announcement:
                self._blocking_channel().run_command(send())
                announcement.send()

        if outbox is not None:
            outbox.write(self._process.hub(), prepared, announcement.send)
        elif awaited:
            send_after_commit(awaited, self._process.hub(), send_and_announce, task.module_path, result.id)
        else:
            send_and_announce()
        return result

    async def aenqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Enqueue a task from async code."""
        if self._on_commit:  # a transaction belongs to the thread that runs the ORM calls
            with outside_loop() as is_in_transaction:
                if is_in_transaction and awaited_connections(self):
                    return self.enqueue(task, args, kwargs)
            return await super().aenqueue(task, args, kwargs)  # pyright: ignore
        result, announcement, _, send = self._prepare(task, args, kwargs)
        with announcement:
            await send()
            await sync_to_async(announcement.send)()  # receivers may use the ORM
        return result

    def _prepare(
        self, task: Any, args: Any, kwargs: Any, *, is_deferred: bool = False
    ) -> tuple[Any, Announcement, Prepared, Callable[[], Coroutine[Any, Any, None]]]:
        """Validate and copy the arguments of a task call, without enqueuing a job yet.

        Return the `TaskResult`, an object that sends the `task_enqueued` signal, the job, and a function that enqueues
        it.
        """
        backend_task = self._register(task)
        run_after = task.run_after and task.run_after.astimezone()  # a naive datetime is in local time
        call = Call(
            normalize_json(list(args)),
            normalize_json(kwargs),
            self.alias,
            task.queue_name,
            task.priority,
            enqueued_at_s=time.time(),
            run_after_s=run_after and run_after.timestamp(),
        )
        params = backend_task.params_for(call)
        hub = self._process.hub()
        # Without `using(priority=...)`, the job follows the priority that its task has after a deploy.
        priority = None if task.priority == backend_task.origin.priority else int(task.priority)
        # Likewise, the job follows the queue of its task unless `using(queue_name=...)` has chosen another.
        has_own_queue = task.queue_name != backend_task.origin.queue_name
        queue = task.queue_name if has_own_queue else None
        template = backend_task.__zhero__.with_options({"run_at": run_after, "priority": priority, "queue": queue})
        template = template._replace(middleware=(*template.middleware, CallHeader(call)))
        if is_wrapped(params):  # Such a job names no parameter, so it must not be routed by the function's signature.
            template = template._replace(function="", code="")
        prepared = prepare(hub, template, [params])
        if is_deferred:
            prepared = prepared.deferred(hub)
        (job_id,) = prepared.ids = channel_of(hub).take_ids(1)
        redacted_call = backend_task.arguments.redacted(call, definition_of(backend_task).sensitive)
        result = new_result(task, format_job_id(job_id), redacted_call, enqueued_at=None)

        async def enqueue_job() -> str:
            try:
                (job,) = await (
                    submit(hub, prepared, partial(ask_or_keep, hub)) if is_deferred else submit_once(hub, prepared)
                )
            except TaskNotFound as error:
                raise TaskNotFound(
                    f"no running process has loaded the task {backend_task.name}: define or import it in the "
                    "tasks.py of an installed application, then restart the web server or `manage.py zhero`"
                ) from error
            return job.id

        async def send() -> None:
            try:
                accepted_id = await enqueue_job()
            except Exception as error:
                if not (isinstance(error, NotReached) or (isinstance(error, NotAccepted) and error.may_run)):
                    mark_refused(result, error)
                raise
            update(result, id=accepted_id)  # with `unique`, this may be the id of an earlier job
            if is_deferred and definition_of(backend_task).options.spec.unique and accepted_id != format_job_id(job_id):
                await add_redirect(hub, job_id, accepted_id)
            # The job has run, as with `ImmediateBackend`. An enqueue inside another job does not wait for that.
            if channel_of(hub).is_inline and RUNNING.get(None) is None:
                with suppress(TaskResultDoesNotExist):  # The job was cancelled, or its task keeps no result.
                    await result.arefresh()

        return result, Announcement(type(self), result, call.enqueued_at_s), prepared, send

    def _blocking_channel(self) -> Channel:
        """Return the channel for a call that blocks this thread. In a test, jobs run in this thread during the call."""
        channel = channel_of(self._process.hub())
        channel.require_can_block()
        return channel

    # --- results --------------------------------------------------------------------------------------------------

    def get_result(self, result_id: str) -> Any:
        """Return the current result of a task, whichever process enqueued or ran it.

        Raises:
            TaskResultDoesNotExist: The id is unknown, the result has expired, or the job was cancelled.
            NotReached: The cluster did not reply.
        """
        if running_loop() is None:
            return self._blocking_channel().run_query(self.aget_result(result_id), needs_loop=True)
        # Django allows the blocking call in async code. This cannot deadlock: the node has a loop of its own.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(self.get_result, result_id).result()

    async def aget_result(self, result_id: str) -> Any:
        """Return the current `TaskResult` of a job. This is the async version of `get_result`."""
        hub, result_id = self._process.hub(), str(result_id)
        try:
            queued, returned = await _look_up(hub, result_id)
            job, headers = queued or (None, {})
            target = job.params[TARGET] if job is not None and job.name == REDIRECT else target_in(returned)
            if target is not None:
                return await self.aget_result(target)
            if job is None:
                record = _record_in(returned, result_id)
                return from_record(self._find(record["task"]).origin, result_id, record)
        except (JobLost, JobExpired) as error:
            # Django 6.0 has no defaults for these fields.
            fields: Any = {"backend": self.alias, "queue_name": "default", "priority": 0, "run_after": None}
            return from_unfinished(cast("Any", Task)(func=unknown_task, **fields), result_id, error)
        except (JobNotFound, JobFailed) as error:
            raise TaskResultDoesNotExist(
                f"job {result_id} has no result: the id is unknown, the result has expired, the job was cancelled, or "
                "the transaction that enqueues it has not committed"
            ) from error
        except TimeoutError as error:
            raise NotReached(
                f"job {result_id} is being transferred to another node, so its result is not available now: try again"
            ) from error
        backend_task = self._find(job.name)
        call = backend_task.arguments.to_call(
            job.params, headers, job.enqueued_at.timestamp() if job.enqueued_at else 0
        )
        return from_job(
            backend_task.origin,
            job,
            backend_task.arguments.redacted(call, definition_of(backend_task).sensitive),
        )

    def _find(self, path: str) -> BackendTask:
        if self._process.find(path) is None:
            self._process.discover()  # a command may ask before anything has imported the task
        task = self._process.find(path)
        if task is None:
            raise TaskResultDoesNotExist(f"this process has no Django task {path}: import the module that defines it")
        return task


def _pop_databases(alias: str, options: dict[str, Any]) -> tuple[str | None, bool | str]:
    """Remove the options that name a database. Return the outbox's database, if any, and `enqueue_on_commit`."""
    outbox, on_commit = options.pop("outbox", None), options.pop("enqueue_on_commit", True)
    where = f'TASKS["{alias}"]["OPTIONS"]'
    for name, value in ("outbox", False if outbox is None else outbox), ("enqueue_on_commit", on_commit):
        if not isinstance(value, bool | str):
            raise ImproperlyConfigured(f'{where}["{name}"] must be True or an alias from DATABASES, not {value!r}')
    if not outbox:
        return None, on_commit
    if on_commit not in (True, _database_in(outbox)):
        raise ImproperlyConfigured(f'{where}: "outbox" contradicts "enqueue_on_commit", which it implies: remove that')
    for other, entry in task_backends.settings.items():
        others = entry.get("OPTIONS", {})
        if _database_in(others.get("outbox")) == _database_in(outbox) and others.get("cluster") != options.get(
            "cluster"
        ):
            raise ImproperlyConfigured(
                f'{where}: TASKS["{other}"] uses the same outbox for another cluster, which would take its jobs: give '
                "each cluster its own database"
            )
    return _database_in(outbox), cast("bool | str", on_commit)


def _database_in(option: Any) -> str | None:
    return "default" if option is True else option or None


def _pool_sizes() -> dict[str, int]:
    """Return the maximum size of each PostgreSQL connection pool, by database alias."""
    sizes: dict[str, int] = {}
    for alias, database in connections.settings.items():
        if (pool := database["OPTIONS"].get("pool")) and connections[alias].vendor == "postgresql":
            options: Any = {} if pool is True else pool
            sizes[alias] = options.get("max_size") or options.get("min_size", 4)  # the defaults of psycopg
    return sizes


def _import_task(handler: Any, path: str) -> Any:
    """Return the Django task that the option `on_failure` of the task `path` names, by itself or by its dotted path."""
    if not isinstance(handler, str):
        return handler
    module, _, name = handler.rpartition(".")
    try:
        task = getattr(import_module(module), name)
    except (ImportError, AttributeError, ValueError) as error:
        raise InvalidTask(
            f"task {path}: on_failure={handler!r} cannot be imported; in the same module, define it first: {error}"
        ) from error
    if not isinstance(task, DjangoTask):
        raise InvalidTask(f"task {path}: on_failure={handler!r} is not a Django task")
    return task


def _is_task_options(value: Any) -> bool:
    items: Any = cast("Any", value).items() if isinstance(value, Mapping) else [(None, None)]
    return all(isinstance(path, str) and isinstance(options, Mapping) for path, options in items)


async def _look_up(hub: Hub, job_id: str) -> tuple[_Queued | None, Any]:
    """Look up a job by its id.

    Return `(queued, None)` if the job is unfinished or has failed, and `(None, result)` if the job succeeded.
    """
    channel = channel_of(hub)
    if (outcome := await _stored_success(channel, job_id)) is not None:
        return None, decode(outcome.result)
    view = asyncio.ensure_future(with_job_id(channel, job_id, partial(_find_queued, channel)))
    lookups: list[asyncio.Future[Any]] = [view]
    try:
        await asyncio.wait(lookups, timeout=LOOKUP_HEAD_START_S)
        # During a membership change or a journal recovery, the cluster is slow to confirm that a job is in no queue. So
        # also ask for a stored result, and return that result without waiting for the confirmation.
        if not view.done():
            result = asyncio.ensure_future(hub.result(job_id))
            lookups.append(result)
            await asyncio.wait(lookups, return_when=asyncio.FIRST_COMPLETED)
            if result.done() and result.exception() is None:
                return None, result.result()
        try:
            return await view, None
        except NO_MEMBER_HAS_JOB:  # it has succeeded, or it never existed
            return None, await hub.result(job_id, RESULT_WAIT_S)
    finally:
        for lookup in lookups:
            lookup.cancel()
        await asyncio.gather(*lookups, return_exceptions=True)


async def _stored_success(channel: Channel, job_id: str) -> Outcome | None:
    """Return the outcome of a job that has succeeded, if one call finds it soon. This is the cheapest query."""
    if (job := parse_job_id(job_id)) is None:
        return None
    try:
        async with asyncio.timeout(LOOKUP_HEAD_START_S):
            answer = await channel.ask(AwaitResult(job, if_finished=True))
    except TimeoutError:
        return None
    if type(answer) is not JobResult or answer.children is not None:
        return None
    return answer.outcome if answer.outcome.status is Status.SUCCEEDED and answer.outcome.failure is None else None


async def _find_queued(channel: Channel, job: JobId) -> _Queued:
    info = (await look_up(channel, FindJob(job))).jobs[0]
    view = to_job_view(info) if info.node is None else await queued_view(channel, job)  # That adds the node's name.
    return view, dict(info.carried)


def _record_in(returned: Any, result_id: str) -> Mapping[str, Any]:
    """Return the dict in which a successful Django job stored its return value and run details.

    A broadcast job runs on every node and stores one dict per node. For such a job, return the first dict.
    """
    if isinstance(returned, Outcomes):
        outcomes: Any = returned  # pyright: ignore[reportUnknownVariableType]
        if not outcomes.ok:
            raise TaskResultDoesNotExist(
                f"broadcast job {result_id} did not succeed on every node: run `zhero failed` to see the errors"
            )
        returned = next(iter(outcomes.results().values()))
    record: Any = returned
    if not isinstance(returned, dict) or not {"task", "asked", "value"} <= record.keys():
        raise TaskResultDoesNotExist(f"job {result_id} exists, but does not belong to a Django task")
    return cast("Mapping[str, Any]", record)


def process_for(backend: Backend) -> Process:
    """Return the object that holds a backend's tasks and node. Backends with the same node options share it."""
    return backend._process  # pyright: ignore[reportPrivateUsage]


def configured_processes() -> list[Process]:
    """Return the `Process` of each zhero backend in `TASKS`, without duplicates.

    The first one also runs the project's Celery tasks, if these are sent to zhero. They need no backend.
    """
    backends = [task_backends[alias] for alias in task_backends.settings]
    processes = list(dict.fromkeys(process_for(backend) for backend in backends if isinstance(backend, Backend)))
    if (celery_app := find_celery_app()) is not None:
        processes = processes or [process_of({})]
        processes[0].celery_app = celery_app
    return processes


def start_at_request(**_: object) -> None:
    """Start this process's node when an HTTP request begins, unless the node is already running."""
    if not (is_client() or is_test()):
        for process in configured_processes():
            process.hub()


def get_hub(alias: str = "default") -> Hub:
    """Return the node that a Django task backend uses, or in a management command an object with the same calls.

    Use the returned object to pause tasks, create schedules, cancel jobs and so on.

    Args:
        alias: The name of the backend in the `TASKS` setting.

    Raises:
        ImproperlyConfigured: The backend is not a zhero backend.
    """
    backend = task_backends[alias]
    if not isinstance(backend, Backend):
        raise ImproperlyConfigured(f'TASKS["{alias}"] is not a zhero.django.Backend')
    return backend.__zhero_hub__()
