"""The run log: an append-only file that records which task ran on which node, and when.

A job appends one line when it starts and another line when it ends. Each line is a single unbuffered write. Lines from
different processes therefore never mix, and a killed process loses no line. Timestamps come from the monotonic clock,
which all processes on a machine share.

Two environment variables hold the path of the file and the name of the node. If they are not set, nothing is recorded.
"""

import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

RUN_LOG_VARIABLE, NODE_VARIABLE = "DEMO_RECORD", "DEMO_NODE"
"""The environment variables that hold the path of the run log and the name of the node."""

STARTED, FINISHED, PERIODIC, DELAYED = "began", "ended", "round", "rang"
"""The kinds of entry in the demo's log of job runs.

In order, they record that a file analysis started, that a file analysis finished, that the periodic task ran, and that
the delayed job ran.
"""


class RunLogEntry(NamedTuple):
    """One line of the log of job runs. `detail` is the path of a file, or the sequence number of a periodic job."""

    kind: str
    node: str
    at_s: float
    detail: str


class LoggedRun(NamedTuple):
    """One execution of a file analysis job. `finished_s` is None if the job never recorded that it finished."""

    node: str
    path: str
    started_s: float
    finished_s: float | None


def append_entry(kind: str, detail: str = "") -> None:
    """Append an entry to the run log, if this process belongs to a demo node."""
    path = os.environ.get(RUN_LOG_VARIABLE)
    if path is None:
        return
    line = f"{kind}\t{os.environ[NODE_VARIABLE]}\t{time.monotonic():.6f}\t{detail}\n".encode()
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, line)
    finally:
        os.close(descriptor)


class RunLogReader:
    """An incremental reader of the run log. `entries` holds all entries read so far."""

    def __init__(self, path: Path) -> None:
        self.entries: list[RunLogEntry] = []
        self._path = path
        self._offset = 0

    def read(self) -> list[RunLogEntry]:
        """Read and return the new entries, in file order. Return an empty list if the file does not exist yet."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
        except FileNotFoundError:
            return []
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        fields = (line.split("\t", 3) for line in complete.decode().split("\n")[:-1])
        new = [RunLogEntry(kind, node, float(at_s), detail) for kind, node, at_s, detail in fields]
        self.entries += new
        return new


def collect_runs(entries: Iterable[RunLogEntry]) -> list[LoggedRun]:
    """Match each job's start entry with its end entry, and return the resulting runs in order of their start."""
    runs: list[LoggedRun] = []
    open_runs: dict[tuple[str, str], int] = {}
    for kind, node, at_s, detail in entries:
        if kind == STARTED:
            open_runs[node, detail] = len(runs)
            runs.append(LoggedRun(node, detail, at_s, None))
        elif kind == FINISHED and (index := open_runs.pop((node, detail), None)) is not None:
            runs[index] = runs[index]._replace(finished_s=at_s)
    return runs
