"""The workload of `bench.loop_blocking` with large arguments and results.

Three nodes with journals run in their own processes. The `caller` enqueues jobs that return their large argument, and
is their primary. The `worker` runs them. Both the worker and the `backup` store replicas. Meanwhile the caller enqueues
small jobs one at a time, and waits for each result.

The baseline of a stall is the time to encode the value once. The backup encodes nothing.
The baseline of a small job's latency is its latency before the large jobs begin.
"""

import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import zhero
from zhero._model.codec.values import encode
from zhero._model.schema.limits import MIB, PAYLOAD_MAX_BYTES

from .measure import Report, column
from .processes import Child, start, within
from .stall_monitor import StallMonitor

ROLES = ("caller", "worker", "backup")
LARGE_JOBS_COUNT = 3
BASELINE_S = 0.5
PAUSE_S = 0.002
STEP_MAX_S = 300.0


@zhero.task(name="echo")
async def echo(data: bytes) -> bytes:
    if len(data) > MIB:
        await asyncio.sleep(PAUSE_S)  # so that decoding and encoding are separate stalls
    return data


# --- child process ----------------------------------------------------------------------------------------------------


async def time_small_jobs(until: asyncio.Future[Any]) -> list[float]:
    """Run small jobs one after another, and return the latency of each in milliseconds."""
    latencies_ms: list[float] = []
    while not until.done():
        began = time.perf_counter()
        await (await echo.enqueue(data=b"small")).result()
        latencies_ms.append((time.perf_counter() - began) * 1e3)
        await asyncio.sleep(PAUSE_S)
    return latencies_ms


async def run_large_jobs(data: bytes) -> tuple[int, float]:
    """Run the large jobs one after another. Return how many results had the right size, and the time per job in ms."""
    began, correct = time.perf_counter(), 0
    for _ in range(LARGE_JOBS_COUNT):
        await asyncio.sleep(PAUSE_S)
        correct += len(await (await echo.enqueue(data=data)).result()) == len(data)
    return correct, (time.perf_counter() - began) * 1e3 / LARGE_JOBS_COUNT


async def run_child(folder: Path, role: str, monitor: StallMonitor) -> None:
    """Run a monitored node, and the commands on stdin until it closes."""
    commands, data = asyncio.Queue[list[str]](), b""
    asyncio.get_running_loop().add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline().split()))
    options: dict[str, Any] = {"cluster": "bench-payloads", "runtime_dir": folder, "data_dir": folder / role}
    options |= {"workers": 8 if role == "worker" else 0, "backups": 2, "max_payload": PAYLOAD_MAX_BYTES}
    with monitor.watching():
        async with zhero.Node([echo], drain_timeout=0, **options) as node:
            Child.send_reply({})
            while line := await commands.get():
                reply: dict[str, Any] = {}
                if line[0] == "prepare":
                    data = os.urandom(int(line[1]))
                    began = monitor.now_s()
                    encode({"data": data}, "params")
                    reply["encoding_ms"] = (monitor.now_s() - began) * 1e3
                    while len(node.members()) < len(ROLES):
                        await asyncio.sleep(0.01)
                    await (await echo.enqueue(data=b"warm up")).result()
                    reply["small_ms"] = await time_small_jobs(asyncio.ensure_future(asyncio.sleep(BASELINE_S)))
                elif line[0] == "begin":
                    monitor.begin()
                elif line[0] == "run":
                    large = asyncio.ensure_future(run_large_jobs(data))
                    reply["small_ms"] = await time_small_jobs(large)
                    reply["correct"], reply["large_ms"] = large.result()
                Child.send_reply({**reply, **monitor.snapshot()})


# --- parent process ---------------------------------------------------------------------------------------------------


async def measure_payloads(size_mib: int, repeats: int, options: Sequence[str], report: Report) -> None:
    """Run `repeats` rounds with payloads of the given size, and add their rows to the report."""
    name = f"{size_mib} MiB"
    stalls = {role: column(f"{name}: {role}", "encoding", "ms") for role in ROLES}
    median, slowest = (column(f"{name}: small job, {kind}", "alone", "ms") for kind in ("p50", "p99"))
    large = column(f"{name}: large job", "encoding", "ms")
    report.measures += [*stalls.values(), median, slowest, large]
    for _ in range(repeats):
        before, during, monitored = await run_round(size_mib * MIB, options)
        report.count(f"{name} results", LARGE_JOBS_COUNT, during["correct"])
        for role, reply in monitored.items():
            stalls[role].subject.append(max(reply["ms"], 0.001))
            stalls[role].baseline.append(before["encoding_ms"])
            if reply["where"]:
                print(f"{stalls[role].name}: {reply['ms']:.1f} ms", *reply["where"], sep="\n    ", file=sys.stderr)
        for row, summarize in ((median, statistics.median), (slowest, _p99)):
            row.subject.append(summarize(during["small_ms"]))
            row.baseline.append(summarize(before["small_ms"]))
        large.subject.append(during["large_ms"])
        large.baseline.append(before["encoding_ms"])


async def run_round(size_bytes: int, options: Sequence[str]) -> tuple[Any, Any, dict[str, Any]]:
    """Return the caller's replies from before and after the large jobs, and the stalls of each role."""
    children: dict[str, Child] = {}
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        try:
            for role in ROLES:
                children[role] = await start("bench.loop_blocking", "--child", folder, "--role", role, *options)
                await within(children[role].receive(), "a process did not start")
            before = await children["caller"].ask(f"prepare {size_bytes}", STEP_MAX_S)
            for child in children.values():
                await child.ask("begin")
            during = await children["caller"].ask("run", STEP_MAX_S)
            return before, during, {role: await child.ask("report") for role, child in children.items()}
        finally:
            for child in children.values():
                await child.kill()


def _p99(values: Sequence[float]) -> float:
    return sorted(values)[len(values) * 99 // 100]
