"""Tasks that are made of a function, which stays in every respect what it was.

`send_email("ann")` is a call as ever. Whoever asks (`inspect`, `unittest.mock`, a framework that awaits coroutine
functions and calls others in a thread) is told what the function would tell. It is pickled by its name, as functions
are, so it can be given to a pool of processes.

A function that was written in a class and takes `self` is a method: on an object it is a task of that object, and its
params are those after `self`. Each process makes such objects of its own, and gives their tasks to its node:

    class Mailer:                                         mailer = Mailer("smtp.example.com")
        @zhero.task                                       async with zhero.Node(tasks=[mailer.send]):
        async def send(self, to: str) -> None: ...            await mailer.send.enqueue("ann@example.com")

Types: `FunctionTask` has the parameters of the call (Q) and those of the params (P), what the function returns (C) and
what a job of it results in (R).
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import MethodType
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, Self, TypeVar, cast, overload

from ..errors import TaskInvalid
from . import options
from .functions import code_of
from .job import Job, JobOptions
from .options import Definition
from .signature import Signature
from .task import Task

P = ParamSpec("P")
Q = ParamSpec("Q")
C_co = TypeVar("C_co", covariant=True)
R_co = TypeVar("R_co", covariant=True)


class _OfFunction:
    """An attribute that the function has, if it has it."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, task: FunctionTask[..., ..., Any, Any] | None, owner: type) -> Any:
        if task is None:
            raise AttributeError(self._name)
        return getattr(code_of(task.__wrapped__), self._name)


class FunctionTask(Task, Generic[Q, P, C_co, R_co]):
    """A task made of a function, which can be called as before.

    Args:
        function: what it does.
        fields: its options, in our spelling.
        place: what errors call it.
    """

    # By these `inspect` knows a function.
    __code__ = _OfFunction()
    __defaults__ = _OfFunction()
    __kwdefaults__ = _OfFunction()
    __globals__ = _OfFunction()
    __closure__ = _OfFunction()

    __name__: str
    __qualname__: str
    __wrapped__: Callable[..., Any]

    _original: Self | None = None
    """Of a twin that `options` or `on` made: the task that the module has."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        return object.__new__(cls)

    def __init__(self, function: Callable[..., Any], fields: Mapping[str, Any], place: str) -> None:
        definition = options.define(fields, place)
        self.__name__ = definition.spec.name  # of a partial, which has none
        functools.update_wrapper(self, function)
        for field, value in fields.items():
            setattr(self, field, value)
        self._set_up(definition, function, function, place)

    def __call__(self, *args: Q.args, **kwargs: Q.kwargs) -> C_co:
        """Call the function, as if it were no task."""
        return cast("C_co", self._function(*args, **kwargs))

    def __reduce__(self) -> str | tuple[Any, ...]:
        """By name, as functions are pickled. What `on` chose stays behind: a node can't leave its process."""
        if self._original is not None:
            return self._with_job_options, (self._original, replace(self._job_options, around=()))
        if inspect.ismethod(self._function):
            return getattr, (self._function.__self__, self.__name__)
        return self.__qualname__

    def run(self, *args: P.args, **kwargs: P.kwargs) -> C_co:
        """Run it inline: here and now, on a round-tripped copy of the params, with the node where it takes one.

        Raises:
            ParamsInvalid: the params do not fit the function, or can't be sent.
            NotBound: it takes the node, and there is none or more than one; choose with `on`.
        """
        return cast("C_co", self._inline(*args, **kwargs))

    if TYPE_CHECKING:
        # The base reads the types off `run`, here they are parameters of the class: checkers can't see it is the same.
        async def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...  # type: ignore[override]
        async def enqueue_many(self, batch: Sequence[Mapping[str, Any]]) -> list[Job[R_co]]: ...
        def enqueue_soon(self, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...  # type: ignore[override]

    def _twin(self) -> Self:
        twin = super()._twin()
        twin._original = self if self._original is None else self._original
        return twin

    @staticmethod
    def _with_job_options(original: FunctionTask[Q, P, C_co, R_co], given: JobOptions) -> Task:
        twin = original._twin()
        twin._job_options = replace(given, around=original.job_options.around)
        return twin


class MethodTask(FunctionTask[Q, P, C_co, R_co]):
    """A method in its class, which has no object yet: as an attribute of one it is a `FunctionTask`.

    Args:
        function: a function whose first parameter is the object, or a `classmethod`.
    """

    def __init__(self, function: Any, fields: Mapping[str, Any], place: str) -> None:
        self._is_of_class = isinstance(function, classmethod)
        self._plain: Callable[..., Any] = function.__func__ if self._is_of_class else function
        super().__init__(self._plain, fields, place)

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None) -> FunctionTask[P, P, C_co, R_co]: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        receiver = owner if self._is_of_class else instance
        if receiver is None:
            return self
        task = cast("FunctionTask[P, P, C_co, R_co]", object.__new__(FunctionTask))
        task.__dict__.update(self.__dict__)
        task.__dict__.update(_signature=self._signature_of_object)
        task._function = task.__wrapped__ = MethodType(self._plain, receiver)
        return task

    def _set_up(self, definition: Definition, function: Callable[..., Any], home: Any, place: str) -> None:
        # Any object will do to see what a bound method takes.
        super()._set_up(definition, MethodType(function, self), home, place)
        self._function = function
        self._signature_of_object, self._signature = self._signature, _NoObject(self.name, function.__qualname__)


class _NoObject(Signature):
    """That of a method without an object: nothing fits."""

    __slots__ = ("_why",)

    def __init__(self, task: str, method: str) -> None:
        self.takes_api = self.takes_dict = False
        owner, _, name = method.rpartition(".")
        self._why = (
            f"task {task}: {method} is a method, and needs an object: make one, as in `it = {owner}(...)`, "
            f"and use `it.{name}`, also in the tasks of a node (of a classmethod: put @zhero.task above @classmethod)"
        )

    def check(self, task: str, params: Mapping[str, Any]) -> NoReturn:
        raise TaskInvalid(self._why)

    def params_of(self, task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> NoReturn:
        raise TaskInvalid(self._why)

    def all_sent(self, task: str, batch: Sequence[Mapping[str, Any]]) -> NoReturn:
        raise TaskInvalid(self._why)

    def caller(self, function: Callable[..., Any], api: Any) -> NoReturn:
        raise TaskInvalid(self._why)
