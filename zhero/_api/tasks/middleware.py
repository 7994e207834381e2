"""Middleware: application code that wraps each enqueue call and each run of a job.

For example, middleware can set up a web framework's context, open a database session or start a tracing span.

A `Middleware` object can wrap both enqueue calls and runs. A function that returns a context manager can also be used
as middleware, but it wraps only runs.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import Context, ContextVar
from dataclasses import field
from functools import partial
from typing import Any, cast

from zhero._model.schema.ids import format_job_id
from zhero._model.schema.limits import CARRIED_MAX_BYTES
from zhero._model.schema.payloads import (
    CARRY_HEADER,
    TRACE_HEADER,
    UNLISTED_TRACE_HEADERS,
    CarriedHeaders,
    carried_size,
)
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.tags import labels_of, tag_headers, tags_of
from zhero._runtime.executor.context import RUNNING, end_timeout, restore_variables
from zhero._runtime.executor.results import CompositeResult, find_signal, has_only_signals
from zhero._system.errors import ConfigError, ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from .tags import parse_tags

Call = Callable[[dict[str, Any]], Any]


@dataclass(frozen=True, slots=True)
class EnqueueContext:
    """The jobs of one enqueue call, as passed to `Middleware.enqueue`.

    Attributes:
        task: The name of the jobs' task.
        job_ids: The id of each job, as in `Job.id`.
        delayed: Whether the jobs are scheduled for later.
        headers: String names and values that are stored with the jobs, at most 4 KiB in total. Each run can read them
            from `zhero.current().headers`.
        optional: The names of headers that may be dropped if the headers exceed 4 KiB. The largest is dropped first.
        tags: The tags of the jobs: those that they inherit, and those of the option `tags`. A hook can change them.
    """

    task: str
    job_ids: tuple[str, ...]
    delayed: bool
    headers: dict[str, str] = field(default_factory=dict[str, str])
    optional: set[str] = field(default_factory=set[str])
    tags: dict[str, str] = field(default_factory=dict[str, str])
    _variables: list[str] = field(default_factory=list[str], repr=False)  # the names that `Carry` has set

    def add_trace(self, headers: Mapping[str, str]) -> None:
        """Add headers that identify a trace, and are therefore no part of the jobs' context.

        Jobs that differ only in such headers share the call of a batch task, and `run_again` does not repeat them.
        """
        self.headers.update(headers)
        # A remote caller controls the size of these headers, so oversized ones must not make the enqueue call fail.
        self.optional.update(headers, [TRACE_HEADER])
        if names := {*headers, *self.headers.get(TRACE_HEADER, "").splitlines()} - UNLISTED_TRACE_HEADERS:
            self.headers[TRACE_HEADER] = "\n".join(sorted(names))

    def add_baggage(self, baggage: str) -> None:
        """Add entries to the jobs' `baggage` header, the W3C header that several tracing libraries share.

        If the headers become too large, the entries that do not fit are left out.
        """
        members = f"{self.headers.get('baggage', '')},{baggage}".split(",")
        by_key = {member.partition("=")[0].strip(): member for member in members if member}
        if by_key:
            self.headers["baggage"] = ",".join(by_key.values())
            self.optional.add("baggage")


class Middleware:
    """The base class for code that wraps each enqueue call and each run of a job.

    Override `enqueue`, `run` or both, and pass an instance in `middleware=[...]` to a node, a client or a task. Each
    method returns a context manager. `docs/guides/middleware.md` describes which headers each kind of job gets.

    Example:
        ```python
        class Tenant(zhero.Middleware):
            @contextmanager
            def enqueue(self, context):
                context.headers["tenant"] = get_tenant()
                yield

            @contextmanager
            def run(self):
                with use_tenant(zhero.current().headers["tenant"]):
                    yield
        ```
    """

    def run(self) -> AbstractContextManager[Any]:
        """Return a context manager that wraps one run of a job.

        The context manager is entered in the thread that runs the task, with the task's context variables. It is exited
        when the task has finished, and receives any exception that the task raised. Inside the context manager,
        `zhero.current()` returns information about the job, such as its `headers`, `params` and `is_last_attempt`. Its
        `result` is available once the task has returned.

        Middleware runs in the job's own process, so it does not see a failure that kills this process.
        """
        return nullcontext()

    def enqueue(self, context: EnqueueContext) -> AbstractContextManager[Any]:
        """Return a context manager that wraps one enqueue call.

        The context manager is entered in the code that enqueues the jobs. It is exited when the cluster has accepted or
        refused the jobs. `enqueue_soon` does not wait for the cluster's reply, and exits the context manager as soon as
        the request has been submitted.

        The context manager cannot suppress an error of the call. All jobs of a batch get the same headers, so enqueue
        the jobs of different tenants in separate calls. `docs/guides/middleware.md` has the rules for transactions,
        workflows and `plan`.

        Args:
            context: The jobs being enqueued. Set their `headers` and `tags` before the context manager yields.
        """
        return nullcontext()


class Carry(Middleware):
    """Middleware that propagates context variables from the code that enqueues a job to the job itself.

    If a job has no header for a variable, the variable is unset, even if the code that started the node had set it.
    Define the variable at the top level of a module, so that a child process can import it.

    Example:
        ```python
        request_id: ContextVar[str] = ContextVar("request_id")
        node = zhero.Node(tasks, middleware=[zhero.Carry(request_id)])
        ```

    Args:
        *variables: Context variables with string values. A variable that is unset or None is not propagated.

    Raises:
        ConfigError: No variable is given, or two variables have the same name.
    """

    def __init__(self, *variables: ContextVar[str] | ContextVar[str | None]) -> None:
        self._variables = {variable.name: cast("ContextVar[Any]", variable) for variable in variables}
        if not variables or len(self._variables) < len(variables):
            raise ConfigError("zhero.Carry takes one or more context variables with distinct names")

    @contextmanager
    def run(self) -> Generator[None]:
        """Set the context variables to the values that are stored in the current job's headers."""
        restore_variables(self._variables.values())
        yield

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        """Store the current values of the context variables in the headers of the jobs that are being enqueued."""
        values = {name: variable.get(None) for name, variable in self._variables.items()}
        context.headers.update(stored := {name: value for name, value in values.items() if value is not None})
        context._variables.extend(stored)  # pyright: ignore[reportPrivateUsage]
        yield


def carried_variables(middleware: Iterable[object]) -> tuple[ContextVar[Any], ...]:
    """Return the variables of all `Carry` objects in a list of middleware."""
    carries = [item for item in middleware if isinstance(item, Carry)]
    return tuple([variable for carry in carries for variable in carry._variables.values()])  # pyright: ignore[reportPrivateUsage]


MiddlewareLike = Callable[[], AbstractContextManager[Any]] | Middleware
"""The type of an element of `middleware=[...]`: a `Middleware`, or a function that returns a context manager.

A function wraps only the runs of jobs, and not enqueue calls.
"""


def parse_middleware(value: object) -> tuple[MiddlewareLike, ...]:
    """Validate a list of middleware, and return it as a tuple. Raise `ValueError` if it is invalid."""
    if isinstance(value, str) or not isinstance(value, Iterable):
        raise ValueError("expected a list of zhero.Middleware objects or functions that return a context manager")
    middleware: tuple[Any, ...] = tuple(cast("Any", value))
    for item in middleware:
        is_class = inspect.isclass(item) and issubclass(item, Middleware)
        if not isinstance(item, Middleware) and (
            is_class or not callable(item) or isinstance(item, AbstractContextManager)
        ):
            raise ValueError(
                f"{item!r}: expected an instance of a zhero.Middleware subclass, or a function that returns a context "
                "manager (see @contextmanager)"
            )
    return middleware


def parse_hub_middleware(value: Iterable[MiddlewareLike]) -> tuple[MiddlewareLike, ...]:
    """Validate the middleware of a node or a client. Raise `ConfigError` if it is invalid."""
    try:
        return parse_middleware(value)
    except ValueError as error:
        raise ConfigError(f"middleware: {error}") from None


# --- wrapping runs ----------------------------------------------------------------------------------------------------


def with_middleware(call: Call, middleware: Sequence[MiddlewareLike]) -> Call:
    """Return a function that runs `call` inside the context manager of each middleware.

    The first middleware is the outermost.
    """
    factories = [item.run if isinstance(item, Middleware) else item for item in middleware if has_hook(item, "run")]
    if not factories:
        return call
    factories.append(_unwrap_signals)

    def run(params: dict[str, Any]) -> Any:
        with ExitStack() as stack:
            try:
                for factory in factories:
                    stack.enter_context(factory())
            finally:
                stack.callback(end_timeout)
            result = call(params)
            if not inspect.isawaitable(result):
                return record_result(result)
            open_contexts = stack.pop_all()
        return _await_in_contexts(result, open_contexts)

    return run


@contextmanager
def _unwrap_signals() -> Generator[None]:
    """Raise the signal in place of a group that has only signals, so that middleware does not see it as an error."""
    try:
        yield
    except BaseExceptionGroup as error:
        signal = find_signal(error)
        if signal is None or not has_only_signals(error):
            raise
        raise signal from signal.__cause__


async def _await_in_contexts(result: Awaitable[Any], stack: ExitStack) -> Any:
    with stack:
        return record_result(await result)


def record_result[T](result: T) -> T:
    """Make a task's return value available as `zhero.current().result`, and return the value."""
    running = RUNNING.get(None)
    # The first value counts, so that a Django task can record its own value before it is wrapped for storage.
    if running is not None and not hasattr(running, "result"):
        running.result = result.for_middleware() if isinstance(result, CompositeResult) else result
    return result


def has_hook(item: MiddlewareLike, hook: str) -> bool:
    """Return whether the middleware `item` implements the hook named `hook`, which is "run" or "enqueue"."""
    if not isinstance(item, Middleware):
        return hook == "run"
    return getattr(type(item), hook) is not getattr(Middleware, hook)


# --- wrapping enqueues ------------------------------------------------------------------------------------------------


def enqueue_middleware(middleware: Sequence[MiddlewareLike]) -> tuple[Middleware, ...]:
    """Return those middleware objects that override the `enqueue` method."""
    return tuple(item for item in middleware if isinstance(item, Middleware) and has_hook(item, "enqueue"))


@contextmanager
def run_enqueue_hooks(
    call: Enqueue, middleware: Sequence[Middleware], variables: Context | None = None
) -> Generator[None]:
    """Enter the `enqueue` context manager of each middleware, and copy the headers and tags that they set into `call`.

    The first middleware is the outermost. With `variables`, the hooks run in that context instead of the current one.

    Raises:
        ParamsInvalid: A header or a tag is invalid, or the headers are too large.
    """
    ids = (call.key,) if call.key else tuple([format_job_id(job) for job, _ in call.jobs])
    context = EnqueueContext(call.task, ids, call.delay_ms > 0)
    labels = labels_of(call.carried)
    context.headers.update([header for header in call.carried if header not in labels])
    context.tags.update(tags_of(labels))
    failure: BaseException | None = None
    with ExitStack() as stack:
        try:
            for item in middleware:
                if variables is None:
                    stack.enter_context(item.enqueue(context))
                else:
                    hook = variables.run(item.enqueue, context)
                    variables.run(hook.__enter__)
                    exit_hook: Any = partial(cast("Any", variables).run, hook.__exit__)
                    stack.push(exit_hook)
            call.carried = _pack_headers(context)
            yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:  # A hook has suppressed the error, but there is no job to return to the caller.
        raise failure


def with_carried(task: str, headers: CarriedHeaders, middleware: Sequence[Middleware]) -> CarriedHeaders:
    """Return `headers` with the current values of the `Carry` variables. Other hooks can have effects, and do not run.

    Raises:
        ParamsInvalid: A value is not a valid header.
    """
    if not (carries := [item for item in middleware if type(item) is Carry]):
        return headers
    call = Enqueue(task, [], carried=headers)
    with run_enqueue_hooks(call, carries):
        return tuple([header for header in call.carried if header[0] != CARRY_HEADER])


def _pack_headers(context: EnqueueContext) -> CarriedHeaders:
    for name, value in cast("dict[object, object]", context.headers).items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise ParamsInvalid(f"task {context.task}: header {name!r}={value!r}: names and values must be strings")
    if labels := labels_of(tuple(context.headers.items())):
        raise ParamsInvalid(f"task {context.task}: the header {labels[0][0]!r} is reserved: set `context.tags` instead")
    headers = context.headers | dict(tag_headers(parse_tags(context.tags)) if context.tags else ())
    if variables := [name for name in context._variables if name in headers]:  # pyright: ignore[reportPrivateUsage]
        # A step also has the variables of its workflow.
        headers[CARRY_HEADER] = "\n".join(dict.fromkeys([*headers.get(CARRY_HEADER, "").splitlines(), *variables]))
    size = carried_size(tuple(headers.items()))
    for name in sorted(context.optional & headers.keys(), key=lambda name: -len(headers[name])):
        if size <= CARRIED_MAX_BYTES:
            break
        value = headers.pop(name)
        size -= carried_size(((name, value),))
        if name == "baggage" and (fitting := _trim_baggage(value, CARRIED_MAX_BYTES - size - len(name))):
            headers[name] = fitting
            size += carried_size(((name, fitting),))
    if size > CARRIED_MAX_BYTES:
        raise ParamsInvalid(
            f"task {context.task}: the job's headers have {size} bytes, more than the {CARRIED_MAX_BYTES} allowed: "
            "pass large values as arguments"
        )
    return tuple(headers.items())


def _trim_baggage(baggage: str, max_bytes: int) -> str:
    """Shorten a W3C `baggage` header to at most `max_bytes` by dropping whole entries, as the standard requires."""
    fitting: list[str] = []
    for member in baggage.split(","):
        size = len(member.encode(errors="replace")) + 1
        if size <= max_bytes:
            fitting.append(member)
            max_bytes -= size
    return ",".join(fitting)
