"""Measure the response time and CPU cost of each dashboard screen when the queue is full.

Three processes each run a node that holds a third of the waiting jobs, which belong to 500 tasks. All requests go to
one node. The baseline is `/live`, which queries no node. `CPU` rows give the CPU time of all three processes for one
response.

    python -m bench.dashboard [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

import asyncio
import json
import logging
import sys
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from functools import partial
from pathlib import Path

import zhero
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard
from zhero.web import local

from .jobs import TO
from .measure import BenchmarkError, Plan, Report, column, make_parser, plan_from_args, run, run_rounds
from .processes import Child, cpu_s, start

PLAN = Plan(jobs=99_999, repeats=10, seconds=30)
QUICK = Plan(jobs=9_999, repeats=5, seconds=5)
NODES = 3
TASKS = 500
BATCH = 1_000
TIMEOUT_S = 60.0

SCREENS = {
    "overview": "overview",
    "waiting jobs": "jobs?stage=waiting",
    "jobs of a task": "jobs?stage=waiting&task=task1",
    "text search": "jobs?stage=waiting&text=absent",
    "failed": "failed",
    "tasks": "tasks",
    "one task": "task?name=task1",
    "schedules": "schedules",
    "members": "members",
}


# --- child processes --------------------------------------------------------------------------------------------------


async def never_runs(params: dict[str, int | str]) -> None:
    """Do nothing. The nodes have no workers, so this task never runs."""


async def hold(folder: Path, count: int) -> None:
    """Hold `count` jobs and serve the dashboard until stdin closes."""
    logging.getLogger("zhero").setLevel(logging.CRITICAL)  # The jobs are dropped at shutdown on purpose.
    tasks = [zhero.task(name=f"task{number}")(never_runs) for number in range(TASKS)]
    loop = asyncio.get_running_loop()
    async with zhero.Node(tasks, cluster="bench", runtime_dir=folder, workers=0, data_dir="none") as node:
        async with asyncio.timeout(TIMEOUT_S):
            while len(node.members()) < NODES:
                await asyncio.sleep(0.05)
        for number, first in enumerate(range(0, count, BATCH)):
            numbers = range(first, min(first + BATCH, count))
            await node.enqueue_many(f"task{number % TASKS}", [{"to": TO, "number": item} for item in numbers])
        async with DashboardServer(Dashboard(node, allow=local), "127.0.0.1", 0) as web:
            Child.send_reply({"url": web.url})
            while await loop.run_in_executor(None, sys.stdin.readline):
                Child.send_reply({"cpu_s": cpu_s()})
        await node.aclose(drain_timeout=0)


# --- parent process ---------------------------------------------------------------------------------------------------


def fetch(url: str) -> bytes:
    """Return the response body of `url`, ignoring any proxy set in the environment."""
    body: bytes = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=TIMEOUT_S).read()
    return body


async def time_request(url: str, nodes: Sequence[Child]) -> Sequence[float]:
    """Return the response time and the total CPU time of all nodes for one request, in milliseconds."""
    before = [(await node.ask("cpu"))["cpu_s"] for node in nodes]
    started_at = time.perf_counter()
    await asyncio.to_thread(fetch, url)
    elapsed_s = time.perf_counter() - started_at
    after = [(await node.ask("cpu"))["cpu_s"] for node in nodes]
    return [elapsed_s * 1e3, (sum(after) - sum(before)) * 1e3]


async def measure_all(plan: Plan, report: Report) -> None:
    """Start the cluster and measure each screen."""
    share = plan.jobs // NODES
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="zhero-bench-"))
        nodes: list[Child] = []
        for _ in range(NODES):
            nodes.append(await start("bench.dashboard", "--hold", folder, "--jobs", str(share)))
            stack.push_async_callback(nodes[-1].end)
        url, *_ = [(await node.receive())["url"] for node in nodes]
        held = json.loads(fetch(f"{url}api/overview"))["queues"]["global"]
        if held != share * NODES:
            raise BenchmarkError(f"expected {share * NODES} waiting jobs, found {held}")
        report.count("waiting jobs", share * NODES, held)
        for name, path in SCREENS.items():
            columns = [column(name, "GET /live", "ms"), column(f"{name}: CPU", "GET /live", "ms")]
            report.measures += columns
            request_screen, request_live = (
                partial(time_request, url + item, nodes) for item in (f"api/{path}", "live")
            )
            await run_rounds(plan, columns, request_screen, request_live)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--hold", type=Path, help="internal: run a node with this runtime directory")
    args = arg_parser.parse_args(argv)
    plan = plan_from_args(args)
    if args.hold is not None:
        asyncio.run(hold(args.hold, plan.jobs))
        return 0
    report = Report(f"dashboard: {plan.jobs:,} waiting jobs of {TASKS} tasks in 3 nodes", asdict(plan))
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
