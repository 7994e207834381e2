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

from tests.support.run_log import Run
from tests.support.supervisor import Member
from tests.support.trials import TrialFailed

from .cluster import Cluster, supervise

PRIMARY_JOBS = 10_000
DELAYED_JOBS = 1_000
STALL_MAX_S = 1.0
"""Maximum duration of an enqueue call while a backup is killed."""
LOAD_MS = 20
ONE_BY_ONE_COUNT = 60
"""Minimum number of jobs that the primary accepts before its backup is killed, and again afterwards."""
OWNERS_COUNT = 2
"""Minimum number of owners to kill, however long that takes."""


@dataclass(slots=True)
class KillResult:
    """The measurements of a kill trial. Durations are in seconds, one per kill unless the trial documents otherwise.

    Attributes:
        recovery_s: The time from the kill until another process started the first affected job.
        late_s: The lateness of the latest delayed job, or the duration of the longest enqueue call.
        repeated: The number of killed runs that were repeated.
    """

    recovery_s: list[float] = field(default_factory=list[float])
    late_s: list[float] = field(default_factory=list[float])
    accepted: int = 0
    repeated: int = 0

    def total(self, supervisor: Cluster) -> None:
        """Check the logs of the whole trial, and store the job counts."""
        checked = supervisor.check()
        self.accepted, self.repeated = checked.accepted, checked.repeated


def first_after(runs: Iterable[Run], at_s: float) -> float:
    """Return the seconds from `at_s` to the first of `runs` that started after it."""
    start_times = [run.began_s for run in runs if run.began_s > at_s]
    if not start_times:
        raise TrialFailed("no job started elsewhere after a kill")
    return min(start_times) - at_s


def taken_over(supervisor: Cluster, jobs: Iterable[str], victim: str, at_s: float) -> list[Run]:
    """Return the runs of `jobs` that started on other nodes after their primary, `victim`, was killed.

    They are recognized by a higher epoch in their token, so at least one of the jobs must have started before the kill.
    """
    runs = [run for job in jobs for run in supervisor.logs.runs.get(job, ())]
    before = max((run.token[0] for run in runs if run.began_s <= at_s), default=1 << 62)
    return [run for run in runs if run.began_s > at_s and run.node != victim and run.token[0] > before]


def enqueued_by(supervisor: Cluster, name: str, task: str = "work") -> list[str]:
    """Return the jobs of `task` that the named process enqueued."""
    return [job for job, record in supervisor.logs.accepted.items() if (record.enqueuer, record.task) == (name, task)]


async def start_three(supervisor: Cluster) -> list[Member]:
    """Start three processes, of which the second is the backup of the first."""
    first, second = await supervisor.start(), await supervisor.start()
    await supervisor.wait_stable()
    return [first, second, await supervisor.start()]


async def kill_primaries(rounds: int, jobs: int = PRIMARY_JOBS, profile: str = "lan") -> KillResult:
    """Kill a primary as soon as it has accepted a batch of jobs, often before any of them has started.

    One job runs before the batch, to provide the token with which the later runs are compared.
    """
    result = KillResult()
    async with supervise(profile=profile) as supervisor:
        await supervisor.start_all(3)
        for number in range(rounds):
            await supervisor.wait_stable()
            victim = supervisor.living[number % 3]
            await victim.call("enqueue", task="work", params={})
            await supervisor.wait_finished()
            if await victim.call("enqueue_many", task="work", params={"ms": 5}, count=jobs) != jobs:
                raise TrialFailed("a batch was not accepted")
            at_s = await supervisor.kill(victim)
            await supervisor.wait_finished()
            result.recovery_s.append(
                first_after(taken_over(supervisor, enqueued_by(supervisor, victim.name), victim.name, at_s), at_s)
            )
            supervisor.check()
            await supervisor.start()
        result.total(supervisor)
    return result


async def kill_backups(rounds: int, seconds: float = 2.0, profile: str = "lan") -> KillResult:
    """Kill a backup while its primary accepts jobs one at a time."""
    result = KillResult()
    async with supervise(profile=profile) as supervisor:

        async def wait_for_enqueues(after_s: float) -> None:
            before = len(supervisor.logs.read().accepted)
            await asyncio.sleep(after_s)
            await supervisor.until(
                lambda: len(supervisor.logs.read().accepted) >= before + ONE_BY_ONE_COUNT,
                "the primary stopped accepting jobs",
            )

        primary, victim, _ = await start_three(supervisor)
        for _ in range(rounds):
            await supervisor.wait_stable()
            await primary.call("load", task="work", params={"ms": 2}, gap=0.002, at_once=4)
            await wait_for_enqueues(seconds / 2)
            at_s = await supervisor.kill(victim)
            await wait_for_enqueues(seconds)
            await primary.call("stop_load")
            await supervisor.wait_finished()
            records = [
                record
                for record in supervisor.logs.accepted.values()
                if record.enqueuer == primary.name and record.returned_at_s > at_s
            ]
            result.late_s.append(max(record.returned_at_s - record.called_at_s for record in records))
            accepted = sorted(record.returned_at_s for record in records if record.called_at_s > at_s)
            result.recovery_s.append(accepted[0] - at_s)
            supervisor.check()
            # it became the backup as the only candidate
            victim = next(child for child in supervisor.living if child is not primary)
            await supervisor.start()
        result.total(supervisor)
        if supervisor.logs.refused or supervisor.logs.unsure:
            raise TrialFailed(f"not accepted: {supervisor.logs.refused or supervisor.logs.unsure}")
    return result


async def kill_workers(rounds: int, profile: str = "lan") -> KillResult:
    """Kill a worker while it runs the jobs of a primary that has no slots."""
    result = KillResult()
    async with supervise(profile=profile) as supervisor:
        primary = await supervisor.start(workers=0)
        await supervisor.start_all(2)
        for _ in range(rounds):
            await supervisor.wait_stable()
            victim = supervisor.living[1]
            await primary.call("enqueue_many", task="work", params={"ms": 150}, count=100)

            def runs(name: str = victim.name) -> bool:
                supervisor.logs.read()
                return any(
                    run.node == name and job not in supervisor.logs.ends
                    for job, (run, *_) in supervisor.logs.runs.items()
                )

            await supervisor.until(runs, "the worker started no job")
            at_s = await supervisor.kill(victim)
            await supervisor.wait_finished()
            repeated = [
                runs[-1] for runs in supervisor.logs.runs.values() if runs[0].node == victim.name and len(runs) > 1
            ]
            if repeated:
                result.recovery_s.append(first_after(repeated, at_s))
            supervisor.check()
            await supervisor.start()
        result.total(supervisor)
    return result


async def kill_owners(rounds: int, jobs: int = DELAYED_JOBS, profile: str = "lan") -> KillResult:
    """Kill the owner while delayed jobs are becoming due."""
    result = KillResult()
    async with supervise(profile=profile) as supervisor:
        await supervisor.start_all(3)
        for _ in range(rounds):
            await supervisor.wait_stable()
            owner = await supervisor.owner()
            caller = next(child for child in supervisor.living if child is not owner)
            before = set(supervisor.logs.accepted)
            count = await caller.call("delayed", task="work", params={"ms": 1}, count=jobs, first=1, last=4)
            if count != jobs:
                raise TrialFailed(f"{count} of {jobs} delayed jobs were accepted")
            await asyncio.sleep(1.5)
            await supervisor.until(partial(supervisor.logs.has_started, len(before) + 1), "no delayed job started")
            at_s = await supervisor.kill(owner)
            await supervisor.wait_finished()
            new = {job: record for job, record in supervisor.logs.accepted.items() if job not in before}
            result.recovery_s.append(first_after(taken_over(supervisor, new, owner.name, at_s), at_s))
            result.late_s.append(
                max(
                    supervisor.logs.runs[job][0].began_s - record.returned_at_s - record.run_in_s
                    for job, record in new.items()
                )
            )
            supervisor.check()
            await supervisor.start()
        result.total(supervisor)
    return result


async def kill_owner_every(gap_s: float, seconds: float, profile: str = "lan") -> KillResult:
    """Kill the owner repeatedly while a periodic task runs every second.

    In the result, `recovery_s` is the time from each kill to the next occurrence on another node, and `late_s` is the
    amount by which each gap between occurrences exceeded the period.
    """
    result = KillResult()
    async with supervise(("tick",), profile=profile) as supervisor:
        await supervisor.start_all(3)
        await supervisor.wait_stable()
        await supervisor.until(partial(supervisor.logs.has_started, 2), "the periodic task did not start")
        kills: list[tuple[str, float]] = []
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s or len(kills) < OWNERS_COUNT:
            next_s = time.monotonic() + gap_s
            await supervisor.wait_healthy()
            owner = await supervisor.owner()
            kills.append((owner.name, await supervisor.kill(owner)))
            await supervisor.start()
            await asyncio.sleep(max(0.0, next_s - time.monotonic()))
        await supervisor.wait_healthy()
        seen = len(supervisor.logs.runs)
        await supervisor.until(partial(supervisor.logs.has_started, seen + 2), "the periodic task stopped running")
        starts = supervisor.logs.starts()
        for name, at_s in kills:
            result.recovery_s.append(first_after((run for run in starts if run.node != name), at_s))
        numbers = sorted({run.occurrence for run in starts})
        if numbers != list(range(numbers[0], numbers[0] + len(numbers))):
            raise TrialFailed(f"occurrences were skipped: {numbers}")
        firsts = sorted(min(run.began_s for run in runs) for runs in supervisor.logs.runs.values())
        result.late_s = [max(0.0, later - earlier - 1.0) for earlier, later in itertools.pairwise(firsts)]
        early = [gap for gap in map(float.__sub__, firsts[1:], firsts, strict=False) if gap < 0.99]
        if early:
            raise TrialFailed(f"occurrences ran too early: {early}")
        result.total(supervisor)
        result.accepted = len(numbers)
    return result


async def kill_one_of_two(rounds: int, profile: str = "lan") -> KillResult:
    """Kill and replace one of two nodes under load. `recovery_s` is the time until the other shows `degraded`."""
    result = KillResult()
    async with supervise(profile=profile) as supervisor:
        await supervisor.start()
        await supervisor.start()
        for number in range(rounds):
            await supervisor.wait_stable()
            for child in supervisor.living:
                await child.call("load", task="work", params={"ms": LOAD_MS}, gap=0.005, at_once=2)
            await asyncio.sleep(0.5)
            at_s = await supervisor.kill(supervisor.living[number % 2])
            (survivor,) = supervisor.living

            async def shows_degraded(child: Member = survivor) -> bool:
                return bool((await child.call("state"))["degraded"])

            await supervisor.until(shows_degraded, "degraded is not shown")
            result.recovery_s.append(time.monotonic() - at_s)
            started_count = len(supervisor.logs.runs)
            await supervisor.until(
                partial(supervisor.logs.has_started, started_count + 51), "the remaining node stopped running jobs"
            )
            await supervisor.start()
            await supervisor.wait_healthy()  # `degraded` must clear while the load continues
            result.late_s.append(time.monotonic() - at_s)
            await survivor.call("stop_load")
            await supervisor.wait_finished()
            supervisor.check()
        result.total(supervisor)
    return result


async def kill_any(kills: int, seed: int, nodes: int = 5, profile: str = "lan") -> KillResult:
    """Kill and replace random nodes under load. Every third victim is the owner."""
    result, rng = KillResult(), random.Random(seed)
    async with supervise(("work", "other"), profile=profile) as supervisor:

        async def load(child: Member) -> None:
            await child.call("load", task="work", params={"ms": LOAD_MS}, gap=0.04, at_once=2)

        await supervisor.start_all(nodes)
        for child in supervisor.living:
            await load(child)
        for number in range(kills):
            await supervisor.wait_stable()
            victim = rng.choice(supervisor.living) if number % 3 else await supervisor.owner()
            caller = next(child for child in supervisor.living if child is not victim)
            await caller.call("delayed", task="other", params={}, count=20, first=0.05, last=1)
            at_s = await supervisor.kill(victim)
            await load(await supervisor.start())
            await supervisor.wait_healthy()
            supervisor.check(ended=False)
            taken_runs = taken_over(supervisor, enqueued_by(supervisor, victim.name), victim.name, at_s)
            if taken_runs:
                result.recovery_s.append(first_after(taken_runs, at_s))
        await asyncio.gather(*(child.call("stop_load") for child in supervisor.living))
        await supervisor.wait_finished()
        result.total(supervisor)
    return result
