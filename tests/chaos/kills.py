"""Chaos trials that kill node processes in each role: primary, backup, worker and owner.

Each trial returns its measurements. It raises `TrialFailed` if an accepted job is lost, or runs again although no
killed process was running it.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from .herd import Child, Failed, Herd, herd
from .run_log import Run

HOME_JOBS = 10_000
DELAYED_JOBS = 1_000
STALL_MAX_S = 1.0
"""Maximum duration of an enqueue call while a backup is killed."""
LOAD_MS = 20
ONE_BY_ONE_COUNT = 60
"""Minimum number of jobs that the primary accepts before its backup is killed, and again afterwards."""
OWNERS_COUNT = 2
"""Minimum number of owners to kill, however long that takes."""


@dataclass(slots=True)
class Deaths:
    """The measurements of a kill trial. Durations are in seconds, one per kill unless the trial documents otherwise.

    Attributes:
        recovery_s: The time from the kill until another process started the first affected job.
        late_s: The lateness of the latest delayed job, or the duration of the longest enqueue call.
        repeated: The number of killed runs that were repeated.
    """

    elsewhere_s: list[float] = field(default_factory=list[float])
    late_s: list[float] = field(default_factory=list[float])
    accepted: int = 0
    repeated: int = 0

    def total(self, of: Herd) -> None:
        """Check the logs of the whole trial, and store the job counts."""
        judgement = of.check()
        self.accepted, self.repeated = judgement.accepted, judgement.repeated


def first_after(runs: Iterable[Run], at_s: float) -> float:
    """Return the seconds from `at_s` to the first of `runs` that started after it."""
    moments = [run.at_s for run in runs if run.at_s > at_s]
    if not moments:
        raise Failed("no job started elsewhere after a kill")
    return min(moments) - at_s


def taken_over(of: Herd, jobs: Iterable[str], victim: str, at_s: float) -> list[Run]:
    """Return the runs of `jobs` that started on other nodes after their primary, `victim`, was killed.

    They are recognized by a higher epoch in their token, so at least one of the jobs must have started before the kill.
    """
    runs = [run for job in jobs for run in of.book.runs.get(job, ())]
    before = max((run.token[0] for run in runs if run.at_s <= at_s), default=1 << 62)
    return [run for run in runs if run.at_s > at_s and run.node != victim and run.token[0] > before]


def by(of: Herd, name: str, task: str = "work") -> list[str]:
    """Return the jobs of `task` that the named process enqueued."""
    return [job for job, it in of.book.accepted.items() if (it.by, it.task) == (name, task)]


async def three(of: Herd) -> list[Child]:
    """Start three processes, of which the second is the backup of the first."""
    first, second = await of.start(), await of.start()
    await of.settled()
    return [first, second, await of.start()]


async def kill_homes(rounds: int, jobs: int = HOME_JOBS, profile: str = "lan") -> Deaths:
    """Kill a primary as soon as it has accepted a batch of jobs, often before any of them has started.

    One job runs before the batch, to provide the token with which the later runs are compared.
    """
    deaths = Deaths()
    async with herd(profile=profile) as of:
        await of.start_all(3)
        for number in range(rounds):
            await of.settled()
            victim = of.living[number % 3]
            await victim.ask("enqueue", task="work", params={})
            await of.done()
            if await victim.ask("enqueue_many", task="work", params={"ms": 5}, count=jobs) != jobs:
                raise Failed("a batch was not accepted")
            at_s = await of.kill(victim)
            await of.done()
            deaths.elsewhere_s.append(first_after(taken_over(of, by(of, victim.name), victim.name, at_s), at_s))
            of.check()
            await of.start()
        deaths.total(of)
    return deaths


async def kill_backups(rounds: int, seconds: float = 2.0, profile: str = "lan") -> Deaths:
    """Kill a backup while its primary accepts jobs one at a time."""
    deaths = Deaths()
    async with herd(profile=profile) as of:

        async def takes(after_s: float) -> None:
            before = len(of.book.read().accepted)
            await asyncio.sleep(after_s)
            await of.until(
                lambda: len(of.book.read().accepted) >= before + ONE_BY_ONE_COUNT, "the primary stopped accepting jobs"
            )

        home, victim, _ = await three(of)
        for _ in range(rounds):
            await of.settled()
            await home.ask("load", task="work", params={"ms": 2}, gap=0.002, at_once=4)
            await takes(seconds / 2)
            at_s = await of.kill(victim)
            await takes(seconds)
            await home.ask("stop_load")
            await of.done()
            receipts = [it for it in of.book.accepted.values() if it.by == home.name and it.told_at_s > at_s]
            deaths.late_s.append(max(it.told_at_s - it.asked_at_s for it in receipts))
            accepted = sorted(it.told_at_s for it in receipts if it.asked_at_s > at_s)
            deaths.elsewhere_s.append(accepted[0] - at_s)
            of.check()
            # it became the backup as the only candidate
            victim = next(child for child in of.living if child is not home)
            await of.start()
        deaths.total(of)
        if of.book.refused or of.book.unsure:
            raise Failed(f"not accepted: {of.book.refused or of.book.unsure}")
    return deaths


async def kill_executors(rounds: int, profile: str = "lan") -> Deaths:
    """Kill a worker while it runs the jobs of a primary that has no slots."""
    deaths = Deaths()
    async with herd(profile=profile) as of:
        home = await of.start(workers=0)
        await of.start_all(2)
        for _ in range(rounds):
            await of.settled()
            victim = of.living[1]
            await home.ask("enqueue_many", task="work", params={"ms": 150}, count=100)

            def runs(name: str = victim.name) -> bool:
                of.book.read()
                return any(run.node == name and job not in of.book.ends for job, (run, *_) in of.book.runs.items())

            await of.until(runs, "the worker started no job")
            at_s = await of.kill(victim)
            await of.done()
            again = [runs[-1] for runs in of.book.runs.values() if runs[0].node == victim.name and len(runs) > 1]
            if again:
                deaths.elsewhere_s.append(first_after(again, at_s))
            of.check()
            await of.start()
        deaths.total(of)
    return deaths


async def kill_owners(rounds: int, jobs: int = DELAYED_JOBS, profile: str = "lan") -> Deaths:
    """Kill the owner while delayed jobs are becoming due."""
    deaths = Deaths()
    async with herd(profile=profile) as of:
        await of.start_all(3)
        for _ in range(rounds):
            await of.settled()
            owner = await of.owner()
            asker = next(child for child in of.living if child is not owner)
            before = set(of.book.accepted)
            count = await asker.ask("delayed", task="work", params={"ms": 1}, count=jobs, first=1, last=4)
            if count != jobs:
                raise Failed(f"{count} of {jobs} delayed jobs were accepted")
            await asyncio.sleep(1.5)
            await of.until(partial(of.book.has_begun, len(before) + 1), "no delayed job started")
            at_s = await of.kill(owner)
            await of.done()
            new = {job: it for job, it in of.book.accepted.items() if job not in before}
            deaths.elsewhere_s.append(first_after(taken_over(of, new, owner.name, at_s), at_s))
            deaths.late_s.append(max(of.book.runs[job][0].at_s - it.told_at_s - it.run_in_s for job, it in new.items()))
            of.check()
            await of.start()
        deaths.total(of)
    return deaths


async def kill_owner_every(gap_s: float, seconds: float, profile: str = "lan") -> Deaths:
    """Kill the owner repeatedly while a periodic task runs every second.

    In the result, `recovery_s` is the time from each kill to the next occurrence on another node, and `late_s` is the
    amount by which each gap between occurrences exceeded the period.
    """
    deaths = Deaths()
    async with herd(("tick",), profile=profile) as of:
        await of.start_all(3)
        await of.settled()
        await of.until(partial(of.book.has_begun, 2), "the periodic task did not start")
        kills: list[tuple[str, float]] = []
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s or len(kills) < OWNERS_COUNT:
            next_s = time.monotonic() + gap_s
            await of.whole()
            owner = await of.owner()
            kills.append((owner.name, await of.kill(owner)))
            await of.start()
            await asyncio.sleep(max(0.0, next_s - time.monotonic()))
        await of.whole()
        seen = len(of.book.runs)
        await of.until(partial(of.book.has_begun, seen + 2), "the periodic task stopped running")
        starts = of.book.starts()
        for name, at_s in kills:
            deaths.elsewhere_s.append(first_after((run for run in starts if run.node != name), at_s))
        numbers = sorted({run.number for run in starts})
        if numbers != list(range(numbers[0], numbers[0] + len(numbers))):
            raise Failed(f"occurrences were skipped: {numbers}")
        firsts = sorted(min(run.at_s for run in runs) for runs in of.book.runs.values())
        deaths.late_s = [max(0.0, later - sooner - 1.0) for sooner, later in itertools.pairwise(firsts)]
        early = [span for span in map(float.__sub__, firsts[1:], firsts) if span < 0.99]
        if early:
            raise Failed(f"occurrences ran too early: {early}")
        deaths.total(of)
        deaths.accepted = len(numbers)
    return deaths


async def two_one_two(rounds: int, profile: str = "lan") -> Deaths:
    """Kill and replace one of two nodes under load. `recovery_s` is the time until the other shows `degraded`."""
    deaths = Deaths()
    async with herd(profile=profile) as of:
        await of.start()
        await of.start()
        for number in range(rounds):
            await of.settled()
            for child in of.living:
                await child.ask("load", task="work", params={"ms": LOAD_MS}, gap=0.005, at_once=2)
            await asyncio.sleep(0.5)
            at_s = await of.kill(of.living[number % 2])
            (left,) = of.living

            async def shows(child: Child = left) -> bool:
                return bool((await child.ask("state"))["degraded"])

            await of.until(shows, "degraded is not shown")
            deaths.elsewhere_s.append(time.monotonic() - at_s)
            begun = len(of.book.runs)
            await of.until(partial(of.book.has_begun, begun + 51), "the remaining node stopped running jobs")
            await of.start()
            await of.whole()  # `degraded` must clear while the load continues
            deaths.late_s.append(time.monotonic() - at_s)
            await left.ask("stop_load")
            await of.done()
            of.check()
        deaths.total(of)
    return deaths


async def kill_any(kills: int, seed: int, nodes: int = 5, profile: str = "lan") -> Deaths:
    """Kill and replace random nodes under load. Every third victim is the owner."""
    deaths, chance = Deaths(), random.Random(seed)
    async with herd(("work", "other"), profile=profile) as of:

        async def load(child: Child) -> None:
            await child.ask("load", task="work", params={"ms": LOAD_MS}, gap=0.04, at_once=2)

        await of.start_all(nodes)
        for child in of.living:
            await load(child)
        for number in range(kills):
            await of.settled()
            victim = chance.choice(of.living) if number % 3 else await of.owner()
            asker = next(child for child in of.living if child is not victim)
            await asker.ask("delayed", task="other", params={}, count=20, first=0.05, last=1)
            at_s = await of.kill(victim)
            await load(await of.start())
            await of.whole()
            of.check(ended=False)
            over = taken_over(of, by(of, victim.name), victim.name, at_s)
            if over:
                deaths.elsewhere_s.append(first_after(over, at_s))
        await asyncio.gather(*(child.ask("stop_load") for child in of.living))
        await of.done()
        deaths.total(of)
    return deaths
