"""What an application puts around each run and each enqueue: the context of a framework, a session, a span of a trace.

What is around a run is a function that makes a context manager, such as `@contextmanager` gives. It is entered where
the task is called, in the thread or on the loop and in the context of the job, and left when the task has ended; of a
coroutine that is when it has been awaited. So it sees the exception that the task raises, and `zhero.current()` tells
of the job.

A `Middleware` has both sides. What is around an enqueue is entered where `enqueue` is called, and left when the job is
accepted or refused; what it puts into `headers` travels with the job, and is there in each run of it.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import field
from typing import Any, cast

from ..core.lazy_dataclass import dataclass
from ..core.limits import CARRIED_MAX_BYTES
from ..core.schema.requests import Enqueue
from ..core.schema.values import Carried, job_text, size_of
from ..errors import ConfigError, ParamsInvalid
from ..runtime.execution.handlers import current

Call = Callable[[dict[str, Any]], Any]


@dataclass(frozen=True, slots=True)
class EnqueueContext:
    """The jobs that are being enqueued by one call, as `Middleware.enqueue` gets them.

    Attributes:
        task: name of their task.
        job_ids: the id of each, as `job.id` has it.
        delayed: whether they are to run later.
        headers: what travels with them, name -> text: put there what their runs are to know. 4 KiB at most.
        optional: names of headers that are left out, largest first, if the headers would not fit otherwise.
    """

    task: str
    job_ids: tuple[str, ...]
    delayed: bool
    headers: dict[str, str] = field(default_factory=dict[str, str])
    optional: set[str] = field(default_factory=set[str])

    def add_baggage(self, baggage: str) -> None:
        """Merge members into the W3C `baggage` header, which tracers share. Members that do not fit are left out."""
        members = f"{self.headers.get('baggage', '')},{baggage}".split(",")
        by_key = {member.partition("=")[0].strip(): member for member in members if member}
        if by_key:
            self.headers["baggage"] = ",".join(by_key.values())
            self.optional.add("baggage")


class Middleware:
    """What is around each run and each enqueue, for `middleware=[...]` of a node, a client or a task.

    Override one method or both. Each returns a context manager, as a method with `@contextmanager` does.
    """

    def run(self) -> AbstractContextManager[Any]:
        """Around a run: `zhero.current()` tells of the job, and its `headers` are what `enqueue` has put there."""
        return nullcontext()

    def enqueue(self, context: EnqueueContext) -> AbstractContextManager[Any]:
        """Around an enqueue."""
        return nullcontext()


class Carry(Middleware):
    """Has context variables travel: a job sees the values that they had where it was enqueued.

    Args:
        variables: of texts; one that has no value, or None, stays behind.

    Raises:
        ConfigError: there is none, or two have one name.
    """

    def __init__(self, *variables: ContextVar[str] | ContextVar[str | None]) -> None:
        self._variables = {it.name: cast("ContextVar[Any]", it) for it in variables}
        if not variables or len(self._variables) < len(variables):
            raise ConfigError("zhero.Carry takes context variables, each with a name of its own")

    @contextmanager
    def run(self) -> Generator[None]:
        """Gives them the values that came with the job."""
        headers = current().headers
        for name in self._variables.keys() & headers.keys():
            self._variables[name].set(headers[name])  # the context is that of the job, and ends with it
        yield

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        """Takes their values along."""
        values = {name: variable.get(None) for name, variable in self._variables.items()}
        context.headers.update({name: value for name, value in values.items() if value is not None})
        yield


Around = Callable[[], AbstractContextManager[Any]] | Middleware
"""What `middleware=[...]` takes: a function is around runs alone."""


def read(given: object) -> tuple[Around, ...]:
    """The middleware of a node, a client or a task.

    Raises:
        ValueError: it is none.
    """
    if isinstance(given, str) or not isinstance(given, Iterable):
        raise ValueError("give a list of functions that return a context manager, or of zhero.Middleware")
    middleware: tuple[Any, ...] = tuple(cast("Any", given))
    for it in middleware:
        is_class = inspect.isclass(it) and issubclass(it, Middleware)
        if not isinstance(it, Middleware) and (is_class or not callable(it) or isinstance(it, AbstractContextManager)):
            raise ValueError(
                f"{it!r}: give functions that return a context manager, as @contextmanager makes them, or objects of "
                "a class that derives from zhero.Middleware; each run enters a new context manager"
            )
    return middleware


def of_hub(given: Iterable[Around]) -> tuple[Around, ...]:
    """The same for a node or a client.

    Raises:
        ConfigError: it is none.
    """
    try:
        return read(given)
    except ValueError as error:
        raise ConfigError(f"middleware: {error}") from None


# --- around a run -------------------------------------------------------------------------------------------------


def surrounded(call: Call, middleware: Sequence[Around]) -> Call:
    """The call of a task with all that around it, the first one outermost."""
    makers = [it.run if isinstance(it, Middleware) else it for it in middleware if _has(it, "run")]
    if not makers:
        return call

    def run(params: dict[str, Any]) -> Any:
        with ExitStack() as stack:
            for make in makers:
                stack.enter_context(make())
            made = call(params)
            if not inspect.isawaitable(made):
                return made
            rest = stack.pop_all()
        return _awaited(made, rest)

    return run


async def _awaited(made: Awaitable[Any], stack: ExitStack) -> Any:
    with stack:
        return await made


def _has(it: Around, side: str) -> bool:
    """Whether it does anything there: what does nothing is to cost nothing."""
    if not isinstance(it, Middleware):
        return side == "run"
    return getattr(type(it), side) is not getattr(Middleware, side)


# --- around an enqueue --------------------------------------------------------------------------------------------


def around_enqueues(middleware: Sequence[Around]) -> tuple[Middleware, ...]:
    """Those that are around enqueues."""
    return tuple(it for it in middleware if isinstance(it, Middleware) and _has(it, "enqueue"))


@contextmanager
def enqueuing(call: Enqueue, middleware: Sequence[Middleware]) -> Generator[None]:
    """Around the making of that call, the first one outermost; what they want to travel is in the call then.

    Raises:
        ParamsInvalid: that is no text, or too much.
    """
    ids = (call.key,) if call.key else tuple([job_text(job) for job, _ in call.jobs])
    context = EnqueueContext(call.task, ids, call.delay_ms > 0)
    with ExitStack() as stack:
        for it in middleware:
            stack.enter_context(it.enqueue(context))
        call.carried = _carried(context)
        yield


def _carried(context: EnqueueContext) -> Carried:
    for name, value in cast("dict[object, object]", context.headers).items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise ParamsInvalid(f"task {context.task}: header {name!r}={value!r}: names and values are texts")
    headers = dict(context.headers)
    size = size_of(tuple(headers.items()))
    for name in sorted(context.optional & headers.keys(), key=lambda name: -len(headers[name])):
        if size <= CARRIED_MAX_BYTES:
            break
        value = headers.pop(name)
        size -= size_of(((name, value),))
        if name == "baggage" and (kept := _trim_baggage(value, CARRIED_MAX_BYTES - size - len(name))):
            headers[name] = kept
            size += size_of(((name, kept),))
    if size > CARRIED_MAX_BYTES:
        raise ParamsInvalid(
            f"task {context.task}: its headers have {size} bytes, more than the {CARRIED_MAX_BYTES} allowed: "
            "pass what is large as a param"
        )
    return tuple(headers.items())


def _trim_baggage(baggage: str, max_bytes: int) -> str:
    """Keep the members that fit. The W3C standard allows dropping members, but not cutting one."""
    kept: list[str] = []
    for member in baggage.split(","):
        size = len(member.encode(errors="replace")) + 1
        if size <= max_bytes:
            kept.append(member)
            max_bytes -= size
    return ",".join(kept)
