"""Tasks: what is to be done, defined once, in any of three forms.

    @zhero.task(retries=5)                     class CleanLogFiles(zhero.Task):         zhero.task_from({
    async def send_email(to: str): ...             name = "cleanLogFiles"                   "name": "sayHi", ...,
                                                   async def run(self, max_bytes): ...      "run": say_hi})

All give a `Task`: a `Definition` (its options), a `Signature` (how its function takes params) and the function itself.
Defining registers nothing: a node is given its tasks. A task finds its way to a node by name when it is used: the node
chosen with `on`, else that of the running job, else the only one that runs in this process (`running_nodes`).

`options` and `on` return a twin, that differs in nothing else, so what they return is used like the task itself.

`run` is the function, here and now, on a copy of the params that has gone through the codec: what a queued run would
be given. In the class form the class's own `run` stays as it is written; each instance has its inline one before it.

Types: a function's parameters are read by the same *names* as in `signature`, so the protocols below name them; `Never`
for the node accepts whatever type it is annotated with. The class form has only its `run`, from which `enqueue` takes
params and result; that of a function is in `function_task`. `tests/typing` has what mypy and pyright make of it.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Collection, Coroutine, Generator, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta, tzinfo
from typing import Any, Generic, Literal, Never, ParamSpec, Protocol, Self, TypeVar, cast, overload

from ..codec.values import decode, encode
from ..core.schema.definitions import Definition as Code
from ..core.schema.values import Scope, TaskSpec, UniqueRule
from ..errors import NotBound, ParamsInvalid, TaskInvalid
from ..logger import LOG
from ..runtime.cron import parted
from ..runtime.execution.handlers import RUNNING, Backoff, Handler, Source
from ..views.redaction import HIDDEN, Veil
from . import options
from .failures import judged
from .function_names import function_name, identify_code
from .functions import is_coroutine_function, is_generator_function, summary_of, wraps_coroutine_function
from .inline import run_inline
from .job import NO_OPTIONS, Channel, Job, JobOptions, encode_params, enqueue_all, enqueue_encoded, enqueue_soon
from .limits import Limit, with_params
from .middleware import Around, around_enqueues, surrounded
from .options import Definition, Delivery, Executor
from .signature import Signature
from .unique import Unique, with_defaults
from .unique import read as read_unique

P = ParamSpec("P")
R = TypeVar("R")
C_co = TypeVar("C_co", covariant=True)

Async = Coroutine[Any, Any, R]

_log = LOG
_CHOOSE = "task.on(node).enqueue(...)"

running_nodes: list[Channel] = []
"""The nodes that run in this process; each puts itself here while it does."""


def node_for(what: str, instead: str) -> Channel:
    """That of the running job, else the only one that runs in this process.

    Args:
        what: is to be enqueued.
        instead: how to choose one.

    Raises:
        NotBound: there is none, or there are several.
    """
    running = RUNNING.get(None)
    if running is not None and running.node is not None:
        return cast("Channel", running.node)
    if len(running_nodes) == 1:
        return running_nodes[0]
    if running_nodes:
        why = f"{len(running_nodes)} nodes run in this process; choose one"
    else:
        why = "no node runs in this process; start one (`async with zhero.Node(tasks=...)`), or choose a client"
    raise NotBound(f"{what}: {why}: {instead}")


class Runs(Protocol[P, C_co]):
    """Whatever has a `run`."""

    def run(self, *args: P.args, **kwargs: P.kwargs) -> C_co: ...


class RunsAsOrigin(Protocol[C_co]):
    """Whatever has a `run` in the origin's form."""

    def run(self, api: Never, params: dict[str, Any]) -> C_co: ...


def internals(task: Task) -> Task:
    """Return the object that holds a task's state, on which zhero calls the methods of `Task`.

    An instance of a user's subclass may define any attribute, so its state lives in a separate, plain `Task`.
    A task made from a function holds its own state.
    """
    return task.__zhero__ or task


class _Computed(Generic[R]):
    """Like `property`, but an instance may assign an attribute of the same name."""

    def __init__(self, getter: Callable[[Any], R]) -> None:
        self._getter = getter
        self.__doc__ = getter.__doc__

    def __get__(self, task: object, owner: type | None = None) -> R:
        return cast("R", self) if task is None else self._getter(task)


class Task:
    """A task. As a base class: give it metadata and a `run`.

    Attributes:
        name: under which it is enqueued.
        description: for people; default: the first line of the docstring.
        scope: "any": one member runs a job; "all": each does.
        frequency: 0: never by itself; else the period, in milliseconds or as a timedelta.
        fixed_rate: periods count from due to due, not from end to due.
        run_on_start: the first round is due at once, not after one period.
        cron: when it runs by the calendar: minute, hour, day of month, month, day of week, such as "0 9 * * mon-fri",
            or `@daily` and its like; None: it does not.
        tz: the time zone of `cron`, by name or as a `ZoneInfo`.
        jitter: each such run begins up to so much later, in seconds or as a timedelta, so that not all begin at once.
        max_late: a run that could not begin in time is left out if it would be later than that, in seconds or as a
            timedelta; None: the latest one that was missed runs, however late.
        announce: whether start and end of jobs are logged; errors always are.
        timeout: how long a run may take, in seconds or as a timedelta; None: as long as it takes.
        retries: how many runs may follow a failed first one.
        backoff: the first wait before such a run, in seconds or as a timedelta, or a `Backoff`.
        retry_on: a class of exceptions, or a tuple of some: after others it does not run again; None: after any it
            does. It does after a timeout, and after the death of its process.
        discard_on: the same of those after which it is discarded, as if it had raised `Discard`.
        priority: -100..100; higher runs first.
        backups: copies of a job that have to be at other members before it is accepted, 0 to 2; None: as many as the
            node that takes it is set to.
        max_running: how many of its jobs run at once in the whole cluster; None: as many as there is room for.
        rate: how many of its jobs begin in a span, in the whole cluster, as "100/min"; None: any number.
        in_order: its jobs run one after another, in the order in which they were enqueued, and a retry lets none pass.
        limits: those that it shares with other tasks.
        delivery: "at_least_once": a job whose node died runs again elsewhere; "at_most_once": a run that may have begun
            is never begun again, so its job may be lost.
        executor: "async" on the loop, "thread", "process"; "auto": "async" for coroutine functions, else "thread".
        result_ttl: how long the outcome of a job can be asked for, in seconds or as a timedelta.
        reenqueue_on_error: a periodic task goes on after a round that failed.
        sensitive: names of params whose values are shown nowhere: not in lists, dead letters, logs, events or errors.
        unique: which of its jobs count as one: True: those with the same params; the name of a param, or a tuple of
            some: those that have these alike; or a `Unique`. Where there is such a job, an enqueue gives that one.
        middleware: what is around each run and each enqueue of it, within what the node has: see `zhero.Middleware`.
        version: of the definition; where members have different ones, as in a rolling restart, the highest counts.
        function_name: module and name of what it runs.
    """

    name: str
    description: str
    scope: Scope = "any"
    frequency: float | timedelta = 0
    fixed_rate: bool = False
    run_on_start: bool = False
    cron: str | None = None
    tz: str | tzinfo = "UTC"
    jitter: float | timedelta = 0
    max_late: float | timedelta | None = None
    announce: bool = True
    timeout: float | timedelta | None = None
    retries: int = 0
    backoff: float | timedelta | Backoff | None = None
    retry_on: type[Exception] | tuple[type[Exception], ...] | None = None
    discard_on: type[Exception] | tuple[type[Exception], ...] = ()
    priority: int = 0
    backups: int | None = None
    max_running: int | None = None
    rate: str | None = None
    in_order: bool = False
    limits: Collection[Limit] = ()
    delivery: Delivery = "at_least_once"
    executor: Executor = "auto"
    result_ttl: float | timedelta = 60
    reenqueue_on_error: bool = True
    sensitive: Collection[str] = ()
    middleware: Iterable[Around] = ()
    version: int = 0
    unique: bool | str | Collection[str] | Unique | None = None
    function_name: str

    __zhero__: Task | None = None  # See `internals`.
    _instance: Task | None = None  # The reverse: the instance of a subclass whose state this object holds.
    _definition: Definition
    _signature: Signature
    _function: Callable[..., Any]
    _home: Any
    _mode: Literal["async", "thread", "process"]
    _hub: Channel | None = None
    _job_options: JobOptions = NO_OPTIONS

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.__module__ == __name__:
            return
        place = f"class {cls.__qualname__}"
        for field, value in vars(cls).items():
            if field in options.NAMES:
                options.read(field, value, place)
            elif not field.startswith("_") and not callable(value):
                meant = options.misspelt(field)
                if meant is not None:
                    raise TaskInvalid(
                        f"{place}: unknown option {field}; did you mean {meant}? (or choose another word)"
                    )

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        """Made for the class form; `FunctionTask` has its own.

        Raises:
            TaskInvalid: naming the class and the field.
        """
        task = super().__new__(cls)
        place = f"class {cls.__qualname__}"
        if cls.run is Task.run:
            raise TaskInvalid(f"{place}: run is missing: write `async def run(self, ...)`")
        said = {field: getattr(cls, field, None) for field in options.NAMES}
        fields = {field: value for field, value in said.items() if value is not getattr(Task, field, None)}
        state = object.__new__(Task)
        state._set_up(options.define(fields, place), task.run, cls, place)
        state._attach(task)
        task.name, task.description = state.name, state.description
        if not hasattr(cls, "function_name"):
            task.function_name = state.function_name
        return task

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    # --- use ------------------------------------------------------------------------------------------------------

    def run(self, *args: Any, **kwargs: Any) -> Any:
        """What the task does. Called by users, it runs inline, on a round-tripped copy of the params."""
        raise NotImplementedError

    @overload
    async def enqueue(self: RunsAsOrigin[Async[R]], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    async def enqueue(self: RunsAsOrigin[R], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    async def enqueue(self: Runs[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    async def enqueue(self: Runs[P, R], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    async def enqueue(self, *args: Any, **kwargs: Any) -> Job[Any]:
        """Hand a job to the cluster; accepted when this returns.

        Args:
            args, kwargs: the params, as the function takes them, without the node.

        Raises:
            ParamsInvalid: they do not fit the function, or can't be sent.
            NotBound: no node runs here, or several do; choose one with `on`.
            TaskNotFound, AlreadyQueued, QueueFull, NotRunning: nothing was enqueued.
            NotAccepted: it is held, but its copies did not exist in time; it may run.
        """
        task = internals(self)
        name = task.name
        params = task._signature.params_of(name, args, kwargs)
        node = task._hub or node_for(f"task {name}", _CHOOSE)
        try:
            job = await enqueue_encoded(node, name, encode_params(node, name, params), task._job_options)
        except ParamsInvalid:
            with task.hiding(params):  # not around each enqueue, of which it would be a large part
                raise
        return job if task._signature.adapter.is_result_plain else task.typed([job])[0]

    async def enqueue_many(self, batch: Sequence[Mapping[str, Any]]) -> list[Job[Any]]:
        """Hand many jobs to the cluster, in one message: all or none.

        Args:
            batch: params of each job, by name.

        Raises:
            ParamsInvalid: also if they are too much for one message.
            NotBound, TaskNotFound, AlreadyQueued, QueueFull, NotRunning, NotAccepted: as `enqueue`.
        """
        task = internals(self)
        for params in () if {*map(type, batch)} == {dict} else batch:
            if not isinstance(params, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
                raise ParamsInvalid(
                    f"task {task.name}: enqueue_many takes a dict of params for each job, not a {type(params).__name__}"
                )
        sent = task.plain_batch(batch)
        with task.hiding(*sent):
            return task.typed(await enqueue_all(task._node(), task.name, sent, task._job_options))

    @overload
    def enqueue_soon(self: RunsAsOrigin[Async[R]], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_soon(self: RunsAsOrigin[R], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_soon(self: Runs[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    def enqueue_soon(self: Runs[P, R], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    def enqueue_soon(self, *args: Any, **kwargs: Any) -> Job[Any]:
        """Hand a job to the cluster from any thread, without waiting; `Job.wait_accepted` says how that went.

        Raises:
            ParamsInvalid, NotBound: as `enqueue`. What is refused later is raised by `Job.wait_accepted`, and logged.
        """
        task = internals(self)
        params = task._signature.params_of(task.name, args, kwargs)
        try:
            job = enqueue_soon(task._node(), task.name, params, task._job_options)
        except ParamsInvalid:
            with task.hiding(params):
                raise
        return job if task._signature.adapter.is_result_plain else task.typed([job])[0]

    def options(
        self,
        *,
        run_in: float | timedelta | None = None,
        run_at: float | datetime | None = None,
        priority: int | None = None,
        id: str | None = None,
        announce: bool | None = None,
        unique: bool | str | Collection[str] | Unique | None = None,
    ) -> Self:
        """The task, with options for the jobs that are enqueued with what this returns.

        Args:
            run_in: seconds or a timedelta from now.
            run_at: ms since the Unix epoch or an aware datetime; past: now.
            priority: -100..100; higher runs first.
            id: the caller's own name for the job: the same twice is one job.
            announce: whether its start and end are logged.
            unique: which other jobs count as the same, in place of what the task says.

        Raises:
            ParamsInvalid: naming the option.
        """
        task = internals(self)
        twin = task._twin()
        twin._job_options = task._job_options.given(
            run_in=run_in, run_at=run_at, priority=priority, id=id, announce=announce
        )
        if unique is not None:
            twin._job_options = replace(twin._job_options, unique=task._unique_rule(unique))
        if twin._job_options.unique is not None and twin._job_options.key is not None:
            raise ParamsInvalid(
                f"task {task.name}: a job with an id of its own is told apart by that: leave unique out"
            )
        return cast("Self", twin if twin._instance is None else twin._instance)

    def on(self, node: Channel) -> Self:
        """The task, bound to that node or client."""
        twin = internals(self)._twin()
        twin._hub = node
        return cast("Self", twin if twin._instance is None else twin._instance)

    # --- what a node needs ----------------------------------------------------------------------------------------

    @_Computed
    def spec(self) -> TaskSpec:
        """What other members have to know of it."""
        task = internals(self)
        spec = with_params(task._definition.spec, task._signature)
        return spec if spec.unique is None else replace(spec, unique=with_defaults(spec.unique, task._signature))

    @_Computed
    def definition(self) -> Definition:
        """Its options, read. Twins share it, and nothing else does."""
        return internals(self)._definition

    @_Computed
    def job_options(self) -> JobOptions:
        """What `options` said."""
        return internals(self)._job_options

    @_Computed
    def is_async(self) -> bool:
        """Whether a call of it returns an awaitable."""
        return is_coroutine_function(internals(self)._function)

    def params_of(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """What is sent of the params of a call.

        Raises:
            ParamsInvalid: the function can't be called so; it names the task and the key.
        """
        task = internals(self)
        return task._signature.params_of(task.name, args, dict(kwargs))

    def plain_params(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """What is sent of these params.

        Raises:
            ParamsInvalid: the function can't be called with them; it names the task and the key.
        """
        task = internals(self)
        task._signature.check(task.name, params)
        adapter = task._signature.adapter
        return params if adapter.is_plain else adapter.dumped(task.name, dict(params))

    def plain_batch(self, batch: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """The same for many jobs."""
        task = internals(self)
        return task._signature.all_sent(task.name, batch)

    def bound_params(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """The params of a call by their names, as they were given.

        Raises:
            ParamsInvalid: the function can't be called so; it names the task and the key.
        """
        task = internals(self)
        return task._signature.bound(task.name, args, dict(kwargs))

    def sent_params(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """What is sent of some of them.

        Raises:
            ParamsInvalid: one does not fit its annotation.
        """
        task = internals(self)
        adapter = task._signature.adapter
        with task.hiding(params):
            return params if adapter.is_plain else adapter.dumped(task.name, dict(params))

    def first_param(self) -> str:
        """Name of the one that is given first by position.

        Raises:
            ParamsInvalid: there is none.
        """
        task = internals(self)
        name = task._signature.first
        if not name:
            raise ParamsInvalid(f"task {task.name}: it takes no param by position, so it can't run for each element")
        return name

    def some_params(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """What jobs have that were enqueued with these params, and maybe others.

        Raises:
            ParamsInvalid: the function takes no such param, it does not fit its annotation, or its values are hidden.
        """
        task = internals(self)
        unknown = task._signature.unknown([*params])
        if unknown is not None:
            raise ParamsInvalid(f"task {task.name}: {unknown}")
        task.refuse_sensitive(params, "a pause")
        adapter = task._signature.adapter
        return params if adapter.is_plain else adapter.dumped(task.name, dict(params))

    def refuse_sensitive(self, params: Mapping[str, Any], shown: str) -> None:
        """Keep values that nobody is to see out of what people are shown.

        Args:
            shown: what that is.

        Raises:
            ParamsInvalid: one of these params is sensitive.
        """
        task = internals(self)
        hidden = next((it for it in params if it in task._definition.spec.sensitive), None)
        if hidden is not None:
            raise ParamsInvalid(
                f"task {task.name}: {hidden} is sensitive, and {shown} is shown to people: leave it out"
            )

    def described_params(self) -> dict[str, tuple[str, str | None]]:
        """Name of each param -> its annotation and its default, as texts for people; None: it has to be given."""
        task = internals(self)
        hidden = task._definition.spec.sensitive
        described = task._signature.adapter.described().items()
        return {name: (hint, HIDDEN if default and name in hidden else default) for name, (hint, default) in described}

    def read_typed(self, params: dict[str, Any], texts: Mapping[str, str]) -> dict[str, Any]:
        """The params, with those that were typed in a shell read as the function is annotated."""
        task = internals(self)
        return task._signature.read_typed(task.name, params, texts)

    def typed(self, jobs: list[Job[Any]]) -> list[Job[Any]]:
        """These jobs of the task, with results as its annotation has them."""
        load = internals(self)._signature.adapter.result_loader()
        if load is not None:
            for job in jobs:
                job.load = load
        return jobs

    def call(self, params: dict[str, Any], api: Any) -> Any:
        """The function with these params, as they were sent."""
        task = internals(self)
        return task._signature.caller(task._function, api)(params)

    def __zhero_call__(self, params: dict[str, Any], api: Any) -> Any:
        """What a child process calls."""
        task = internals(self)
        definition, runner = task._definition, task._signature.runner(task._function, api)
        return judged(surrounded(runner, definition.middleware), definition)(params)

    def handler(self, api: Any, middleware: Sequence[Around] = ()) -> Handler:
        """What an executor runs.

        Args:
            api: the node, for a function that takes it.
            middleware: of the node: what is around each run, but in a child process.
        """
        task = internals(self)
        definition, runner = task._definition, task._signature.runner(task._function, api)
        return Handler(
            task.name,
            task._mode,
            judged(surrounded(runner, (*middleware, *definition.middleware)), definition),
            definition.timeout_ms,
            definition.retries,
            definition.backoff,
            task._source() if task._mode == "process" else None,
            definition.spec.sensitive,
            parted(definition.spec.cron)[1],
        )

    def is_same(self, other: Task) -> bool:
        """Whether both are one task, or twins that `options` or `on` made."""
        task = internals(self)
        other = internals(other)
        return task._definition is other._definition and task._function == other._function

    def __getstate__(self) -> dict[str, Any]:
        """For a copy in another process: what its class can't make again."""
        attributes = {name: value for name, value in self.__dict__.items() if name != "run"}
        return {**attributes, "__zhero__": internals(self)._job_options}

    def __setstate__(self, state: dict[str, Any]) -> None:
        attributes = dict(state)
        task = internals(self)
        task._job_options = attributes.pop("__zhero__", task._job_options)
        self.__dict__.update(attributes)

    # --- inside ---------------------------------------------------------------------------------------------------

    def _set_up(self, definition: Definition, function: Callable[..., Any], home: Any, place: str) -> None:
        """Take what the task consists of.

        Args:
            function: what runs, bound if it is a method.
            home: the function or class that is found in a module.
            place: what errors call the task.
        """
        try:
            self._signature = Signature(function)
        except ValueError as error:
            raise TaskInvalid(f"{place}: run: {error}") from None
        if is_generator_function(function):
            raise TaskInvalid(f"{place}: run: it yields; return what it has to give, as a list for example")
        unknown = self._signature.unknown(definition.spec.sensitive)
        if unknown is not None:
            raise TaskInvalid(f"{place}: sensitive={definition.spec.sensitive!r}: {unknown}")
        self._signature.adapter.sensitive = definition.spec.sensitive
        compared = None if definition.spec.unique is None else self._signature.unknown(definition.spec.unique.by)
        if compared is not None:
            raise TaskInvalid(f"{place}: unique: {compared}")
        with_params(definition.spec, self._signature, is_final=False)
        self.function_name = function_name(home)
        code = Code(self.function_name, *identify_code(function), definition.spec.version)
        self._job_options = JobOptions(
            function=self.function_name,
            around=around_enqueues(definition.middleware),
            definition=self._signature.added_to(code).text,
        )
        self._definition = definition
        self._function = function
        self._home = home
        self._mode = self._mode_of(definition.executor, place)
        self.name = definition.spec.name
        self.description = definition.description or summary_of(home)
        unsent = self._signature.adapter.result_never_sent()
        if unsent is not None:
            _log.warning(
                "! %s: it returns %s, which can't be sent: its jobs do their work and have no result; return data",
                place,
                unsent,
            )

    def _unique_rule(self, given: object) -> UniqueRule:
        """Raises:
        ParamsInvalid: no jobs of this task can be compared like that.
        """
        try:
            rule = read_unique(given, options.span_ms)
            if rule is None:
                raise ValueError("give True, names of params, or a zhero.Unique")
            unknown = self._signature.unknown(rule.by)
            if unknown is not None:
                raise ValueError(unknown)
        except ValueError as error:
            raise ParamsInvalid(f"task {self.name}: unique={given!r}: {error}") from None
        if self._definition.spec.is_periodic:
            raise ParamsInvalid(f"task {self.name}: it is periodic, and has one next round as it is: leave unique out")
        return with_defaults(rule, self._signature)

    def _mode_of(self, executor: Executor, place: str) -> Literal["async", "thread", "process"]:
        place = f"{place}: executor={executor!r}"
        if executor == "auto":
            return "async" if self.is_async else "thread"
        if executor == "async" and not wraps_coroutine_function(self._function):
            raise TaskInvalid(f"{place}: a plain function would block the loop; use 'thread', or write `async def`")
        if executor == "thread" and self.is_async:
            raise TaskInvalid(
                f"{place}: a coroutine function runs on the loop or in a process; write `def` for a thread"
            )
        if executor == "process":
            if self._signature.takes_api:
                raise TaskInvalid(f"{place}: there is no node in a child process, so run can't take api")
            if "<" in getattr(self._home, "__qualname__", "<") or inspect.ismethod(self._home):
                raise TaskInvalid(f"{place}: a child process has to find it: define it at the top level of a module")
        return executor

    def _attach(self, instance: Task) -> None:
        """Hold the state of this instance of a subclass, and make its `run` check and copy the arguments."""
        self._instance = instance
        instance.__dict__.update(__zhero__=self, run=functools.wraps(self._function)(functools.partial(self._inline)))

    def _twin(self) -> Self:
        twin = object.__new__(type(self))
        twin.__dict__ = self.__dict__.copy()
        if self._instance is not None:
            instance = object.__new__(type(self._instance))
            instance.__dict__ = self._instance.__dict__.copy()
            twin._attach(instance)
        return twin

    def _inline(self, *args: Any, **kwargs: Any) -> Any:
        api = None
        if self._signature.takes_api:
            if args and hasattr(args[0], "log"):  # a class's `run` may be called as it is written
                api, args = args[0], args[1:]
            else:
                api = self._node()
        params = self._signature.params_of(self.name, args, kwargs)
        with self.hiding(params):
            try:
                data = encode(params, "params")
                copy = decode(data)
            except ParamsInvalid as error:
                raise ParamsInvalid(f"task {self.name}: {error}") from error
        sensitive = self._definition.spec.sensitive
        return run_inline(lambda: self.call(copy, api), self.name, data, api or self._hub, sensitive)

    @contextlib.contextmanager
    def hiding(self, *batch: Mapping[str, Any]) -> Generator[None]:
        """Around what may say why these params can't be sent: of sensitive ones only the name is told."""
        task = internals(self)
        try:
            yield
        except ParamsInvalid as error:
            if not task._definition.spec.sensitive:
                raise
            raise task._hidden(error, *batch) from None

    def _hidden(self, error: ParamsInvalid, *batch: Mapping[str, Any]) -> ParamsInvalid:
        """The same without values of sensitive params."""
        sensitive = self._definition.spec.sensitive
        values = {name: [params[name] for params in batch if name in params] for name in sensitive}
        return ParamsInvalid(Veil(values, sensitive).over(str(error)))

    def _node(self) -> Channel:
        return self._hub or node_for(f"task {self.name}", _CHOOSE)

    def _source(self) -> Source:
        """Where a child process finds this task: by the name it has in its module, if it has one."""
        module = sys.modules.get(self._home.__module__)
        task = self if self._instance is None else self._instance
        named = [name for name, value in vars(module).items() if value is task] if module is not None else []
        is_of_object = inspect.ismethod(self._function) and not isinstance(self._home, type)
        older = getattr(module, self._home.__qualname__, None)
        if not named and not is_of_object and isinstance(older, Task) and internals(older)._home is not self._home:
            named = [self._home.__qualname__]  # this one is being defined again, and has its name in a moment
        if not named and is_of_object:
            raise TaskInvalid(
                f"task {self.name}: executor='process': a child process can't have this object: give its task a name "
                f"at the top level of {self._home.__module__}, as in `{self.name} = it.{self._home.__name__}`"
            )
        if not named and self._signature.takes_dict and not isinstance(self._home, type):
            raise TaskInvalid(
                f"task {self.name}: executor='process': a child process finds only its function, which "
                "takes `params`; decorate it with @zhero.task, or name its params one by one"
            )
        if (
            not named
            and (self._definition.retry_on or self._definition.discard_on or self._definition.middleware)
            and not isinstance(self._home, type)
        ):
            raise TaskInvalid(
                f"task {self.name}: executor='process': a child process finds only its function, and not what "
                "retry_on, discard_on and middleware say; decorate it with @zhero.task"
            )
        attribute = named[0] if named else self._home.__qualname__
        return Source(self._home.__module__, getattr(module, "__file__", None), attribute, self.name)
