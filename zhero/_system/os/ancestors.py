"""The processes that have started this one. Only Linux shows their environment."""

import contextlib
import sys

lazy import psutil


def origin_of_variable(name: str) -> int | None:
    """Return the id of the process that has set an environment variable: this process or one of its ancestors."""
    if sys.platform != "linux":
        return None
    process = None
    with contextlib.suppress(psutil.Error, OSError):  # An ancestor may belong to another user.
        process = psutil.Process()
        # A fork shows the same initial environment and command as its parent.
        while (parent := process.parent()) and (name in process.environ() or process.cmdline() == parent.cmdline()):
            process = parent
    return None if process is None else process.pid
