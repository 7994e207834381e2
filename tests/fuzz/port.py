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
from zhero.cluster.secrets import generate
from zhero.core.schema.requests import ClusterStatus, GetStatus

CLUSTER = "fuzz"
BATCH = 20
PATIENCE_S = 120.0
GROWTH_MAX_MIB = 256
DESCRIPTORS_MAX = 600
MODULE = "tests.fuzz.attack"


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@zhero.task
def triple(number: int) -> int:
    return 3 * number


class Wrongs(logging.Handler):
    """Collects exceptions from the event loop, and log records that report an exception or a bug."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info or "bug" in record.getMessage():
            self.found.append(self.format(record))

    def of_loop(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        self.found.append(f"{context['message']}: {error!r}")
        loop.default_exception_handler(context)


@dataclass(slots=True)
class Seen:
    """The measurements of one fuzzing run against a live cluster."""

    who: str
    said: int = 0
    jobs: int = 0
    seconds: float = 0.0
    grown_mib: float = 0.0
    descriptors: int = 0
    longest_s: float = 0.0
    dropped: dict[str, int] = field(default_factory=dict)

    def __str__(self) -> str:
        dropped = ", ".join(f"{why} {count:,}" for why, count in sorted(self.dropped.items()))
        return (
            f"{self.who}: {self.said:,} frames in {self.seconds:.0f} s; {self.jobs:,} jobs succeeded, the slowest "
            f"after {self.longest_s:.2f} s; memory +{self.grown_mib:.1f} MiB, at most {self.descriptors} descriptors; "
            f"{dropped}"
        )


@contextlib.asynccontextmanager
async def attacker(
    who: str, count: int, seed: int, environment: dict[str, str]
) -> AsyncGenerator[asyncio.subprocess.Process]:
    child = await asyncio.create_subprocess_exec(
        *(sys.executable, "-u", "-m", MODULE, who, str(count), str(seed)),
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


async def attacked(who: str, count: int, seed: int = 1) -> Seen:
    """Send `count` fuzzed frames to a working cluster in the given role, and return the measurements.

    Raises:
        AssertionError: One of the conditions in the module docstring does not hold.
    """
    seen, wrongs, secret = Seen(who), Wrongs(), generate()
    asyncio.get_running_loop().set_exception_handler(wrongs.of_loop)
    loggers = [logging.getLogger(name) for name in ("zhero", "asyncio")]
    for logger in loggers:
        logger.addHandler(wrongs)
    try:
        with tempfile.TemporaryDirectory(prefix="zhero-fuzz-") as folder:
            common: dict[str, Any] = {"cluster": CLUSTER, "secret": secret, "runtime_dir": folder, "data_dir": "none"}
            common["profile"] = "fast"
            async with (
                zhero.Node([double, triple], name="one", bind="tcp://127.0.0.1:0", **common) as one,
                zhero.Node([double, triple], name="two", **common) as two,
            ):
                await until(lambda: alive(one, "two") and alive(two, "one"), "the two nodes did not find each other")
                me = next(it for it in one.members() if it.is_me)
                environment = {
                    "ENDPOINT": me.endpoint,
                    "BEATS": await beats_of(one),
                    "ZHERO_CLUSTER": CLUSTER,
                    "ZHERO_SECRET": secret,
                    "ZHERO_RUNTIME_DIR": folder,
                }
                await work(one, two, seen)
                before, began = resident_mib(), time.monotonic()
                async with attacker(who, count, seed, environment) as child:
                    assert child.stdout is not None
                    saying = asyncio.ensure_future(child.stdout.readline())
                    while not saying.done():
                        await work(one, two, seen)
                        seen.grown_mib = max(seen.grown_mib, resident_mib() - before)
                        seen.descriptors = max(seen.descriptors, len(os.listdir("/dev/fd")))
                        assert not wrongs.found, wrongs.found
                    told = (await saying).decode()
                    assert told.startswith("sent "), f"the fuzzing process ended early: {told!r}"
                    seen.said = int(told.split()[1])
                seen.seconds = time.monotonic() - began
                await until(lambda: alive(one, "two") and alive(two, "one"), "the two nodes no longer see each other")
                await work(one, two, seen)
                seen.dropped = dict((await one.stats()).dropped)
    finally:
        for logger in loggers:
            logger.removeHandler(wrongs)
    assert not wrongs.found, wrongs.found
    assert seen.said >= count
    assert seen.grown_mib < GROWTH_MAX_MIB, seen
    assert seen.descriptors < DESCRIPTORS_MAX, seen
    return seen


async def work(one: zhero.Node, two: zhero.Node, seen: Seen) -> None:
    """Run a batch of async and sync jobs on each node, and check their results."""
    began = time.monotonic()
    async with asyncio.timeout(PATIENCE_S):
        for node, task, times in ((one, double, 2), (two, double, 2), (one, triple, 3), (two, triple, 3)):
            jobs = await node.enqueue_many(task, [{"number": number} for number in range(BATCH)])
            assert [await job.result() for job in jobs] == [times * number for number in range(BATCH)]
            seen.jobs += len(jobs)
            await asyncio.sleep(0)
    seen.longest_s = max(seen.longest_s, time.monotonic() - began)


async def until(holds: Any, what: str) -> None:
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not holds():
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise AssertionError(what) from None


def alive(node: zhero.Node, name: str) -> bool:
    return any(it.name == name and it.standing == "alive" for it in node.members())


async def beats_of(node: zhero.Node) -> str:
    """Return the node's heartbeat endpoint."""
    answer = await node.ask(GetStatus())
    assert isinstance(answer, ClusterStatus)
    return next(it.member.heartbeat_endpoint for it in answer.members if it.member.name == node.name)
