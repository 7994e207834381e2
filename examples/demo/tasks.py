"""The demo's tasks: an ordinary task, a periodic task, a delayed task, and a broadcast task that runs on every node."""

import os
import platform
from pathlib import Path
from typing import TypedDict

import zhero

from .analysis import FileCounts, analyse_file
from .run_log import DELAYED, FINISHED, PERIODIC, STARTED, append_entry

RESULT_TTL_S = 900.0
"""How long the cluster keeps job results, even if nodes are killed. This time is longer than any run of the demo."""
PERIOD_MS = 1000


class DemoMemberInfo(TypedDict):
    """The process and platform of a member."""

    pid: int
    python: str
    system: str


# Use child processes, because parsing holds the GIL and threads would share one core. Pass a path instead of the file's
# contents, because every node can read the file.
@zhero.task(description="analyze one source file", executor="process", result_ttl=RESULT_TTL_S, announce=False)
def analyse(root: str, path: str) -> FileCounts:
    """Analyze the file at `path`, which is relative to `root`, and record the run."""
    append_entry(STARTED, path)
    counts = analyse_file(Path(root), path)
    append_entry(FINISHED, path)
    return counts


@zhero.task(description="record each run of a periodic task", frequency=f"{PERIOD_MS}ms", priority=10, announce=False)
async def make_round() -> None:
    """Record this periodic job's sequence number in the run log, so that skipped or repeated jobs can be seen."""
    append_entry(PERIODIC, str(zhero.current().number))


@zhero.task(description="record a delayed run", priority=10, result_ttl=RESULT_TTL_S, announce=False)
async def ring(api: zhero.Node) -> str:
    """Record in the run log that the delayed job has run, and return the name of its node."""
    append_entry(DELAYED)
    return api.name


@zhero.task(description="report each member's process and platform", scope="all", announce=False)
async def where_am_i() -> DemoMemberInfo:
    """Return this member's process id, Python version and operating system."""
    return {"pid": os.getpid(), "python": platform.python_version(), "system": platform.system()}


TASKS = (analyse, make_round, ring, where_am_i)
