"""The kill trial: one of two workers is killed while they run 1,000 jobs of 10 ms.

All processes of that worker get SIGKILL at once. The jobs that it was running or had prefetched are *stranded*. A
running job is stranded until it starts again elsewhere. A prefetched job can be recognized only because it finishes
more than a second after all other work.

A job that has not finished at the time limit counts as lost, although the system may recover it later. The report
states the limit, and each system's documentation states its recovery time.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.measure import BenchmarkError

from .deployment import RUN_MAX_S, Deployment, Setup, session_of
from .marks import Mark
from .systems import System

SETUP = Setup("long", slots=4, producer_slots=0, cold=True)
WARM_UP = 50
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


def analyze_kill(marks: Sequence[Mark], jobs: int, killed_at: float, victim: frozenset[int]) -> Outcome:
    """Compute the outcome of a kill trial from its marks.

    Args:
        victim: The ids of the killed processes.
    """
    starts = Counter(mark.number for mark in marks if not mark.end)
    ended = sorted((mark.at, mark.number) for mark in marks if mark.end)
    done = {number for _, number in ended}
    interrupted = {mark.number for mark in marks if mark.process in victim and not mark.end}
    interrupted -= {mark.number for mark in marks if mark.process in victim and mark.end}
    delays_s = dict.fromkeys(interrupted, 0.0)
    for mark in marks:
        if mark.number in interrupted and mark.process not in victim and not mark.end:
            delays_s[mark.number] = max(delays_s[mark.number], mark.at - killed_at)
    quiet_from = killed_at
    first_end: dict[int, float] = {}
    for at, number in ended:
        first_end.setdefault(number, at)
    for at, number in sorted((at, number) for number, at in first_end.items()):
        if at > killed_at and at - quiet_from > QUIET_S:
            delays_s.setdefault(number, at - killed_at)
        elif at > killed_at:
            quiet_from = at
    lost = set(range(jobs)) - done
    return Outcome(
        jobs,
        len(interrupted),
        len(lost),
        sum(count > 1 for count in starts.values()),
        len(delays_s.keys() | lost),
        max(delays_s.values(), default=0.0),
    )


async def run_kill_trial(
    system: System, python: str, folder: Path, jobs: int, limit_s: float, work_lock: asyncio.Lock
) -> Outcome:
    """Kill a worker and return what happened to its jobs.

    Args:
        work_lock: A lock that is held while jobs run, and released while waiting for stranded jobs.

    Raises:
        BenchmarkError: The workers did not run jobs before the kill.
    """
    folder.mkdir(mode=0o700)
    async with Deployment(system, python, folder, SETUP) as deployment:
        async with work_lock:
            killed_at, victim = await _until_killed(deployment, jobs)
            await _until_quiet(deployment, jobs, killed_at, limit_s)
        while not _all_ended(deployment, jobs) and time.monotonic() < killed_at + limit_s:
            await asyncio.sleep(0.1)
        return analyze_kill(deployment.marks.read(), jobs, killed_at, victim)


async def _until_killed(deployment: Deployment, jobs: int) -> tuple[float, frozenset[int]]:
    await deployment.start_producer()
    for _ in range(2):
        await deployment.start_worker()
    await deployment.send_command("meet", count=3)
    await _wait_for_both_workers(deployment)
    deployment.marks.skip()
    ordered = asyncio.create_task(deployment.send_command("work", first=0, count=jobs))
    try:
        victim = deployment.workers[0]
        # Each job leaves two marks, so this waits for a third of the jobs.
        if not await deployment.wait_for_marks(2 * jobs // 3, RUN_MAX_S):
            raise BenchmarkError(
                f"{deployment.system.name}: {deployment.marks.count()} marks of {jobs} jobs after {RUN_MAX_S:g} s"
            )
        processes = frozenset(
            process
            for process in {mark.process for mark in deployment.marks.read()}
            if session_of(process) == victim.pid
        )
        killed_at = time.monotonic()
        await deployment.kill(victim)
        await ordered
    finally:
        ordered.cancel()
    return killed_at, processes


async def _wait_for_both_workers(deployment: Deployment) -> None:
    """Enqueue warm-up jobs until both workers have run some."""
    until, first = time.monotonic() + RUN_MAX_S, 0
    while time.monotonic() < until:
        await deployment.send_command("work", first=first, count=WARM_UP)
        first += WARM_UP
        await deployment.wait_for_marks(2 * first, RUN_MAX_S)
        if len({session_of(mark.process) for mark in deployment.marks.read()}) > 1:
            return
    raise BenchmarkError(f"{deployment.system.name}: only one of two workers runs jobs")


async def _until_quiet(deployment: Deployment, jobs: int, killed_at: float, limit_s: float) -> None:
    """Wait until all jobs have finished, no mark has appeared for `QUIET_S`, or the time limit has passed."""
    count, since = deployment.marks.count(), time.monotonic()
    while not _all_ended(deployment, jobs) and time.monotonic() < min(since + QUIET_S, killed_at + limit_s):
        await asyncio.sleep(0.05)
        if deployment.marks.count() != count:
            count, since = deployment.marks.count(), time.monotonic()


def _all_ended(deployment: Deployment, jobs: int) -> bool:
    return len({mark.number for mark in deployment.marks.read() if mark.end}) >= jobs
