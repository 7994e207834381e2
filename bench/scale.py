"""Measure the benefit and the cost of adding nodes.

- `cpu jobs`: jobs that use 5 ms of CPU time in child processes, on two nodes with one worker each. A third node without
  workers enqueues them. Baseline: one such node, so a ratio of 0.5 is twice as fast.
- `convergence`: the time until real nodes that start together all see each other as alive. Baseline: a full mesh of
  encrypted sockets in the same number of processes (`bench.mesh`).
- `idle traffic`: the bytes per second that an idle node sends (Linux only). Baseline: its heartbeats.
- `convergence, N simulated`: as in `bench.members`, in virtual time, with the sizes given by `--nodes`. The CPU time of
  the simulator's checkers grows with the square of the size.

    python -m bench.scale [--quick] [--json] [--jobs n] [--repeats n] [--seconds s] [--nodes n]... [--only part]...
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

import zhero
from zhero.core.limits import PROFILES

from .jobs import burn
from .measure import Plan, Report, Wrong, chosen, column, parser, rounds, run
from .members import beats_bytes_per_s, herd, one_view, watched
from .mesh import meet

PLAN = Plan(jobs=600, repeats=3, seconds=60)
QUICK = Plan(jobs=60, repeats=2, seconds=5)
PARTS = ("cpu", "real", "sim")
CROWDS = {False: (10, 50), True: (10,)}
SIMULATED = {False: (100, 200), True: (50,)}
NODES_PER_PROCESS = 10
WATCHED_S = {False: 10.0, True: 1.0}
JOB_S = 0.005
"""CPU time of a job."""
PATIENCE_S = 120.0
PROFILE = "lan"


# --- more cores ---------------------------------------------------------------------------------------------------


async def be(folder: str) -> None:
    """Run a node with one worker until killed."""
    async with zhero.Node([burn], workers=1, cluster="bench", runtime_dir=folder):
        await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def cluster(count: int) -> AsyncGenerator[zhero.Node]:
    """Start `count` worker processes and yield a local node that has no workers."""
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        async with zhero.Node([burn], workers=0, cluster="bench", runtime_dir=folder) as node:
            command = [sys.executable, "-m", "bench.scale", "--child", folder]
            children = [await asyncio.create_subprocess_exec(*command) for _ in range(count)]
            try:
                async with asyncio.timeout(PATIENCE_S):
                    while sum(it.standing == "alive" for it in node.members()) <= count:
                        await asyncio.sleep(0.01)
                yield node
            finally:
                for child in children:
                    child.kill()
                    await child.wait()


async def burned(node: zhero.Node, name: str, jobs: int, report: Report) -> Sequence[float]:
    """Enqueue the jobs in one batch and return the milliseconds per job until all results have arrived."""
    began = time.perf_counter()
    made = await node.enqueue_many(burn, [{"seconds": JOB_S} for _ in range(jobs)])
    try:
        async with asyncio.timeout(PATIENCE_S):
            results = await asyncio.gather(*(job.result() for job in made))
    except TimeoutError:
        raise Wrong(f"{name}: jobs are unfinished after {PATIENCE_S:g} s") from None
    report.count(name, jobs, sum(turns > 0 for turns in results))
    return [(time.perf_counter() - began) / jobs * 1e3]


async def measure_cpu(plan: Plan, report: Report) -> None:
    """Compare two worker nodes with one."""
    measure = column("cpu jobs, 2 nodes", "1 node", "ms/job")
    report.measures.append(measure)
    async with cluster(2) as two, cluster(1) as one:
        await rounds(
            plan,
            [measure],
            partial(burned, two, "cpu jobs, 2 nodes", plan.jobs, report),
            partial(burned, one, "cpu jobs, 1 node", plan.jobs, report),
        )


# --- more nodes ---------------------------------------------------------------------------------------------------


async def measure_crowd(nodes: int, watched_s: float, report: Report) -> None:
    """Measure the convergence time and idle traffic of a real cluster of `nodes` nodes."""
    view = column(f"convergence, {nodes} nodes", "bare sockets", "ms")
    chatter = column(f"idle traffic, {nodes} nodes", "heartbeats only", "bytes/s per node")
    report.measures += [view, chatter] if sys.platform == "linux" else [view]
    view.baseline.append(await meet(nodes, NODES_PER_PROCESS) * 1e3)
    async with herd(PROFILE) as of:
        began = time.perf_counter()
        names = [f"node-{number}" for number in range(nodes)]
        for start in range(0, nodes, NODES_PER_PROCESS):
            await of.start(names[start : start + NODES_PER_PROCESS])
        await of.agree(nodes, heard=False)
        view.subject.append((time.perf_counter() - began) * 1e3)
        await of.agree(nodes)
        chatter.subject.append((await watched(of.children, watched_s))[0])
        chatter.baseline.append(beats_bytes_per_s(nodes, PROFILES[PROFILE]))
        told = [await child.ask() for child in of.children]
        report.count(f"still alive, {nodes} nodes", nodes * nodes, sum(sum(it["alive"]) for it in told))


def measure_simulated(nodes: int, report: Report) -> None:
    """Compare the convergence of `nodes` simulated nodes with that of three."""
    virtual = column(f"convergence, {nodes} simulated", "3 simulated", "virtual ms")
    report.measures.append(virtual)
    virtual.subject.append(one_view(nodes, 0, PROFILE, report)[0])
    virtual.baseline.append(one_view(3, 0, PROFILE, report)[0])


# --- measurements -----------------------------------------------------------------------------------------------------


async def measure_all(plan: Plan, quick: bool, parts: Sequence[str], simulated: Sequence[int], report: Report) -> None:
    """Run the selected parts in order."""
    if "cpu" in parts:
        await measure_cpu(plan, report)
    for nodes in CROWDS[quick] if "real" in parts else ():
        await measure_crowd(nodes, WATCHED_S[quick], report)
    for nodes in simulated if "sim" in parts else ():
        measure_simulated(nodes, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    made = parser(__doc__, PLAN, QUICK)
    made.add_argument(
        "--nodes", action="append", type=int, help="simulated cluster size (repeatable); default 100, 200; quick 50"
    )
    made.add_argument("--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all")
    made.add_argument("--child", type=Path, metavar="FOLDER", help="internal: run as a worker node")
    args = made.parse_args(argv)
    logging.getLogger("zhero").setLevel(logging.CRITICAL)  # Kills and busy loops are expected here.
    if args.child is not None:
        asyncio.run(be(str(args.child)))
        return 0
    plan, parts = chosen(args), args.only or list(PARTS)
    simulated: Sequence[int] = args.nodes or SIMULATED[args.quick]
    report = Report(
        "scale: the benefit and cost of more nodes", {**asdict(plan), "nodes": list(simulated), "only": parts}
    )
    return run(measure_all(plan, args.quick, parts, simulated, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
