"""Fuzzing of the ports of a live cluster that is running jobs.

Two nodes run in this process, and `attack.py` sends the input from another. For any input:

- No exception escapes from the event loop or a thread, and no log line reports a bug.
- Every job that is enqueued during the run finishes with the right result.
- Memory and file descriptors stay within limits, and afterwards the two nodes still see each other.

The "byzantine" role is a real member. SECURITY.md lists what a member can do with well-formed messages; this test
checks only that no message breaks a node.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import tempfile
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from typing import Any

import zhero
from tests.fuzz.decoding import resident_mib
from tests.support.waiting import until
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._runtime.channel import channel_of
from zhero._runtime.discovery.secrets import generate

CLUSTER = "fuzz"
BATCH = 20
TIMEOUT_S = 120.0
GROWTH_MAX_MIB = 256
DESCRIPTORS_MAX = 600
MODULE = "tests.fuzz.attack"


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@zhero.task
def triple(number: int) -> int:
    return 3 * number


class ErrorCollector(logging.Handler):
    """Collects exceptions from the event loop, and log records that report an exception or a bug."""

    def __init__(self) -> None:
        super().__init__()
        self.errors: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info or "bug" in record.getMessage():
            self.errors.append(self.format(record))

    def handle_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        self.errors.append(f"{context['message']}: {error!r}")
        loop.default_exception_handler(context)


@dataclass(slots=True)
class PortStats:
    """The measurements of one fuzzing run against a live cluster."""

    role: str
    sent_count: int = 0
    jobs: int = 0
    seconds: float = 0.0
    grown_mib: float = 0.0
    descriptors: int = 0
    longest_s: float = 0.0
    dropped: dict[str, int] = field(default_factory=dict)

    def __str__(self) -> str:
        dropped = ", ".join(f"{reason} {count:,}" for reason, count in sorted(self.dropped.items()))
        return (
            f"{self.role}: {self.sent_count:,} frames in {self.seconds:.0f} s; {self.jobs:,} jobs succeeded, the "
            "slowest "
            f"after {self.longest_s:.2f} s; memory +{self.grown_mib:.1f} MiB, at most {self.descriptors} descriptors; "
            f"{dropped}"
        )


@contextlib.asynccontextmanager
async def attacker(
    role: str, count: int, seed: int, environment: dict[str, str]
) -> AsyncGenerator[asyncio.subprocess.Process]:
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        "-u",
        "-m",
        MODULE,
        role,
        str(count),
        str(seed),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, **environment},
    )
    try:
        yield child
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()


async def fuzz_cluster(role: str, count: int, seed: int = 1) -> PortStats:
    """Send `count` fuzzed frames to a working cluster in the given role, and return the measurements.

    Raises:
        AssertionError: One of the conditions in the module docstring does not hold.
    """
    stats, collector, secret = PortStats(role), ErrorCollector(), generate()
    asyncio.get_running_loop().set_exception_handler(collector.handle_loop_error)
    loggers = [logging.getLogger(name) for name in ("zhero", "asyncio")]
    for logger in loggers:
        logger.addHandler(collector)
    try:
        with tempfile.TemporaryDirectory(prefix="zhero-fuzz-") as folder:
            common: dict[str, Any] = {"cluster": CLUSTER, "secret": secret, "runtime_dir": folder, "data_dir": "none"}
            common["profile"] = "fast"
            async with (
                zhero.Node([double, triple], name="one", bind="tcp://127.0.0.1:0", **common) as one,
                zhero.Node([double, triple], name="two", **common) as two,
            ):
                await until(lambda: alive(one, "two") and alive(two, "one"), "the two nodes did not find each other")
                local = next(member for member in one.members() if member.is_me)
                environment = {
                    "ENDPOINT": local.endpoint,
                    "BEATS": await heartbeat_endpoint_of(one),
                    "ZHERO_CLUSTER": CLUSTER,
                    "ZHERO_SECRET": secret,
                    "ZHERO_RUNTIME_DIR": folder,
                }
                await run_jobs(one, two, stats)
                before, began = resident_mib(), time.monotonic()
                async with attacker(role, count, seed, environment) as child:
                    assert child.stdout is not None
                    reading = asyncio.ensure_future(child.stdout.readline())
                    while not reading.done():
                        await run_jobs(one, two, stats)
                        stats.grown_mib = max(stats.grown_mib, resident_mib() - before)
                        stats.descriptors = max(stats.descriptors, len(os.listdir("/dev/fd")))
                        assert not collector.errors, collector.errors
                    output = (await reading).decode()
                    assert output.startswith("sent "), f"the fuzzing process ended early: {output!r}"
                    stats.sent_count = int(output.split()[1])
                stats.seconds = time.monotonic() - began
                await until(lambda: alive(one, "two") and alive(two, "one"), "the two nodes no longer see each other")
                await run_jobs(one, two, stats)
                stats.dropped = dict((await one.stats()).dropped)
    finally:
        for logger in loggers:
            logger.removeHandler(collector)
    assert not collector.errors, collector.errors
    assert stats.sent_count >= count
    assert stats.grown_mib < GROWTH_MAX_MIB, stats
    assert stats.descriptors < DESCRIPTORS_MAX, stats
    return stats


async def run_jobs(one: zhero.Node, two: zhero.Node, stats: PortStats) -> None:
    """Run a batch of async and sync jobs on each node, and check their results."""
    began = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S):
        for node, task, times in ((one, double, 2), (two, double, 2), (one, triple, 3), (two, triple, 3)):
            jobs = await node.enqueue_many(task, [{"number": number} for number in range(BATCH)])
            assert [await job.result() for job in jobs] == [times * number for number in range(BATCH)]
            stats.jobs += len(jobs)
            await asyncio.sleep(0)
    stats.longest_s = max(stats.longest_s, time.monotonic() - began)


def alive(node: zhero.Node, name: str) -> bool:
    return any(member.name == name and member.standing == "alive" for member in node.members())


async def heartbeat_endpoint_of(node: zhero.Node) -> str:
    """Return the node's heartbeat endpoint."""
    answer = await channel_of(node).ask(GetStatus())
    assert isinstance(answer, ClusterStatus)
    return next(member.member.heartbeat_endpoint for member in answer.members if member.member.name == node.name)
