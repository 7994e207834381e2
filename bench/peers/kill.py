"""The kill trial: one of two workers is killed while they run 1,000 jobs of 10 ms.

All processes of that worker get SIGKILL at once. The jobs that it was running or had prefetched are *stranded*. A
running job is stranded until it starts again elsewhere. A prefetched job can be recognized only because it finishes
more than a second after all other work.

A job that has not finished at the time limit counts as lost, although the system may recover it later. The report
states the limit, and each system's documentation states its recovery time.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ..measure import Wrong
from .rows import PATIENCE_S, WARM_UP
from .stage import Mark, Stage, session_of
from .systems import System

SLOTS = 4
QUIET_S = 1.0
"""A job that finishes after this much time without any other job finishing counts as stranded."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a kill trial.

    Attributes:
        jobs: Number of jobs in the trial.
        running: Number of jobs that the killed worker was running.
        lost: Number of jobs that had not finished at the time limit.
        again: Number of jobs that started more than once.
        stranded: Number of jobs that restarted or finished only after the kill was detected, or never.
        stranded_s: Longest time from the kill until a stranded job recovered, or 0 if none did.
    """

    jobs: int
    running: int
    lost: int
    again: int
    stranded: int
    stranded_s: float


def judged(marks: Sequence[Mark], jobs: int, killed_at: float, victim: frozenset[int]) -> Outcome:
    """Compute the outcome of a kill trial from its marks.

    Args:
        victim: The ids of the killed processes.
    """
    starts = Counter(mark.number for mark in marks if not mark.end)
    ended = sorted((mark.at, mark.number) for mark in marks if mark.end)
    done = {number for _, number in ended}
    cut = {mark.number for mark in marks if mark.process in victim and not mark.end}
    cut -= {mark.number for mark in marks if mark.process in victim and mark.end}
    spans = dict.fromkeys(cut, 0.0)
    for mark in marks:
        if mark.number in cut and mark.process not in victim and not mark.end:
            spans[mark.number] = max(spans[mark.number], mark.at - killed_at)
    quiet_from = killed_at
    first_end: dict[int, float] = {}
    for at, number in ended:
        first_end.setdefault(number, at)
    for at, number in sorted((at, number) for number, at in first_end.items()):
        if at > killed_at and at - quiet_from > QUIET_S:
            spans.setdefault(number, at - killed_at)
        elif at > killed_at:
            quiet_from = at
    lost = set(range(jobs)) - done
    return Outcome(
        jobs,
        len(cut),
        len(lost),
        sum(count > 1 for count in starts.values()),
        len(spans.keys() | lost),
        max(spans.values(), default=0.0),
    )


async def strike(
    system: System, python: str, folder: Path, jobs: int, limit_s: float, turn_of: asyncio.Lock
) -> Outcome:
    """Kill a worker and return what happened to its jobs.

    Args:
        work_lock: A lock that is held while jobs run, and released while waiting for stranded jobs.

    Raises:
        BenchmarkError: The workers did not run jobs before the kill.
    """
    folder.mkdir(mode=0o700)
    async with Stage(system, python, folder, slots=SLOTS, long=True) as stage:
        async with turn_of:
            killed_at, victim = await _until_killed(stage, jobs)
            await _until_quiet(stage, jobs, killed_at, limit_s)
        while not _all_ended(stage, jobs) and time.monotonic() < killed_at + limit_s:
            await asyncio.sleep(0.1)
        return judged(stage.marks(), jobs, killed_at, victim)


async def _until_killed(stage: Stage, jobs: int) -> tuple[float, frozenset[int]]:
    await stage.start_producer()
    for _ in range(2):
        await stage.start_worker()
    await stage.order("meet", count=3)
    await _both_run(stage)
    stage.wipe()
    ordered = asyncio.create_task(stage.order("work", first=0, count=jobs))
    try:
        victim = stage.workers[0]
        # Each job leaves two marks, so this waits for a third of the jobs.
        if not await stage.reach(2 * jobs // 3, PATIENCE_S):
            raise Wrong(f"{stage.system.name}: {stage.count()} marks of {jobs} jobs after {PATIENCE_S:g} s")
        processes = frozenset(
            process for process in {mark.process for mark in stage.marks()} if session_of(process) == victim.pid
        )
        killed_at = time.monotonic()
        await stage.kill(victim)
        await ordered
    finally:
        ordered.cancel()
    return killed_at, processes


async def _both_run(stage: Stage) -> None:
    """Enqueue warm-up jobs until both workers have run some."""
    until, first = time.monotonic() + PATIENCE_S, 0
    while time.monotonic() < until:
        await stage.order("work", first=first, count=WARM_UP)
        first += WARM_UP
        await stage.reach(2 * first, PATIENCE_S)
        if len({session_of(mark.process) for mark in stage.marks()}) > 1:
            return
    raise Wrong(f"{stage.system.name}: only one of two workers runs jobs")


async def _until_quiet(stage: Stage, jobs: int, killed_at: float, limit_s: float) -> None:
    """Wait until all jobs have finished, no mark has appeared for `QUIET_S`, or the time limit has passed."""
    count, since = stage.count(), time.monotonic()
    while not _all_ended(stage, jobs) and time.monotonic() < min(since + QUIET_S, killed_at + limit_s):
        await asyncio.sleep(0.05)
        if stage.count() != count:
            count, since = stage.count(), time.monotonic()


def _all_ended(stage: Stage, jobs: int) -> bool:
    return len({mark.number for mark in stage.marks() if mark.end}) >= jobs
