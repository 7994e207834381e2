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
from .measure import BenchmarkError, Plan, Report, column, make_parser, plan_from_args, run, run_rounds
from .members import heartbeat_bytes_per_s, process_group, sample_idle_cost, simulate_convergence
from .mesh import time_full_mesh

PLAN = Plan(jobs=600, repeats=3, seconds=60)
QUICK = Plan(jobs=60, repeats=2, seconds=5)
PARTS = ("cpu", "real", "sim")
CLUSTER_SIZES = {False: (10, 50), True: (10,)}
SIMULATED = {False: (100, 200), True: (50,)}
NODES_PER_PROCESS = 10
SAMPLE_S = {False: 10.0, True: 1.0}
JOB_S = 0.005
"""CPU time of a job."""
TIMEOUT_S = 120.0
PROFILE = "lan"


# --- more cores ---------------------------------------------------------------------------------------------------


async def run_child(folder: str) -> None:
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
                async with asyncio.timeout(TIMEOUT_S):
                    while sum(item.standing == "alive" for item in node.members()) <= count:
                        await asyncio.sleep(0.01)
                yield node
            finally:
                for child in children:
                    child.kill()
                    await child.wait()


async def time_cpu_jobs(node: zhero.Node, name: str, jobs: int, report: Report) -> Sequence[float]:
    """Enqueue the jobs in one batch and return the milliseconds per job until all results have arrived."""
    started_at = time.perf_counter()
    enqueued_jobs = await node.enqueue_many(burn, [{"seconds": JOB_S} for _ in range(jobs)])
    try:
        async with asyncio.timeout(TIMEOUT_S):
            results = await asyncio.gather(*(job.result() for job in enqueued_jobs))
    except TimeoutError:
        raise BenchmarkError(f"{name}: jobs are unfinished after {TIMEOUT_S:g} s") from None
    report.count(name, jobs, sum(iterations > 0 for iterations in results))
    return [(time.perf_counter() - started_at) / jobs * 1e3]


async def measure_cpu(plan: Plan, report: Report) -> None:
    """Compare two worker nodes with one."""
    measure = column("cpu jobs, 2 nodes", "1 node", "ms/job")
    report.measures.append(measure)
    async with cluster(2) as two, cluster(1) as one:
        await run_rounds(
            plan,
            [measure],
            partial(time_cpu_jobs, two, "cpu jobs, 2 nodes", plan.jobs, report),
            partial(time_cpu_jobs, one, "cpu jobs, 1 node", plan.jobs, report),
        )


# --- more nodes ---------------------------------------------------------------------------------------------------


async def measure_cluster(nodes: int, sample_s: float, report: Report) -> None:
    """Measure the convergence time and idle traffic of a real cluster of `nodes` nodes."""
    view = column(f"convergence, {nodes} nodes", "bare sockets", "ms")
    traffic = column(f"idle traffic, {nodes} nodes", "heartbeats only", "bytes/s per node")
    report.measures += [view, traffic] if sys.platform == "linux" else [view]
    view.baseline.append(await time_full_mesh(nodes, NODES_PER_PROCESS) * 1e3)
    async with process_group(PROFILE) as group:
        started_at = time.perf_counter()
        names = [f"node-{number}" for number in range(nodes)]
        for start in range(0, nodes, NODES_PER_PROCESS):
            await group.start(names[start : start + NODES_PER_PROCESS])
        await group.wait_for_members(nodes, settle=False)
        view.subject.append((time.perf_counter() - started_at) * 1e3)
        await group.wait_for_members(nodes)
        traffic.subject.append((await sample_idle_cost(group.children, sample_s))[0])
        traffic.baseline.append(heartbeat_bytes_per_s(nodes, PROFILES[PROFILE]))
        reply = [await child.ask() for child in group.children]
        report.count(f"still alive, {nodes} nodes", nodes * nodes, sum(sum(item["alive"]) for item in reply))


def measure_simulated(nodes: int, report: Report) -> None:
    """Compare the convergence of `nodes` simulated nodes with that of three."""
    virtual = column(f"convergence, {nodes} simulated", "3 simulated", "virtual ms")
    report.measures.append(virtual)
    virtual.subject.append(simulate_convergence(nodes, 0, PROFILE, report)[0])
    virtual.baseline.append(simulate_convergence(3, 0, PROFILE, report)[0])


# --- measurements -----------------------------------------------------------------------------------------------------


async def measure_all(plan: Plan, quick: bool, parts: Sequence[str], simulated: Sequence[int], report: Report) -> None:
    """Run the selected parts in order."""
    if "cpu" in parts:
        await measure_cpu(plan, report)
    for nodes in CLUSTER_SIZES[quick] if "real" in parts else ():
        await measure_cluster(nodes, SAMPLE_S[quick], report)
    for nodes in simulated if "sim" in parts else ():
        measure_simulated(nodes, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument(
        "--nodes", action="append", type=int, help="simulated cluster size (repeatable); default 100, 200; quick 50"
    )
    arg_parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all"
    )
    arg_parser.add_argument("--child", type=Path, metavar="FOLDER", help="internal: run as a worker node")
    args = arg_parser.parse_args(argv)
    logging.getLogger("zhero").setLevel(logging.CRITICAL)  # Kills and busy loops are expected here.
    if args.child is not None:
        asyncio.run(run_child(str(args.child)))
        return 0
    plan, parts = plan_from_args(args), args.only or list(PARTS)
    simulated: Sequence[int] = args.nodes or SIMULATED[args.quick]
    report = Report(
        "scale: the benefit and cost of more nodes", {**asdict(plan), "nodes": list(simulated), "only": parts}
    )
    return run(measure_all(plan, args.quick, parts, simulated, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
