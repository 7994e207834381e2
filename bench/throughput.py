"""Measure job throughput with 1, 2 and 3 node processes.

This process is the producer. With `1 node` it also runs the jobs; otherwise it has no workers, and one or two other
processes run them. `backups` is the number of replicas that must exist before an enqueue returns. Rows:

- `one by one`, `100 in flight`, `enqueue_many`: fill the queue while blocking jobs occupy every slot, so that only
  enqueueing is measured, including its durability guarantee.
- `drain`: release the blocking jobs and wait until all jobs have run.
- `sustained`: call `enqueue_many` while jobs run, with at most `WINDOW` unfinished batches.

The baseline comes from `bench.baseline`: a single loop for one node, and otherwise two processes with the same batching
over DEALER and ROUTER sockets. It gives no guarantees, so it is a lower bound that no real queue reaches.

    python -m bench.throughput [--quick] [--json] [--jobs n] [--repeats n] [--seconds s] [--cpu]
                               [--nodes n]... [--backups n]...
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import zhero

from . import baseline, jobs
from .jobs import TO, Marks
from .measure import BenchmarkError, Measure, Plan, Report, column, make_parser, plan_from_args, run, run_rounds
from .processes import CHILD_MAX_S, Child, cpu_s, start, within

PLAN = Plan(jobs=50_000, repeats=7, seconds=20)
QUICK = Plan(jobs=5_000, repeats=3, seconds=1)
CLUSTER = "bench"
WORKERS = 8
"""Number of slots on a node that runs jobs."""
IN_FLIGHT = 100
"""Number of concurrent callers."""
BATCH = 1_000
"""Jobs in one `enqueue_many`."""
WINDOW = 8
"""Maximum number of unfinished batches."""
SINGLES_DIVISOR = 5
"""Rows in which every enqueue waits for another process divide the number of jobs per round by this value."""
POLL_S = 0.002

Fill = Callable[[int], Awaitable["zhero.Job[Any]"]]
"""A function that enqueues the given number of jobs and returns the last one."""


class Gate:
    """A task whose jobs occupy slots until the gate opens."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self.holding = 0
        self.task = zhero.task(name="hold")(self._hold)

    async def _hold(self) -> None:
        self.holding += 1
        await self._opened.wait()
        self.holding -= 1

    def close(self) -> None:
        self._opened.clear()

    def open(self) -> None:
        self._opened.set()


def make_node(name: str, folder: str, backups: int, gate: Gate, workers: int) -> zhero.Node:
    """Create a node of the benchmark cluster."""
    return zhero.Node(
        [jobs.on_loop, gate.task],
        name=name,
        cluster=CLUSTER,
        runtime_dir=folder,
        backups=backups,
        workers=workers,
        drain_timeout=jobs.TIMEOUT_S,
    )


# --- worker process ---------------------------------------------------------------------------------------------------


async def run_worker(name: str, folder: str, backups: int) -> None:
    """Run a node with workers and reply to each command on stdin."""
    logging.getLogger("zhero").setLevel(logging.ERROR)
    loop, commands, gate = asyncio.get_running_loop(), asyncio.Queue[str](), Gate()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline().strip()))
    async with make_node(name, folder, backups, gate, WORKERS):
        Child.send_reply({})
        while command := await commands.get():
            if command == "close":
                gate.close()
            elif command == "open":
                gate.open()
            reply: dict[str, Any] = {"holding": gate.holding, "run": len(jobs.marks), "cpu_s": cpu_s()}
            if command == "marks":
                reply["marks"] = jobs.marks[:]
                jobs.marks.clear()
            Child.send_reply(reply)


class LocalWorker:
    """A stand-in for a worker process, used when the producer's node runs the jobs itself."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate

    async def ask(self, command: str) -> dict[str, Any]:
        """Handle a command and return the reply that a worker process would send."""
        if command == "close":
            self._gate.close()
        elif command == "open":
            self._gate.open()
        reply: dict[str, Any] = {"holding": self._gate.holding, "run": len(jobs.marks), "cpu_s": 0.0}
        if command == "marks":
            reply["marks"] = jobs.marks[:]
            jobs.marks.clear()
        return reply


# --- the producer -------------------------------------------------------------------------------------------------


class Pipeline:
    """A producer, its workers, and the baseline that they are compared with."""

    def __init__(
        self,
        node: zhero.Node,
        gate: Gate,
        workers: Sequence[Child | LocalWorker],
        bare: baseline.BareProducer | None,
        cpu: bool,
    ) -> None:
        self._node = node
        self._gate = gate
        self._workers = workers
        self._bare = bare
        self._cpu = cpu

    async def measure(self, name: str, plan: Plan, report: Report) -> None:
        """Measure all rows for this cluster configuration."""
        against = "bare loop" if self._bare is None else "bare processes"
        unit = "us of cpu/job" if self._cpu else "us/job"

        def row(label: str) -> Measure:
            measure = column(f"{name}: {label}", against, unit)
            report.measures.append(measure)
            return measure

        singles = plan.jobs if self._bare is None else max(1, plan.jobs // SINGLES_DIVISOR)
        bare = partial(self._time_baseline, plan.jobs, report, against)
        for label, count, fill, wanted in (
            ("one by one", singles, self._one_by_one, 1),
            (f"{IN_FLIGHT} in flight", singles, self._concurrently, 1),
            ("enqueue_many", plan.jobs, self._many, 2),
        ):
            rows = [row(item) for item in (label, "drain")[:wanted]]
            subject = partial(self._fill_then_run, count, fill, wanted, report, name)
            await run_rounds(plan, rows, subject, partial(bare, wanted))
        await run_rounds(plan, [row("sustained")], partial(self._sustained, plan.jobs, report, name), partial(bare, 1))

    # --- one round ------------------------------------------------------------------------------------------------

    async def _clock(self) -> float:
        if not self._cpu:
            return time.perf_counter()
        return cpu_s() + sum([float((await item.ask("cpu"))["cpu_s"]) for item in self._workers])

    async def _time_baseline(self, count: int, report: Report, name: str, wanted: int) -> list[float]:
        bare = self._bare
        if bare is None:
            started_at = await self._clock()
            await baseline.one_process(count)
            elapsed = await self._clock() - started_at
            Marks(report, name).verify(count)
        else:
            before = cpu_s() + await bare.cpu_s() if self._cpu else time.perf_counter()
            await bare.move(count)
            elapsed = (cpu_s() + await bare.cpu_s() if self._cpu else time.perf_counter()) - before
            report.count(name, count, len(set(await bare.marks()) & set(range(count))))
        await asyncio.sleep(0)
        return [1e6 * elapsed / count] * wanted

    async def _fill_then_run(self, count: int, fill: Fill, wanted: int, report: Report, name: str) -> list[float]:
        await self._hold()
        started_at = await self._clock()
        last = await fill(count)
        filled = await self._clock()
        for worker in self._workers:
            await worker.ask("open")
        await self._wait_until_run(last, count)
        elapsed = [filled - started_at, await self._clock() - filled][:wanted]
        await self._verify_marks(count, report, name)
        return [1e6 * item / count for item in elapsed]

    async def _sustained(self, count: int, report: Report, name: str) -> list[float]:
        started_at = await self._clock()
        window: list[zhero.Job[Any]] = []
        for first in range(0, count, BATCH):
            window.append((await self._enqueue(first, min(BATCH, count - first)))[-1])
            if len(window) >= WINDOW:
                await within(window.pop(0).result(), "timed out waiting for a batch of jobs")
        await self._wait_until_run(window[-1], count)
        elapsed = await self._clock() - started_at
        await self._verify_marks(count, report, name)
        return [1e6 * elapsed / count]

    async def _hold(self) -> None:
        """Occupy every slot until the gate opens.

        The node decides which worker gets each blocking job, so extra jobs may be needed to fill all workers.
        """
        for worker in self._workers:
            await worker.ask("close")
        wanted = WORKERS * len(self._workers)
        for _ in range(wanted):
            await self._node.enqueue(self._gate.task)
        until = time.monotonic() + CHILD_MAX_S
        while (held := sum([(await item.ask("look"))["holding"] for item in self._workers])) < wanted:
            if time.monotonic() > until:
                raise BenchmarkError(f"only {held} of {wanted} slots are occupied")
            await asyncio.sleep(0.05)
            if sum([(await item.ask("look"))["holding"] for item in self._workers]) == held:
                await self._node.enqueue(self._gate.task)

    async def _wait_until_run(self, last: zhero.Job[Any], count: int) -> None:
        await within(last.result(), "timed out waiting for the last job")
        until = time.monotonic() + CHILD_MAX_S
        while (found := sum([(await item.ask("look"))["run"] for item in self._workers])) < count:
            if time.monotonic() > until:
                raise BenchmarkError(f"{found} of {count} jobs have run")
            await asyncio.sleep(POLL_S)

    async def _verify_marks(self, count: int, report: Report, name: str) -> None:
        found: list[int] = []
        for worker in self._workers:
            found += (await worker.ask("marks"))["marks"]
        once = len(set(found) & set(range(count)))
        report.count(name, count, once)
        if len(found) > once:
            report.count(f"{name}, duplicate or unexpected", 0, len(found) - once)

    # --- ways to fill ---------------------------------------------------------------------------------------------

    async def _one_by_one(self, count: int) -> zhero.Job[Any]:
        enqueue = jobs.on_loop.on(self._node).enqueue
        for number in range(count - 1):
            await enqueue(to=TO, number=number)
        return await enqueue(to=TO, number=count - 1)

    async def _concurrently(self, count: int) -> zhero.Job[Any]:
        enqueue = jobs.on_loop.on(self._node).enqueue
        numbers = iter(range(count - 1))  # shared by all callers

        async def caller() -> None:
            for number in numbers:
                await enqueue(to=TO, number=number)

        await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))
        return await enqueue(to=TO, number=count - 1)

    async def _many(self, count: int) -> zhero.Job[Any]:
        last: zhero.Job[Any] | None = None
        for first in range(0, count, BATCH):
            last = (await self._enqueue(first, min(BATCH, count - first)))[-1]
        assert last is not None
        return last

    async def _enqueue(self, first: int, count: int) -> list[zhero.Job[Any]]:
        batch = [{"to": TO, "number": number} for number in range(first, first + count)]
        return await self._node.enqueue_many(jobs.on_loop, batch)


# --- measurements -----------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def open_pipeline(nodes: int, backups: int, cpu: bool) -> AsyncGenerator[Pipeline]:
    """Start a cluster of `nodes` processes, including this one, and yield its pipeline."""
    gate = Gate()
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="zhero-bench-"))
        children: list[Child] = []
        for number in range(1, nodes):
            options = ["--child", f"worker-{number}", "--folder", folder, "--backups", str(backups)]
            child = await start("bench.throughput", *options)
            stack.push_async_callback(child.end)
            await within(child.receive(), "a worker did not start")
            children.append(child)
        bare = None
        if children:
            bare = baseline.BareProducer()
            stack.push_async_callback(bare.close)
            await bare.open()
        node = make_node("producer", folder, backups, gate, 0 if children else WORKERS)
        await stack.enter_async_context(node)
        until = time.monotonic() + CHILD_MAX_S
        while sum(item.standing == "alive" for item in node.members()) < nodes:
            if time.monotonic() > until:
                raise BenchmarkError(f"{nodes} nodes did not form a cluster")
            await asyncio.sleep(0.05)
        await asyncio.sleep(1)  # Let the replicas sync and the heartbeats announce free slots.
        yield Pipeline(node, gate, children or [LocalWorker(gate)], bare, cpu)


async def measure_all(plan: Plan, report: Report, nodes: Sequence[int], backups: Sequence[int], cpu: bool) -> None:
    """Measure each selected combination of nodes and backups."""
    for count in nodes:
        for backup_count in backups if count > 1 else [0]:
            name = "1 node" if count == 1 else f"{count} nodes, backups={backup_count}"
            async with open_pipeline(count, backup_count, cpu) as pipeline:
                await pipeline.measure(name, plan, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--cpu", action="store_true", help="measure CPU time of all processes; for a busy machine")
    arg_parser.add_argument(
        "--nodes", type=int, action="append", choices=(1, 2, 3), help="cluster size (repeatable); default: all"
    )
    arg_parser.add_argument(
        "--backups", type=int, action="append", choices=(0, 1, 2), help="backups (repeatable); default: 0 and 1"
    )
    arg_parser.add_argument("--child", metavar="NAME", help="internal: run as a worker node with this name")
    arg_parser.add_argument("--folder", type=Path, help="internal: the runtime directory of that process")
    args = arg_parser.parse_args(argv)
    if args.child is not None:
        asyncio.run(run_worker(args.child, str(args.folder), args.backups[0]))
        return 0
    plan = plan_from_args(args)
    nodes: list[int] = args.nodes or ([1, 2] if args.quick else [1, 2, 3])
    backups: list[int] = args.backups or ([1] if args.quick else [0, 1])
    options = {**asdict(plan), "workers": WORKERS, "in_flight": IN_FLIGHT, "batch": BATCH, "window": WINDOW}
    report = Report(
        "throughput: the cost of a job with 1 to 3 node processes, compared with bare processes",
        {**options, "nodes": nodes, "backups": backups, "cpu": args.cpu},
    )
    return run(measure_all(plan, report, nodes, backups, args.cpu), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
