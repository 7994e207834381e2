"""Trials of load distribution on real processes: which node runs each job, how soon, and exactly once.

Only the broadcast trial injects faults. Each trial returns its measurements, and raises `TrialFailed` if a guarantee is
violated.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from tests.support.supervisor import Member
from tests.support.trials import TrialFailed

from .cluster import Cluster, supervise

JOBS = 300
JOB_MS = 10
EVEN = (0.25, 0.42)
"""The smallest and largest fraction of the jobs that each of three equal nodes may run."""
TOLERANCE = 0.25
"""Maximum relative deviation of a node's share of the jobs from its share of the slots."""
OCCURRENCES_COUNT = 30
PROMPT_S = 0.2
"""Time within which an immediate job and a due job must start during a flood."""
FLOOD_JOBS = 4_000
BATCH = 1_000
BACKLOG = 4_000
"""Maximum number of unfinished jobs per enqueueing process. The trial waits before it enqueues more."""


@dataclass(slots=True)
class DistributionResult:
    """The measurements of a distribution trial.

    Attributes:
        values: One measurement per round. The docstring of each trial defines it.
        jobs: The number of jobs that were accepted and finished.
        out_of_bounds: The number of rounds in which a measurement was out of bounds.
        overtaken: The most jobs of a flood that started while another job was ready.
    """

    values: list[float] = field(default_factory=list[float])
    jobs: int = 0
    out_of_bounds: int = 0
    overtaken: int = 0

    def total(self, supervisor: Cluster) -> None:
        """Check the logs of the whole trial, in which only a kill may cause a job to run twice."""
        checked = supervisor.check(enqueuers_faulted=False)
        if checked.repeated and not supervisor.faults:
            raise TrialFailed(f"{checked.repeated} runs were repeated without a fault")
        self.jobs = checked.accepted


def counted(supervisor: Cluster, jobs: Iterable[str]) -> Counter[str]:
    """Count, by process, where each of `jobs` first started."""
    return Counter(supervisor.logs.runs[job][0].node for job in jobs)


async def shares(rounds: int, workers: Sequence[int], *, full: bool, profile: str = "lan") -> DistributionResult:
    """Enqueue 300 jobs of 10 ms on one node, as a batch if `full` is true and one at a time otherwise.

    Each value is the ratio of actual to fair share for the node that deviated most in that round.
    """
    result = DistributionResult()
    async with supervise(profile=profile) as supervisor:
        for count in workers:
            await supervisor.start(workers=count)
        await supervisor.wait_stable()
        producer = supervisor.living[0]
        for _ in range(rounds):
            before = set(supervisor.logs.accepted)
            if full:
                await producer.call("enqueue_many", task="work", params={"ms": JOB_MS}, count=JOBS)
            else:
                for _ in range(JOBS):
                    await producer.call("enqueue", task="work", params={"ms": JOB_MS})
            await supervisor.wait_finished()
            found = counted(supervisor, supervisor.logs.accepted.keys() - before)
            fair = [JOBS * count / sum(workers) for count in workers]
            low, high = (JOBS * value for value in EVEN)
            bounds = (
                [(low, high)] * len(workers)
                if len(set(workers)) == 1
                else [(value * (1 - TOLERANCE), value * (1 + TOLERANCE)) for value in fair]
            )
            ran = [found[child.name] for child in supervisor.living]
            result.out_of_bounds += any(
                not low <= value <= high for value, (low, high) in zip(ran, bounds, strict=True)
            )
            ratios = [value / fair_share for value, fair_share in zip(ran, fair, strict=True)]
            result.values.append(max(ratios, key=lambda ratio: abs(ratio - 1)))
        result.total(supervisor)
    return result


async def single_periodic_task(profile: str = "lan") -> DistributionResult:
    """Run a single periodic task 30 times. The value is the number of processes that ran it."""
    result = DistributionResult()
    async with supervise(("quick_tick",), profile=profile) as supervisor:
        await supervisor.start_all(3)
        await supervisor.wait_stable()
        supervisor.logs.read()
        before = len(supervisor.logs.ends)
        await supervisor.until(
            lambda: len(supervisor.logs.read().ends) >= before + OCCURRENCES_COUNT, "the periodic task stopped running"
        )
        starts = supervisor.logs.starts()[before : before + OCCURRENCES_COUNT]
        result.values.append(len({run.node for run in starts}))
        if result.values[-1] < 2:
            raise TrialFailed("all occurrences ran on one process")
        result.total(supervisor)
        result.jobs = len(starts)
    return result


async def flood(rounds: int, profile: str = "lan") -> DistributionResult:
    """Flood one node with jobs of 10 ms, then enqueue an immediate job and a delayed job on another node.

    Each value is the longer wait of those two jobs in seconds, counted from when it was accepted or due.
    """
    result = DistributionResult()
    async with supervise(("work", "other"), profile=profile) as supervisor:
        await supervisor.start_all(3, workers=4)
        await supervisor.wait_stable()
        for number in range(rounds):
            first, second = supervisor.living[number % 3], supervisor.living[(number + 1) % 3]
            await first.call("enqueue_many", task="work", params={"ms": JOB_MS}, count=FLOOD_JOBS)
            due, now = await asyncio.gather(
                second.call("enqueue", task="other", params={}, run_in=0.5),
                second.call("enqueue", task="other", params={}),
            )
            await asyncio.sleep(0.7)
            supervisor.logs.read()
            if not supervisor.logs.missing:
                raise TrialFailed("the flood was over before the others were due")
            await supervisor.wait_finished()
            starts_s = [runs[0].began_s for runs in supervisor.logs.runs.values() if runs]
            late = []
            for job in (due, now):
                record, started_s = supervisor.logs.accepted[job], supervisor.logs.runs[job][0].began_s
                ready_s = max(record.returned_at_s, record.called_at_s + record.run_in_s)
                late.append(started_s - ready_s)
                result.overtaken = max(result.overtaken, sum(ready_s < at_s < started_s for at_s in starts_s))
            result.values.append(max(late))
            result.out_of_bounds += result.values[-1] > PROMPT_S
        result.total(supervisor)
    return result


async def drain(jobs: int, joiners: int, ms: float = 50, profile: str = "lan") -> DistributionResult:
    """Enqueue a backlog on one node, then let idle nodes join. Each value is a node's ratio to its fair share."""
    result = DistributionResult()
    async with supervise(profile=profile) as supervisor:
        primary = await supervisor.start()
        await asyncio.sleep(1)
        for begin in range(0, jobs, 50_000):
            await primary.call("enqueue_many", task="work", params={"ms": ms}, count=min(50_000, jobs - begin))
        await asyncio.gather(*(supervisor.start() for _ in range(joiners)))
        await supervisor.wait_stable()
        at_s = time.monotonic()
        await supervisor.wait_finished(jobs * ms / 1000 + 120)
        runs = [run for run in supervisor.logs.starts() if run.began_s > at_s]
        found = Counter(run.node for run in runs)
        result.values = [found[child.name] * (joiners + 1) / len(runs) for child in supervisor.living]
        result.out_of_bounds = sum(abs(value - 1) > TOLERANCE for value in result.values)
        result.total(supervisor)
    return result


async def joins_and_leaves(
    jobs: int, gap_s: float = 2.0, ms: float = 1.0, nodes: int = 3, profile: str = "lan"
) -> DistributionResult:
    """Enqueue jobs while other nodes join and leave gracefully. The value is the time per job in microseconds.

    Args:
        nodes: The number of enqueueing nodes. With 1, no other node joins.
    """
    result = DistributionResult()
    async with supervise(profile=profile) as supervisor:
        await supervisor.start_all(nodes)
        await supervisor.wait_stable()
        started_at_s, feeding = time.monotonic(), list(supervisor.living)
        churn = asyncio.create_task(_churn(supervisor, gap_s)) if nodes > 1 else None

        async def feed(child: Member, count: int) -> None:
            for begin in range(0, count, BATCH):
                await child.call("enqueue_many", task="work", params={"ms": ms}, count=min(BATCH, count - begin))
                await supervisor.until(lambda: len(supervisor.logs.read().missing) < nodes * BACKLOG, "jobs pile up")

        async def feed_all() -> None:
            parts = [jobs // nodes + (position < jobs % nodes) for position in range(nodes)]
            await asyncio.gather(*(feed(child, part) for child, part in zip(feeding, parts, strict=True)))
            await supervisor.wait_finished()

        try:
            await (feed_all() if churn is None else _run_while(feed_all(), churn))
        finally:
            if churn is not None:
                churn.cancel()
                await asyncio.gather(churn, return_exceptions=True)
        result.values.append(1e6 * (time.monotonic() - started_at_s) / jobs)
        result.total(supervisor)
        if result.jobs != jobs:
            raise TrialFailed(f"{result.jobs} of {jobs} jobs were accepted: {supervisor.logs.refused[:3]}")
    return result


async def _run_while(work: Coroutine[Any, Any, None], churn: asyncio.Task[None]) -> None:
    """Wait for `work` to finish, and raise if the `churn` task fails first."""
    working = asyncio.create_task(work)
    await asyncio.wait([working, churn], return_when=asyncio.FIRST_COMPLETED)
    if not working.done():
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
        await churn
    await working


async def _churn(supervisor: Cluster, gap_s: float) -> None:
    """Repeatedly start a node, let it work for a while, and make it leave."""
    while True:
        await supervisor.start()
        await asyncio.sleep(gap_s)
        await supervisor.leave(supervisor.living[-1])
        await asyncio.sleep(gap_s / 2)


async def everywhere(rounds: int, profile: str = "lan") -> DistributionResult:
    """Broadcast to five nodes while one is killed, one is blocked and a sixth joins. Values are in seconds."""
    result = DistributionResult()
    async with supervise(("everywhere",), profile=profile) as supervisor:
        await supervisor.start_all(5)
        for _ in range(rounds):
            await supervisor.wait_stable()
            caller, victim, blocked, *_ = supervisor.living
            expected = {child.name: "succeeded" for child in supervisor.living if child is not victim}
            supervisor.logs.read()
            seen = len(supervisor.logs.runs)  # each child job counts as one job
            started_at_s = time.monotonic()
            job = await caller.call("enqueue", task="everywhere", params={"ms": 1500})
            await supervisor.until(partial(supervisor.logs.has_started, seen + 5), "not all child jobs started")
            await blocked.call("block_loop", seconds=2.0)
            joining = asyncio.create_task(supervisor.start())
            await supervisor.kill(victim)
            outcomes = await caller.call("outcomes", job=job, timeout=30)
            await joining
            result.values.append(time.monotonic() - started_at_s)
            if outcomes != {**expected, victim.name: "lost"}:
                raise TrialFailed(
                    f"{victim.name} was killed, {blocked.name} blocked, {joining.result().name} joined: {outcomes}"
                )
            supervisor.logs.read()
            ran = Counter(run.node for run in supervisor.logs.starts()[seen:])
            if ran.keys() != outcomes.keys() or set(ran.values()) != {1}:
                raise TrialFailed(f"child jobs ran more than once: {ran}")
        result.jobs = rounds
    return result
