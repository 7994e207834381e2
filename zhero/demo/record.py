"""The run log: an append-only file that records which task ran on which node, and when.

A run appends one line when it starts and one when it ends, each with a single write. Any number of processes can
therefore share the file, and a run is recorded even if its process is killed. Timestamps come from the monotonic clock,
which all processes on a machine share.

Tasks find the file and their node's name in two environment variables, which child processes inherit from the node. If
the variables are not set, nothing is recorded.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

RECORD, NODE = "DEMO_RECORD", "DEMO_NODE"
"""The environment variables that hold the path of the run log and the name of the node."""

BEGAN, ENDED, ROUND, RANG = "began", "ended", "round", "rang"
"""The kinds of entry: an analysis started, an analysis finished, the periodic task ran, the delayed job ran."""


class Entry(NamedTuple):
    """One line of the run log. `detail` is a file path or an occurrence number."""

    kind: str
    node: str
    at_s: float
    what: str


class Run(NamedTuple):
    """One run of an analysis. `finished_s` is None if the run log has no end for it."""

    node: str
    path: str
    began_s: float
    ended_s: float | None


def note(kind: str, what: str = "") -> None:
    """Append an entry to the run log, if this process belongs to a demo node."""
    place = os.environ.get(RECORD)
    if place is None:
        return
    line = f"{kind}\t{os.environ[NODE]}\t{time.monotonic():.6f}\t{what}\n".encode()
    descriptor = os.open(place, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, line)
    finally:
        os.close(descriptor)


class Record:
    """An incremental reader of the run log. `entries` holds all entries read so far."""

    def __init__(self, place: Path) -> None:
        self.entries: list[Entry] = []
        self._place = place
        self._offset = 0

    def read(self) -> list[Entry]:
        """Read and return the new entries, in file order. Return an empty list if the file does not exist yet."""
        try:
            with self._place.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
        except FileNotFoundError:
            return []
        whole = data[: data.rfind(b"\n") + 1]
        self._offset += len(whole)
        fields = (line.split("\t", 3) for line in whole.decode().split("\n")[:-1])
        new = [Entry(kind, node, float(at_s), what) for kind, node, at_s, what in fields]
        self.entries += new
        return new


def runs_of(entries: Iterable[Entry]) -> list[Run]:
    """Pair the start and end entries into runs, in the order in which the runs started."""
    runs: list[Run] = []
    open_runs: dict[tuple[str, str], int] = {}
    for kind, node, at_s, what in entries:
        if kind == BEGAN:
            open_runs[node, what] = len(runs)
            runs.append(Run(node, what, at_s, None))
        elif kind == ENDED and (place := open_runs.pop((node, what), None)) is not None:
            runs[place] = runs[place]._replace(ended_s=at_s)
    return runs
