"""Measure the cost of a job on one node, compared with calling its function in a plain loop.

- `enqueue`: fill the queue while blocking jobs occupy every slot, so that only enqueueing is measured.
- `run a full queue`: release the blocking jobs and wait for the result of the last job.
- `enqueue_many and run`: do both at once, as an application does.
- `round trip`: enqueue one job at a time on an idle node and await its result.

The baseline is a loop that awaits the same coroutine function. The round trip is also compared with an asyncio task.
Functions in threads and processes are compared with `loop.run_in_executor` on a pool of the same size, which receives
all calls at once.

    python -m bench.local [--quick] [--json] [--jobs n] [--repeats n] [--seconds s] [--cpu]
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import zhero

from . import jobs
from .jobs import TO, Marks
from .measure import Measure, Plan, Report, column, make_parser, percentile, plan_from_args, run, run_rounds

PLAN = Plan(jobs=50_000, repeats=9, seconds=15)
QUICK = Plan(jobs=4_000, repeats=5, seconds=2)
WORKERS = 8
"""Number of slots on the node, and of threads in the baseline pool."""
PROCESSES = os.cpu_count() or 1
IN_FLIGHT = 100
"""Number of concurrent callers."""
BATCH = 1_000
"""Jobs in one `enqueue_many`."""
BARE_PASSES = 20
"""Number of baseline passes per round. A single pass is so short that it could miss the load on a busy machine."""
ROUND_TRIPS_DIVISOR = 10
THREADS_DIVISOR = 10
PROCESSES_DIVISOR = 25
"""Slower measurements divide the number of jobs per round by these values."""

LOOP = "bare loop"
Fill = Callable[[int], Awaitable["zhero.Job[Any]"]]
"""A function that enqueues the given number of jobs and returns the last one."""


class Gate:
    """A task whose jobs occupy every slot of a node until the gate opens."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self._holding = 0
        self.task = zhero.task(name="hold")(self._hold)

    async def _hold(self) -> None:
        self._holding += 1
        await self._opened.wait()
        self._holding -= 1

    async def close(self, node: zhero.Node) -> None:
        """Occupy every slot, so that no other job runs until `open` is called."""
        self._opened.clear()
        for _ in range(WORKERS):
            await node.enqueue(self.task)
        await jobs.with_timeout(self._all_hold(), "jobs that hold the slots")

    async def _all_hold(self) -> None:
        while self._holding < WORKERS:
            await asyncio.sleep(0)

    def open(self) -> None:
        self._opened.set()


class OnLoop:
    """Measurements of coroutine jobs on a node, and of their baselines."""

    def __init__(self, node: zhero.Node, gate: Gate, report: Report, plan: Plan, cpu: bool) -> None:
        self._node = node
        self._gate = gate
        self._report = report
        self._plan = plan
        self._clock = time.process_time if cpu else time.perf_counter
        self._unit = "us of cpu/job" if cpu else "us/job"

    async def measure(self) -> None:
        """Measure all rows in table order."""
        await self._measure_fill("enqueue, one by one", self._one_by_one)
        await self._measure_fill(f"enqueue, {IN_FLIGHT} in flight", self._concurrently)
        await self._measure_fill(f"enqueue_many, by {BATCH:,}", self._many, "run a full queue")
        count = self._plan.jobs
        both = self._column("enqueue_many and run", LOOP, self._unit)
        await run_rounds(self._plan, [both], partial(self._fill_and_run, count), partial(self._bare, count, 1))
        count = max(1, count // ROUND_TRIPS_DIVISOR)
        # Round trips always use elapsed time, because that is what a caller waits for.
        for against, bare in (("bare await", self._bare_awaits), ("bare task", self._bare_tasks)):
            columns = [self._column(f"round trip, {name}", against, "us/job") for name in ("p50", "p99")]
            await run_rounds(self._plan, columns, partial(self._round_trips, count), partial(bare, count))

    def _column(self, name: str, against: str, unit: str) -> Measure:
        measure = column(name, against, unit)
        self._report.measures.append(measure)
        return measure

    async def _measure_fill(self, name: str, fill: Fill, name_of_drain: str | None = None) -> None:
        columns = [self._column(name, LOOP, self._unit)]
        if name_of_drain is not None:
            columns.append(self._column(name_of_drain, LOOP, self._unit))
        count, column_count = self._plan.jobs, len(columns)

        async def subject() -> Sequence[float]:
            return (await self._fill_then_run(count, name, fill))[:column_count]

        await run_rounds(self._plan, columns, subject, partial(self._bare, count, column_count))

    # --- on the node ----------------------------------------------------------------------------------------------

    async def _fill_then_run(self, count: int, name: str, fill: Fill) -> list[float]:
        await self._gate.close(self._node)
        try:
            started_at = self._clock()
            last = await fill(count)
            filled = self._clock()
        finally:
            self._gate.open()
        await self._wait_until_run(name, count, last)
        return [_us_each(filled - started_at, count), _us_each(self._clock() - filled, count)]

    async def _fill_and_run(self, count: int) -> list[float]:
        started_at = self._clock()
        last = await self._many(count)
        await self._wait_until_run("enqueue_many and run", count, last)
        return [_us_each(self._clock() - started_at, count)]

    async def _wait_until_run(self, name: str, count: int, last: zhero.Job[Any]) -> None:
        marks = Marks(self._report, name)
        await jobs.with_timeout(last.result(), name)
        await marks.wait_for(count)
        marks.verify(count)

    async def _one_by_one(self, count: int) -> zhero.Job[Any]:
        enqueue = jobs.on_loop.enqueue
        for number in range(count - 1):
            await enqueue(to=TO, number=number)
        return await enqueue(to=TO, number=count - 1)

    async def _concurrently(self, count: int) -> zhero.Job[Any]:
        numbers = iter(range(count - 1))  # shared by all callers

        async def caller() -> None:
            for number in numbers:
                await jobs.on_loop.enqueue(to=TO, number=number)

        await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))
        return await jobs.on_loop.enqueue(to=TO, number=count - 1)

    async def _many(self, count: int) -> zhero.Job[Any]:
        return await enqueue_in_batches(
            self._node, jobs.on_loop, [{"to": TO, "number": number} for number in range(count)]
        )

    async def _round_trips(self, count: int) -> list[float]:
        elapsed: list[float] = []
        for number in range(count):
            started_at = time.perf_counter()
            job = await jobs.on_loop.enqueue(to=TO, number=number)
            await job.result()
            elapsed.append(time.perf_counter() - started_at)
        Marks(self._report, "round trip").verify(count)
        return _percentiles(elapsed)

    # --- baselines ----------------------------------------------------------------------------------------------------

    async def _bare(self, count: int, column_count: int) -> list[float]:
        elapsed = 0.0
        for _ in range(BARE_PASSES):
            started_at = self._clock()
            for number in range(count):
                await jobs.no_op(to=TO, number=number)
            elapsed += self._clock() - started_at
            Marks(self._report, LOOP).verify(count)
            await asyncio.sleep(0)  # Yield, because the node warns if the loop is blocked for a second.
        return [_us_each(elapsed, count * BARE_PASSES)] * column_count

    async def _bare_awaits(self, count: int) -> list[float]:
        elapsed: list[float] = []
        for number in range(count):
            started_at = time.perf_counter()
            await jobs.no_op(to=TO, number=number)
            elapsed.append(time.perf_counter() - started_at)
        Marks(self._report, "bare await").verify(count)
        return _percentiles(elapsed)

    async def _bare_tasks(self, count: int) -> list[float]:
        elapsed: list[float] = []
        for number in range(count):
            started_at = time.perf_counter()
            await asyncio.create_task(jobs.no_op(to=TO, number=number))
            elapsed.append(time.perf_counter() - started_at)
        Marks(self._report, "bare task").verify(count)
        return _percentiles(elapsed)


# --- threads and processes ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Pool:
    """A measurement of functions that run in threads or processes.

    Attributes:
        first: The argument that precedes the job number.
        file: The file for marks, or None if the functions run in this process.
    """

    name: str
    against: str
    task: zhero.Task
    function: Callable[..., None]
    first: dict[str, str]
    file: Path | None
    executor: Executor

    async def measure(self, node: zhero.Node, report: Report, plan: Plan) -> None:
        """Compare a batch of jobs with the same number of calls submitted to the executor."""
        measure = column(self.name, self.against, "us/job")
        report.measures.append(measure)
        subject = partial(self._on_node, node, plan.jobs, Marks(report, self.name, self.file))
        baseline = partial(self._in_pool, plan.jobs, Marks(report, self.against, self.file))
        await run_rounds(plan, [measure], subject, baseline)

    async def _on_node(self, node: zhero.Node, count: int, marks: Marks) -> list[float]:
        started_at = time.perf_counter()
        last = await enqueue_in_batches(node, self.task, [{**self.first, "number": number} for number in range(count)])
        await jobs.with_timeout(last.result(), self.name)
        await marks.wait_for(count)  # Other jobs may finish after the last one.
        elapsed = time.perf_counter() - started_at
        marks.verify(count)
        return [_us_each(elapsed, count)]

    async def _in_pool(self, count: int, marks: Marks) -> list[float]:
        loop = asyncio.get_running_loop()
        started_at = time.perf_counter()
        calls = [partial(self.function, **self.first, number=number) for number in range(count)]
        await jobs.with_timeout(
            asyncio.gather(*(loop.run_in_executor(self.executor, call) for call in calls)), self.against
        )
        elapsed = time.perf_counter() - started_at
        marks.verify(count)
        return [_us_each(elapsed, count)]


async def enqueue_in_batches(node: zhero.Node, task: zhero.Task, batch: Sequence[dict[str, Any]]) -> zhero.Job[Any]:
    """Enqueue the jobs `BATCH` at a time and return the last one."""
    for start in range(0, len(batch) - BATCH, BATCH):
        await node.enqueue_many(task, batch[start : start + BATCH])
    rest = (len(batch) - 1) % BATCH + 1
    return (await node.enqueue_many(task, batch[-rest:]))[-1]


def _us_each(seconds: float, count: int) -> float:
    return seconds / count * 1e6


def _percentiles(seconds: Sequence[float]) -> list[float]:
    return [percentile(seconds, share) * 1e6 for share in (0.5, 0.99)]


# --- measurements -----------------------------------------------------------------------------------------------------


async def measure_all(plan: Plan, report: Report, folder: Path, cpu: bool) -> None:
    """Measure all rows on isolated nodes."""
    node = partial(zhero.Node, cluster="bench", runtime_dir=folder, drain_timeout=jobs.TIMEOUT_S)
    gate = Gate()
    threads = replace(plan, jobs=max(1, plan.jobs // THREADS_DIVISOR))
    async with node([jobs.on_loop, jobs.in_thread, gate.task], workers=WORKERS) as running_node:
        await OnLoop(running_node, gate, report, plan, cpu).measure()
        with ThreadPoolExecutor(WORKERS) as executor:
            pool = Pool(
                "functions in threads",
                "thread pool",
                jobs.in_thread,
                jobs.plain_no_op,
                {"to": TO},
                None,
                executor,
            )
            await pool.measure(running_node, report, threads)
    file = folder / "marks"
    file.touch()
    processes = replace(plan, jobs=max(1, plan.jobs // PROCESSES_DIVISOR))
    async with node([jobs.in_process], workers=PROCESSES) as running_node:
        # Forking is unsafe here, because this process already has threads.
        with ProcessPoolExecutor(PROCESSES, get_context("spawn")) as executor:
            pool = Pool(
                "functions in processes",
                "process pool",
                jobs.in_process,
                jobs.child_no_op,
                {"path": str(file)},
                file,
                executor,
            )
            await pool.measure(running_node, report, processes)
    for marks_file in (file, None):
        Marks(report, "after the end", marks_file).verify(0)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    logging.getLogger("zhero").setLevel(logging.ERROR)  # Warnings about a busy loop are expected here.
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--cpu", action="store_true", help="measure coroutine jobs in CPU time; for a busy machine")
    args = arg_parser.parse_args(argv)
    plan = plan_from_args(args)
    report = Report(
        "local: the cost of a job on one node, compared with a plain loop",
        {
            **asdict(plan),
            "workers": WORKERS,
            "processes": PROCESSES,
            "in_flight": IN_FLIGHT,
            "batch": BATCH,
            "cpu": args.cpu,
        },
    )
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_all(plan, report, Path(folder), args.cpu), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
