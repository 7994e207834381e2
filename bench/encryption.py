"""Measure the cost of encryption by running the same jobs on encrypted and unencrypted pairs of nodes.

In each pair, this process is the producer and has no workers. A second process runs the jobs and is their backup. All
pairs stay up for the whole run and are measured alternately. The subject is the pair with a shared secret (CURVE); the
baseline is the pair with `insecure=True` (plain TCP). Rows:

- `enqueue_many and run`: throughput with batches of `BATCH` jobs, each awaited until its last result.
- `round trip`: the time from enqueue to result, one job at a time.
- `with keys`: the round trip when each node has its own key (`key_file=`, `allow=`), so that the sender of every frame
  is checked. Baseline: the pair with a shared secret.

    python -m bench.encryption [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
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
from typing import Any

import zhero
from zhero.cluster.identity import make_key_file
from zhero.cluster.secrets import generate

from . import jobs
from .jobs import TO
from .measure import BenchmarkError, Plan, Report, column, make_parser, percentile, plan_from_args, run, run_rounds
from .processes import CHILD_MAX_S, Child, start, within

PLAN = Plan(jobs=20_000, repeats=7, seconds=30)
QUICK = Plan(jobs=2_000, repeats=3, seconds=1)
BATCH = 500
WORKERS = 8
ROUND_TRIPS_DIVISOR = 20
"""The number of round trips per round is `--jobs` divided by this value."""
KINDS = ("curve", "plain", "keys")


def settings_of(kind: str, folder: Path, role: str) -> dict[str, Any]:
    """Return the security settings for one node of a pair."""
    if kind == "plain":
        return {"insecure": True}
    if kind == "curve":
        return {"secret_file": folder / "secret"}
    return {"key_file": folder / f"{role}.key", "allow": [str(folder / "allow")]}


def make_node(kind: str, folder: Path, role: str) -> zhero.Node:
    """Create one node of a pair. Each pair is a separate cluster."""
    return zhero.Node(
        [jobs.on_loop],
        name=role,
        cluster=f"bench-{kind}",
        runtime_dir=folder / "run",
        workers=WORKERS if role == "worker" else 0,
        drain_timeout=jobs.TIMEOUT_S,
        **settings_of(kind, folder, role),
    )


async def run_worker(kind: str, folder: Path) -> None:
    """Run jobs, and reply to each line on stdin with the number of jobs run so far."""
    logging.getLogger("zhero").setLevel(logging.ERROR)
    loop, commands = asyncio.get_running_loop(), asyncio.Queue[str]()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline().strip()))
    async with make_node(kind, folder, "worker"):
        Child.send_reply({})
        while await commands.get():
            Child.send_reply({"run": len(jobs.marks)})


class Pair:
    """A producer and a process that runs its jobs."""

    def __init__(self, node: zhero.Node, worker: Child) -> None:
        self._node = node
        self._worker = worker
        self.enqueued = 0

    async def time_batches(self, count: int) -> list[float]:
        """Run `count` jobs in batches and return the microseconds per job."""
        started_at = time.perf_counter()
        for first in range(0, count, BATCH):
            batch = [{"to": TO, "number": number} for number in range(first, min(first + BATCH, count))]
            self.enqueued += len(batch)
            enqueued_jobs = await self._node.enqueue_many(jobs.on_loop, batch)
            for job in enqueued_jobs:
                await within(job.result(), "timed out waiting for a batch of jobs")
        return [1e6 * (time.perf_counter() - started_at) / count]

    async def time_round_trips(self, count: int) -> list[float]:
        """Return the p50 and p99 of `count` round trips, in microseconds."""
        durations: list[float] = []
        for number in range(count):
            started_at = time.perf_counter()
            self.enqueued += 1
            job = await self._node.enqueue(jobs.on_loop, {"to": TO, "number": number})
            await within(job.result(), "timed out waiting for a job")
            durations.append(1e6 * (time.perf_counter() - started_at))
        return [percentile(durations, 0.5), percentile(durations, 0.99)]

    async def count(self, name: str, report: Report) -> None:
        """Record in the report how many jobs were enqueued and how many ran."""
        report.count(name, self.enqueued, (await self._worker.ask("count"))["run"])


@contextlib.asynccontextmanager
async def pairs() -> AsyncGenerator[dict[str, Pair]]:
    """Start one pair of each kind and yield the pairs when their nodes have joined."""
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zhero-bench-")))
        (folder / "secret").write_text(generate())
        (folder / "secret").chmod(0o600)
        public_keys = [make_key_file(folder / f"{role}.key") for role in ("worker", "producer")]
        (folder / "allow").write_text("\n".join(public_keys))
        (folder / "allow").chmod(0o600)
        (folder / "run").mkdir(mode=0o700)
        found: dict[str, Pair] = {}
        for kind in KINDS:
            worker = await start("bench.encryption", "--child", kind, "--folder", str(folder))
            stack.push_async_callback(worker.end)
            await within(worker.receive(), "a worker did not start")
            node = make_node(kind, folder, "producer")
            await stack.enter_async_context(node)
            until = time.monotonic() + CHILD_MAX_S
            while sum(member.standing == "alive" for member in node.members()) < 2:
                if time.monotonic() > until:
                    raise BenchmarkError("the two nodes did not form a cluster")
                await asyncio.sleep(0.05)
            found[kind] = Pair(node, worker)
        await asyncio.sleep(1)  # Let the replicas sync and the heartbeats announce free slots.
        yield found


async def measure_all(plan: Plan, report: Report) -> None:
    """Compare encrypted with plain connections, then per-node keys with a shared secret."""
    async with pairs() as found:
        curve, plain, keys = (found[kind] for kind in KINDS)
        through = column("enqueue_many and run", "plain", "us/job")
        trips = [column(f"round trip, {percentile_name}", "plain", "us/job") for percentile_name in ("p50", "p99")]
        named = [
            column(f"with keys: round trip, {percentile_name}", "one secret", "us/job")
            for percentile_name in ("p50", "p99")
        ]
        report.measures += [through, *trips, *named]
        count, trip_count = plan.jobs, max(1, plan.jobs // ROUND_TRIPS_DIVISOR)
        await run_rounds(plan, [through], partial(curve.time_batches, count), partial(plain.time_batches, count))
        await run_rounds(
            plan, trips, partial(curve.time_round_trips, trip_count), partial(plain.time_round_trips, trip_count)
        )
        await run_rounds(
            plan, named, partial(keys.time_round_trips, trip_count), partial(curve.time_round_trips, trip_count)
        )
        for kind, pair in found.items():
            await pair.count(kind, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--child", metavar="KIND", choices=KINDS, help="internal: run as the worker of a pair")
    arg_parser.add_argument("--folder", type=Path, help="internal: the directory that holds the keys")
    args = arg_parser.parse_args(argv)
    if args.child is not None:
        asyncio.run(run_worker(args.child, args.folder))
        return 0
    logging.getLogger("zhero").setLevel(logging.ERROR)
    plan = plan_from_args(args)
    options = {**asdict(plan), "batch": BATCH, "workers": WORKERS}
    report = Report("encryption: the cost of a job, compared with plain connections", options)
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
