"""Format the current stack of a running job, to help diagnose jobs that hang.

The output has code locations but no values, so it cannot leak a job's arguments. zhero's own outer frames are omitted.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Any

FRAMES_MAX = 100
"""Maximum number of frames in a job's stack trace. If the stack is deeper, the innermost frames are kept."""

_PACKAGE_PREFIX = f"{__name__.partition('.')[0]}."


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


_FRAME_ATTRIBUTES = ("cr_frame", "gi_frame", "ag_frame")
_AWAIT_ATTRIBUTES = ("cr_await", "gi_yieldfrom", "ag_await")


def _format_frames(frames: list[FrameType]) -> str:
    """Format stack frames (outermost first) as a traceback. Omit the leading frames from zhero and `threading`."""
    first = next((index for index, candidate in enumerate(frames) if not _is_internal(candidate)), len(frames) - 1)
    entries = [(frame, frame.f_lineno) for frame in frames[first:][-FRAMES_MAX:]]
    return "".join(traceback.StackSummary.extract(iter(entries)).format())


def _is_internal(frame: FrameType) -> bool:
    """Return whether the frame belongs to zhero or to the `threading` module."""
    return str(frame.f_globals.get("__name__", "")).startswith((_PACKAGE_PREFIX, "threading"))
