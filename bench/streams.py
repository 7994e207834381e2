"""Compare streams with those of DBOS on PostgreSQL.

- `delay`: the time from the call that emits a part until a reader in another process has it.
- `CPU`: the CPU time of all processes, including PostgreSQL, for each 1,000 parts.

Each stream has one job and one reader. The job emits `--jobs` parts from a durable step, 20 in a second. One process
runs the jobs, and another one reads. Both processes of zhero are nodes with default settings, and save the parts when
the step returns. DBOS commits each part to PostgreSQL, so its jobs fall behind this rate if the machine is too slow.

DBOS must be installed for `--python`. It creates its tables in the database `--url`, whose server must run on this
Linux host and serve nothing else.

    python -m bench.streams --url URL [--python PATH] [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

import asyncio
import os
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import zhero

from . import processes
from .dbos_peer import run_beside_dbos
from .measure import Plan, Report, column, percentile, run_rounds
from .processes import Child

PLAN = Plan(jobs=100, repeats=5, seconds=300)
QUICK = Plan(jobs=20, repeats=1, seconds=30)
INTERVAL_S = 0.05
LEAD_S = 2.0
"""The time from the start of the jobs to their first parts, in which the readers connect."""

DBOS_PROGRAM = f"""
import asyncio, json, os, sys, time
import dbos, psycopg
from importlib.metadata import version

dbos.DBOS(config=dict(name="bench", system_database_url=sys.argv[1], log_level="ERROR", executor_id=sys.argv[2]))

@dbos.DBOS.step()
async def speak(count: int, first_at: float) -> None:
    for number in range(count):
        await asyncio.sleep(first_at + number * {INTERVAL_S} - time.monotonic())
        await dbos.DBOS.write_stream_async("output", time.monotonic())

@dbos.DBOS.workflow()
async def talk(count: int, first_at: float) -> None:
    await speak(count, first_at)
    await dbos.DBOS.close_stream_async("output")

async def delays_of(job):
    return [time.monotonic() - sent_at async for sent_at in dbos.DBOS.read_stream_async(job, "output")]

async def main():
    dbos.DBOS.launch()
    with psycopg.connect(sys.argv[1]) as database:
        names = "server_version", "fsync", "synchronous_commit"
        settings = {{name: database.execute(f"SHOW {{name}}").fetchone()[0] for name in names}}
        with open(f"/proc/{{database.info.backend_pid}}/stat") as file:
            server = int(file.read().rpartition(")")[2].split()[1])
    print(json.dumps(dict(dbos=version("dbos"), server=server, **settings)), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        command, *arguments = line.split()
        delays = []
        if command == "start":
            count, first_at, *jobs = arguments
            for index, job in enumerate(jobs):
                with dbos.SetWorkflowID(job):
                    at = float(first_at) + {INTERVAL_S} * index / len(jobs)
                    await dbos.DBOS.start_workflow_async(talk, int(count), at)
        elif command == "read":
            delays = sum(await asyncio.gather(*map(delays_of, arguments)), [])
        print(json.dumps(dict(cpu_s=time.process_time(), delays_us=[round(1e6 * it) for it in delays])), flush=True)
    os._exit(0)

asyncio.run(main())
"""


@zhero.step
async def speak(count: int, first_at: float) -> None:
    for number in range(count):
        await asyncio.sleep(first_at + number * INTERVAL_S - time.monotonic())
        zhero.emit(time.monotonic())


@zhero.task(name="talk")
async def talk(count: int, first_at: float) -> None:
    await speak(count, first_at)


async def serve(folder: str, role: str) -> None:
    """Run a node that follows the commands of `DBOS_PROGRAM`."""

    async def delays_of(job: str) -> list[float]:
        return [time.monotonic() - part.value async for part in node.stream(job)]

    tasks, data_dir = [talk] if role == "worker" else [], tempfile.mkdtemp(dir=folder)
    async with zhero.Node(tasks, cluster="bench", runtime_dir=folder, data_dir=data_dir, workers=100) as node:
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *arguments = line.split()
            delays: list[float] = []
            if command == "start":
                count, first_at, *jobs = arguments
                for index, job in enumerate(jobs):
                    await talk.options(id=job).enqueue(int(count), float(first_at) + INTERVAL_S * index / len(jobs))
            elif command == "read":
                delays = [delay for found in await asyncio.gather(*map(delays_of, arguments)) for delay in found]
            Child.send_reply({"cpu_s": time.process_time(), "delays_us": [round(1e6 * delay) for delay in delays]})
        os._exit(0)


class System(NamedTuple):
    """The processes of zhero or DBOS. `server` is the process id of PostgreSQL, or 0."""

    name: str
    worker: Child
    reader: Child
    server: int = 0

    async def cpu_s(self) -> float:
        own_s: float = sum([(await child.ask("cpu"))["cpu_s"] for child in (self.worker, self.reader)])
        return own_s + (cpu_of_tree_s(self.server) if self.server else 0)


def cpu_of_tree_s(root: int) -> float:
    """Return the CPU time of a process and of its children, including those that have exited."""
    ticks = 0
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # The process has just exited.
            fields = file.read_text().rpartition(")")[2].split()
            if root in (int(file.parent.name), int(fields[1])):
                ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


async def measure_round(system: System, stream_count: int, part_count: int, report: Report) -> list[float]:
    jobs, before_s = " ".join(uuid.uuid4().hex[:16] for _ in range(stream_count)), await system.cpu_s()
    await system.worker.ask(f"start {part_count} {time.monotonic() + LEAD_S} {jobs}")
    delays_ms = [delay_us / 1e3 for delay_us in (await system.reader.ask(f"read {jobs}", 600))["delays_us"]]
    report.count(f"parts of {system.name}", stream_count * part_count, len(delays_ms))
    cpu_ms = 1e3 * (await system.cpu_s() - before_s) * 1_000 / (stream_count * part_count)
    return [statistics.median(delays_ms), percentile(delays_ms, 0.99), cpu_ms]


async def measure(plan: Plan, python: str, url: str, folder: str, report: Report) -> None:
    async with AsyncExitStack() as stack:
        nodes: list[Child] = []
        peers: list[Child] = []
        server, pipe = 0, asyncio.subprocess.PIPE
        for role in ("worker", "reader"):
            nodes.append(node := await processes.start("bench.streams", "--serve", folder, role))
            stack.push_async_callback(node.end)
            await node.ask("cpu")
            command = python, "-c", DBOS_PROGRAM, url, role
            peers.append(
                peer := Child(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, limit=2**24))
            )
            stack.push_async_callback(peer.end)
            facts = await processes.within(peer.receive(), "DBOS has not started")
            server = facts.pop("server")
            if role == "worker":
                report.question += ", with " + ", ".join(f"{name} {value}" for name, value in facts.items())
        systems = System("zhero", nodes[0], nodes[1]), System("DBOS", peers[0], peers[1], server)
        for count, name in ((1, "one stream"), (100, "100 streams")):
            rows = ("median delay", "ms"), ("p99 delay", "ms"), ("CPU", "ms/1,000 parts")
            measures = [column(f"{name}, {row}", "DBOS", unit) for row, unit in rows]
            report.measures += measures
            subject, baseline = (partial(measure_round, system, count, plan.jobs, report) for system in systems)
            await run_rounds(plan, measures, subject, baseline)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    return run_beside_dbos(
        measure, "streams: the delay and the CPU time of a job's output", __doc__, (PLAN, QUICK), argv
    )


if __name__ == "__main__":
    sys.exit(asyncio.run(serve(*sys.argv[2:4])) if sys.argv[1:2] == ["--serve"] else main())
