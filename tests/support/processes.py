"""Inspection of the processes that a test has started. On a system without /proc, `ps` gives the answers."""

from __future__ import annotations

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

HAS_PROC = os.path.exists("/proc/self")

needs_proc = pytest.mark.skipif(not HAS_PROC, reason="reads /proc")


def is_gone(pid: int) -> bool:
    """Return whether the process has exited, counting a zombie as exited."""
    if not HAS_PROC:
        state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout.strip()
        return not state or state.startswith("Z")
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


def children_of(pid: int) -> set[int]:
    """Return the ids of the process's children, including zombies."""
    if not HAS_PROC:
        with subprocess.Popen(["ps", "-A", "-o", "pid=", "-o", "ppid="], stdout=subprocess.PIPE) as ps:
            rows = [[*map(int, line.split())] for line in ps.communicate()[0].splitlines()]
        return {child for child, parent in rows if parent == pid and child != ps.pid}
    children: set[int] = set()
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # The thread has just ended.
            children.update(map(int, file.read_text().split()))
    return children
