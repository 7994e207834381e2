"""The `@zhero.task` decorator, and the function `task_from`, which creates a task from a dict or a plain object.

The decorator has many overloads, which give type checkers the parameter types and the result type of a task:

- The names of the function's first parameters, such as `api` or `params`, select the overload.
- For a coroutine function, the result type is the type of the awaited value.
- For a broadcast task (`scope="all"`), which runs on every node, the result type is `Outcomes`.
- If the function takes all arguments as one `params` dict, the arguments are not type checked.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import tzinfo
from types import MethodType
from typing import Any, Concatenate, Literal, Never, Protocol, cast, overload

from zhero._model.views.outcomes import Outcomes
from zhero._runtime.executor.backoff import Backoff
from zhero._system.errors import TaskInvalid
from zhero._system.units import Duration

from . import options
from .function_task import FunctionTask, MethodTask
from .functions import is_method
from .limits import Limit
from .middleware import MiddlewareLike
from .options import Delivery, Executor
from .redefinition import replace_redefined_task
from .task import OPTIONS, Async, Task
from .unique import Unique

DICT_FORM_FIELDS = ("name", "description", "scope", "frequency", "run")
"""The required fields of a task that is defined as a dict or a plain object."""


class ParamsFunction[C](Protocol):
    """The type of a task function with the signature `(params)`, which receives all job arguments as one dict."""

    def __call__(self, params: dict[str, Any]) -> C: ...


class ApiParamsFunction[C](Protocol):
    """The type of a task function `(api, params)`, which receives the node and all job arguments as one dict."""

    def __call__(self, api: Never, params: dict[str, Any]) -> C: ...


class ApiFunction[**P, C](Protocol):
    """The type of a task function whose first parameter, `api`, receives the node. Named parameters follow it."""

    def __call__(self, api: Never, *args: P.args, **kwargs: P.kwargs) -> C: ...


class MethodFunction[**P, C](Protocol):
    """The type of a task function that is a method: its first parameter is `self`, and named parameters follow it."""

    def __call__(_protocol, self: Any, *args: P.args, **kwargs: P.kwargs) -> C: ...


class _DecoratorBase:
    """The base class of the `zhero.task` decorator objects. It holds the task options that were passed so far."""

    def __init__(self, task_options: Mapping[str, Any]) -> None:
        self._options = task_options

    def _decorate(self, target: object) -> FunctionTask[..., ..., Any, Any]:
        is_classmethod = isinstance(target, classmethod)
        function = cast("Any", target)
        if isinstance(function, type):
            raise TaskInvalid(
                f"class {function.__qualname__}: @zhero.task cannot decorate a class; subclass zhero.Task"
            )
        if isinstance(function, Task):
            raise TaskInvalid(f"task {function.name}: the function is already a task; apply @zhero.task only once")
        if isinstance(target, staticmethod):
            function = function.__func__
        if not callable(function) and not is_classmethod:
            raise TaskInvalid(f"zhero.task decorates a function, not {function!r}; pass options as keyword arguments")
        function_name = getattr(function, "__name__", "<function>")
        label = f"task {self._options.get('name', function_name)}"
        fields = options.normalize_options(self._options, OPTIONS.names, label)
        options.require_frequency_unit(fields, label)
        if is_classmethod or is_method(function):
            return MethodTask(function, fields, label)
        new_task: FunctionTask[..., ..., Any, Any] = FunctionTask(function, fields, label)
        replace_redefined_task(new_task, function)
        return new_task


class BroadcastTaskDecorator(_DecoratorBase):
    """The type of the decorator `zhero.task(scope="all", ...)`, which defines a broadcast task.

    A broadcast task runs on every node. Its result is an `Outcomes` mapping with one entry for each node.
    """

    @overload
    def __call__[R](
        self, function: ApiParamsFunction[Async[R]], /
    ) -> FunctionTask[..., ..., Async[R], Outcomes[R]]: ...
    @overload
    def __call__[R](self, function: ApiParamsFunction[R], /) -> FunctionTask[..., ..., R, Outcomes[R]]: ...
    @overload
    def __call__[R](self, function: ParamsFunction[Async[R]], /) -> FunctionTask[..., ..., Async[R], Outcomes[R]]: ...
    @overload
    def __call__[R](self, function: ParamsFunction[R], /) -> FunctionTask[..., ..., R, Outcomes[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: ApiFunction[P, Async[R]], /
    ) -> FunctionTask[Concatenate[Any, P], P, Async[R], Outcomes[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: ApiFunction[P, R], /
    ) -> FunctionTask[Concatenate[Any, P], P, R, Outcomes[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: MethodFunction[P, Async[R]], /
    ) -> MethodTask[Concatenate[Any, P], P, Async[R], Outcomes[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: MethodFunction[P, R], /
    ) -> MethodTask[Concatenate[Any, P], P, R, Outcomes[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, Async[R]], /) -> FunctionTask[P, P, Async[R], Outcomes[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> FunctionTask[P, P, R, Outcomes[R]]: ...
    def __call__(self, function: Any, /) -> Any:
        return self._decorate(function)


class TaskDecorator(_DecoratorBase):
    """Turn a function into a task. The function can still be called directly.

    Use the decorator with or without options. The options are the attributes of `zhero.Task`, and
    `docs/reference/options.md` lists them. The task's name defaults to the function's name.

    Example:
        ```python
        @zhero.task(retries=5, timeout="30s")
        async def send_email(to: str, subject: str = "hi") -> None: ...

        job = await send_email.enqueue("ann@example.com")
        ```

    Raises:
        TaskInvalid: An option is unknown or invalid, or the function cannot be a task. The message names the task and
            the option, and suggests a correction for a misspelled option.
    """

    @overload
    def __call__[R](self, function: ApiParamsFunction[Async[R]], /) -> FunctionTask[..., ..., Async[R], R]: ...
    @overload
    def __call__[R](self, function: ApiParamsFunction[R], /) -> FunctionTask[..., ..., R, R]: ...
    @overload
    def __call__[R](self, function: ParamsFunction[Async[R]], /) -> FunctionTask[..., ..., Async[R], R]: ...
    @overload
    def __call__[R](self, function: ParamsFunction[R], /) -> FunctionTask[..., ..., R, R]: ...
    @overload
    def __call__[**P, R](
        self, function: ApiFunction[P, Async[R]], /
    ) -> FunctionTask[Concatenate[Any, P], P, Async[R], R]: ...
    @overload
    def __call__[**P, R](self, function: ApiFunction[P, R], /) -> FunctionTask[Concatenate[Any, P], P, R, R]: ...
    @overload
    def __call__[**P, R](
        self, function: MethodFunction[P, Async[R]], /
    ) -> MethodTask[Concatenate[Any, P], P, Async[R], R]: ...
    @overload
    def __call__[**P, R](self, function: MethodFunction[P, R], /) -> MethodTask[Concatenate[Any, P], P, R, R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, Async[R]], /) -> FunctionTask[P, P, Async[R], R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> FunctionTask[P, P, R, R]: ...
    # The options are spelled out, because Jedi does not complete the keys of an unpacked `TypedDict`.
    @overload
    def __call__(
        self,
        *,
        scope: Literal["all"],
        # generated: option keywords
        name: str = ...,
        description: str = ...,
        frequency: Duration = 0,
        fixed_rate: bool = False,
        run_on_start: bool = False,
        cron: str | None = None,
        tz: str | tzinfo = "UTC",
        jitter: Duration = 0,
        max_late: Duration | None = None,
        announce: bool = True,
        timeout: Duration | None = None,
        retries: int = 0,
        backoff: Duration | Backoff | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
        discard_on: type[Exception] | tuple[type[Exception], ...] = (),
        priority: int = 0,
        backups: int | None = None,
        max_running: int | None = None,
        rate: str | None = None,
        in_order: bool = False,
        limits: Collection[Limit] = (),
        delivery: Delivery = "at_least_once",
        executor: Executor = "auto",
        grace: Duration = 5,
        jobs_per_child: int | None = None,
        child_memory: int | str | None = None,
        factory: Callable[[str], Task] | None = None,
        result_ttl: Duration = 60,
        reenqueue_on_error: bool = True,
        history: bool = True,
        interruptible: bool = True,
        sensitive: Collection[str] = (),
        middleware: Iterable[MiddlewareLike] = (),
        version: int = 0,
        queue: str = "default",
        expires: Duration | None = None,
        on_failure: Task | None = None,
        unique: bool | str | Collection[str] | Unique | None = None,
        renamed_from: str | Collection[str] = (),
        # end
    ) -> BroadcastTaskDecorator: ...
    @overload
    def __call__(
        self,
        *,
        scope: Literal["any"] = "any",
        # generated: option keywords
        name: str = ...,
        description: str = ...,
        frequency: Duration = 0,
        fixed_rate: bool = False,
        run_on_start: bool = False,
        cron: str | None = None,
        tz: str | tzinfo = "UTC",
        jitter: Duration = 0,
        max_late: Duration | None = None,
        announce: bool = True,
        timeout: Duration | None = None,
        retries: int = 0,
        backoff: Duration | Backoff | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
        discard_on: type[Exception] | tuple[type[Exception], ...] = (),
        priority: int = 0,
        backups: int | None = None,
        max_running: int | None = None,
        rate: str | None = None,
        in_order: bool = False,
        limits: Collection[Limit] = (),
        delivery: Delivery = "at_least_once",
        executor: Executor = "auto",
        grace: Duration = 5,
        jobs_per_child: int | None = None,
        child_memory: int | str | None = None,
        factory: Callable[[str], Task] | None = None,
        result_ttl: Duration = 60,
        reenqueue_on_error: bool = True,
        history: bool = True,
        interruptible: bool = True,
        sensitive: Collection[str] = (),
        middleware: Iterable[MiddlewareLike] = (),
        version: int = 0,
        queue: str = "default",
        expires: Duration | None = None,
        on_failure: Task | None = None,
        unique: bool | str | Collection[str] | Unique | None = None,
        renamed_from: str | Collection[str] = (),
        # end
    ) -> TaskDecorator: ...
    def __call__(self, *function: Any, **given: Any) -> Any:
        if not given and len(function) == 1:
            return self._decorate(function[0])
        if function:
            raise TaskInvalid("zhero.task takes either a function or keyword options, not both")
        return TaskDecorator({**self._options, **given})


task = TaskDecorator({})
"""The decorator that turns a function into a `Task`. Write `@zhero.task`, or pass options as keyword arguments."""


def task_from(definition: object) -> Task:
    """Return the `Task` for a definition in any supported form.

    Args:
        definition: A task, a subclass of `Task`, or a dict or object with the fields `name`, `description`, `scope`,
            `frequency` and `run`. A dict or object may also have any other option of `Task`.

    Raises:
        TaskInvalid: A field is missing, unknown or invalid. The message names the task and the field.
    """
    if isinstance(definition, MethodType):
        # `@classmethod` above `@zhero.task` yields a bound method instead of the task.
        function: Any = definition.__func__
        if issubclass(type(function), MethodTask):
            return cast("Task", function.__get__(definition.__self__))
    if isinstance(definition, Task):
        return definition
    if isinstance(definition, type):
        if issubclass(definition, Task):
            return _instantiate(definition)
        raise TaskInvalid(f"class {definition.__qualname__}: a task class must subclass zhero.Task")
    if isinstance(definition, Mapping):
        return _from_fields(cast("Mapping[str, Any]", definition))
    if callable(definition) and not hasattr(definition, "run"):
        raise TaskInvalid(f"{definition!r} is not a task; decorate it with @zhero.task")
    return _from_fields(_read_attributes(definition))


def _instantiate(definition: type[Task]) -> Task:
    try:
        return definition()
    except TypeError as error:  # the class's own __init__ requires arguments
        raise TaskInvalid(
            f"class {definition.__qualname__}: cannot be instantiated without arguments ({error}); pass an instance"
        ) from error


def _from_fields(raw_fields: Mapping[str, Any]) -> Task:
    label = f"task {raw_fields.get('name', '<nameless>')}"
    fields = options.normalize_options(raw_fields, (*OPTIONS.names, "run"), label)
    missing = next((field for field in DICT_FORM_FIELDS if field not in fields), None)
    if missing is not None:
        raise TaskInvalid(f"{label}: {missing} is missing")
    function = fields.pop("run")
    if not callable(function):
        raise TaskInvalid(f"{label}: run={function!r}: expected a function")
    new_task: FunctionTask[..., ..., Any, Any] = FunctionTask(function, fields, label)
    return new_task


def _read_attributes(definition: object) -> dict[str, Any]:
    """Return the task options that an object defines as attributes.

    Other attributes are ignored, but an attribute that looks like a misspelled option raises `TaskInvalid`.
    """
    fields: dict[str, Any] = {}
    for attribute in dir(definition):
        if attribute.startswith("_"):
            continue
        if attribute == "run" or options.canonical_name(attribute) in OPTIONS.names:
            fields[attribute] = getattr(definition, attribute)
        elif (suggestion := OPTIONS.suggest(attribute)) is not None and not callable(getattr(definition, attribute)):
            raise TaskInvalid(f"{definition!r}: unknown option {attribute}; did you mean {suggestion}?")
    return fields
