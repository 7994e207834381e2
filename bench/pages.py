"""How soon does each screen of the dashboard answer beside a full queue, and what does that cost the cluster?

Three processes, each a node that holds a third of the waiting jobs, of 500 tasks. One of them serves the dashboard. The
baseline is a request to it that asks no node: `/live`. `CPU` is the time that one answer takes from all three.

    python -m bench.pages [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

from __future__ import annotations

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
from zhero.web import local
from zhero.web.server import Server
from zhero.web.site import Site

from .jobs import TO
from .measure import Plan, Report, Wrong, chosen, column, parser, rounds, run
from .processes import Child, cpu_s, start

PLAN = Plan(jobs=99_999, repeats=10, seconds=30)
QUICK = Plan(jobs=9_999, repeats=5, seconds=5)
NODES = 3
TASKS = 500
BATCH = 1_000
PATIENCE_S = 60.0

SCREENS = {
    "overview": "overview",
    "waiting jobs": "jobs?queue=global",
    "jobs of a task": "jobs?queue=global&task=task1",
    "jobs with a text": "jobs?queue=global&text=nobody",
    "failed": "failed",
    "tasks": "tasks",
    "one task": "task?name=task1",
    "schedules": "schedules",
    "members": "members",
}


# --- in the processes of the cluster ------------------------------------------------------------------------------


async def keep(params: dict[str, int | str]) -> None:
    """Never runs: the nodes have no workers."""


async def hold(folder: Path, count: int) -> None:
    """Hold so many jobs and serve the dashboard, until nobody asks any more."""
    logging.getLogger("zhero").setLevel(logging.CRITICAL)  # in the end, the jobs are lost
    tasks = [zhero.task(name=f"task{number}")(keep) for number in range(TASKS)]
    loop = asyncio.get_running_loop()
    async with zhero.Node(tasks, cluster="bench", runtime_dir=folder, workers=0, data_dir="none") as node:
        async with asyncio.timeout(PATIENCE_S):
            while len(node.members()) < NODES:
                await asyncio.sleep(0.05)
        for number, first in enumerate(range(0, count, BATCH)):
            numbers = range(first, min(first + BATCH, count))
            await node.enqueue_many(f"task{number % TASKS}", [{"to": TO, "number": it} for it in numbers])
        async with Server(Site(node, allow=local), "127.0.0.1", 0) as web:
            Child.tell({"url": web.url})
            while await loop.run_in_executor(None, sys.stdin.readline):
                Child.tell({"cpu_s": cpu_s()})
        await node.aclose(drain_timeout=0)


# --- beside them --------------------------------------------------------------------------------------------------


def fetch(url: str) -> bytes:
    """One answer, whatever proxy the environment names."""
    opened: bytes = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=PATIENCE_S).read()
    return opened


async def answered(url: str, nodes: Sequence[Child]) -> Sequence[float]:
    """How long an answer takes, and how much CPU time of all nodes."""
    before = [(await node.ask("cpu"))["cpu_s"] for node in nodes]
    began = time.perf_counter()
    await asyncio.to_thread(fetch, url)
    taken_s = time.perf_counter() - began
    after = [(await node.ask("cpu"))["cpu_s"] for node in nodes]
    return [taken_s * 1e3, (sum(after) - sum(before)) * 1e3]


async def measure_all(plan: Plan, report: Report) -> None:
    """Each screen in turn."""
    share = plan.jobs // NODES
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="zhero-bench-"))
        nodes: list[Child] = []
        for _ in range(NODES):
            nodes.append(await start("bench.pages", "--hold", folder, "--jobs", str(share)))
            stack.push_async_callback(nodes[-1].end)
        url, *_ = [(await node.hear())["url"] for node in nodes]
        held = json.loads(fetch(f"{url}api/overview"))["queues"]["global"]
        if held != share * NODES:
            raise Wrong(f"{held} jobs wait in place of {share * NODES}")
        report.count("waiting jobs", share * NODES, held)
        for name, path in SCREENS.items():
            columns = [column(name, "asks nobody", "ms"), column(f"{name}: CPU", "asks nobody", "ms")]
            report.measures += columns
            of_screen, of_nobody = (partial(answered, url + it, nodes) for it in (f"api/{path}", "live"))
            await rounds(plan, columns, of_screen, of_nobody)


def main(argv: Sequence[str] | None = None) -> int:
    """Measure and tell; returns the exit code."""
    assert __doc__ is not None
    made = parser(__doc__, PLAN, QUICK)
    made.add_argument("--hold", type=Path, help="be a node of the cluster with this runtime directory")
    args = made.parse_args(argv)
    plan = chosen(args)
    if args.hold is not None:
        asyncio.run(hold(args.hold, plan.jobs))
        return 0
    report = Report(f"the dashboard beside {plan.jobs:,} waiting jobs of {TASKS} tasks in 3 nodes", asdict(plan))
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
