"""Measure the time from enqueue to the start of a job and to its result.

Rows give the p50 and p99 of the calls in a round. Timestamps come from the monotonic clock, which all processes share.

- `same node`: a node that runs its own jobs. Baseline: a plain asyncio task.
- `other process`: a node without workers and a second process that runs the jobs, with and without a backup. Baseline:
  a line sent to that process over TCP (`to start`) and its reply (`to result`).
- `half load`: the same measurements while no-op jobs arrive at half the maximum rate, which is measured first.
- `lateness`: how long after their due time delayed jobs start. Baseline: asyncio timers.
- `all due at once`: the time until the last of many jobs with the same due time starts.
- `steal`: the time from the end of a process's own job until it starts a job from another node's backlog. Baseline: the
  line over TCP.

    python -m bench.latency [--quick] [--json] [--jobs n] [--repeats n] [--seconds s] [--only part]...
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial

import zhero

from .measure import BenchmarkError, Plan, Report, column, make_parser, percentile, plan_from_args, run, run_rounds

PLAN = Plan(jobs=2_000, repeats=5, seconds=30)
QUICK = Plan(jobs=300, repeats=3, seconds=4)
"""Here `jobs` is the number of delayed jobs. A tenth as many jobs are timed one by one."""
PARTS = ("same", "other", "late", "steal")
AHEAD_S = {False: 2.0, True: 0.5}
WORKERS = 8
TIMEOUT_S = 60.0
LOAD_EVERY_S = 0.005
RATE_JOBS = 4_000
"""Number of jobs used to measure the maximum rate."""
GATE_S, BACKLOG, BACKLOG_S = 0.2, 40, 0.02
"""For `steal`: the duration of the stealing node's own job, the size of the backlog, and the duration of its jobs."""
LATE_MIN_MS = 0.001
Call = Callable[[], Awaitable[float]]
"""A function that runs one operation and returns the monotonic time at which the operation started."""


@zhero.task
async def start_time() -> float:
    """Return the monotonic time at which this job started."""
    return time.monotonic()


@zhero.task
async def nothing() -> None:
    pass


@zhero.task
async def slow(seconds: float) -> tuple[int, float, float]:
    """Sleep, then return the process id, the start time and the end time."""
    started_at = time.monotonic()
    await asyncio.sleep(seconds)
    return os.getpid(), started_at, time.monotonic()


TASKS = [start_time, nothing, slow]
Node = partial(zhero.Node, TASKS, cluster="bench")


# --- child process ----------------------------------------------------------------------------------------------------


async def run_child(folder: str, workers: int, backups: int) -> None:
    """Run a node and a TCP server that replies with the time. Enqueue one local job for each line on stdin."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readline():
            writer.write(b"%r\n" % time.monotonic())
        writer.close()

    loop, commands = asyncio.get_running_loop(), asyncio.Queue[str]()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline()))
    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    async with Node(workers=workers, backups=backups, runtime_dir=folder) as node:
        print(server.sockets[0].getsockname()[1], flush=True)
        while await commands.get():
            job = await slow.on(node).enqueue(seconds=GATE_S)
            print("running", flush=True)
            print((await job.result())[2], flush=True)


@dataclass(slots=True)
class RemoteNode:
    """A handle to the child process and its TCP connection."""

    process: asyncio.subprocess.Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def read_line(self) -> str:
        """Return the next line of the child's output."""
        assert self.process.stdout is not None
        async with asyncio.timeout(TIMEOUT_S):
            line = await self.process.stdout.readline()
        if not line:
            raise BenchmarkError("the child process exited unexpectedly")
        return line.decode()

    async def echo(self) -> float:
        """Send a line over TCP and return the time at which the child received it."""
        self.writer.write(b"?\n")
        return float(await self.reader.readline())

    async def gate(self) -> Callable[[], Awaitable[float]]:
        """Start a local job in the child. Once it runs, return a function that waits for its end time."""
        assert self.process.stdin is not None
        self.process.stdin.write(b"!\n")
        await self.read_line()

        async def end() -> float:
            return float(await self.read_line())

        return end


@contextlib.asynccontextmanager
async def remote_node(folder: str, node: zhero.Node, workers: int, backups: int) -> AsyncGenerator[RemoteNode]:
    """Start a child process, wait until it joins the cluster of `node`, and kill it on exit."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.latency", "--child", folder, str(workers), str(backups)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        port = int(await process.stdout.readline() or b"0")
        if not port:
            raise BenchmarkError("the child process did not start")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while sum(item.standing == "alive" for item in node.members()) < 2:
                    await asyncio.sleep(0.01)
            yield RemoteNode(process, reader, writer)
        finally:
            writer.close()
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


# --- one by one ---------------------------------------------------------------------------------------------------


async def timed(call: Call, count: int) -> list[float]:
    """Make `count` calls in sequence. Return the p50 and p99 to start, then to result, in microseconds."""
    starts: list[float] = []
    results: list[float] = []
    for _ in range(count):
        started_at = time.monotonic()
        started = await call()
        results.append((time.monotonic() - started_at) * 1e6)
        starts.append((started - started_at) * 1e6)
        await asyncio.sleep(0.001)  # Let the remaining work of this call finish before the next.
    return [percentile(values, share) for values in (starts, results) for share in (0.5, 0.99)]


async def run_job(node: zhero.Node) -> float:
    """Run one job through the queue and return its start time."""
    job = await start_time.on(node).enqueue()
    return await job.result(timeout=TIMEOUT_S)


async def bare_task() -> float:
    """Run an equivalent coroutine as an asyncio task and return its start time."""

    async def read_clock() -> float:
        return time.monotonic()

    return await asyncio.create_task(read_clock())


async def measure_rate(node: zhero.Node) -> float:
    """Return the number of no-op jobs per second that the node sustains."""
    started_at = time.perf_counter()
    jobs = await node.enqueue_many(nothing, [{} for _ in range(RATE_JOBS)])
    await asyncio.gather(*(job.result(timeout=TIMEOUT_S) for job in jobs))
    return RATE_JOBS / (time.perf_counter() - started_at)


async def load(node: zhero.Node, rate: float) -> None:
    """Enqueue `rate` no-op jobs per second until cancelled."""
    due, owed = time.monotonic(), 0.0
    while True:
        owed += rate * LOAD_EVERY_S
        await node.enqueue_many(nothing, [{} for _ in range(int(owed))])
        owed -= int(owed)
        due = max(due + LOAD_EVERY_S, time.monotonic() - 0.1)  # Catch up by at most 0.1 s.
        await asyncio.sleep(max(0.0, due - time.monotonic()))


async def one_by_one(node: zhero.Node, name: str, against: str, bare: Call, plan: Plan, report: Report) -> None:
    """Measure the time to start and to result, when idle and at half load."""
    rate = await measure_rate(node)
    for state in ("idle", "half load"):
        columns = [
            column(f"{name}, {state}: to {phase}, {share}", against, "us")
            for phase in ("start", "result")
            for share in ("p50", "p99")
        ]
        report.measures += columns
        count = max(20, plan.jobs // 10)

        async def subject(state: str = state, count: int = count) -> Sequence[float]:
            if state == "idle":
                return await timed(partial(run_job, node), count)
            loading = asyncio.create_task(load(node, rate / 2))
            try:
                return await timed(partial(run_job, node), count)
            finally:
                loading.cancel()
                await asyncio.wait([loading])

        await run_rounds(plan, columns, subject, partial(timed, bare, count))


# --- delayed jobs -----------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class DelayedJobs:
    """Lateness measurements for delayed jobs, and for asyncio timers as their baseline."""

    node: zhero.Node
    count: int
    ahead_s: float
    report: Report

    async def jobs(self, instant: bool) -> Sequence[float]:
        due: list[float] = []
        jobs: list[zhero.Job[float]] = []
        at, at_ms = time.monotonic() + self.ahead_s, round((time.time() + self.ahead_s) * 1000)
        if instant:
            at += at_ms / 1000 - (time.time() + at - time.monotonic())
            jobs = list(await self.node.enqueue_many(start_time.options(run_at=at_ms), [{} for _ in range(self.count)]))
            due = [at] * self.count
        else:
            for _ in range(self.count):
                due.append(time.monotonic() + self.ahead_s)
                jobs.append(await start_time.on(self.node).options(run_in=self.ahead_s).enqueue())
                await asyncio.sleep(0)
        started = await asyncio.gather(*(job.result(timeout=TIMEOUT_S) for job in jobs))
        late = [(item - when) * 1e3 for item, when in zip(started, due, strict=True)]
        # A due time given by the wall clock is accurate only to 1 ms.
        self.report.count("started early", 0, sum(item < (-1 if instant else 0) for item in late))
        self.report.count("delayed jobs", self.count, len(started))
        return self._summarize(late, instant)

    async def timers(self, instant: bool) -> Sequence[float]:
        loop = asyncio.get_running_loop()
        late: list[float] = []
        all_fired = loop.create_future()

        def fired(due: float) -> None:
            late.append((time.monotonic() - due) * 1e3)
            if len(late) == self.count:
                all_fired.set_result(None)

        at = time.monotonic() + self.ahead_s
        for _ in range(self.count):
            due = at if instant else time.monotonic() + self.ahead_s
            loop.call_at(due, fired, due)  # `loop.time()` is the monotonic clock.
        await all_fired
        return self._summarize(late, instant)

    def _summarize(self, late: Sequence[float], instant: bool) -> Sequence[float]:
        lateness_ms = [max(item, LATE_MIN_MS) for item in late]
        return [max(lateness_ms)] if instant else [percentile(lateness_ms, share) for share in (0.5, 0.99)]


async def measure_late(folder: str, plan: Plan, ahead_s: float, report: Report) -> None:
    """Measure lateness on a single node, so that the owner's clock is this process's clock."""
    async with Node(workers=WORKERS, runtime_dir=folder) as node:
        later = DelayedJobs(node, plan.jobs, ahead_s, report)
        one_after_another = [column(f"lateness, {share}", "bare timer", "ms") for share in ("p50", "p99")]
        instant = [column("all due at once: last start", "bare timer", "ms")]
        for columns, at_once in ((one_after_another, False), (instant, True)):
            report.measures += columns
            await run_rounds(plan, columns, partial(later.jobs, at_once), partial(later.timers, at_once), warm_up=False)


# --- steal --------------------------------------------------------------------------------------------------------


async def measure_steal(folder: str, plan: Plan, report: Report) -> None:
    """Measure how soon a node that becomes idle starts a job from another node's backlog."""
    steal = column("steal", "tcp", "us")
    report.measures.append(steal)
    async with Node(workers=1, backups=0, runtime_dir=folder) as node, remote_node(folder, node, 1, 0) as remote:

        async def stolen() -> Sequence[float]:
            end = await remote.gate()
            jobs = await node.enqueue_many(slow, [{"seconds": BACKLOG_S} for _ in range(BACKLOG)])
            free_at = await end()
            ran = await asyncio.gather(*(job.result(timeout=TIMEOUT_S) for job in jobs))
            stolen_starts = [
                started_at for process, started_at, _ in ran if process == remote.process.pid and started_at >= free_at
            ]
            report.count("backlogs with a stolen job", 1, bool(stolen_starts))
            if not stolen_starts:
                raise BenchmarkError("no job was stolen from the backlog")
            return [(min(stolen_starts) - free_at) * 1e6]

        async def echoed() -> Sequence[float]:
            return (await timed(remote.echo, 20))[:1]

        await run_rounds(plan, [steal], stolen, echoed)


# --- measurements -----------------------------------------------------------------------------------------------------


async def measure_all(plan: Plan, ahead_s: float, parts: Sequence[str], folder: str, report: Report) -> None:
    """Run the selected parts in order."""
    if "same" in parts:
        async with Node(workers=WORKERS, runtime_dir=folder) as node:
            await one_by_one(node, "same node", "bare task", bare_task, plan, report)
    for backups in (0, 1) if "other" in parts else ():
        async with (
            Node(workers=0, backups=backups, runtime_dir=folder) as node,
            remote_node(folder, node, WORKERS, backups) as remote,
        ):
            name = f"other process, backups={backups}"
            await one_by_one(node, name, "tcp", remote.echo, plan, report)
    if "late" in parts:
        await measure_late(folder, plan, ahead_s, report)
    if "steal" in parts:
        await measure_steal(folder, plan, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all"
    )
    arg_parser.add_argument(
        "--child", nargs=3, metavar=("FOLDER", "WORKERS", "BACKUPS"), help="internal: run as the child"
    )
    args = arg_parser.parse_args(argv)
    logging.getLogger("zhero").setLevel(logging.CRITICAL)  # Kills and busy loops are expected here.
    if args.child is not None:
        asyncio.run(run_child(args.child[0], int(args.child[1]), int(args.child[2])))
        return 0
    plan, parts = plan_from_args(args), args.only or list(PARTS)
    report = Report("latency: the time from enqueue to start and to result", {**asdict(plan), "only": parts})
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_all(plan, AHEAD_S[args.quick], parts, folder, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
