"""The internal base class of `Task`, which holds a task's state, converts its arguments and builds its handler.

Applications do not use this module. The public API is in `task.py`.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Generic, Literal, Self, TypeVar, cast

from ..codec.values import decode, encode
from ..core.schema.constraints import UniqueRule
from ..core.schema.definitions import Definition as Code
from ..core.schema.values import TaskSpec
from ..diagnostics.logger import LOG
from ..errors import ParamsInvalid, TaskInvalid
from ..runtime.cron import split_zone
from ..runtime.execution.handlers import Handler, TaskSource
from ..views.redaction import HIDDEN, Redactor
from . import options
from .failures import retries_timeouts, with_retry_policy
from .function_names import function_name, identify_code
from .functions import is_coroutine_function, is_generator_function, summary_of, wraps_coroutine_function
from .inline import run_inline
from .job import NO_OPTIONS, Channel, Job, JobOptions, enqueue_encoded_soon
from .middleware import MiddlewareLike, enqueue_middleware, with_middleware
from .options import Executor, ParsedOptions
from .param_limits import with_param_limits
from .periodic_calls import enqueue_periodic_soon
from .running_nodes import BIND_HINT, any_channel, default_node
from .signature import Signature
from .unique import parse_unique as read_unique
from .unique import with_defaults


def internals(task: TaskInternals) -> TaskInternals:
    """Return the object that holds the internal state of a task.

    For a task that was made from a function, this object is the task itself. For an instance of a user's subclass of
    `Task`, it is a separate object, so that the user's attribute names cannot conflict with the internal names.
    """
    return task.__zhero__ or task


R = TypeVar("R")


class _OverridableProperty(Generic[R]):
    """A read-only property that an instance can override by assigning an attribute of the same name."""

    def __init__(self, getter: Callable[[Any], R]) -> None:
        self._getter = getter
        self.__doc__ = getter.__doc__

    def __get__(self, task: object, owner: type | None = None) -> R:
        return cast("R", self) if task is None else self._getter(task)


class TaskInternals:
    """The internal state and internal methods of a task. `Task` inherits from this class and adds the public API.

    Write `internals(task).method()` instead of `task.method()`, because a user's subclass of `Task` may define its own
    attribute with the method's name.
    """

    name: str
    description: str
    function_name: str

    __zhero__: TaskInternals | None = None  # See `internals`.
    _instance: TaskInternals | None = None  # The inverse of `__zhero__`: the instance whose state this object holds.
    _definition: ParsedOptions
    _signature: Signature
    _function: Callable[..., Any]
    _declaration: Any
    _mode: Literal["async", "thread", "process"]
    _hub: Channel | None = None
    _job_options: JobOptions = NO_OPTIONS

    @_OverridableProperty
    def spec(self) -> TaskSpec:
        """The task's name, schedule, limits and other options that this node sends to the other cluster members."""
        task = internals(self)
        spec = with_param_limits(task._definition.spec, task._signature)
        return spec if spec.unique is None else replace(spec, unique=with_defaults(spec.unique, task._signature))

    @_OverridableProperty
    def definition(self) -> ParsedOptions:
        """The parsed options of the task.

        The copies that `Task.options` and `Task.on` make share this object with the original task. Other tasks never
        share it.
        """
        return internals(self)._definition

    @_OverridableProperty
    def job_options(self) -> JobOptions:
        """The options for the jobs of this task, including the options that were set with `Task.options`."""
        return internals(self)._job_options

    @_OverridableProperty
    def is_async(self) -> bool:
        """True if the task's function is a coroutine function."""
        return is_coroutine_function(internals(self)._function)

    def params_of(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Bind the arguments of a call to parameter names, and convert their values to types that can be serialized.

        Raises:
            ParamsInvalid: The arguments do not match the function.
        """
        task = internals(self)
        return task._signature.params_of(task.name, args, dict(kwargs))

    def plain_params(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """Validate a dict of arguments, and convert the values to types that can be serialized.

        Raises:
            ParamsInvalid: The arguments do not match the task's function.
        """
        task = internals(self)
        task._signature.check(task.name, params)
        adapter = task._signature.adapter
        return params if adapter.is_plain else adapter.dump_params(task.name, dict(params))

    def plain_batch(self, batch: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Validate the arguments of several jobs, and convert their values to types that can be serialized."""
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
        """Convert argument values to serializable types, without checking that all required arguments are present.

        Raises:
            ParamsInvalid: A value does not match its annotation.
        """
        task = internals(self)
        adapter = task._signature.adapter
        with task.redacting_errors(params):
            return params if adapter.is_plain else adapter.dump_params(task.name, dict(params))

    def first_param(self) -> str:
        """Return the name of the first positional parameter of the task's function.

        Raises:
            ParamsInvalid: The function has no positional parameter.
        """
        task = internals(self)
        name = task._signature.first
        if not name:
            raise ParamsInvalid(f"task {task.name}: flow.map needs a function with a positional parameter")
        return name

    def some_params(self, params: Mapping[str, Any], *, is_resume: bool) -> Mapping[str, Any]:
        """Validate the argument values by which `pause(where=...)` selects jobs, and return them in serializable form.

        Raises:
            ParamsInvalid: An argument is unknown, is marked as sensitive, or does not match its type annotation.
        """
        task = internals(self)
        unknown = task._signature.describe_unknown([*params])
        if unknown is not None:
            raise ParamsInvalid(f"task {task.name}: {unknown}")
        if not is_resume:  # A deploy may have marked an argument as sensitive after the jobs were paused.
            task.refuse_sensitive(params, "a pause")
        adapter = task._signature.adapter
        return params if adapter.is_plain else adapter.dump_params(task.name, dict(params))

    def refuse_sensitive(self, params: Mapping[str, Any], shown: str) -> None:
        """Raise `ParamsInvalid` if the task marks any argument in `params` as sensitive.

        Args:
            params: Arguments that are about to be stored where operators can see them.
            shown: A description of that place for the error message, such as "a schedule".
        """
        task = internals(self)
        hidden = next((name for name in params if name in task._definition.spec.sensitive), None)
        if hidden is not None:
            raise ParamsInvalid(
                f"task {task.name}: {hidden} is sensitive, but the arguments of {shown} are visible to operators: "
                "remove that argument"
            )

    def described_params(self) -> dict[str, tuple[str, str | None]]:
        """Return the annotation and the default value of each parameter as text, for display.

        The default is None for a required parameter.
        """
        task = internals(self)
        hidden = task._definition.spec.sensitive
        described = task._signature.adapter.describe_params().items()
        return {name: (hint, HIDDEN if default and name in hidden else default) for name, (hint, default) in described}

    def read_typed(self, params: dict[str, Any], texts: Mapping[str, str]) -> dict[str, Any]:
        """Return a copy of the job arguments `params`, with the command-line arguments in `texts` added.

        Each string in `texts` is converted to the annotated type of the parameter with the same name.
        """
        task = internals(self)
        return task._signature.read_typed(task.name, params, texts)

    def typed(self, jobs: list[Job[Any]]) -> list[Job[Any]]:
        """Configure each job handle to convert its result to the return type of the task's function. Return `jobs`."""
        load = internals(self)._signature.adapter.result_loader()
        if load is not None:
            for job in jobs:
                job.load = load
        return jobs

    def call(self, params: dict[str, Any], api: Any) -> Any:
        """Call the task's function with the decoded arguments `params`, without middleware.

        `api` is the node. It is passed to the function only if the function has a parameter named `api`.
        """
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
            api: The node. It is passed to the task's function if that function has a parameter named `api`.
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
            retries_timeouts=retries_timeouts(definition),
            is_exclusive=bool(task.spec.limits or task.spec.unique),
            child=definition.child,
        )

    def is_same(self, other: TaskInternals) -> bool:
        """Return whether `other` is this task, or a copy of it that `Task.options` or `Task.on` made."""
        task = internals(self)
        other = internals(other)
        return task._definition is other._definition and task._function == other._function

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle, which is the instance attributes and the job options.

        All other state is rebuilt from the class when the task is unpickled.
        """
        attributes = {name: value for name, value in self.__dict__.items() if name != "run"}
        return {**attributes, "__zhero__": internals(self)._job_options}

    def __setstate__(self, state: dict[str, Any]) -> None:
        attributes = dict(state)
        task = internals(self)
        task._job_options = attributes.pop("__zhero__", task._job_options)
        self.__dict__.update(attributes)

    # --- private ------------------------------------------------------------------------------------------------------

    def _set_up(self, definition: ParsedOptions, function: Callable[..., Any], declaration: Any, label: str) -> None:
        """Check that the task's function is compatible with the task's options, and store both in this object.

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
        if definition.spec.is_periodic:
            self._warn_about_required_params(definition.spec.name)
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
                "! %s: return type %s cannot be encoded, so jobs will run but have no result; return plain data, "
                "such as a dict",
                label,
                unsendable_type,
            )

    def _warn_about_required_params(self, name: str) -> None:
        # This is a warning and not an error, because zhero 0.2.0 accepted such a task.
        try:
            self._signature.check(name, {})
        except ParamsInvalid as error:
            LOG.warning(
                "! %s, so every scheduled run will fail: give the parameter a default, or schedule the task with "
                "`node.plan`, which passes arguments",
                error,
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
            raise ParamsInvalid(
                f"task {self.name}: a periodic task already has only one pending run, so it needs no deduplication: "
                "remove `unique`"
            )
        return with_defaults(rule, self._signature)

    def _resolve_executor(self, executor: Executor, label: str) -> Literal["async", "thread", "process"]:
        label = f"{label}: executor={executor!r}"
        if executor == "auto":
            return "async" if self.is_async else "thread"
        if executor == "async" and not wraps_coroutine_function(self._function):
            raise TaskInvalid(
                f"{label}: a plain function would block the event loop; use executor='thread', or write `async def`"
            )
        if executor == "thread" and self.is_async:
            raise TaskInvalid(
                f"{label}: a coroutine function cannot run in a thread; use executor='async' or 'process', or write "
                "`def`"
            )
        if executor == "process":
            if self._signature.takes_api:
                raise TaskInvalid(
                    f"{label}: the function cannot take the parameter `api` (the node), because a child process has "
                    "no node; remove `api`, or use another executor"
                )
            is_local = "<" in getattr(self._declaration, "__qualname__", "<") or inspect.ismethod(self._declaration)
            if is_local and not self._definition.factory:
                raise TaskInvalid(
                    f"{label}: a child process must import the task but cannot; define the task's function at the top "
                    "level of a module"
                )
        return executor

    def _attach(self, instance: TaskInternals) -> None:
        """Make this object hold the internal state of `instance`, which is an instance of a user's `Task` subclass.

        Also wrap `instance.run`, so that a direct call validates and copies its arguments as an enqueue would.
        """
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
        """Return a context manager that removes sensitive argument values from any `ParamsInvalid` raised inside it."""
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

    def _any_channel(self) -> Channel:
        return self._hub or any_channel(self.name, self._instance or self)

    def _enqueue_soon(self, channel: Channel, data: bytes) -> Job[Any]:
        routing = self._job_options.routing
        if self._definition.spec.is_periodic and not (routing is not None and routing.is_extra):
            return enqueue_periodic_soon(channel, self.name, data, self._job_options)
        return enqueue_encoded_soon(channel, self.name, data, self._job_options)

    def _source(self) -> TaskSource:
        """Return the module name and attribute name that a child process uses to import this task."""
        module = sys.modules.get(self._declaration.__module__)
        if self._definition.factory:
            path = getattr(module, "__file__", None)
            return TaskSource(self._declaration.__module__, path, "", self.name, self._definition.factory)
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
                f"task {self.name}: executor='process': a child process cannot import a bound method: assign the "
                f"task at the top level of {self._declaration.__module__}, as in `{self.name} = "
                f"obj.{self._declaration.__name__}`"
            )
        if not names and self._signature.takes_dict and not isinstance(self._declaration, type):
            raise TaskInvalid(
                f"task {self.name}: executor='process': this task is not assigned to a module-level name, so a child "
                "process can import only the plain function, and would not pass the arguments as one `params` dict; "
                "decorate the function with @zhero.task, or give it named parameters"
            )
        if (
            not names
            and (self._definition.retry_on or self._definition.discard_on or self._definition.middleware)
            and not isinstance(self._declaration, type)
        ):
            raise TaskInvalid(
                f"task {self.name}: executor='process': this task is not assigned to a module-level name, so a child "
                "process can import only the plain function, and would ignore `retry_on`, `discard_on` and "
                "`middleware`; decorate the function with @zhero.task"
            )
        attribute = names[0] if names else self._declaration.__qualname__
        return TaskSource(self._declaration.__module__, getattr(module, "__file__", None), attribute, self.name)
