"""Measure the speed of a search in the job history.

- `search`: a search that reads all `--jobs` stored jobs, compared with the target of one second.
- `longest stall`: how long the event loop was blocked during those searches, compared with the target of 20 ms.

`python -m bench.peers --system zhero-no-history` measures what the history costs each job.

    python -m bench.history [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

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
from zhero._model.codec.values import encode
from zhero._runtime.history.arguments import field_hash, words_of
from zhero._runtime.history.records import POSITION_SHIFT, Batch, Search, pack_details, unpack_details
from zhero._runtime.history.service import HISTORY_FILE, HistoryConfig
from zhero._runtime.history.store import Store

from .measure import Plan, Report, column, make_parser, plan_from_args, run, run_rounds
from .stall_monitor import TICK_S, StallMonitor

PLAN = Plan(jobs=1_000_000, repeats=7, seconds=40)
QUICK = Plan(jobs=50_000, repeats=3, seconds=3)
HISTORY_BYTES = 1 << 30
"""A million of these jobs take slightly more than the default size limit."""


@zhero.task
async def send_invoice(customer: int, to: str) -> None:
    pass


def fill(file: Path, count: int) -> None:
    """Add `count` older copies of the file's only job, each for another customer."""
    with closing(Store(file, HistoryConfig().retention_s, HISTORY_BYTES)) as store:
        (model,) = store.search(Search(1)).batch.rows
        details = unpack_details(model.details)
        for first in range(1, count + 1, 10_000):
            rows = [
                replace(
                    model,
                    position=model.position - ((count + 1 - number) * 1_000 << POSITION_SHIFT),
                    job=number.to_bytes(16),
                    words=words_of([model.task], [number + 10**7, "ann@example.com"]),
                    fields=field_hash("customer", number + 10**7) + model.fields[8:],
                    details=pack_details(
                        replace(details, params=encode({"customer": number + 10**7, "to": "ann@example.com"}, "params"))
                    ),
                )
                for number in range(first, min(first + 10_000, count + 1))
            ]
            store.add(Batch(rows))


async def measure_search(plan: Plan, folder: Path, report: Report) -> None:
    data = folder / "data"
    node = zhero.Node([send_invoice], cluster="bench", runtime_dir=folder, data_dir=data, history_bytes=HISTORY_BYTES)
    async with node:
        await (await send_invoice.enqueue(customer=0, to="ann@example.com")).result(60)
        await node.history()  # This writes the job to the file.
        await asyncio.to_thread(fill, data / HISTORY_FILE, plan.jobs)
        monitor, oldest = StallMonitor(cpu=False, where=False), 1 + 10**7

        async def search(filters: dict[str, Any]) -> list[float]:
            monitor.begin()
            started_at = time.perf_counter()
            report.count("searches that found the oldest job", 1, len(await node.history(**filters)))
            elapsed_ms = (time.perf_counter() - started_at) * 1e3
            await asyncio.sleep(3 * TICK_S)  # The monitor records a stall only at its next tick.
            return [elapsed_ms, monitor.snapshot()["ms"]]

        async def targets() -> list[float]:
            return [1_000, 20]

        with monitor.watching():
            for name, value in (("params", {"customer": oldest}), ("text", str(oldest))):
                columns = [column(f"search by {name}{label}", "target", "ms") for label in ("", ", longest stall")]
                report.measures += columns
                await run_rounds(plan, columns, partial(search, {name: value}), targets, warm_up=False)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("history: the time of a search", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_search(plan, Path(folder), report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
