"""Two append-only files that record what happened in a chaos trial, independently of any node's memory.

Task code writes a line to the *run log* when a run starts and when it ends. Callers write a line to the *enqueue log*
when an enqueue call returns. Each line is a single `write` in append mode, so lines from several processes never mix,
and a killed process leaves no partial line. Times come from the system's monotonic clock, which all processes on the
machine share.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from pathlib import Path

RUN_LOG = "runs"
ENQUEUE_LOG = "enqueues"
REPORT_DELAY_S = 1.0
"""Time after the end of a run during which its result may not have reached any other node."""


@dataclass(frozen=True, slots=True)
class Run:
    """One start of a job.

    Attributes:
        node: The name of the process, which is never reused.
        number: The occurrence number of a scheduled run, or 0.
    """

    job: str
    task: str
    node: str
    number: int
    token: tuple[int, int]
    at_s: float


@dataclass(frozen=True, slots=True)
class EnqueueRecord:
    """A job whose enqueue call succeeded. It must not start earlier than `run_in_s` after `called_at_s`."""

    job: str
    task: str
    enqueuer: str
    called_at_s: float
    returned_at_s: float
    run_in_s: float


class LogWriter:
    """The writer of both logs for one process.

    Args:
        folder: The directory of the logs.
        name: The name of the process.
    """

    def __init__(self, folder: Path, name: str) -> None:
        self._name = name
        self._run_log, self._enqueue_log = (_open_for_append(folder / file) for file in (RUN_LOG, ENQUEUE_LOG))

    def started(self, task: str, job: str, number: int, token: tuple[int, int]) -> None:
        """Record the start of a run."""
        self._write_run("start", task, job, number, token)

    def ended(self, task: str, job: str, number: int, token: tuple[int, int]) -> None:
        """Record the end of a run."""
        self._write_run("end", task, job, number, token)

    def _write_run(self, kind: str, task: str, job: str, number: int, token: tuple[int, int]) -> None:
        line = f"{kind} {task} {job} {self._name} {number} {token[0]} {token[1]} {time.monotonic():.6f}\n"
        os.write(self._run_log, line.encode())

    def accepted(self, task: str, jobs: Iterable[str], called_at_s: float, run_in_s: float = 0.0) -> None:
        """Record the jobs that one enqueue call accepted."""
        self._write_enqueues("accepted", task, jobs, called_at_s, run_in_s)

    def unsure(self, task: str, jobs: Iterable[str], called_at_s: float, run_in_s: float = 0.0) -> None:
        """Record jobs whose enqueue raised `NotAccepted`, so that they may or may not run."""
        self._write_enqueues("unsure", task, jobs, called_at_s, run_in_s)

    def refused(self, task: str, reason: str, called_at_s: float) -> None:
        """Record that an enqueue call raised an error."""
        self._write_enqueues("refused", task, ["_".join(reason.split()) or "-"], called_at_s, 0.0)

    def _write_enqueues(self, kind: str, task: str, jobs: Iterable[str], called_at_s: float, run_in_s: float) -> None:
        tail = f"{self._name} {called_at_s:.6f} {time.monotonic():.6f} {run_in_s:.3f}"
        os.write(self._enqueue_log, "".join(f"{kind} {task} {job} {tail}\n" for job in jobs).encode())


def _open_for_append(file: Path) -> int:
    return os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)


@dataclass(slots=True)
class LogReader:
    """The contents of both logs so far. Call `read` to load new lines.

    Attributes:
        runs: The starts of each job, in log order.
        ends: For each job, the time at which it last finished in each process.
        accepted: The enqueue record of each accepted job.
        unsure: The jobs that may or may not run.
        refused: The errors that enqueue calls raised.
    """

    folder: Path
    runs: dict[str, list[Run]] = field(default_factory=lambda: defaultdict[str, list[Run]](list))
    ends: dict[str, dict[str, float]] = field(default_factory=lambda: defaultdict[str, dict[str, float]](dict))
    accepted: dict[str, EnqueueRecord] = field(default_factory=dict[str, EnqueueRecord])
    unsure: set[str] = field(default_factory=set[str])
    refused: list[str] = field(default_factory=list[str])
    _offsets: dict[str, int] = field(default_factory=lambda: {RUN_LOG: 0, ENQUEUE_LOG: 0})
    _unfinished: set[str] = field(default_factory=set[str])

    def read(self) -> LogReader:
        """Load the lines that were written since the last call, and return this reader."""
        for fields in self._new_lines(RUN_LOG):
            kind, task, job, node, number, epoch, attempt, at_s = fields
            if kind == "start":
                run = Run(job, task, node, int(number), (int(epoch), int(attempt)), float(at_s))
                self.runs[job].append(run)
            else:
                self.ends[job][node] = float(at_s)
                self._unfinished.discard(job)
        for kind, task, job, enqueuer, called_at, returned_at, run_in in self._new_lines(ENQUEUE_LOG):
            if kind == "accepted":
                self.accepted[job] = EnqueueRecord(
                    job, task, enqueuer, float(called_at), float(returned_at), float(run_in)
                )
                if job not in self.ends:
                    self._unfinished.add(job)
            elif kind == "unsure":
                self.unsure.add(job)
            else:
                self.refused.append(job)
        return self

    def has_started(self, count: int) -> bool:
        """Return whether at least `count` jobs have started."""
        return len(self.read().runs) >= count

    def _new_lines(self, name: str) -> Iterable[list[str]]:
        file = self.folder / name
        if not file.exists():
            return
        with file.open("rb") as opened:
            opened.seek(self._offsets[name])
            data = opened.read()
        data = data[: data.rfind(b"\n") + 1]
        self._offsets[name] += len(data)
        for line in data.decode().splitlines():
            yield line.split()

    @property
    def missing(self) -> Collection[str]:
        """The accepted jobs that have not finished."""
        return self._unfinished

    def starts(self) -> list[Run]:
        """Return all runs, sorted by start time."""
        return sorted((run for runs in self.runs.values() for run in runs), key=lambda item: item.at_s)


@dataclass(frozen=True, slots=True)
class Fault:
    """The period in which a process was faulty: from its kill onward, or while it was suspended."""

    since_s: float
    until_s: float = inf

    def justifies(self, run: Run, ended_s: float) -> bool:
        """Return whether this fault justifies repeating `run`, which was in progress or not yet reported."""
        return run.at_s <= self.until_s + REPORT_DELAY_S and ended_s >= self.since_s - REPORT_DELAY_S


@dataclass(slots=True)
class CheckResult:
    """The result of checking the logs. The trial has passed if `violations` is empty.

    Attributes:
        accepted: The number of accepted jobs.
        repeated: The number of extra starts that a fault justifies.
        lost: The accepted jobs that never finished.
        twice: The jobs that started more often than faults justify, with their runs.
        early: The jobs that started before they were due.
        stale: The jobs whose fencing token did not increase from one run to the next.
        unknown: The jobs that ran without an enqueue record, although no enqueueing process was killed.
    """

    accepted: int
    repeated: int
    lost: list[str]
    twice: list[str]
    early: list[str]
    stale: list[str]
    unknown: list[str]

    @property
    def violations(self) -> list[str]:
        """A description of each kind of violated guarantee."""
        kinds = {"lost": self.lost, "twice": self.twice, "early": self.early, "stale": self.stale}
        kinds["unknown"] = self.unknown
        return [f"{kind}: {len(jobs)}, first {jobs[0]}" for kind, jobs in kinds.items() if jobs]


def check_logs(reader: LogReader, faults: Mapping[str, Sequence[Fault]], enqueuers_faulted: bool) -> CheckResult:
    """Check the recorded runs against zhero's guarantees.

    Args:
        reader: A reader that has loaded all lines.
        faults: The faults of each process that was killed, or suspended for long enough to be declared dead. Only the
            jobs that it was running then may run again.
        enqueuers_faulted: Whether an enqueueing process was killed, so that enqueue records may be missing.
    """
    repeated = 0
    twice: list[str] = []
    early: list[str] = []
    stale: list[str] = []
    unknown: list[str] = []
    for job, runs in reader.runs.items():
        ended_s = reader.ends.get(job, {})
        unjustified = [
            run
            for run in runs
            if not any(item.justifies(run, ended_s.get(run.node, inf)) for item in faults.get(run.node, ()))
        ]
        if len(unjustified) > 1 or len({run.node for run in runs}) < len(runs):
            twice.append(f"{job} {[(item.node, item.token, round(item.at_s, 3)) for item in runs]}")
        elif len(runs) > 1:
            repeated += len(runs) - 1
        tokens = [run.token for run in sorted(unjustified, key=lambda item: item.at_s)]
        if len(runs) > 1 and (len({run.token for run in runs}) < len(runs) or tokens != sorted(tokens)):
            stale.append(f"{job} {[(item.node, item.token) for item in runs]}")
        record = reader.accepted.get(job)
        if record is not None:
            if runs[0].at_s < record.called_at_s + record.run_in_s:
                early.append(f"{job} {runs[0].at_s - record.called_at_s - record.run_in_s:.4f} s")
        elif not runs[0].number and job not in reader.unsure and not enqueuers_faulted:
            unknown.append(job)
    return CheckResult(len(reader.accepted), repeated, sorted(reader.missing), twice, early, stale, unknown)
