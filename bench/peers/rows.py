"""The measurements of one round for one system.

Each round starts a new Redis server, producer and worker. All values are costs; the tables convert some to jobs per
second. Rows:

- `first job`: the time from starting a worker until a waiting job starts. For a single process, the time from its
  start.
- `sustained`: the time per job while one producer enqueues in bulk and one worker runs the jobs, from the first call
  until the last job starts.
- `500 clients`: the same with 500 clients that each await one enqueue at a time.
- `start`: the time from an enqueue call until the job starts, on an idle system.
- `late`: how long after their due time delayed jobs start. They are enqueued one by one with the same delay.
- `memory`: the bytes per queued job, in Redis or in each process that holds the job.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..measure import BenchmarkError, percentile
from .deployment import Deployment, resident_bytes
from .systems import System

SUSTAINED, CLIENTS = "sustained", "500 clients"
START_P50, START_P99 = "start, p50", "start, p99"
LATE_P50, LATE_P99 = "late, p50", "late, p99"
FIRST, MEMORY = "first job", "memory"
UNITS = {
    SUSTAINED: "us/job",
    CLIENTS: "us/job",
    START_P50: "ms",
    START_P99: "ms",
    LATE_P50: "ms",
    LATE_P99: "ms",
    FIRST: "ms",
    MEMORY: "bytes/job",
}
"""The unit of each row."""
CLIENT_COUNT = 500
TIMEOUT_S = 60.0
"""Time to wait for the jobs of a row before it fails."""
WARM_UP = 50
LATE_MIN_MS = 0.001
"""Lower bound for lateness. Punctual and early jobs count as this value, because ratios need a positive number."""


@dataclass(frozen=True, slots=True)
class Amounts:
    """The size of one round.

    Attributes:
        seconds: Approximate duration of the `sustained` row. The `500 clients` row uses half as many jobs.
        starts: Number of jobs in the `start` row.
        gap_s: Average time between those jobs.
        later: Number of jobs in the `late` row.
        ahead_s: Delay of those jobs.
    """

    seconds: float
    starts: int
    gap_s: float
    later: int
    ahead_s: float


@dataclass(slots=True)
class RoundResult:
    """The results of one round for one system.

    Attributes:
        figures: The cost for each row.
        counted: The number of jobs enqueued and of marks found, for each row.
        early: Number of delayed jobs that started before they were due.
    """

    figures: dict[str, float] = field(default_factory=dict[str, float])
    counted: dict[str, tuple[int, int]] = field(default_factory=dict[str, tuple[int, int]])
    early: int = 0


async def measure_round(system: System, python: str, folder: Path, amounts: Amounts) -> RoundResult:
    """Run one round for one system.

    Raises:
        BenchmarkError: The system did not run its jobs.
    """
    result = RoundResult()
    (folder / "run").mkdir(mode=0o700)
    (folder / "memory").mkdir(mode=0o700)
    async with Deployment(system, python, folder / "run") as deployment:
        result.figures[FIRST] = await first_job(deployment)
        await time_per_job_us(deployment, result, "warm-up", WARM_UP, "many")
        count = max(WARM_UP, round(system.rate * amounts.seconds))
        result.figures[SUSTAINED] = await time_per_job_us(deployment, result, SUSTAINED, count, "many")
        count = max(CLIENT_COUNT, count // 2)
        result.figures[CLIENTS] = await time_per_job_us(
            deployment, result, CLIENTS, count, "clients", clients=CLIENT_COUNT
        )
        starts = await start_delays_ms(deployment, result, START_P50, amounts.starts, "paced", gap_s=amounts.gap_s)
        late = await start_delays_ms(deployment, result, LATE_P50, amounts.later, "later", span_s=amounts.ahead_s)
        result.early = sum(delay_ms < 0 for delay_ms in late)
        late = [max(delay_ms, LATE_MIN_MS) for delay_ms in late]
        for row, spans, share in (
            (START_P50, starts, 0.5),
            (START_P99, starts, 0.99),
            (LATE_P50, late, 0.5),
            (LATE_P99, late, 0.99),
        ):
            result.figures[row] = percentile(spans, share)
    async with Deployment(system, python, folder / "memory", slots=0, long=True) as deployment:
        jobs = max(1_000, round(system.rate * amounts.seconds))
        if not system.alone:
            result.figures[MEMORY] = await memory(deployment, jobs)
    return result


async def first_job(deployment: Deployment) -> float:
    """Return the milliseconds from starting the worker (or the only process) until its first job starts."""
    started_at = time.monotonic()
    await deployment.start_producer()
    await deployment.send_command("many", first=0, count=1)
    if not deployment.system.alone:
        command = await asyncio.to_thread(deployment.worker_command)
        started_at = time.monotonic()
        await deployment.spawn_worker(command)
    if not await deployment.wait_for_marks(1, TIMEOUT_S):
        raise BenchmarkError(
            f"{deployment.system.name}: no job has run after {TIMEOUT_S:g} s: {deployment.last_log_line()}"
        )
    elapsed_ms = (deployment.marks()[0].at - started_at) * 1e3
    await deployment.start_auxiliary()
    return elapsed_ms


async def time_per_job_us(
    deployment: Deployment, result: RoundResult, row: str, count: int, command: str, **arguments: int
) -> float:
    """Return the microseconds per job, from the first enqueue call until the last job starts."""
    answer = await run_jobs(deployment, result, row, count, command, **arguments)
    started_at: float = answer["began"]
    return (max(mark.at for mark in deployment.marks()) - started_at) / count * 1e6


async def start_delays_ms(
    deployment: Deployment, result: RoundResult, row: str, count: int, command: str, **arguments: float
) -> Sequence[float]:
    """Return the milliseconds from each job's enqueue time or due time until its start.

    Raises:
        BenchmarkError: A job from an earlier row ran.
    """
    answer = await run_jobs(deployment, result, row, count, command, **arguments)
    marks = deployment.marks()
    if any(mark.number >= count for mark in marks):
        raise BenchmarkError(f"{deployment.system.name}, {row}: a job from the previous row ran late or twice")
    return [(mark.at - answer["at"][mark.number]) * 1e3 for mark in marks]


async def run_jobs(
    deployment: Deployment, result: RoundResult, row: str, count: int, command: str, **arguments: float
) -> dict[str, Any]:
    """Send an enqueue command, wait until all its jobs have run, and return the producer's reply.

    Raises:
        BenchmarkError: Some jobs had not run after `TIMEOUT_S`.
    """
    deployment.clear_marks()
    answer = await deployment.send_command(command, first=0, count=count, **arguments)
    complete = await deployment.wait_for_marks(count, TIMEOUT_S)
    result.counted[row] = (count, deployment.count())
    if not complete:
        raise BenchmarkError(
            f"{deployment.system.name}, {row}: {deployment.count()} of {count} jobs have run after {TIMEOUT_S:g} s"
        )
    return answer


async def memory(deployment: Deployment, jobs: int) -> float:
    """Return the bytes that one copy of a queued job uses."""
    await deployment.start_producer()
    if not deployment.system.broker:
        await deployment.start_worker()
        await deployment.send_command("meet", count=2)
    await deployment.send_command("many", first=0, count=WARM_UP)
    before = await held_bytes(deployment)
    await deployment.send_command("many", first=0, count=jobs)
    copies = 1 if deployment.system.broker else 2
    return (await held_bytes(deployment) - before) / jobs / copies


async def held_bytes(deployment: Deployment) -> int:
    """Return the memory used by Redis, or by all zhero processes together."""
    if deployment.system.broker:
        return await deployment.redis_bytes()
    assert deployment.producer is not None
    assert sys.platform != "win32"
    return sum(resident_bytes(child.pid) for child in (deployment.producer, *deployment.workers))
