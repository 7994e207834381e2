"""Measure the cost of the job history, and the speed of its search.

Two nodes with journals run in one process, and differ only in `history`. Rows:

- `enqueue_many and run`: enqueue batches and wait until all jobs have run.
- `single job`: the time from the call of `enqueue` until the job starts.
- `search`: a search that reads all `--stored` jobs, compared with the target of one second.
- `longest stall`: how long the event loop was blocked during those searches, compared with the target of 20 ms.

    python -m bench.history [--quick] [--json] [--jobs n] [--repeats n] [--seconds s] [--stored n]
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import zhero
from zhero.history.records import POSITION_SHIFT, Batch, Search
from zhero.history.service import HISTORY_FILE, HistoryConfig
from zhero.history.store import Store
from zhero.history.terms import field_hash, words_of

from .local import WORKERS, enqueue_in_batches
from .measure import BenchmarkError, Plan, Report, column, make_parser, percentile, plan_from_args, run, run_rounds
from .stall_monitor import StallMonitor

PLAN = Plan(jobs=100_000, repeats=7, seconds=40)
QUICK = Plan(jobs=5_000, repeats=3, seconds=3)
HISTORY_BYTES = 1 << 30
"""A million of these jobs take slightly more than the default size limit."""
SINGLE_JOBS_DIVISOR = 200
"""The number of single jobs per round is `--jobs` divided by this value."""


@zhero.task
async def send_invoice(customer: int, to: str) -> float:
    return time.perf_counter()


def make_node(folder: Path, name: str, *, history: bool) -> zhero.Node:
    return zhero.Node(
        [send_invoice],
        cluster=f"bench-{name}",
        runtime_dir=folder,
        data_dir=folder / name,
        workers=WORKERS,
        history=history,
        history_bytes=HISTORY_BYTES,
    )


def params(count: int) -> list[dict[str, Any]]:
    return [{"customer": number, "to": "ann@example.com"} for number in range(count)]


async def run_in_bulk(node: zhero.Node, count: int) -> list[float]:
    """Return the microseconds per job to enqueue and run `count` jobs."""
    batch = params(count)
    started_at = time.perf_counter()
    await (await enqueue_in_batches(node, send_invoice, batch)).result(60)
    elapsed_s = time.perf_counter() - started_at
    await node.history()  # so that this node does not write during the next round of the other one
    return [elapsed_s / count * 1e6]


async def run_singly(node: zhero.Node, count: int) -> list[float]:
    """Return the p50 and p99 of the microseconds until a single job starts."""
    delays_s: list[float] = []
    for arguments in params(count):
        await asyncio.sleep(0.002)
        enqueued_at = time.perf_counter()
        delays_s.append(await (await node.enqueue(send_invoice, arguments)).result(60) - enqueued_at)
    await node.history()
    return [percentile(delays_s, share) * 1e6 for share in (0.5, 0.99)]


def fill(file: Path, count: int) -> None:
    """Add `count` older copies of the file's only job, each for another customer."""
    with closing(Store(file, HistoryConfig().retention_s, HISTORY_BYTES)) as store:
        (model,) = store.search(Search(1)).batch.rows
        for first in range(1, count + 1, 10_000):
            rows = [
                replace(
                    model,
                    position=model.position - ((count + 1 - number) * 1_000 << POSITION_SHIFT),
                    job=number.to_bytes(16),
                    words=words_of([model.task], [number + 10**7, "ann@example.com"]),
                    fields=field_hash("customer", number + 10**7) + model.fields[8:],
                )
                for number in range(first, min(first + 10_000, count + 1))
            ]
            store.add(Batch(rows))


async def measure_search(plan: Plan, folder: Path, stored_count: int, report: Report) -> None:
    async with make_node(folder, "search", history=True) as node:
        await run_singly(node, 1)
        await asyncio.to_thread(fill, folder / "search" / HISTORY_FILE, stored_count)
        monitor, oldest = StallMonitor(cpu=False, where=False), 1 + 10**7

        async def search(filters: dict[str, Any]) -> list[float]:
            monitor.begin()
            started_at = time.perf_counter()
            if len(await node.history(**filters)) != 1:
                raise BenchmarkError("the search did not find the oldest job")
            return [(time.perf_counter() - started_at) * 1e3, monitor.snapshot()["ms"]]

        async def targets() -> list[float]:
            return [1_000, 20]

        with monitor.watching():
            for name, value in (("params", {"customer": oldest}), ("text", str(oldest))):
                columns = [column(f"search by {name}{label}", "target", "ms") for label in ("", ", longest stall")]
                report.measures += columns
                await run_rounds(plan, columns, partial(search, {name: value}), targets, warm_up=False)


async def measure_all(plan: Plan, folder: Path, stored_count: int, report: Report) -> None:
    async with make_node(folder, "on", history=True) as on, make_node(folder, "off", history=False) as off:
        for labels, measure, count in (
            (["enqueue_many and run"], run_in_bulk, plan.jobs),
            (["single job, p50", "single job, p99"], run_singly, max(1, plan.jobs // SINGLE_JOBS_DIVISOR)),
        ):
            columns = [column(label, "history=False", "us/job") for label in labels]
            report.measures += columns
            await run_rounds(plan, columns, partial(measure, on, count), partial(measure, off, count))
    await measure_search(plan, folder, stored_count, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    parser = make_parser(__doc__, PLAN, QUICK)
    parser.add_argument("--stored", type=int, help="jobs in the searched history (default: ten times --jobs)")
    args = parser.parse_args(argv)
    plan = plan_from_args(args)
    stored_count = args.stored or 10 * plan.jobs
    report = Report("history: the cost of a job, and the time of a search", {**asdict(plan), "stored": stored_count})
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_all(plan, Path(folder), stored_count, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
