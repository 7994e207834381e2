"""What a blocked thread is doing, as another thread sees it."""

import sys
import traceback
from typing import NamedTuple

FRAMES_MAX_COUNT = 8
"""How many of the innermost calls are shown."""
_DEBUGGERS = ("bdb", "_pydevd_bundle")


class Blockage(NamedTuple):
    """The code that occupies a thread.

    Attributes:
        culprit: The id and task of the job, or a text that says that no job is involved.
        stack: The innermost calls, as in a traceback.
        is_debugged: Whether a debugger has stopped the thread.
    """

    culprit: str
    stack: str
    is_debugged: bool


def inspect_thread(thread_id: int, job: str | None) -> Blockage:
    """Describe a thread. `job` describes the job that is running in it, if there is one."""
    innermost = sys._current_frames().get(thread_id)  # pyright: ignore[reportPrivateUsage]
    frames = [] if innermost is None else [*traceback.walk_stack(innermost)]
    packages = {str(frame.f_globals.get("__name__")).partition(".")[0] for frame, _ in frames}
    stack = "".join(traceback.StackSummary.extract(reversed(frames[:FRAMES_MAX_COUNT])).format())
    return Blockage(job or "code outside any job", stack.rstrip(), is_debugged=not packages.isdisjoint(_DEBUGGERS))
