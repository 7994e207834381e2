"""The `@zhero.batch` decorator, which defines a task whose function handles many jobs in one call.

The type parameters of `BatchTask` are the item (T), the result of one job (R), the return type of `run` (C) and that of
a direct call (D).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, Generic, TypeVar, cast, overload

from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.batch_calls import ITEM
from zhero._system.errors import ParamsInvalid, Signal, TaskInvalid
from zhero._system.units import Duration

from .batch_definition import BatchDefinition
from .batch_options import BATCH_OPTION_NAMES, parse_batch_options, permit_task_of
from .definition import TaskDefinition
from .function_task import FunctionTask
from .functions import is_method
from .job import Job
from .limits import Limit
from .middleware import MiddlewareLike
from .options import Executor, ParsedOptions, normalize_options
from .redefinition import replace_redefined_task
from .task import OPTIONS, Async, Task
from .template import definition_of
from .unique import Unique

T = TypeVar("T")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
C_co = TypeVar("C_co", covariant=True)
D_co = TypeVar("D_co", covariant=True)
_Error = Exception | Signal | BaseException
"""What a result can be in place of a value. pyright removes a type from `R` only if the union names it exactly."""


class BatchTask(FunctionTask[..., [T], C_co, R_co], Generic[T, R_co, C_co, D_co]):
    """A task that `@zhero.batch` has created. A job has one item, and the function receives a list of items.

    Calling the task calls the function with a list. `run` calls it with one item, and returns that item's value.
    """

    def __init__(self, function: Callable[..., Any], fields: Mapping[str, Any], label: str) -> None:
        self._batch_options, task_fields = parse_batch_options(fields, label)
        super().__init__(function, task_fields, label)

    def _define(self, parsed: ParsedOptions, function: Callable[..., Any], label: str) -> TaskDefinition:
        return BatchDefinition(parsed, self._batch_options, function, label)

    if TYPE_CHECKING:

        def __call__(self, items: list[T], /, *args: Any, **kwargs: Any) -> D_co: ...  # type: ignore[override]

    async def enqueue_many(self, items: Iterable[T]) -> list[Job[R_co]]:  # type: ignore[override]
        """Enqueue a job for each item, in one request. Either all of them are enqueued or none is.

        Args:
            items: Any iterable of items.

        Returns:
            The job handles, in the order of `items`.

        Raises:
            ParamsInvalid: An item is invalid, or there are too many for one request.
            ZheroError: Any other error that `enqueue` raises.
        """
        return await Task.enqueue_many(self, self._as_arguments(items))

    def enqueue_many_sync(self, items: Iterable[T]) -> list[Job[R_co]]:  # type: ignore[override]
        """Enqueue a job for each item like `enqueue_many`, from synchronous code in any process."""
        return Task.enqueue_many_sync(self, self._as_arguments(items))

    def _as_arguments(self, items: Iterable[T]) -> Iterable[dict[str, Any]]:
        if isinstance(items, str | bytes | Mapping) or not isinstance(cast("object", items), Iterable):
            raise ParamsInvalid(f"task {self.name}: `enqueue_many` takes a list of items: pass one item to `enqueue`")
        return ({ITEM: item} for item in items)


def call_permit_tasks_for(tasks: Iterable[Task]) -> dict[str, Task]:
    """Return the internal task of each batch task with `call_limits`, by name."""
    batches = [definition for definition in map(definition_of, tasks) if isinstance(definition, BatchDefinition)]
    internal = [permit_task_of(item.spec, item.call_limits) for item in batches if item.call_limits]
    return {item.name: item for item in internal}


class BatchDecorator:
    """Turn a function that takes a list into a task whose jobs have one item each.

    The function receives the items of up to `size` jobs, at the latest `wait` after the first of them is due. It
    returns one value for each item, or None for all. An exception in that list fails one job, and a raised one fails
    all. The rate limits in `call_limits` count calls. The other options are those of `zhero.task`, and apply to each
    job. `docs/guides/batches.md` has the rules.

    Example:
        ```python
        @zhero.batch(size=100, wait="1s", retries=3)
        async def index(documents: list[Document]) -> list[int | Exception]: ...

        job = await index.enqueue(document)
        ```

    Raises:
        TaskInvalid: An option is unknown, invalid or cannot work for a batch, or the function does not take a list.
    """

    def __init__(self, task_options: Mapping[str, Any]) -> None:
        self._options = task_options

    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], ...], Async[None]], /
    ) -> BatchTask[T, None, Async[None], Async[None]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], ...], Async[Sequence[R | _Error]]], /
    ) -> BatchTask[T, R, Async[R], Async[list[R | BaseException]]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], ...], Async[Sequence[R | _Error] | None]], /
    ) -> BatchTask[T, R | None, Async[R | None], Async[list[R | BaseException] | None]]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[list[T], ...], None], /) -> BatchTask[T, None, None, None]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], ...], Sequence[R | _Error]], /
    ) -> BatchTask[T, R, R, list[R | BaseException]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], ...], Sequence[R | _Error] | None], /
    ) -> BatchTask[T, R | None, R | None, list[R | BaseException] | None]: ...
    @overload
    def __call__(
        self,
        *,
        size: int = 100,
        wait: Duration = 1,
        key: str | Callable[[Any], object] | None = None,
        call_limits: Collection[Limit] = (),
        # generated: batch option keywords
        name: str = ...,
        description: str = ...,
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
        limits: Collection[Limit] = (),
        executor: Executor = "auto",
        grace: Duration = 5,
        jobs_per_child: int | None = None,
        child_memory: int | str | None = None,
        factory: Callable[[str], Task] | None = None,
        result_ttl: Duration = 60,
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
    ) -> BatchDecorator: ...
    def __call__(self, *function: Any, **given: Any) -> Any:
        if not given and len(function) == 1:
            return self._decorate(function[0])
        if function:
            raise TaskInvalid("zhero.batch takes either a function or keyword options, not both")
        return BatchDecorator({**self._options, **given})

    def _decorate(self, function: Any) -> BatchTask[Any, Any, Any, Any]:
        if isinstance(function, type | Task) or not callable(function):
            raise TaskInvalid(
                f"zhero.batch decorates a function, not {function!r}: use it in place of @zhero.task, and pass options "
                "as keyword arguments"
            )
        name: str = getattr(function, "__name__", "<function>")
        label = f"task {self._options.get('name', name)}"
        if is_method(function):
            raise TaskInvalid(f"{label}: decorate the method of an object, as in `{name} = zhero.batch(obj.{name})`")
        fields = normalize_options(self._options, (*OPTIONS.names, *BATCH_OPTION_NAMES), label)
        new_task: BatchTask[Any, Any, Any, Any] = BatchTask(function, fields, label)
        replace_redefined_task(new_task, function)
        return new_task


batch = BatchDecorator({})
"""The decorator that defines a batch task. Write `@zhero.batch`, or pass options as keyword arguments."""
