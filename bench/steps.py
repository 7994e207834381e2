"""Compare durable steps with those of DBOS on PostgreSQL.

- `one job` and `50 jobs`: the time for a step that returns 100 bytes, in a sequence of `--jobs` steps in all.
- `message to result`: the time from `send` until a suspended job has returned, compared with the goal of 100 ms.
- `CPU with waiting jobs`: what 10,000 suspended jobs add to an idle cluster, compared with the goal of 1 % of a core.

zhero has three node processes with default settings. A step returns when it is in the journals of two of them, and one
has synced it to the disk. DBOS has one process, and a step returns when PostgreSQL has committed it. PostgreSQL syncs
each commit by default, and the report states whether it does.

DBOS must be installed for `--python`. It creates its tables in the database `--url`.

    python -m bench.steps --url URL [--python PATH] [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

import asyncio
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import zhero

from . import processes
from .dbos_peer import run_beside_dbos
from .measure import Plan, Report, column, run_rounds
from .processes import Child

PLAN = Plan(jobs=1_000, repeats=7, seconds=60)
QUICK = Plan(jobs=200, repeats=3, seconds=5)
NODE_COUNT = 3
MESSAGE_COUNT = 100
IDLE_S = 10.0

DBOS_PROGRAM = """
import asyncio, json, os, sys, time
import dbos, psycopg
from importlib.metadata import version

dbos.DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "log_level": "ERROR"})

@dbos.DBOS.step()
async def blob(number: int) -> bytes:
    return os.urandom(100)

@dbos.DBOS.workflow()
async def sequence(count: int) -> int:
    return len([await blob(number) for number in range(count)])

async def main():
    dbos.DBOS.launch()
    with psycopg.connect(sys.argv[1]) as database:
        names = "server_version", "fsync", "synchronous_commit"
        settings = {name: database.execute(f"SHOW {name}").fetchone()[0] for name in names}
    print(json.dumps({"dbos": version("dbos"), **settings}), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        jobs, count = map(int, line.split())
        started_at = time.perf_counter()
        counts = await asyncio.gather(*[asyncio.create_task(sequence(count)) for _ in range(jobs)])
        print(json.dumps({"seconds": time.perf_counter() - started_at, "steps": sum(counts)}), flush=True)
    os._exit(0)

asyncio.run(main())
"""

go = zhero.Message("go", bool)


@zhero.step
async def blob(number: int) -> bytes:
    return os.urandom(100)


@zhero.task(name="sequence")
async def sequence(count: int) -> int:
    return len([await blob(number) for number in range(count)])


@zhero.task(name="waiter", announce=False)
async def waiter() -> float:
    await go.receive()
    return time.monotonic()


async def serve(folder: str) -> None:
    """Run a node, and reply to each line with the CPU time of this process."""
    data_dir = tempfile.mkdtemp(dir=folder)
    async with zhero.Node([sequence, waiter], cluster="bench", runtime_dir=folder, data_dir=data_dir):
        while await asyncio.to_thread(sys.stdin.readline):
            Child.send_reply({"cpu_s": processes.cpu_s()})
        os._exit(0)  # A graceful stop would hand the waiting jobs from node to node.


async def measure_steps(plan: Plan, client: zhero.Client, dbos: Child, report: Report) -> None:
    async def with_zhero(jobs: int, count: int) -> list[float]:
        started_at = time.perf_counter()
        handles = await sequence.on(client).enqueue_many([{"count": count}] * jobs)
        report.count("steps", jobs * count, sum(await asyncio.gather(*[handle.result() for handle in handles])))
        return [(time.perf_counter() - started_at) * 1e3 / (jobs * count)]

    async def with_dbos(jobs: int, count: int) -> list[float]:
        reply = await dbos.ask(f"{jobs} {count}")
        report.count("steps of DBOS", jobs * count, reply["steps"])
        return [reply["seconds"] * 1e3 / (jobs * count)]

    for name, jobs in (("one job", 1), ("50 jobs", 50)):
        report.measures.append(measure := column(name, "DBOS", "ms/step"))
        count = max(1, plan.jobs // jobs)
        await run_rounds(plan, [measure], partial(with_zhero, jobs, count), partial(with_dbos, jobs, count))


async def measure_waits(plan: Plan, client: zhero.Client, nodes: list[Child], report: Report) -> None:
    def add(name: str, unit: str, cost: float, goal: float) -> None:
        report.measures.append(measure := column(name, "goal", unit))
        measure.subject.append(cost)
        measure.baseline.append(goal)

    async def cpu_percent() -> float:
        before = [(await node.ask("cpu"))["cpu_s"] for node in nodes]
        await asyncio.sleep(IDLE_S)
        used_s: float = sum([(await node.ask("cpu"))["cpu_s"] for node in nodes]) - sum(before)
        return 100 * used_s / IDLE_S

    delays_ms: list[float] = []
    for _ in range(MESSAGE_COUNT):
        job = await waiter.on(client).enqueue()
        await asyncio.sleep(random.uniform(0, 0.06))  # The job is suspended about 25 ms after its start.
        sent_at = time.monotonic()
        await go.send(job.id, True, hub=client)
        delays_ms.append((await job.result() - sent_at) * 1e3)
    add("message to result, median", "ms", statistics.median(delays_ms), 100)
    add("message to result, maximum", "ms", max(delays_ms), 100)
    await asyncio.sleep(2)
    idle = await cpu_percent()
    await waiter.on(client).enqueue_many([dict[str, object]()] * (10 * plan.jobs))
    while (await client.status()).queues["delayed"] < 10 * plan.jobs:
        await asyncio.sleep(0.5)
    await asyncio.sleep(5)  # The history is still writing the attempts.
    add(f"CPU with {10 * plan.jobs:,} waiting jobs", "% of a core", max(0.0, await cpu_percent() - idle), 1)


async def measure(plan: Plan, python: str, url: str, folder: str, report: Report) -> None:
    async with AsyncExitStack() as stack:
        nodes: list[Child] = []
        for _ in range(NODE_COUNT):
            nodes.append(node := await processes.start("bench.steps", "--serve", folder))
            stack.push_async_callback(node.end)
            await node.ask("cpu")
        client = await stack.enter_async_context(zhero.Client(cluster="bench", runtime_dir=Path(folder)))
        pipe = asyncio.subprocess.PIPE
        dbos = Child(await asyncio.create_subprocess_exec(python, "-c", DBOS_PROGRAM, url, stdin=pipe, stdout=pipe))
        try:
            peer = await processes.within(dbos.receive(), "DBOS has not started")
            report.question += ", with " + ", ".join(f"{name} {value}" for name, value in peer.items())
            await measure_steps(plan, client, dbos, report)
        finally:
            await dbos.end()
        await measure_waits(plan, client, nodes, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    return run_beside_dbos(measure, "steps: what a durable step costs", __doc__, (PLAN, QUICK), argv)


if __name__ == "__main__":
    sys.exit(asyncio.run(serve(sys.argv[2])) if sys.argv[1:2] == ["--serve"] else main())
