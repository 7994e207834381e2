"""Tasks that are created from a function or a method.

Such a task still behaves like its function:

- It can be called directly.
- It has the function's attributes, so `inspect`, `unittest.mock` and web frameworks treat it as that function.
- It can be pickled, for example to pass it to a process pool.

If you decorate a method, `obj.method` is a task that is bound to `obj`. The job's arguments do not include `self`. Each
process creates its own object, and passes the bound task to its node:

    class Mailer:
        @zhero.task
        async def send(self, to: str) -> None: ...

    mailer = Mailer("smtp.example.com")
    async with zhero.Node(tasks=[mailer.send]):
        await mailer.send.enqueue("ann@example.com")

The type parameters of `FunctionTask` are the parameters of a direct call (Q), the parameters of `enqueue` (P), the
function's return type (C) and the job's result type (R).
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MethodType
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, Self, TypeVar, cast, overload

from zhero._system.errors import TaskInvalid

from .definition import TaskDefinition
from .dependencies import Dependencies
from .functions import code_of
from .inline import run_inline
from .job import Job
from .job_options import JobOptions
from .options import ParsedOptions
from .signature import Signature
from .task import OPTIONS, Task
from .template import JobTemplate, definition_of

P = ParamSpec("P")
Q = ParamSpec("Q")
C_co = TypeVar("C_co", covariant=True)
R_co = TypeVar("R_co", covariant=True)


class _FunctionAttribute:
    """A descriptor with which a task exposes an attribute of its function, such as `__code__`, as its own attribute."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, task: FunctionTask[..., ..., Any, Any] | None, owner: type) -> Any:
        if task is None:
            raise AttributeError(self._name)
        return getattr(code_of(task.__wrapped__), self._name)


class FunctionTask(Task, Generic[Q, P, C_co, R_co]):
    """A task created from a function. Calling the task calls the function.

    Args:
        function: The function that jobs run.
        fields: The task's options, under their snake_case names.
        label: How error messages refer to the task.
    """

    # `inspect` treats an object with these attributes as a function.
    __code__ = _FunctionAttribute()
    __defaults__ = _FunctionAttribute()
    __kwdefaults__ = _FunctionAttribute()
    __globals__ = _FunctionAttribute()
    __closure__ = _FunctionAttribute()

    __name__: str
    __qualname__: str
    __wrapped__: Callable[..., Any]

    _original: Self | None = None
    """The original task, if this object is a copy made by `Task.options` or `Task.on`. Otherwise None."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        return object.__new__(cls)

    def __init__(self, function: Callable[..., Any], fields: Mapping[str, Any], label: str) -> None:
        definition = self._define(OPTIONS.parse(fields, label, getattr(function, "__name__", "")), function, label)
        self.__name__ = definition.name  # a `partial` has no name of its own
        functools.update_wrapper(self, function)
        self.__dict__.update(fields)
        self.name, self.description = definition.name, definition.description
        self.function_name = definition.code.function
        self.__zhero__ = JobTemplate.of(definition)

    def _define(self, parsed: ParsedOptions, function: Callable[..., Any], label: str) -> TaskDefinition:
        return TaskDefinition(parsed, function, function, label)

    def __call__(self, *args: Q.args, **kwargs: Q.kwargs) -> C_co:
        """Call the function directly, without creating a job."""
        return cast("C_co", definition_of(self).function(*args, **kwargs))

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle the task as a reference to its importable name, in the way that Python pickles functions.

        A node that was chosen with `Task.on` is not included, because nodes cannot be pickled.
        """
        if self._original is not None:
            return self._with_job_options, (self._original, self.__zhero__.options)
        if inspect.ismethod(self.__wrapped__):
            return getattr, (self.__wrapped__.__self__, self.__name__)
        return self.__qualname__

    def run(self, *args: P.args, **kwargs: P.kwargs) -> C_co:
        """Run the task inline, without a queue, and return what the function returns.

        The arguments are encoded and decoded first, so the function receives what it would receive in a queued job. If
        the function has a first parameter named `api`, that parameter receives the node.

        Raises:
            ParamsInvalid: The arguments do not match the function or cannot be encoded.
            NotBound: The function takes `api`, but no node is running or several are. Choose one with `on`.
        """
        return cast("C_co", run_inline(self.__zhero__, *args, **kwargs))

    if TYPE_CHECKING:
        # The base class infers these types from `run`, whereas this class has them as type parameters. Type checkers
        # cannot see that the two are equivalent.
        async def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...  # type: ignore[override]
        async def enqueue_many(self, batch: Iterable[Mapping[str, Any]]) -> list[Job[R_co]]: ...
        def enqueue_many_sync(self, batch: Iterable[Mapping[str, Any]]) -> list[Job[R_co]]: ...
        def enqueue_sync(self, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...  # type: ignore[override]
        def enqueue_soon(self, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...  # type: ignore[override]
        async def invoke(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...  # type: ignore[override]
        def invoke_sync(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...  # type: ignore[override]
        async def get_job(self, job_id: str) -> Job[R_co]: ...  # type: ignore[override]
        def get_job_sync(self, job_id: str) -> Job[R_co]: ...  # type: ignore[override]

    def __zhero_copy__(self, template: JobTemplate) -> Self:
        clone = object.__new__(type(self))
        clone.__dict__ = {"_original": self, **self.__dict__, "__zhero__": template}
        return clone

    @staticmethod
    def _with_job_options(original: FunctionTask[Q, P, C_co, R_co], job_options: JobOptions) -> Task:
        return original.__zhero_copy__(original.__zhero__._replace(options=job_options))


class MethodTask(FunctionTask[Q, P, C_co, R_co]):
    """A decorated method or classmethod that is not bound. Accessing it on an object returns a `FunctionTask`."""

    def __init__(self, function: Any, fields: Mapping[str, Any], label: str) -> None:
        self._is_classmethod = isinstance(function, classmethod)
        self._unbound: Callable[..., Any] = function.__func__ if self._is_classmethod else function
        super().__init__(self._unbound, fields, label)

    @overload
    def __get__(self, instance: None, owner: type) -> MethodTask[Q, P, C_co, R_co]: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None) -> FunctionTask[P, P, C_co, R_co]: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        receiver = owner if self._is_classmethod else instance
        if receiver is None:
            return self
        task = cast("FunctionTask[P, P, C_co, R_co]", object.__new__(FunctionTask))
        task.__dict__.update(self.__dict__)
        task.__wrapped__ = MethodType(self._unbound, receiver)
        task.__zhero__ = self.__zhero__._replace(definition=self._bound_definition.with_function(task.__wrapped__))
        return task

    def _define(self, parsed: ParsedOptions, function: Callable[..., Any], label: str) -> TaskDefinition:
        # Bind to an arbitrary object, to obtain the signature of the bound method.
        self._bound_definition = TaskDefinition(parsed, MethodType(function, self), function, label)
        unbound = self._bound_definition.with_function(function)
        unbound.signature = _UnboundMethodSignature(unbound.name, function.__qualname__)
        return unbound


class _UnboundMethodSignature(Signature):
    """A placeholder signature for a decorated method that is not bound to an object.

    Such a task cannot be enqueued or run, so the methods of this class raise a `TaskInvalid` that explains the fix.
    """

    __slots__ = ("_message",)

    def __init__(self, task: str, method: str) -> None:
        self.takes_api = self.takes_dict = False
        self.dependencies = Dependencies(self.check, ())
        owner, _, name = method.rpartition(".")
        self._message = (
            f"task {task}: {method} is a method and needs an object. Create one, as in `obj = {owner}(...)`. Then "
            f"pass `obj.{name}` to the node as a task, and enqueue jobs with `obj.{name}.enqueue(...)`. For a "
            "classmethod, put @zhero.task above @classmethod."
        )

    def check(self, task: str, params: Mapping[str, Any]) -> NoReturn:
        raise TaskInvalid(self._message)

    def bind(self, task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> NoReturn:
        raise TaskInvalid(self._message)

    def _make_caller(self, function: Callable[..., Any], api: Any, *, dumps_result: bool) -> NoReturn:
        raise TaskInvalid(self._message)
