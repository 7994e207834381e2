"""Convert an exception that task code raised into a `Failure`, which holds only text, and format stacks.

The message and the traceback are truncated, and lone surrogates are escaped, so a `Failure` can always be encoded.

The stack of a running job helps to diagnose a job that hangs. It has code locations but no values, so it cannot leak
the job's arguments. Stacks and tracebacks begin in the application's code, without the frames that called it.
"""

import sys
import traceback
from collections.abc import Iterator
from types import FrameType, TracebackType
from typing import Any, cast

from zhero._model.schema.limits import ERROR_MESSAGE_MAX_LENGTH
from zhero._model.schema.values import Failure
from zhero._system.errors import Signal

TRACEBACK_MAX_BYTES = 16 * 1024
"""Maximum size of a stored traceback. Only the end of a longer traceback is kept, because the end shows the error."""
STACKS_MAX_COUNT = 200
"""Maximum number of formatted stacks that are kept for reuse. At this number, all are dropped."""

_CALLERS = {__name__.partition(".")[0], "asgiref", "asyncio", "celery", "concurrent", "contextlib", "threading"}
"""The packages through which zhero calls a task and its middleware."""

FRAMES_MAX = 100
"""Maximum number of frames in a job's stack trace. If the stack is deeper, the innermost frames are kept."""

_FRAME_ATTRIBUTES = ("cr_frame", "gi_frame", "ag_frame")
_AWAIT_ATTRIBUTES = ("cr_await", "gi_yieldfrom", "ag_await")


def failure_from_exception(error: BaseException) -> Failure:
    """Convert an exception into its type name, message and traceback, even if its `__str__` raises."""
    try:
        message = str(error)
    except Exception:
        message = f"unprintable {type(error).__name__}: its __str__ raised an exception"
    # A signal such as `Retry` is intentional and needs no traceback, unless another exception caused it.
    is_plain_signal = isinstance(error, Signal) and error.__cause__ is None and error.__context__ is None
    trace = "" if is_plain_signal else _traceback_text(error)
    return Failure(type(error).__name__, escape_surrogates(message[:ERROR_MESSAGE_MAX_LENGTH]), trace)


def _traceback_text(error: BaseException) -> str:
    try:
        summary = traceback.TracebackException(type(error), error, error.__traceback__, limit=0, compact=True)
        _add_stacks(summary, error)
        lines = [*summary.format()]
    except Exception as format_error:  # formatting runs the exception's own code
        return f"(no traceback: formatting it raised {type(format_error).__name__})"
    data = "".join(lines).encode(errors="backslashreplace")
    return data[-TRACEBACK_MAX_BYTES:].decode(errors="ignore")


class _FormattedStack(traceback.StackSummary):
    """The frames of a traceback, which are formatted only once."""

    def __init__(self, trace: TracebackType) -> None:
        frames = traceback.extract_tb(trace)
        super().__init__(frames[:1])  # An empty stack would be left out.
        self._lines = ["".join(frames.format())[-TRACEBACK_MAX_BYTES:]]

    def format(self, **options: object) -> list[str]:
        return self._lines


_stacks: dict[tuple[object, ...], _FormattedStack] = {}


def _stack_of(trace: TracebackType) -> _FormattedStack:
    # Formatting reads and parses source code, and costs more than the rest of a short job. When a service is down,
    # thousands of jobs fail at the same place.
    places: list[object] = []
    step: TracebackType | None = trace
    while step is not None:
        code = step.tb_frame.f_code
        places += (code, code.co_filename, step.tb_lasti, step.tb_lineno)  # Equal code can be in different files.
        step = step.tb_next
    key = tuple(places)
    stack = _stacks.get(key)
    if stack is None:
        if len(_stacks) >= STACKS_MAX_COUNT:
            _stacks.clear()
        stack = _stacks[key] = _FormattedStack(trace)
    return stack


def _add_stacks(summary: traceback.TracebackException, error: BaseException) -> None:
    """Add the frames to the summary of an exception, and to the summaries of its causes and its group members."""
    pending = [(summary, error)]
    while pending:
        summary, error = pending.pop()
        if (trace := application_frames(error)) is not None:
            summary.stack = _stack_of(trace)
        related = [(summary.__cause__, error.__cause__), (summary.__context__, error.__context__)]
        if summary.exceptions:
            related += zip(summary.exceptions, cast("BaseExceptionGroup[BaseException]", error).exceptions, strict=True)
        pending += [(part, other) for part, other in related if part is not None and other is not None]


def application_frames(error: BaseException) -> TracebackType | None:
    """Return an exception's traceback from the application's first frame, or all of it if there is no such frame."""
    trace = error.__traceback__
    while trace is not None and _is_internal(trace.tb_frame):
        trace = trace.tb_next
    return trace or error.__traceback__


def escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def format_coroutine(coroutine: Any) -> str:
    """Format the stack of a suspended coroutine by following its chain of awaits."""
    return _format_frames([*_awaited_frames(coroutine)])


def format_thread(thread_id: int) -> str:
    """Format the stack of a thread. Return "" if the thread has exited."""
    frame = sys._current_frames().get(thread_id)  # pyright: ignore[reportPrivateUsage]  # documented, for debuggers
    return "" if frame is None else _format_frames([caller for caller, _ in traceback.walk_stack(frame)][::-1])


def _awaited_frames(awaited: Any) -> Iterator[FrameType]:
    while awaited is not None:
        frame = next((value for name in _FRAME_ATTRIBUTES if (value := getattr(awaited, name, None)) is not None), None)
        if frame is None:
            return
        yield frame
        awaited = next(
            (value for name in _AWAIT_ATTRIBUTES if (value := getattr(awaited, name, None)) is not None), None
        )


def _format_frames(frames: list[FrameType]) -> str:
    """Format stack frames (outermost first) as a traceback. Begin at the application's first frame."""
    first = next((index for index, candidate in enumerate(frames) if not _is_internal(candidate)), len(frames) - 1)
    entries = [(frame, frame.f_lineno) for frame in frames[first:][-FRAMES_MAX:]]
    return "".join(traceback.StackSummary.extract(iter(entries)).format())


def _is_internal(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0] in _CALLERS
