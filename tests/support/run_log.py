"""The run log: an append-only file that records what happened in a trial, independently of any node's memory.

Each line is one event in JSON, with its kind, its time and the name of its process. Each append is a single `write`, so
lines from several processes never mix, and a killed process leaves no partial line. Times come from the system's
monotonic clock, which all processes on the machine share.

The nodes under test import this module, so it uses only the standard library.
"""

from __future__ import annotations

import json
import os
import time
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zhero import Context

RUN_LOG = "events.jsonl"


def append_events(path: Path | str, event: str, process: str, *entries: dict[str, Any]) -> None:
    """Append one event for each entry, which holds the fields of the event."""
    common = {"event": event, "at": time.monotonic(), "process": process}
    lines = "".join(json.dumps(common | fields) + "\n" for fields in entries)
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    try:
        os.write(descriptor, lines.encode())
    finally:
        os.close(descriptor)


class EventReader:
    """A reader of a run log that is still growing."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def read_new(self) -> list[SimpleNamespace]:
        """Return the events whose lines have become complete since the last call."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        return [SimpleNamespace(json.loads(line)) for line in complete.decode().splitlines()]


class LogWriter:
    """The writer of the runs and enqueue calls of one process.

    Args:
        folder: The directory of the run log.
        name: The name of the process, which is never reused.
    """

    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self._path = str(folder / RUN_LOG)

    def record(self, event: str, **fields: Any) -> None:
        """Record an event of any kind."""
        append_events(self._path, event, self.name, fields)

    def started(self, job: Context, number: int = 0) -> None:
        """Record the start of a run. `number` is the caller's own number for the job, if it has one."""
        self.record("start", task=job.task, job=job.job_id, token=job.token, occurrence=job.number, number=number)

    def ended(self, job: Context) -> None:
        """Record the end of a run."""
        self.record("end", job=job.job_id, token=job.token)

    def accepted(self, task: str, jobs: Iterable[str], called_at_s: float, run_in_s: float = 0.0) -> None:
        """Record the jobs that one enqueue call accepted."""
        call = {"task": task, "called_at_s": called_at_s, "run_in_s": run_in_s}
        append_events(self._path, "accepted", self.name, *({"job": job, **call} for job in jobs))

    def unsure(self, jobs: Iterable[str]) -> None:
        """Record jobs whose enqueue raised `NotAccepted`, so that they may or may not run."""
        self.record("unsure", jobs=list(jobs))

    def refused(self, error: Exception) -> None:
        """Record that an enqueue call raised an error."""
        self.record("refused", error=f"{type(error).__name__}: {error}")


@dataclass(slots=True)
class Run:
    """One run of a job.

    Attributes:
        node: The name of the process.
        number: The caller's own number for the job, or 0.
        occurrence: The occurrence number of a scheduled run, or 0.
        ended_s: The time of its end, or 0 if it has not finished.
    """

    node: str
    task: str
    job: str
    number: int
    occurrence: int
    token: tuple[int, int]
    began_s: float
    ended_s: float = 0.0


@dataclass(frozen=True, slots=True)
class EnqueueRecord:
    """A job whose enqueue call succeeded. It must not start earlier than `run_in_s` after `called_at_s`."""

    job: str
    task: str
    enqueuer: str
    called_at_s: float
    returned_at_s: float
    run_in_s: float


class LogReader:
    """What the `LogWriter`s of a folder have recorded so far. Call `read` to load new events.

    Attributes:
        runs: The runs of each job, in log order.
        ends: For each job, the time at which it last finished in each process.
        accepted: The enqueue record of each accepted job.
        unsure: The jobs that may or may not run.
        refused: The errors that enqueue calls raised.
        others: The events of all other kinds, by kind.
    """

    def __init__(self, folder: Path) -> None:
        self.runs: dict[str, list[Run]] = defaultdict(list)
        self.ends: dict[str, dict[str, float]] = defaultdict(dict)
        self.accepted: dict[str, EnqueueRecord] = {}
        self.unsure: set[str] = set()
        self.refused: list[str] = []
        self.others: dict[str, list[SimpleNamespace]] = defaultdict(list)
        self._events = EventReader(folder / RUN_LOG)
        self._unfinished: set[str] = set()

    def read(self) -> LogReader:
        """Load the events that were written since the last call, and return this reader."""
        for event in self._events.read_new():
            self._add(event)
        return self

    def _add(self, event: SimpleNamespace) -> None:
        match event.event:
            case "start":
                token = tuple(event.token)
                run = Run(event.process, event.task, event.job, event.number, event.occurrence, token, event.at)
                self.runs[event.job].append(run)
            case "end":
                for run in self.runs[event.job]:
                    if (run.node, run.token) == (event.process, tuple(event.token)):
                        run.ended_s = event.at
                self.ends[event.job][event.process] = event.at
                self._unfinished.discard(event.job)
            case "accepted":
                self.accepted[event.job] = EnqueueRecord(
                    event.job, event.task, event.process, event.called_at_s, event.at, event.run_in_s
                )
                if event.job not in self.ends:
                    self._unfinished.add(event.job)
            case "unsure":
                self.unsure.update(event.jobs)
            case "refused":
                self.refused.append(event.error)
            case kind:
                self.others[kind].append(event)

    def has_started(self, count: int) -> bool:
        """Return whether at least `count` jobs have started."""
        return len(self.read().runs) >= count

    @property
    def missing(self) -> Collection[str]:
        """The accepted jobs that have not finished."""
        return self._unfinished

    def starts(self) -> list[Run]:
        """Return all runs, sorted by start time."""
        return sorted((run for runs in self.runs.values() for run in runs), key=lambda item: item.began_s)
