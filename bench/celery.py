"""Compare the cost of an empty Celery task on zhero with its cost on Celery's worker and Redis.

Both systems run the same application with the same processes: one that stores the jobs, and a worker with two
children. For Celery the first is Redis. For zhero it is a node with `workers=0`, so that each job has two copies.
Redis keeps the messages only in memory, and zhero also writes its journals.

- `send and run`: this process calls `delay` for each job while the workers run them.
- `backlog`: the jobs are sent while a blocked task occupies each slot. The time begins when those tasks end.
- `CPU`: the CPU time of all processes during `send and run`, and then of each kind of process. The sender may
  connect to either node, so compare only the sum of the two between runs.

- `CPU, link of a chain`, `CPU, member of a chord`: the same CPU time for each task of a canvas of two sizes. Both
  systems store the results in a second Redis server, which is counted too.

These rows are the time for one job, so a ratio of 0.5 means twice the throughput. The rows with `threads` use Celery's
thread pool and `worker_pool = "threads"`.

The rows `idle memory` compare what nodes add to three web processes with Celery's worker and beat, without Redis. They
are the proportional set size (PSS) before the first task, and after a few tasks that were sent one at a time.

This script needs Linux, the packages `celery` and `redis`, and `redis-server`.

    python -m bench.celery [--quick] [--json] [--repeats n] [--seconds s] [--jobs n]
"""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from .measure import BenchmarkError, Measure, Plan, Report, column, make_parser, plan_from_args, run, run_rounds
from .peers.usage import Usage, process_tree, proportional_bytes

PLAN = Plan(jobs=3_000, repeats=3, seconds=120)
QUICK = Plan(jobs=100, repeats=1, seconds=30)
SLOTS = 2
TIMEOUT_S = 120
WEB_COUNT = 3
SETTLE_S = 3
CANVAS_SIZES = (50, 500)
NODE = [sys.executable, "-m", "zhero", "run", "--celery", "jobs:app"]
CPU_PARTS = ("sender", "node without workers, or Redis", "worker's main process", "children")

APPLICATION = """
import os, time
from celery import Celery

app = Celery("jobs", broker=os.environ["BENCH_BROKER"], backend=os.environ["BENCH_BACKEND"] or None)
app.conf.update(worker_pool=os.environ["BENCH_POOL"], worker_concurrency={slots})
marks = os.open("marks", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


@app.task(zhero={{"announce": False}})
def empty():
    os.write(marks, b".")


@app.task
def block(until):
    empty()
    while not os.path.exists(until):
        time.sleep(0.002)
"""

WEB_PROCESS = """
import os, signal, jobs

jobs.app.connection_for_write().close()  # Load the transport, as the first `delay` does.
if os.environ["BENCH_BROKER"] == "zhero://":
    import zhero.celery
    zhero.celery.node(jobs.app).start()
open(f"web-{os.getpid()}", "w").close()
signal.pause()
"""


class System:
    """The running processes of one system, and an application in this process that sends to them."""

    def __init__(self, folder: Path, broker: str, backend: str, pids: list[int]) -> None:
        self._folder = folder
        self._pids = pids
        self._app: Any = import_module("celery").Celery(
            "jobs", broker=broker, backend=backend or None, set_as_current=False
        )
        self._sent = 0

    async def measure(self, count: int) -> Sequence[float]:
        """Return the microseconds per job while sending and for a backlog, and then those of the CPU rows."""
        return await asyncio.to_thread(self._measure, count)

    def _measure(self, count: int) -> Sequence[float]:
        before, own_s, started_at = Usage.of(process_tree(self._pids)), time.process_time(), time.perf_counter()
        self._send("jobs.empty", count)
        own_s = time.process_time() - own_s
        self._wait()
        live_s = time.perf_counter() - started_at
        used_s = Usage.of(process_tree(self._pids)).since(before).cpu_s
        cpu_s = [own_s, *[used_s.pop(pid) for pid in self._pids], sum(used_s.values())]
        release = self._folder / f"release-{self._sent}"
        for _ in range(SLOTS):
            self._send("jobs.block", 1, str(release))
            self._wait()
        self._send("jobs.empty", count)
        release.touch()
        started_at = time.perf_counter()
        self._wait()
        return [1e6 * value / count for value in (live_s, time.perf_counter() - started_at, sum(cpu_s), *cpu_s)]

    async def measure_canvases(self, sizes: Sequence[int]) -> Sequence[float]:
        """Return the CPU microseconds for each link of a chain of each size, and then for each member of a chord."""
        return [
            await asyncio.to_thread(self._measure_canvas, kind, size, max(sizes))
            for kind in ("chain", "chord")
            for size in sizes
        ]

    def _measure_canvas(self, kind: str, size: int, total: int) -> float:
        celery, step = import_module("celery"), partial(self._app.signature, "jobs.empty", immutable=True)
        before, own_s, first = Usage.of(process_tree(self._pids)), time.process_time(), self._sent
        for _ in range(total // size):
            steps = [step() for _ in range(size)]
            (
                celery.chain(steps, app=self._app) if kind == "chain" else celery.chord(steps, step(), app=self._app)
            ).delay()
            self._sent += size + (kind == "chord")
        own_s = time.process_time() - own_s
        self._wait()
        used_s = Usage.of(process_tree(self._pids)).since(before).cpu_s
        # A result that is still subscribed would try to reach Redis when it is collected, after Redis has stopped.
        self._app.backend.result_consumer.stop()
        self._app.backend.result_consumer.subscribed_to.clear()
        return 1e6 * (own_s + sum(used_s.values())) / (self._sent - first)

    def memory_mib(self, commands: slice) -> float:
        return proportional_bytes(process_tree(self._pids[commands])) / 2**20

    def idle_mib(self, workers: int, skipped: int = 0) -> list[float]:
        """Return the memory before and after some tasks, without that of the first `skipped` commands."""

        def settled() -> float:
            time.sleep(SETTLE_S)
            return self.memory_mib(slice(skipped, None))

        wait_until(lambda: len([*self._folder.glob("web-*")]) == WEB_COUNT, "the web processes")
        self.wait_for_workers(workers)
        before = settled()
        for _ in range(4 * WEB_COUNT):
            self._send("jobs.empty", 1)
            self._wait()
            time.sleep(0.05)
        return [before, settled()]

    def _send(self, task: str, count: int, *args: str) -> None:
        for _ in range(count):
            self._app.send_task(task, args)
        self._sent += count

    def _wait(self) -> None:
        wait_until(lambda: (self._folder / "marks").stat().st_size >= self._sent, "the jobs")

    def wait_for_workers(self, count: int) -> None:
        def have_replied() -> bool:
            with suppress(import_module("kombu.exceptions").OperationalError):
                return len(self._app.control.ping(timeout=0.5)) >= count
            return False

        wait_until(have_replied, "the workers")


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError(f"{what} took more than {TIMEOUT_S} s")
        time.sleep(0.005)


@contextmanager
def running(folder: Path, broker: str, pool: str, *commands: list[str], backend: str = "") -> Generator[System]:
    """Run the commands in a new folder that has the application."""
    folder.mkdir()
    (folder / "jobs.py").write_text(APPLICATION.format(slots=SLOTS))
    variables = {
        **os.environ,
        "BENCH_BROKER": broker,
        "BENCH_BACKEND": backend,
        "BENCH_POOL": pool,
        "C_FORCE_ROOT": "1",
    }
    pids: list[int] = []
    with (folder / "log").open("w") as log, ExitStack() as stack:
        for command in commands:
            process = subprocess.Popen(command, cwd=folder, env=variables, stdout=log, stderr=log, process_group=0)
            stack.callback(process.wait)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
            pids.append(process.pid)
        yield System(folder, broker, backend, pids)


def celery_commands(pool: str) -> tuple[str, list[str], list[str]]:
    """Return a broker URL, and the commands of its Redis server and of a worker."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--save", ""]
    worker = [sys.executable, "-m", "celery", "-A", "jobs", "worker", "--pool", pool, "--without-mingle"]
    return f"redis://127.0.0.1:{port}", redis, worker


def measure_memory(folder: Path) -> list[Measure]:
    """Measure each system alone, so that the two share no pages."""
    url, redis, worker = celery_commands("prefork")
    beat = [sys.executable, "-m", "celery", "-A", "jobs", "beat"]
    webs = [[sys.executable, "-c", WEB_PROCESS]] * WEB_COUNT
    os.environ.update(ZHERO_CLUSTER="bench-memory", ZHERO_RUNTIME_DIR=str(folder))
    with running(folder / "celery-memory", url, "prefork", redis, *webs, worker, beat) as on_redis:
        celery_mib = on_redis.idle_mib(1, skipped=1 + WEB_COUNT)
        web_mib = on_redis.memory_mib(slice(1, 1 + WEB_COUNT))
    with running(folder / "zhero-memory", "zhero://", "prefork", *webs) as on_zhero:
        zhero_mib = on_zhero.idle_mib(WEB_COUNT)
    names = ("idle memory, before any task", "idle memory, after some tasks")
    return [
        Measure(name, "worker and beat", "MiB", [total - web_mib], [baseline])
        for name, total, baseline in zip(names, zhero_mib, celery_mib, strict=True)
    ]


async def measure_pool(plan: Plan, folder: Path, pool: str, report: Report) -> None:
    url, redis, worker = celery_commands(pool)
    os.environ.update(ZHERO_CLUSTER=f"bench-{pool}", ZHERO_RUNTIME_DIR=str(folder))
    with (
        running(folder / f"celery-{pool}", url, pool, redis, worker) as on_redis,
        running(folder / f"zhero-{pool}", "zhero://", pool, [*NODE, "--workers", "0"], NODE) as on_zhero,
    ):
        await asyncio.to_thread(on_redis.wait_for_workers, 1)
        await asyncio.to_thread(on_zhero.wait_for_workers, 2)
        suffix = "" if pool == "prefork" else f", {pool}"
        names = ("send and run", "backlog", "CPU", *[f"CPU, {part}" for part in CPU_PARTS])
        rows = [column(name + suffix, "Celery on Redis", "µs") for name in names]
        await run_rounds(plan, rows, partial(on_zhero.measure, plan.jobs), partial(on_redis.measure, plan.jobs))
        report.measures += rows if pool == "prefork" else rows[:3]


async def measure_canvases(plan: Plan, folder: Path, report: Report) -> None:
    url, redis, worker = celery_commands("prefork")
    (first_url, first_store, _), (second_url, second_store, _) = celery_commands(""), celery_commands("")
    nodes = [*NODE, "--workers", "0"], NODE
    os.environ.update(ZHERO_CLUSTER="bench-canvas", ZHERO_RUNTIME_DIR=str(folder))
    with (
        running(folder / "celery-canvas", url, "prefork", first_store, redis, worker, backend=first_url) as on_redis,
        running(folder / "zhero-canvas", "zhero://", "prefork", second_store, *nodes, backend=second_url) as on_zhero,
    ):
        await asyncio.to_thread(on_redis.wait_for_workers, 1)
        await asyncio.to_thread(on_zhero.wait_for_workers, 2)
        sizes = [min(size, plan.jobs) for size in CANVAS_SIZES]
        kinds = ("link of a chain", "member of a chord")
        rows = [column(f"CPU, {kind} of {size}", "Celery on Redis", "µs") for kind in kinds for size in sizes]
        await run_rounds(
            plan, rows, partial(on_zhero.measure_canvases, sizes), partial(on_redis.measure_canvases, sizes)
        )
        report.measures += rows


async def measure_all(plan: Plan, folder: Path, report: Report) -> None:
    if shutil.which("redis-server") is None:
        raise BenchmarkError("the baseline needs redis-server")
    os.environ["ZHERO_DATA_DIR"] = "auto"  # The nodes have journals, as by default, in their temporary folders.
    for pool in ("prefork", "threads"):
        await measure_pool(plan, folder, pool, report)
    await measure_canvases(plan, folder, report)
    report.measures += await asyncio.to_thread(measure_memory, folder)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("celery: an empty Celery task on zhero and on Redis", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_all(plan, Path(folder), report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
