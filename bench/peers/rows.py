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

from ..measure import Wrong, percentile
from .stage import Stage, resident_bytes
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
PATIENCE_S = 60.0
"""Time to wait for the jobs of a row before it fails."""
WARM_UP = 50
LATE_LEAST_MS = 0.001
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
class Turn:
    """The results of one round for one system.

    Attributes:
        figures: The cost for each row.
        counted: The number of jobs enqueued and of marks found, for each row.
        early: Number of delayed jobs that started before they were due.
    """

    figures: dict[str, float] = field(default_factory=dict[str, float])
    counted: dict[str, tuple[int, int]] = field(default_factory=dict[str, tuple[int, int]])
    early: int = 0


async def take(system: System, python: str, folder: Path, amounts: Amounts) -> Turn:
    """Run one round for one system.

    Raises:
        BenchmarkError: The system did not run its jobs.
    """
    turn = Turn()
    (folder / "run").mkdir(mode=0o700)
    (folder / "memory").mkdir(mode=0o700)
    async with Stage(system, python, folder / "run") as stage:
        turn.figures[FIRST] = await first_job(stage)
        await enqueued(stage, turn, "warm-up", WARM_UP, "many")
        count = max(WARM_UP, round(system.rate * amounts.seconds))
        turn.figures[SUSTAINED] = await enqueued(stage, turn, SUSTAINED, count, "many")
        count = max(CLIENT_COUNT, count // 2)
        turn.figures[CLIENTS] = await enqueued(stage, turn, CLIENTS, count, "clients", clients=CLIENT_COUNT)
        starts = await spans_ms(stage, turn, START_P50, amounts.starts, "paced", gap_s=amounts.gap_s)
        late = await spans_ms(stage, turn, LATE_P50, amounts.later, "later", span_s=amounts.ahead_s)
        turn.early = sum(span < 0 for span in late)
        late = [max(span, LATE_LEAST_MS) for span in late]
        for row, spans, share in (
            (START_P50, starts, 0.5),
            (START_P99, starts, 0.99),
            (LATE_P50, late, 0.5),
            (LATE_P99, late, 0.99),
        ):
            turn.figures[row] = percentile(spans, share)
    async with Stage(system, python, folder / "memory", slots=0, long=True) as stage:
        jobs = max(1_000, round(system.rate * amounts.seconds))
        if not system.alone:
            turn.figures[MEMORY] = await memory(stage, jobs)
    return turn


async def first_job(stage: Stage) -> float:
    """Return the milliseconds from starting the worker (or the only process) until its first job starts."""
    began = time.monotonic()
    await stage.start_producer()
    await stage.order("many", first=0, count=1)
    if not stage.system.alone:
        command = await asyncio.to_thread(stage.worker_command)
        began = time.monotonic()
        await stage.spawn_worker(command)
    if not await stage.reach(1, PATIENCE_S):
        raise Wrong(f"{stage.system.name}: no job has run after {PATIENCE_S:g} s: {stage.said()}")
    taken_ms = (stage.marks()[0].at - began) * 1e3
    await stage.start_beside()
    return taken_ms


async def enqueued(stage: Stage, turn: Turn, row: str, count: int, do: str, **what: int) -> float:
    """Return the microseconds per job, from the first enqueue call until the last job starts."""
    answer = await ran(stage, turn, row, count, do, **what)
    began: float = answer["began"]
    return (max(mark.at for mark in stage.marks()) - began) / count * 1e6


async def spans_ms(stage: Stage, turn: Turn, row: str, count: int, do: str, **what: float) -> Sequence[float]:
    """Return the milliseconds from each job's enqueue time or due time until its start.

    Raises:
        BenchmarkError: A job from an earlier row ran.
    """
    answer = await ran(stage, turn, row, count, do, **what)
    marks = stage.marks()
    if any(mark.number >= count for mark in marks):
        raise Wrong(f"{stage.system.name}, {row}: a job from the previous row ran late or twice")
    return [(mark.at - answer["at"][mark.number]) * 1e3 for mark in marks]


async def ran(stage: Stage, turn: Turn, row: str, count: int, do: str, **what: float) -> dict[str, Any]:
    """Send an enqueue command, wait until all its jobs have run, and return the producer's reply.

    Raises:
        BenchmarkError: Some jobs had not run after `TIMEOUT_S`.
    """
    stage.wipe()
    answer = await stage.order(do, first=0, count=count, **what)
    whole = await stage.reach(count, PATIENCE_S)
    turn.counted[row] = (count, stage.count())
    if not whole:
        raise Wrong(f"{stage.system.name}, {row}: {stage.count()} of {count} jobs have run after {PATIENCE_S:g} s")
    return answer


async def memory(stage: Stage, jobs: int) -> float:
    """Return the bytes that one copy of a queued job uses."""
    await stage.start_producer()
    if not stage.system.broker:
        await stage.start_worker()
        await stage.order("meet", count=2)
    await stage.order("many", first=0, count=WARM_UP)
    before = await held_bytes(stage)
    await stage.order("many", first=0, count=jobs)
    copies = 1 if stage.system.broker else 2
    return (await held_bytes(stage) - before) / jobs / copies


async def held_bytes(stage: Stage) -> int:
    """Return the memory used by Redis, or by all zhero processes together."""
    if stage.system.broker:
        return await stage.redis_bytes()
    assert stage.producer is not None
    assert sys.platform != "win32"
    return sum(resident_bytes(child.pid) for child in (stage.producer, *stage.workers))
