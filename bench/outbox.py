"""Measure what the transactional outbox costs, with SQLAlchemy.

- `commit to start`: the time until a job starts in another process, compared with an enqueue after the commit.
- `backlog, time` and `backlog, memory`: how long a node takes to enqueue and run `--jobs` rows with 1 KB of arguments,
  and how much its peak memory grows, compared with enqueueing the jobs directly and with the size of the rows.
- `idle queries`: the queries of an idle cluster, compared with the target of one per second.

The database is a temporary SQLite file, unless `--url` names another. The benchmark creates and drops two tables there.

    python -m bench.outbox [--quick] [--json] [--url URL] [--jobs n] [--repeats n] [--seconds s]
"""

import asyncio
import multiprocessing
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.orm import Session

import zhero
from zhero._runtime.storage.journal.data_dir import DATABASE_FILE
from zhero.sqlalchemy import Outbox

from .measure import Plan, Report, column, make_parser, plan_from_args, run, run_rounds

PLAN = Plan(jobs=100_000, repeats=7, seconds=60)
QUICK = Plan(jobs=2_000, repeats=3, seconds=5)
ORDERS_PER_ROUND = 20
PAUSE_S = 0.03
IDLE_S = 6.0
PADDING = "x" * 1_000


@zhero.task(name="start_time")
async def start_time() -> float:
    return time.monotonic()


@zhero.task(name="ship", result_ttl=0)
async def ship(address: str) -> None:
    pass


class Shop:
    def __init__(self, url: str, folder: Path) -> None:
        self.engine, self.metadata, self.folder = sa.create_engine(url), sa.MetaData(), folder
        self.orders = sa.Table("zhero_bench_orders", self.metadata, sa.Column("cents", sa.Integer))
        self.outbox = Outbox(self.engine, self.metadata, name="bench")
        self.committed_at = 0.0

    def node(self, workers: int | None = None) -> zhero.Node:
        tasks = [start_time, ship]
        return zhero.Node(
            tasks, cluster="bench", runtime_dir=self.folder, data_dir=tempfile.mkdtemp(dir=self.folder), workers=workers
        )

    def commit_to_start_ms(self, node: zhero.Node, uses_outbox: bool) -> list[float]:
        times_ms: list[float] = []
        for _ in range(ORDERS_PER_ROUND):
            with Session(self.engine) as session:
                event.listen(session, "after_commit", self._on_commit)
                session.execute(self.orders.insert(), {"cents": 1})
                job_id = self.outbox.enqueue(session, start_time) if uses_outbox else ""
                session.commit()
            job_id = job_id or start_time.enqueue_sync().id
            time.sleep(PAUSE_S)  # A lookup would compete with the job.
            while self.row_count():
                time.sleep(PAUSE_S)
            times_ms.append((node.result_sync(job_id) - self.committed_at) * 1e3)
            time.sleep(PAUSE_S)
        return [statistics.median(times_ms)]

    def _on_commit(self, _: Session) -> None:
        self.committed_at = time.monotonic()

    def row_count(self) -> int:
        with self.engine.connect() as connection:
            return connection.scalar(sa.select(sa.func.count()).select_from(self.outbox.table)) or 0


def work(url: str, folder: Path) -> None:
    zhero.run(Shop(url, folder).node())


def write_backlog(url: str, folder: Path, count: int) -> None:
    shop = Shop(url, folder)
    with shop.engine.begin() as connection:  # The session never ends its transaction, so this process relays nothing.
        session = Session(connection)
        for _ in range(count):
            shop.outbox.enqueue(session, ship, PADDING)


async def measure_latency(plan: Plan, shop: Shop, url: str, report: Report) -> None:
    worker = multiprocessing.get_context("spawn").Process(target=work, args=(url, shop.folder))
    worker.start()
    node = shop.node(workers=0)
    try:
        while not list(shop.folder.rglob(DATABASE_FILE)):  # The worker starts first, and is therefore the owner.
            await asyncio.sleep(0.1)
        await asyncio.sleep(1)
        await asyncio.to_thread(node.start)
        report.measures.append(latency := column("commit to start", "enqueue after the commit", "ms"))

        async def one_round(uses_outbox: bool) -> list[float]:
            return await asyncio.to_thread(shop.commit_to_start_ms, node, uses_outbox)

        await run_rounds(plan, [latency], partial(one_round, True), partial(one_round, False))
    finally:
        await asyncio.to_thread(node.stop)
        worker.terminate()
        worker.join()


async def measure_backlog(plan: Plan, shop: Shop, url: str, report: Report) -> None:
    writer = multiprocessing.get_context("spawn").Process(target=write_backlog, args=(url, shop.folder, plan.jobs))
    writer.start()
    writer.join()

    def add(name: str, against: str, unit: str, cost: float, baseline: float) -> None:
        report.measures.append(measure := column(name, against, unit))
        measure.subject.append(cost)
        measure.baseline.append(baseline)

    async def ship_count(node: zhero.Node, expected: int) -> int:
        while (count := (await node.stats()).tasks.get("ship", {}).get("succeeded", 0)) < expected:
            await asyncio.sleep(0.2)
        return count

    started_at, peak_mb = time.perf_counter(), _peak_mb()
    async with shop.node() as node:
        await ship_count(node, plan.jobs)
        backlog_s, growth_mb = time.perf_counter() - started_at, _peak_mb() - peak_mb
        await asyncio.sleep(1)
        report.count("rows that were left", 0, shop.row_count())
        report.count("jobs of the backlog", plan.jobs, await ship_count(node, plan.jobs))
        queries: list[object] = []

        def record_query(*arguments: object) -> None:
            queries.append(arguments)

        event.listen(shop.engine, "before_cursor_execute", record_query)
        await asyncio.sleep(IDLE_S)
        add("idle queries", "target", "1/s", len(queries) / IDLE_S, 1)
        started_at = time.perf_counter()
        for _ in range(plan.jobs):
            await ship.enqueue(PADDING)
        await ship_count(node, 2 * plan.jobs)
    add("backlog, time", "one direct enqueue at a time", "s", backlog_s, time.perf_counter() - started_at)
    add("backlog, memory", "size of the arguments", "MB", growth_mb, plan.jobs * len(PADDING) / 1e6)


def _peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1e6 if sys.platform == "darwin" else 1e3)


async def measure(plan: Plan, url: str, folder: Path, report: Report) -> None:
    shop = Shop(url, folder)
    shop.metadata.create_all(shop.engine)
    try:
        await measure_latency(plan, shop, url, report)
        await measure_backlog(plan, shop, url, report)
    finally:
        shop.outbox.close()
        shop.metadata.drop_all(shop.engine)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    parser = make_parser(__doc__, PLAN, QUICK)
    parser.add_argument("--url", help="the SQLAlchemy URL of the database")
    args = parser.parse_args(argv)
    plan = plan_from_args(args)
    report = Report("outbox: what it costs to store jobs in a transaction", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure(plan, args.url or f"sqlite:///{folder}/shop.db", Path(folder), report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
