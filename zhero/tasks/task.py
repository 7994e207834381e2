"""The public `Task` class, which is the base of every task.

A task can be defined in three forms: a function decorated with `@zhero.task`, a subclass of `Task`, or a dict passed to
`zhero.task_from`. Each form produces a `Task` that holds the parsed options (`TaskDefinition`), a description of the
function's parameters (`Signature`), and the function itself.

Defining a task does not register it anywhere: each node is given its tasks explicitly. At enqueue time, a task uses the
node chosen with `on`, or else the default node (see `default_node`).

For type checkers, `enqueue` takes its parameter and result types from `run`. `tests/typing` checks these types with
mypy and pyright.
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
from ..runtime.cron import split_zone
from ..runtime.execution.backoff import Backoff
from ..runtime.execution.context import RUNNING
from ..runtime.execution.handlers import Handler, TaskSource
from ..views.redaction import HIDDEN, Redactor
from . import options
from .failures import with_retry_policy
from .function_names import function_name, identify_code
from .functions import is_coroutine_function, is_generator_function, summary_of, wraps_coroutine_function
from .inline import run_inline
from .job import NO_OPTIONS, Channel, Job, JobOptions, encode_params, enqueue_all, enqueue_encoded, enqueue_soon
from .limits import Limit, with_param_limits
from .middleware import MiddlewareLike, enqueue_middleware, with_middleware
from .options import Delivery, Executor, TaskDefinition
from .signature import Signature
from .unique import Unique, with_defaults
from .unique import parse_unique as read_unique

P = ParamSpec("P")
R = TypeVar("R")
C_co = TypeVar("C_co", covariant=True)

Async = Coroutine[Any, Any, R]

BIND_HINT = "task.on(node).enqueue(...)"
"""How to choose a node explicitly, for error messages."""

running_nodes: list[Channel] = []
"""The nodes that are running in this process. A node adds itself when it starts and removes itself when it stops."""


def default_node(subject: str, hint: str) -> Channel:
    """Return the node of the current job or, outside a job, the only node that is running in this process.

    Args:
        subject: The task or workflow being enqueued, for the error message.
        hint: Code that chooses a node explicitly, for the error message.

    Raises:
        NotBound: No node is running in this process, or several are.
    """
    running = RUNNING.get(None)
    if running is not None and running.node is not None:
        return cast("Channel", running.node)
    if len(running_nodes) == 1:
        return running_nodes[0]
    if running_nodes:
        problem = f"{len(running_nodes)} nodes are running in this process; choose one"
    else:
        problem = "no node is running in this process; start one (`async with zhero.Node(tasks=...)`) or use a client"
    raise NotBound(f"{subject}: {problem}: {hint}")


class HasRun(Protocol[P, C_co]):
    """An object with a `run` method, from which type checkers infer a task's parameters and result."""

    def run(self, *args: P.args, **kwargs: P.kwargs) -> C_co: ...


class HasApiParamsRun(Protocol[C_co]):
    """An object whose `run` method takes the node and one dict of arguments: `run(api, params)`."""

    # `Never` lets `api` be annotated with any type.
    def run(self, api: Never, params: dict[str, Any]) -> C_co: ...


def internals(task: TaskInternals) -> TaskInternals:
    """Return the object that holds a task's state, on which zhero calls the methods of `TaskInternals`.

    An instance of a user's subclass may define any attribute, so its state lives in a separate, plain `Task`.
    A task made from a function holds its own state.
    """
    return task.__zhero__ or task


class _OverridableProperty(Generic[R]):
    """A read-only property that an instance can override by assigning an attribute of the same name."""

    def __init__(self, getter: Callable[[Any], R]) -> None:
        self._getter = getter
        self.__doc__ = getter.__doc__

    def __get__(self, task: object, owner: type | None = None) -> R:
        return cast("R", self) if task is None else self._getter(task)


class TaskInternals:
    """The state of a task, and the methods that nodes, clients and integrations call on it.

    `Task` inherits from this class and adds the public API. Call these methods on `internals(task)`, because a user's
    subclass of `Task` may define attributes with the same names.
    """

    name: str
    description: str
    function_name: str

    __zhero__: TaskInternals | None = None  # See `internals`.
    _instance: TaskInternals | None = None  # The inverse of `__zhero__`: the instance whose state this object holds.
    _definition: TaskDefinition
    _signature: Signature
    _function: Callable[..., Any]
    _declaration: Any
    _mode: Literal["async", "thread", "process"]
    _hub: Channel | None = None
    _job_options: JobOptions = NO_OPTIONS

    @_OverridableProperty
    def spec(self) -> TaskSpec:
        """The description of this task that is sent to the other members."""
        task = internals(self)
        spec = with_param_limits(task._definition.spec, task._signature)
        return spec if spec.unique is None else replace(spec, unique=with_defaults(spec.unique, task._signature))

    @_OverridableProperty
    def definition(self) -> TaskDefinition:
        """The parsed options. Only copies made by `options` and `on` share this object."""
        return internals(self)._definition

    @_OverridableProperty
    def job_options(self) -> JobOptions:
        """The options for the jobs of this task, including those set with `options`."""
        return internals(self)._job_options

    @_OverridableProperty
    def is_async(self) -> bool:
        """True if the task's function is a coroutine function."""
        return is_coroutine_function(internals(self)._function)

    def params_of(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Bind the arguments of a call to parameter names, and convert their values to plain data.

        Raises:
            ParamsInvalid: The arguments do not match the function.
        """
        task = internals(self)
        return task._signature.params_of(task.name, args, dict(kwargs))

    def plain_params(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """Check a dict of arguments against the function, and convert its values to plain data.

        Raises:
            ParamsInvalid: The arguments do not match the function.
        """
        task = internals(self)
        task._signature.check(task.name, params)
        adapter = task._signature.adapter
        return params if adapter.is_plain else adapter.dump_params(task.name, dict(params))

    def plain_batch(self, batch: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Check the arguments of several jobs against the function, and convert their values to plain data."""
        task = internals(self)
        return task._signature.dump_batch(task.name, batch)

    def bound_params(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Bind the arguments of a call to parameter names, without converting their values.

        Raises:
            ParamsInvalid: The arguments do not match the function.
        """
        task = internals(self)
        return task._signature.bind(task.name, args, dict(kwargs))

    def sent_params(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """Convert argument values to plain data, without checking that all required arguments are present.

        Raises:
            ParamsInvalid: A value does not match its annotation.
        """
        task = internals(self)
        adapter = task._signature.adapter
        with task.redacting_errors(params):
            return params if adapter.is_plain else adapter.dump_params(task.name, dict(params))

    def first_param(self) -> str:
        """Return the name of the function's first positional parameter.

        Raises:
            ParamsInvalid: The function has no positional parameter.
        """
        task = internals(self)
        name = task._signature.first
        if not name:
            raise ParamsInvalid(f"task {task.name}: flow.map needs a function with a positional parameter")
        return name

    def some_params(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """Check the arguments that select the jobs to pause, and convert their values to plain data.

        Raises:
            ParamsInvalid: An argument is unknown, is sensitive, or does not match its annotation.
        """
        task = internals(self)
        unknown = task._signature.describe_unknown([*params])
        if unknown is not None:
            raise ParamsInvalid(f"task {task.name}: {unknown}")
        task.refuse_sensitive(params, "a pause")
        adapter = task._signature.adapter
        return params if adapter.is_plain else adapter.dump_params(task.name, dict(params))

    def refuse_sensitive(self, params: Mapping[str, Any], shown: str) -> None:
        """Raise `ParamsInvalid` if any of the arguments is sensitive.

        Args:
            params: The arguments to check.
            shown: The object that would display them, such as "a schedule", for the error message.
        """
        task = internals(self)
        hidden = next((name for name in params if name in task._definition.spec.sensitive), None)
        if hidden is not None:
            raise ParamsInvalid(
                f"task {task.name}: {hidden} is sensitive, and the arguments of {shown} are displayed: remove it"
            )

    def described_params(self) -> dict[str, tuple[str, str | None]]:
        """Return the annotation and the default of each parameter as display text. A default of None means required."""
        task = internals(self)
        hidden = task._definition.spec.sensitive
        described = task._signature.adapter.describe_params().items()
        return {name: (hint, HIDDEN if default and name in hidden else default) for name, (hint, default) in described}

    def read_typed(self, params: dict[str, Any], texts: Mapping[str, str]) -> dict[str, Any]:
        """Return `params` together with the command-line values in `texts`, parsed by the function's annotations."""
        task = internals(self)
        return task._signature.read_typed(task.name, params, texts)

    def typed(self, jobs: list[Job[Any]]) -> list[Job[Any]]:
        """Make the job handles convert their results to the function's return type, and return the handles."""
        load = internals(self)._signature.adapter.result_loader()
        if load is not None:
            for job in jobs:
                job.load = load
        return jobs

    def call(self, params: dict[str, Any], api: Any) -> Any:
        """Call the function with decoded arguments, without middleware. `api` is the node, if the function takes it."""
        task = internals(self)
        return task._signature.make_caller(task._function, api)(params)

    def __zhero_call__(self, params: dict[str, Any], api: Any) -> Any:
        """Run a job in a child process, with the task's middleware and retry policy."""
        task = internals(self)
        definition, runner = task._definition, task._signature.make_runner(task._function, api)
        return with_retry_policy(with_middleware(runner, definition.middleware), definition)(params)

    def handler(self, api: Any, middleware: Sequence[MiddlewareLike] = ()) -> Handler:
        """Build the `Handler` with which an executor runs jobs of this task.

        Args:
            api: The node, which is passed to a function that takes it.
            middleware: The node's middleware. It is not applied in child processes.
        """
        task = internals(self)
        definition, runner = task._definition, task._signature.make_runner(task._function, api)
        return Handler(
            task.name,
            task._mode,
            with_retry_policy(with_middleware(runner, (*middleware, *definition.middleware)), definition),
            definition.timeout_ms,
            definition.retries,
            definition.backoff,
            task._source() if task._mode == "process" else None,
            definition.spec.sensitive,
            split_zone(definition.spec.cron)[1],
        )

    def is_same(self, other: TaskInternals) -> bool:
        """Return whether both objects are the same task, counting copies made by `options` or `on`."""
        task = internals(self)
        other = internals(other)
        return task._definition is other._definition and task._function == other._function

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle: the instance attributes and job options, which the class cannot recreate."""
        attributes = {name: value for name, value in self.__dict__.items() if name != "run"}
        return {**attributes, "__zhero__": internals(self)._job_options}

    def __setstate__(self, state: dict[str, Any]) -> None:
        attributes = dict(state)
        task = internals(self)
        task._job_options = attributes.pop("__zhero__", task._job_options)
        self.__dict__.update(attributes)

    # --- private ------------------------------------------------------------------------------------------------------

    def _set_up(self, definition: TaskDefinition, function: Callable[..., Any], declaration: Any, label: str) -> None:
        """Validate the function against the options, and store both.

        Args:
            definition: The parsed options.
            function: The function to run, already bound if it is a method.
            declaration: The function or class as it is declared in its module.
            label: How error messages refer to the task.
        """
        try:
            self._signature = Signature(function)
        except ValueError as error:
            raise TaskInvalid(f"{label}: run: {error}") from None
        if is_generator_function(function):
            raise TaskInvalid(f"{label}: run: a generator cannot be a task; return a list instead of yielding")
        unknown = self._signature.describe_unknown(definition.spec.sensitive)
        if unknown is not None:
            raise TaskInvalid(f"{label}: sensitive={definition.spec.sensitive!r}: {unknown}")
        self._signature.adapter.sensitive = definition.spec.sensitive
        unknown_key = (
            None if definition.spec.unique is None else self._signature.describe_unknown(definition.spec.unique.by)
        )
        if unknown_key is not None:
            raise TaskInvalid(f"{label}: unique: {unknown_key}")
        with_param_limits(definition.spec, self._signature, is_final=False)
        self.function_name = function_name(declaration)
        code = Code(self.function_name, *identify_code(function), definition.spec.version)
        self._job_options = JobOptions(
            function=self.function_name,
            around=enqueue_middleware(definition.middleware),
            definition=self._signature.add_parameters_to(code).text,
        )
        self._definition = definition
        self._function = function
        self._declaration = declaration
        self._mode = self._resolve_executor(definition.executor, label)
        self.name = definition.spec.name
        self.description = definition.description or summary_of(declaration)
        unsendable_type = self._signature.adapter.unserializable_result_type()
        if unsendable_type is not None:
            LOG.warning(
                "! %s: return type %s cannot be encoded, so jobs will run but have no result; return plain data",
                label,
                unsendable_type,
            )

    def _unique_rule(self, value: object) -> UniqueRule:
        """Parse the `unique` argument of `Task.options`.

        Raises:
            ParamsInvalid: The value is not a valid deduplication rule for this task.
        """
        try:
            rule = read_unique(value, options.duration_ms)
            if rule is None:
                raise ValueError("expected True, parameter names or a zhero.Unique")
            unknown = self._signature.describe_unknown(rule.by)
            if unknown is not None:
                raise ValueError(unknown)
        except ValueError as error:
            raise ParamsInvalid(f"task {self.name}: unique={value!r}: {error}") from None
        if self._definition.spec.is_periodic:
            raise ParamsInvalid(f"task {self.name}: a periodic task already has only one pending run: remove unique")
        return with_defaults(rule, self._signature)

    def _resolve_executor(self, executor: Executor, label: str) -> Literal["async", "thread", "process"]:
        label = f"{label}: executor={executor!r}"
        if executor == "auto":
            return "async" if self.is_async else "thread"
        if executor == "async" and not wraps_coroutine_function(self._function):
            raise TaskInvalid(
                f"{label}: a plain function would block the event loop; use 'thread', or write `async def`"
            )
        if executor == "thread" and self.is_async:
            raise TaskInvalid(
                f"{label}: a coroutine function cannot run in a thread; use 'async' or 'process', or write `def`"
            )
        if executor == "process":
            if self._signature.takes_api:
                raise TaskInvalid(f"{label}: a child process has no node, so the function cannot take api")
            if "<" in getattr(self._declaration, "__qualname__", "<") or inspect.ismethod(self._declaration):
                raise TaskInvalid(
                    f"{label}: a child process must import the task: define it at the top level of a module"
                )
        return executor

    def _attach(self, instance: TaskInternals) -> None:
        """Hold the state of an instance of a subclass, and make the instance's `run` check and copy its arguments."""
        self._instance = instance
        instance.__dict__.update(
            __zhero__=self, run=functools.wraps(self._function)(functools.partial(self._run_inline))
        )

    def _clone(self) -> Self:
        clone = object.__new__(type(self))
        clone.__dict__ = self.__dict__.copy()
        if self._instance is not None:
            instance = object.__new__(type(self._instance))
            instance.__dict__ = self._instance.__dict__.copy()
            clone._attach(instance)
        return clone

    def _run_inline(self, *args: Any, **kwargs: Any) -> Any:
        api = None
        if self._signature.takes_api:
            # the caller passed `api` explicitly, as the signature of `run` suggests
            if args and hasattr(args[0], "log"):
                api, args = args[0], args[1:]
            else:
                api = self._node()
        params = self._signature.params_of(self.name, args, kwargs)
        with self.redacting_errors(params):
            try:
                data = encode(params, "params")
                copy = decode(data)
            except ParamsInvalid as error:
                raise ParamsInvalid(f"task {self.name}: {error}") from error
        sensitive = self._definition.spec.sensitive
        return run_inline(lambda: self.call(copy, api), self.name, data, api or self._hub, sensitive)

    @contextlib.contextmanager
    def redacting_errors(self, *batch: Mapping[str, Any]) -> Generator[None]:
        """Redact the values of sensitive arguments from any `ParamsInvalid` that the block raises."""
        task = internals(self)
        try:
            yield
        except ParamsInvalid as error:
            if not task._definition.spec.sensitive:
                raise
            raise task._redact_error(error, *batch) from None

    def _redact_error(self, error: ParamsInvalid, *batch: Mapping[str, Any]) -> ParamsInvalid:
        """Return a copy of the error without the values of sensitive arguments."""
        sensitive = self._definition.spec.sensitive
        values = {name: [params[name] for params in batch if name in params] for name in sensitive}
        return ParamsInvalid(Redactor(values, sensitive).redact(str(error)))

    def _node(self) -> Channel:
        return self._hub or default_node(f"task {self.name}", BIND_HINT)

    def _source(self) -> TaskSource:
        """Return the module and attribute from which a child process imports this task."""
        module = sys.modules.get(self._declaration.__module__)
        task = self if self._instance is None else self._instance
        names = [name for name, value in vars(module).items() if value is task] if module is not None else []
        is_bound_method = inspect.ismethod(self._function) and not isinstance(self._declaration, type)
        previous = getattr(module, self._declaration.__qualname__, None)
        if (
            not names
            and not is_bound_method
            and isinstance(previous, TaskInternals)
            and internals(previous)._declaration is not self._declaration
        ):
            # The task is being redefined, and the module will bind this name to it next.
            names = [self._declaration.__qualname__]
        if not names and is_bound_method:
            raise TaskInvalid(
                f"task {self.name}: executor='process': a child process cannot import a bound method: assign the task "
                f"at the top level of {self._declaration.__module__}, as in `{self.name} = obj.{self._declaration.__name__}`"
            )
        if not names and self._signature.takes_dict and not isinstance(self._declaration, type):
            raise TaskInvalid(
                f"task {self.name}: executor='process': a child process can import only the plain function, which "
                "takes `params`; decorate it with @zhero.task, or give it named parameters"
            )
        if (
            not names
            and (self._definition.retry_on or self._definition.discard_on or self._definition.middleware)
            and not isinstance(self._declaration, type)
        ):
            raise TaskInvalid(
                f"task {self.name}: executor='process': a child process can import only the plain function, without "
                "retry_on, discard_on and middleware; decorate it with @zhero.task"
            )
        attribute = names[0] if names else self._declaration.__qualname__
        return TaskSource(self._declaration.__module__, getattr(module, "__file__", None), attribute, self.name)


class Task(TaskInternals):
    """A unit of work that can be enqueued and run by any node that has it.

    Most tasks are created by decorating a function with `@zhero.task`, which accepts the attributes below as keyword
    arguments (except `function_name`). You can also subclass `Task`, set the attributes on the class, and define `run`:

        class CleanLogs(zhero.Task):
            name = "clean_logs"
            retries = 3

            async def run(self, max_bytes: int) -> None: ...

    Durations are seconds or a `timedelta`, except `frequency`, where a number means milliseconds.

    Attributes:
        name: The name under which jobs are enqueued. It must be unique among a node's tasks.
        description: Text shown in the dashboard and the command line. Defaults to the first line of the docstring.
        scope: "any" runs each job on one node. "all" broadcasts each job to every node.
        frequency: The period of a periodic task, in milliseconds or as a `timedelta`. 0 means not periodic.
        fixed_rate: Whether the period is measured from one due time to the next. By default it is measured from the end
            of the previous run.
        run_on_start: Whether the first periodic run is due immediately instead of after one period.
        cron: A cron expression (minute, hour, day of month, month, day of week), such as "0 9 * * mon-fri", or a
            shortcut such as "@daily".
        tz: The time zone of `cron`, as a name or a `ZoneInfo`.
        jitter: The maximum extra delay of each cron run, so that runs do not all start at the same time.
        max_late: How late a cron run may start before it is skipped. With None, the most recent missed run starts
            however late it is.
        announce: Whether to log the start and the end of each job. Errors are always logged.
        timeout: The time limit of one run, or None for no limit.
        retries: How many times a failed job is run again.
        backoff: The delay before the first retry, or a `Backoff` for full control.
        retry_on: The exception class, or tuple of classes, that causes a retry. None means any exception. Timeouts and
            crashes of the job's process are retried regardless of this option.
        discard_on: The exception class, or tuple of classes, that discards the job as if it had raised `Discard`.
        priority: An integer from -100 to 100. Jobs with a higher priority run first.
        backups: How many other nodes (0 to 2) must store a replica of a job before it is accepted. None uses the
            setting of the node that receives the job.
        max_running: Concurrency limit: how many jobs of this task may run at once in the whole cluster. None means no
            limit.
        rate: Rate limit: how many jobs may start per interval in the whole cluster, such as "100/min". None means no
            limit.
        in_order: Whether jobs run one at a time, in strict FIFO order. A job that is waiting for a retry blocks later
            ones.
        limits: Named `Limit` objects that this task shares with other tasks.
        delivery: With "at_least_once", a job whose node dies runs again on another node. With "at_most_once", a job
            that may have started never runs again, so it can be lost.
        executor: Where the function runs: "async" (on the event loop), "thread" or "process". "auto" means "async" for
            coroutine functions and "thread" for other functions.
        result_ttl: How long the result of a finished job stays available.
        reenqueue_on_error: Whether a periodic task stays scheduled after a failed run.
        sensitive: Names of parameters whose values are redacted from job lists, dead letters, logs, events and errors.
        unique: Deduplication: True compares all arguments, a parameter name or a tuple of names compares only those,
            and a `Unique` gives full control. Enqueueing a duplicate returns the existing job.
        middleware: Middleware that wraps each enqueue and each run of this task, inside the node's middleware. See
            `zhero.Middleware`.
        version: The version of this definition. If nodes have different versions, as during a rolling deploy, the
            highest one applies.
        function_name: The module and qualified name of the function or class. zhero sets this attribute.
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
    middleware: Iterable[MiddlewareLike] = ()
    version: int = 0
    unique: bool | str | Collection[str] | Unique | None = None
    function_name: str

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.__module__ == __name__:
            return
        label = f"class {cls.__qualname__}"
        for field, value in vars(cls).items():
            if field in options.NAMES:
                options.parse_option(field, value, label)
            elif not field.startswith("_") and not callable(value):
                suggestion = options.suggest_option(field)
                if suggestion is not None:
                    raise TaskInvalid(
                        f"{label}: unknown option {field}; did you mean {suggestion}? (if not, rename the attribute)"
                    )

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        """Create an instance of a subclass and validate its options. `FunctionTask` overrides this method.

        Raises:
            TaskInvalid: `run` is missing or an option is invalid. The message names the class and the option.
        """
        task = super().__new__(cls)
        label = f"class {cls.__qualname__}"
        if cls.run is Task.run:
            raise TaskInvalid(f"{label}: run is missing: write `async def run(self, ...)`")
        attributes = {field: getattr(cls, field, None) for field in options.NAMES}
        fields = {field: value for field, value in attributes.items() if value is not getattr(Task, field, None)}
        state = object.__new__(Task)
        state._set_up(options.build_definition(fields, label), task.run, cls, label)
        state._attach(task)
        task.name, task.description = state.name, state.description
        if not hasattr(cls, "function_name"):
            task.function_name = state.function_name
        return task

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    def run(self, *args: Any, **kwargs: Any) -> Any:
        """Do the work of the task. Subclasses must override this method.

        Calling `run` on a task runs it inline, without a queue. The arguments are encoded and decoded first, so the
        function receives what it would receive in a queued job.
        """
        raise NotImplementedError

    @overload
    async def enqueue(self: HasApiParamsRun[Async[R]], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    async def enqueue(self: HasApiParamsRun[R], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    async def enqueue(self: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    async def enqueue(self: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    async def enqueue(self, *args: Any, **kwargs: Any) -> Job[Any]:
        """Enqueue a job and wait until the cluster has accepted it.

        Example:
            ```python
            job = await send_email.enqueue(to="ann@example.com")
            receipt = await job.result(timeout=5)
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
        task = internals(self)
        name = task.name
        params = task._signature.params_of(name, args, kwargs)
        node = task._hub or default_node(f"task {name}", BIND_HINT)
        try:
            job = await enqueue_encoded(node, name, encode_params(node, name, params), task._job_options)
        except ParamsInvalid:
            with task.redacting_errors(
                params
            ):  # entered only on error, because a context manager would slow down every enqueue
                raise
        return job if task._signature.adapter.is_result_plain else task.typed([job])[0]

    async def enqueue_many(self, batch: Sequence[Mapping[str, Any]]) -> list[Job[Any]]:
        """Enqueue several jobs in one request. Either all of them are enqueued or none is.

        Args:
            batch: One dict of keyword arguments for each job.

        Returns:
            The job handles, in the order of `batch`.

        Raises:
            ParamsInvalid: Some arguments are invalid, or the batch is too large for one request.
            ZheroError: Any other error that `enqueue` raises.
        """
        task = internals(self)
        for params in () if {*map(type, batch)} == {dict} else batch:
            if not isinstance(params, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance]  # a user may pass anything
                raise ParamsInvalid(
                    f"task {task.name}: enqueue_many takes one dict for each job, not a {type(params).__name__}"
                )
        sent = task.plain_batch(batch)
        with task.redacting_errors(*sent):
            return task.typed(await enqueue_all(task._node(), task.name, sent, task._job_options))

    @overload
    def enqueue_soon(self: HasApiParamsRun[Async[R]], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_soon(self: HasApiParamsRun[R], *args: Any, **kwargs: Any) -> Job[R]: ...
    @overload
    def enqueue_soon(self: HasRun[P, Async[R]], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    def enqueue_soon(self: HasRun[P, R], *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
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
        """
        task = internals(self)
        params = task._signature.params_of(task.name, args, kwargs)
        try:
            job = enqueue_soon(task._node(), task.name, params, task._job_options)
        except ParamsInvalid:
            with task.redacting_errors(params):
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
        """Return a copy of the task that enqueues its jobs with the given options.

        Example:
            ```python
            await send_email.options(run_in=60, priority=10).enqueue(to="ann@example.com")
            ```

        Args:
            run_in: The delay before the job may start, in seconds or as a `timedelta`.
            run_at: The earliest start time, as an aware `datetime` or in milliseconds since the Unix epoch. A time in
                the past means now. Cannot be combined with `run_in`.
            priority: An integer from -100 to 100. Jobs with a higher priority run first.
            id: An idempotency key that becomes the job's id. Enqueueing twice with the same id creates one job.
            announce: Whether to log the start and the end of the job.
            unique: A deduplication rule that overrides the task's `unique` option. Cannot be combined with `id`.

        Raises:
            ParamsInvalid: An option is invalid. The message names it.
        """
        task = internals(self)
        clone = task._clone()
        clone._job_options = task._job_options.updated(
            run_in=run_in, run_at=run_at, priority=priority, id=id, announce=announce
        )
        if unique is not None:
            clone._job_options = replace(clone._job_options, unique=task._unique_rule(unique))
        if clone._job_options.unique is not None and clone._job_options.key is not None:
            raise ParamsInvalid(
                f"task {task.name}: id and unique cannot be combined, because the id already deduplicates the job"
            )
        return cast("Self", clone if clone._instance is None else clone._instance)

    def on(self, node: Channel) -> Self:
        """Return a copy of the task that enqueues its jobs through the given node or client.

        Args:
            node: A `Node` or a `Client`.
        """
        clone = internals(self)._clone()
        clone._hub = node
        return cast("Self", clone if clone._instance is None else clone._instance)
