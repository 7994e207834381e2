"""The decorator `zhero.step`."""

import asyncio
import functools
import inspect
import os
import random
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from typing import Any, NamedTuple, overload

from zhero._model.codec.adapter import Adapter, AnnotationMismatch
from zhero._model.codec.annotations import adapter_for, alternatives_of, optional, unserializable_type_name
from zhero._model.codec.changes import ADVICE
from zhero._model.codec.function_adapter import scope_of
from zhero._model.codec.obstacles import find_obstacle
from zhero._model.codec.saved import Saved, advice_for, dump_saved, load_saved
from zhero._model.codec.secret_types import marks_of
from zhero._model.codec.sensitive import RESULT
from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, digest_of_call
from zhero._model.codec.type_forms import signature_of
from zhero._model.schema.idempotency import KEY_BYTES
from zhero._runtime.executor.backoff import Backoff, retry_delay_ms
from zhero._runtime.executor.context import CURRENT_STEP, INLINE, CurrentStep
from zhero._runtime.executor.lost_context import watch_threads
from zhero._runtime.executor.output import StepTry
from zhero._runtime.executor.results import matches
from zhero._system.concurrency.blocking import drive, running_loop
from zhero._system.errors import Discard, ParamsInvalid, Signal, StepChanged, TaskInvalid
from zhero._system.units import Duration

from ..tasks import parsers
from ..tasks.function_names import function_name
from ..tasks.functions import is_generator_function, wraps_coroutine_function
from ..tasks.template import TaskBase
from .arguments import ArgumentHasher
from .names import check_name
from .parts import keep_parts, note_result, withdraw_parts
from .replay import Request
from .run import Call, Run, current_run
from .saved_errors import dump_error, load_error
from .sets import in_stable_order
from .transactions import UnitOfWork
from .waits import BranchWait

_MODULE_BYTES = 3
_JITTER = random.SystemRandom()
_REPLAYED = (
    "This error was saved in an earlier run, because the job went on to another step or wait. Step {name} has not run "
    "again, and no retry of the job runs it: give the step its own `retries`, or start afresh with `run_again`."
)


@overload
def step[**P, R](function: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def step[**P, R](
    *,
    name: str | None = None,
    key: str | tuple[str, ...] | None = None,
    retries: int = 0,
    backoff: Duration | Backoff = 1,
    retry_on: type[Exception] | tuple[type[Exception], ...] = Exception,
    sensitive: bool = False,
) -> Callable[[Callable[P, R]], Callable[P, R]]: ...
def step(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    key: str | tuple[str, ...] | None = None,
    retries: int = 0,
    backoff: Duration | Backoff = 1,
    retry_on: type[Exception] | tuple[type[Exception], ...] = Exception,
    sensitive: bool = False,
) -> Any:
    """Make a function a durable step: its result is saved with the job, and later runs of the job get that result.

    A step runs at least once, and never again after its result is saved. The call returns when the result is
    replicated. Outside a job, and inside another step, it is an ordinary call.

    `docs/guides/steps.md` has the rules for the identity of a call, saved results and errors, and timeouts.

    Example:
        ```python
        @zhero.step(retries=3)
        async def pay_back(order: int) -> Receipt:
            return await bank.refund(order, key=zhero.current().step_key)
        ```

    Args:
        function: A coroutine function or a plain function, if the decorator is used without parentheses.
        name: The name under which results are saved. It defaults to the function's qualified name. Pass the old name
            when you rename or move the function, or else unfinished jobs fail with `StepChanged`.
        key: The names of the parameters that identify a call, or of their attributes, as in `"self.pk"`. By default all
            do, including `self` and the variables of a closure. An argument that has its default value is ignored.
        retries: How often the step runs again after an error. These retries do not count against those of the task.
        backoff: The delay before the first retry, as a `Duration`, or a `Backoff`. The job waits as in
            `zhero.sleep`.
        retry_on: The errors after which the step is retried.
        sensitive: Whether to hide the step's result in the job's view, its errors, its output, the history and the
            dashboard.

    Raises:
        TaskInvalid: The function or an option is invalid.
    """

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        definition = _Step(function, name, key, retries, backoff, retry_on, sensitive)
        operation = f"step {definition.name}"
        watch_threads()

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            if (run := current_run(operation)) is not None:
                return (await definition.call(run, args, kwargs)).unwrap()
            with definition.ordinary_call(args, kwargs):
                return await function(*args, **kwargs)

        def call_sync(*args: Any, **kwargs: Any) -> Any:
            if (run := current_run(operation)) is None:
                with definition.ordinary_call(args, kwargs):
                    return function(*args, **kwargs)
            if running_loop() is not None:
                raise TaskInvalid(
                    f"step {definition.name} is a plain function, and would block the event loop: write it with "
                    f"`async def`, or call it as `await asyncio.to_thread({definition.name}, ...)`"
                )
            return drive(definition.call(run, args, kwargs)).unwrap()

        return functools.wraps(function)(call_async if definition.is_async else call_sync)

    return decorate if function is None else decorate(function)


class _Outcome(NamedTuple):
    """The result or the error of a call. The error is returned, because a coroutine cannot raise `StopIteration`."""

    value: object = None
    error: BaseException | None = None

    def unwrap(self) -> object:
        if self.error is not None:
            raise self.error
        return self.value


class _Step:
    """A step's function and its parsed options."""

    def __init__(
        self,
        function: Any,
        name: object,
        key: object,
        retries: object,
        backoff: object,
        retry_on: object,
        sensitive: object,
    ) -> None:
        if not callable(function) or isinstance(function, type | TaskBase) or is_generator_function(function):
            raise TaskInvalid(
                f"{function!r} cannot be a step: decorate a function that returns a value, and pass options by name, "
                "as in `@zhero.step(name=...)`. To run a task from a job, enqueue it inside a step"
            )
        self._function: Callable[..., Any] = function
        self.name: str = getattr(function, "__qualname__", repr(function))
        if name is not None or not hasattr(function, "__qualname__"):
            self.name = self._parse("name", name, check_name)
        self.is_async = wraps_coroutine_function(function)
        self._retries = self._parse("retries", retries, parsers.retries)
        self._backoff = self._parse("backoff", backoff, parsers.backoff)
        self._retry_on = self._parse("retry_on", retry_on, parsers.retry_on)
        self._is_declared_sensitive = self._parse("sensitive", sensitive, parsers.flag)
        self._hasher = self._parse("key", key, lambda key: ArgumentHasher(self.name, function, _parse_key(key)))
        self._is_named = name is not None

    def _parse[T](self, option: str, value: object, parse: Callable[[Any], T]) -> T:
        try:
            return parse(value)
        except ValueError as error:
            raise TaskInvalid(f"step {self.name}: {option}={value!r}: {error}") from None

    @functools.cached_property
    def _adapter(self) -> Adapter | None:
        """The converter of results. It is built on first use, because the annotation may name a later class."""
        hint, scope = signature_of(self._function).return_annotation, scope_of(self._function)
        if hint is inspect.Parameter.empty:
            return None
        if (name := unserializable_type_name(hint, scope)) is not None:
            raise TaskInvalid(f"step {self.name}: a result of type {name} cannot be saved: return plain data or an id")
        if (obstacle := find_obstacle(hint, scope)) is not None:
            raise TaskInvalid(f"step {self.name}: its result cannot be saved: {obstacle}")
        adapter = adapter_for(hint, scope)
        return None if adapter is None else optional(adapter)

    @functools.cached_property
    def _is_sensitive(self) -> bool:
        """Whether the step is declared as sensitive, or its result has a secret type or a field with a secret name."""
        hint = signature_of(self._function).return_annotation
        return self._is_declared_sensitive or bool(marks_of(RESULT, hint, scope_of(self._function)))

    @functools.cached_property
    def _allows_dict(self) -> bool:
        return dict in alternatives_of(signature_of(self._function).return_annotation, scope_of(self._function))

    async def call(self, run: Run, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _Outcome:
        """Return the saved outcome of a call. If it has none, run the function first."""
        adapter = self._adapter  # An error in the annotation must come before the function has any effect.
        async with run.call(self._request(run, args, kwargs)) as call:
            is_replayed = bool(call.saved) and call.saved[-1].outcome is EntryOutcome.RETURNED
            if (error := await self._run_until_saved(run, call, args, kwargs)) is None:
                note_result(run.state.running, call.saved[-1], is_replayed=is_replayed)
        if error is not None:
            return _Outcome(error=error)
        entry = call.saved[-1]
        if entry.outcome is EntryOutcome.RAISED:
            (error := load_error(self.name, entry.data)).add_note(_REPLAYED.format(name=self.name))
            return _Outcome(error=error)
        try:
            return _Outcome(in_stable_order(load_saved(adapter, entry.data, entry.corrections), entry))
        except AnnotationMismatch as mismatch:
            problem = mismatch.describe("result")
        run.state.fail(StepChanged(f"the saved result of step {self.name} does not fit its annotation: {problem}"))

    def _request(self, run: Run, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Request:
        digest, earlier_digest = self._hasher.read(args, kwargs, is_old=run.state.has_old_record)
        if earlier_digest is not None and run.replay.has_unclaimed((CallKind.STEP, self.name, earlier_digest)):
            digest = earlier_digest
        return Request(CallKind.STEP, self.name, digest, self._module, is_step=True)

    @functools.cached_property
    def _module(self) -> bytes:
        """The hash of the function's module, or nothing if `name` states that any step with that name is this one."""
        module = function_name(self._function).partition(":")[0]
        return b"" if self._is_named else blake2b(module.encode(), digest_size=_MODULE_BYTES).digest()

    async def _run_until_saved(
        self, run: Run, call: Call, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> BaseException | None:
        """Try the function until the call has a saved outcome. If its last try fails, return the error to raise."""
        while not call.saved or call.saved[-1].outcome is EntryOutcome.WAITING:
            if call.saved:
                text = f"sleeping before a retry of step {self.name}"
                await run.waits.wait(BranchWait(call.saved[-1].until_ms, text, call=call.id))
            await run.waits.memory.resume()
            await run.begin()
            with run.state.busy():
                await run.timeouts.enforce()
                step_try, saved_count = StepTry(), len(call.saved)
                try:
                    if (error := await self._try(run, call, step_try, args, kwargs)) is not None:
                        return error
                finally:
                    withdraw_parts(run.state.running, step_try, is_last=len(call.saved) == saved_count)
            # To wait for another branch's step would let its outcome overtake this one.
            if run.state.settings.replays and not (run.state.is_cancelled or run.state.busy_count):
                await run.waits.restart("replaying its steps")
        return None

    async def _try(
        self, run: Run, call: Call, step_try: StepTry, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> BaseException | None:
        """Run the function once, and save its result or its retry. If it may not run again, return its error."""
        started_at, work = time.monotonic(), UnitOfWork(run.state, self.name)
        await work.begin()
        key = run.key_of(call.id)
        try:
            with _inside_step(CurrentStep(key, step_try, self._is_sensitive)), work.running():
                value = await self._function(*args, **kwargs) if self.is_async else self._function(*args, **kwargs)
        except Signal as signal:
            run.signal = signal
            raise
        except (Exception, asyncio.CancelledError) as error:
            await work.roll_back(error)
            if isinstance(error, asyncio.CancelledError) and _is_cancelled(run):
                run.state.note_cancelled_try(call.id, _ms_since(started_at))
                raise
            tries, duration_ms = len(call.saved) + 1, _ms_since(started_at)
            if tries > self._retries or not self._is_retried(error):
                run.state.defer(
                    entry := call.entry(EntryOutcome.RAISED, dump_error(error), duration_ms, run.state.now_ms())
                )
                (copy := load_error(self.name, entry.data)).__cause__ = error
                return copy
            until_ms = run.state.now_ms() + retry_delay_ms(self._backoff, tries, _JITTER)
            entry = call.entry(EntryOutcome.WAITING, type(error).__name__.encode(), duration_ms, until_ms)
        else:
            await work.require_commit()
            data, corrections, _ = self._encode(run, value)
            entry = call.entry(EntryOutcome.RETURNED, data, _ms_since(started_at), run.state.now_ms())
            entry = entry._replace(corrections=corrections, is_sensitive=self._is_sensitive)
            entry = keep_parts(run.state.running, step_try, entry)
        await run.state.save(entry)
        call.saved.append(entry)
        return None

    def _is_retried(self, error: BaseException) -> bool:
        return isinstance(error, Exception) and (self._retry_on is None or matches(error, self._retry_on))

    def _encode(self, run: Run, value: object) -> Saved:
        try:
            saved = dump_saved(self._adapter, value, "result", allows_dict=self._allows_dict)
        except AnnotationMismatch as mismatch:
            problem = mismatch.describe("result")
        except ParamsInvalid as error:
            problem = f"{error}{advice_for(self._adapter, value)}"
        else:
            if saved.difference is None:
                return saved
            problem = f"result{saved.difference} would not be loaded unchanged: {ADVICE}"
        # A retry would repeat the step's effect, and fail in the same way.
        run.state.fail(Discard(f"step {self.name} has run, but its result cannot be saved: {problem}"))

    @contextmanager
    def ordinary_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Generator[None]:
        """Give a call that is not saved its own `step_key`. With a shared key, a service would drop the second call."""
        if (outer := CURRENT_STEP.get(None)) is not None:
            digest = b""
            with suppress(TypeError, ParamsInvalid):
                digest = self._hasher.read(args, kwargs, is_old=True).digest
            outer.counts[self.name, digest] += 1
            call = CallId(CallKind.STEP, self.name, digest, b"", outer.counts[self.name, digest])
            key = digest_of_call(call, KEY_BYTES, outer.key)
            inner = CurrentStep(key, outer.step_try, outer.is_sensitive or self._is_sensitive)
        elif INLINE.get(None) is not None:
            inner = CurrentStep(os.urandom(KEY_BYTES), None, self._is_sensitive)
        else:
            yield
            return
        with _inside_step(inner):
            yield


def _is_cancelled(run: Run) -> bool:
    """Return whether the calling branch was cancelled, and not only something that its step has awaited."""
    task = asyncio.current_task() if running_loop() else None
    return not run.state.is_open() or (task is not None and task.cancelling() > 0)


@contextmanager
def _inside_step(current: CurrentStep) -> Generator[None]:
    token = CURRENT_STEP.set(current)
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            CURRENT_STEP.reset(token)


def _parse_key(key: Any) -> tuple[str, ...] | None:
    names: Any = (key,) if isinstance(key, str) else key
    if key is not None and not (type(names) in (tuple, list) and all(isinstance(name, str) for name in names)):
        raise ValueError("expected the name of a parameter, or a tuple of names")
    return None if key is None else tuple(names)


def _ms_since(started_at: float) -> int:
    return round(1000 * (time.monotonic() - started_at))
