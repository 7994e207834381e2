"""`zhero.emit`, and the items of the stream that it writes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from zhero._model.codec.values import decode, encode
from zhero._model.views.redaction import HIDDEN, Redactor, safe_repr
from zhero._runtime.executor.batch_calls import refuse_in_batch
from zhero._runtime.executor.context import CURRENT_STEP, INLINE, ON_OUTPUT, RUNNING, RunningJob
from zhero._runtime.executor.step_scope import SCOPE
from zhero._system.concurrency.thread_context import has_context_of_pool
from zhero._system.errors import NotRunning, ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

_HIDDEN_PART = encode(HIDDEN, "part")


def emit(value: object) -> None:
    """Add a value to the output of the current job, which any process can read with `Hub.stream`.

    Call this in a task or a durable step, from any of the job's coroutines or threads. It never waits. The parts of a
    step are saved with its result, and those of a failed attempt are withdrawn. Parts beyond 1 MiB are dropped. In
    `task.run()`, the value is only checked. `docs/guides/streams.md` has the rules.

    Example:
        ```python
        @zhero.task
        async def answer(question: str) -> None:
            async for word in model.stream(question):
                zhero.emit(word)
        ```

    Args:
        value: Plain data, such as a string or a dict.

    Raises:
        ParamsInvalid: The value cannot be encoded.
        NotRunning: The calling code is not running in a job or in `task.run()`.
    """
    part, running = encode(value, "part"), RUNNING.get(None)
    if running is None or has_context_of_pool():
        if INLINE.get(None) is not None:
            return
        raise NotRunning(
            "zhero.emit() was called outside a job: enqueue the task, and in a test use `zhero.testing.TestNode`. A "
            "thread that a job starts needs a copy of the job's context, as `asyncio.to_thread` makes"
        )
    refuse_in_batch("`emit`")
    step, output = CURRENT_STEP.get(None), running.open_output()
    if step is None and _is_suspended():  # A `finally` block runs at each suspension, and again in the next run.
        return
    if step is not None and step.is_sensitive:  # The part may contain the result, which is not known yet.
        part = _HIDDEN_PART
    else:
        redact = output.redact = output.redact or _new_filter(running)
        part = redact(part)
    output.add([part], None if step is None else step.step_try)
    if (on_output := ON_OUTPUT.get(None)) is not None:
        on_output(running)


def _is_suspended() -> bool:
    scope = SCOPE.get(None)
    return scope is not None and scope.run is not None and scope.run.is_suspended


def _new_filter(running: RunningJob) -> Callable[[bytes], bytes]:
    """Return a function that hides the job's sensitive arguments, and the results of its sensitive steps, in a part."""
    results: dict[str, object] = {}
    for data in running.open_output().secrets:
        with suppress(ParamsInvalid):  # The job cannot load such a result either.
            results[str(len(results))] = decode(data)
    redactors = [running.redactor(), Redactor(results, results.keys()) if results else None]
    return partial(_redact, [redactor for redactor in redactors if redactor is not None])


def _redact(redactors: list[Redactor], part: bytes) -> bytes:
    for redactor in redactors:
        value = decode(part)
        redacted, text = redactor.redact_data(value), safe_repr(value)
        # `redact_data` converts keys and containers, so a value that contains nothing sensitive is kept as it is.
        if redactor.redact(text) != text or safe_repr(redacted).count(HIDDEN) > text.count(HIDDEN):
            part = encode(redacted, "part")
    return part


# --- part -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Part:
    """A value that a job has emitted, or the notice that all earlier values are withdrawn.

    Example:
        ```python
        async for part in node.stream(job_id, after=cursor):
            text = "" if part.reset else text + part.value
            cursor = part.cursor
        ```

    Attributes:
        cursor: The place after this part. Pass it as `after` to continue there, in any process.
        value: The value that the job has passed to `emit`, or None if `reset` is true.
        reset: Whether the reader must discard what it has received. The output then follows from its start.
    """

    cursor: str
    value: Any
    reset: bool = False
