"""Measure the cost of the journal, compared with keeping jobs only in memory.

Three nodes run in one process and differ only in `durability`. The baseline is always the node without a journal. Rows:

- `enqueue_many`: enqueue batches of 1,000 while blocking jobs occupy every slot, so that nothing runs.
- `enqueue_many and run`: enqueue batches and wait until all jobs have run.
- `accept`: the time of a single enqueue call. With "power" durability, each call costs one disk sync.

`bench.delayed` measures startup with a large journal.

    python -m bench.journal [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from functools import partial
from pathlib import Path

import zhero

from . import jobs
from .jobs import TO, Marks
from .local import WORKERS, Gate, enqueue_in_batches
from .measure import Plan, Report, column, make_parser, percentile, plan_from_args, run, run_rounds

PLAN = Plan(jobs=20_000, repeats=9, seconds=20)
QUICK = Plan(jobs=3_000, repeats=5, seconds=3)
LEVELS = ("process", "power")
ACCEPTS_DIVISOR = 20
"""The number of single enqueues per round is `--jobs` divided by this value."""


class Level:
    """A node with one durability level."""

    def __init__(self, level: str, folder: Path, report: Report) -> None:
        self.name = level
        self._report = report
        self.gate = Gate()
        self.node = zhero.Node(
            [jobs.on_loop, self.gate.task],
            cluster=f"bench-{level}",
            runtime_dir=folder,
            data_dir=None if level == "memory" else folder / level,
            durability=None if level == "memory" else level,
            workers=WORKERS,
        )

    async def enqueue_then_run(self, count: int) -> list[float]:
        """Return the microseconds per job to enqueue `count` jobs while none can run."""
        await self.gate.close(self.node)
        try:
            started_at = time.perf_counter()
            last = await enqueue_in_batches(self.node, jobs.on_loop, _params(count))
            elapsed = time.perf_counter() - started_at
        finally:
            self.gate.open()
        await self._wait_until_run(count, last)
        return [elapsed / count * 1e6]

    async def enqueue_and_run(self, count: int) -> list[float]:
        """Return the microseconds per job to enqueue and run `count` jobs."""
        started_at = time.perf_counter()
        await self._wait_until_run(count, await enqueue_in_batches(self.node, jobs.on_loop, _params(count)))
        return [(time.perf_counter() - started_at) / count * 1e6]

    async def time_accepts(self, count: int) -> list[float]:
        """Return the p50 and p99 duration of `count` single enqueue calls, in microseconds."""
        elapsed: list[float] = []
        last: zhero.Job[object] | None = None
        for params in _params(count):
            started_at = time.perf_counter()
            last = await self.node.enqueue(jobs.on_loop, params)
            elapsed.append(time.perf_counter() - started_at)
        assert last is not None
        await self._wait_until_run(count, last)
        return [percentile(elapsed, share) * 1e6 for share in (0.5, 0.99)]

    async def _wait_until_run(self, count: int, last: zhero.Job[object]) -> None:
        marks = Marks(self._report, self.name)
        await jobs.with_timeout(last.result(), self.name)
        await marks.wait_for(count)
        marks.verify(count)


def _params(count: int) -> list[dict[str, object]]:
    return [{"to": TO, "number": number} for number in range(count)]


async def measure_all(plan: Plan, folder: Path, report: Report) -> None:
    """Compare each durability level with the node that has no journal."""
    async with AsyncExitStack() as stack:
        memory = Level("memory", folder, report)
        await stack.enter_async_context(memory.node)
        for name in LEVELS:
            level = Level(name, folder, report)
            await stack.enter_async_context(level.node)
            accepts = max(1, plan.jobs // ACCEPTS_DIVISOR)
            for label, units, subject, baseline in (
                ("enqueue_many", [""], level.enqueue_then_run, memory.enqueue_then_run),
                ("enqueue_many and run", [""], level.enqueue_and_run, memory.enqueue_and_run),
                ("accept", [", p50", ", p99"], level.time_accepts, memory.time_accepts),
            ):
                columns = [column(f"{name}: {label}{unit}", "memory", "us/job") for unit in units]
                report.measures += columns
                count = accepts if label == "accept" else plan.jobs
                await run_rounds(plan, columns, partial(subject, count), partial(baseline, count))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("journal: the cost of a job, compared with memory only", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_all(plan, Path(folder), report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
