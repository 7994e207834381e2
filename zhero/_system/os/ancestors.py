"""The processes that have started this one. Only Linux shows their environment."""

import os
import sys


def origin_of_variable(name: str) -> int | None:
    """Return the id of the process that has set an environment variable: this process or one of its ancestors."""
    if sys.platform != "linux":
        return None
    pid, assignment = os.getpid(), f"\0{name}=".encode()
    try:
        while True:
            parent = int(_read(pid, "stat").rpartition(b")")[2].split()[1])
            has_inherited = assignment in b"\0" + _read(pid, "environ")
            # A fork shows the same initial environment and command as its parent.
            if not parent or not (has_inherited or _read(pid, "cmdline") == _read(parent, "cmdline")):
                return pid
            pid = parent
    except OSError:  # An ancestor may belong to another user.
        return pid if os.path.exists("/proc/self") else None


def _read(pid: int, name: str) -> bytes:
    with open(f"/proc/{pid}/{name}", "rb") as file:
        return file.read()
