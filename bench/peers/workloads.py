"""The workloads. Each runs on a deployment of one system and returns one figure for each of its rows.

Throughput is measured from the first enqueue call until the last job has left its mark.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from bench.measure import BenchmarkError, percentile

from . import busy
from .adapters.common import WAIT_S
from .deployment import Deployment, Setup
from .marks import Mark
from .systems import REPLICATED, System
from .usage import Usage, proportional_bytes

BLOCKING = Setup("blocking")
BLOCKING_WAIT = Setup("blocking-wait")
"""Each job blocks its thread for 1 ms."""
ARGUMENTS = Setup("arguments")
AWAITED = Setup("awaited")
CLIENT = Setup("client")
"""zhero's producer is a client, and a second worker is the backup."""
REMOTE = Setup("remote", producer_slots=0)
"""The producer runs no jobs, so that every job runs in another process."""
PROCESSES = Setup("processes")
FEATURES = Setup("features")
WAITING = Setup("waiting", slots=1_000, producer_slots=1_000)
WEB = Setup("web", slots=0)
"""The producer runs all jobs, and the other node is only its backup."""
FIRST_JOB = Setup("first-job", producer_slots=0, cold=True)
QUEUED = Setup("queued", slots=0, producer_slots=0, cold=True)
NEIGHBOUR = Setup("neighbour", cold=True)
NEIGHBOUR_OF_3 = Setup("neighbour-of-3", cold=True)
"""The application has a third process, which is idle."""
BUSY_CALLER = Setup("busy-caller", cold=True)
GUNICORN = Setup("gunicorn", cold=True)

WARM_UP = 50
SETTLE_S = 0.1
"""Time after the last job of a run, in which the system reports and stores the results."""
FEATURE_CALLERS = 50
WAITING_SLOTS = 2_000
BURST = 100
WEB_RATE = 1_000
START_GAP_S = 0.02
BUSY_FACTOR = 5
"""How many times longer a busy workload runs than the others, because it makes only 30 calls a second."""
NEIGHBOUR_LOADS = ("idle", "view", "threads", "json", "loop", "paused")
BLOCKING_PEERS = ("huey", "dramatiq")
CALLER_LOADS = ("view", "threads", "json")
LATE_MIN_MS = 0.001
"""Lower bound for lateness. Punctual and early jobs count as this value, because ratios need a positive number."""


@dataclass(frozen=True, slots=True)
class Figure:
    """The value of one row in one round, with the cost per job in all processes of the system, where it applies."""

    value: float
    cpu_us: float | None = None
    switches: float | None = None


@dataclass(frozen=True, slots=True)
class Row:
    """One quantity in the report. Lower values are better, unless `higher` is set.

    Attributes:
        has_ratio: Whether systems are compared by a ratio. A count that should be 0 has none.
    """

    label: str
    unit: str = "jobs/s"
    higher: bool = True
    has_ratio: bool = True


@dataclass(frozen=True, slots=True)
class Workload:
    """A way to use a task queue.

    Attributes:
        name: The name on the command line.
        measure: A function of the deployment and the approximate duration in seconds. It returns a figure per row.
        peers: The peers that run unless others are selected. If there are none, only zhero supports the workload.
    """

    name: str
    setup: Setup
    rows: tuple[Row, ...]
    measure: Callable[[Deployment, float], Awaitable[Sequence[Figure]]]
    peers: tuple[str, ...] = ()

    def supports(self, system: System) -> bool:
        if not self.peers:
            return not system.broker
        if self.setup.name == GUNICORN.name:
            return system.has_site
        if self.setup.name in (NEIGHBOUR.name, NEIGHBOUR_OF_3.name, BUSY_CALLER.name):
            return system.blocking
        is_blocking = self.setup in (BLOCKING, BLOCKING_WAIT, CLIENT)
        return (system.blocking or not is_blocking) and (system.processes or self.setup != PROCESSES)


@dataclass(frozen=True, slots=True)
class Run:
    """The producer's reply to one command, the marks of the jobs, and the resources that the system used."""

    first: int
    answer: dict[str, Any]
    marks: list[Mark]
    usage: Usage

    @property
    def elapsed_s(self) -> float:
        started_at: float = self.answer["began"]
        return max(mark.at for mark in self.marks) - started_at

    @property
    def rate(self) -> float:
        return len(self.marks) / self.elapsed_s

    def delays_ms(self) -> list[float]:
        """Return the time from each job's enqueue call or due time until its start."""
        return [(mark.at - self.answer["at"][mark.number - self.first]) * 1e3 for mark in self.marks]

    def figure(self, value: float) -> Figure:
        jobs = len(self.marks)
        return Figure(value, sum(self.usage.cpu_s.values()) / jobs * 1e6, sum(self.usage.switches.values()) / jobs)


async def run_jobs(deployment: Deployment, command: str, **arguments: object) -> Run:
    """Send an enqueue command and wait until its jobs have run.

    Raises:
        BenchmarkError: A job was lost or ran twice.
    """
    first, before = deployment.enqueued, Usage.of(deployment.process_ids())
    answer = await deployment.enqueue(command, **arguments)
    await deployment.wait_for_jobs()
    await asyncio.sleep(SETTLE_S)
    usage = Usage.of(deployment.process_ids()).since(before)
    marks = [mark for mark in deployment.check_runs() if mark.number >= first]
    return Run(first, answer, marks, usage)


async def warm_up(deployment: Deployment) -> None:
    """Start the worker and the producer, and run some jobs."""
    await deployment.start_worker()
    if not deployment.system.broker:
        # The older node becomes the owner. In an application, most producers are not the owner.
        await deployment.wait_for_log("ready")
        if deployment.setup == CLIENT:
            await deployment.start_worker()
    await deployment.start_producer()
    await deployment.send_command("meet", count=2)
    await run_jobs(deployment, "callers", count=WARM_UP, callers=1)


async def throughput(command: str, deployment: Deployment, seconds: float, **arguments: object) -> list[Figure]:
    run = await run_jobs(deployment, command, seconds=seconds, **arguments)
    return [run.figure(run.rate)]


async def bulk(deployment: Deployment, seconds: float) -> list[Figure]:
    run = await run_jobs(deployment, "many", count=max(WARM_UP, round(deployment.system.rate * seconds)))
    return [run.figure(run.rate)]


async def start(deployment: Deployment, seconds: float) -> list[Figure]:
    run = await run_jobs(deployment, "paced", count=max(3, round(seconds / START_GAP_S)), gap_s=START_GAP_S)
    delays_ms = run.delays_ms()
    return [run.figure(percentile(delays_ms, 0.5)), Figure(percentile(delays_ms, 0.99))]


async def call_duration(deployment: Deployment, seconds: float) -> list[Figure]:
    run = await run_jobs(deployment, "steady", count=round(WEB_RATE * seconds), gap_s=1 / WEB_RATE)
    durations_ms = [busy.Call(*call).duration_ms for call in run.answer["calls"]]
    return [run.figure(percentile(durations_ms, 0.5)), Figure(percentile(durations_ms, 0.99))]


async def process_burst(deployment: Deployment, seconds: float) -> list[Figure]:
    """Measure the first process jobs of a running system, and the memory of all its processes afterwards."""
    await asyncio.sleep(seconds)  # Some workers are still starting their processes after the warm-up.
    run = await run_jobs(deployment, "compute", count=BURST)
    return [run.figure(run.elapsed_s * 1e3), Figure(proportional_bytes(deployment.process_ids()) / 1e6)]


async def waiting(deployment: Deployment, seconds: float) -> list[Figure]:
    run = await run_jobs(deployment, "wait", count=WAITING_SLOTS * max(1, round(seconds / WAIT_S)))
    return [run.figure(100 * run.rate / (WAITING_SLOTS / WAIT_S))]


async def web(deployment: Deployment, seconds: float) -> list[Figure]:
    run = await run_jobs(deployment, "requests", count=round(WEB_RATE * seconds), gap_s=1 / WEB_RATE)
    assert deployment.producer is not None
    return [run.figure(100 * run.usage.cpu_s[deployment.producer.pid] / len(run.marks) * WEB_RATE)]


async def lateness(deployment: Deployment, seconds: float) -> list[Figure]:
    await deployment.start_auxiliary()
    run = await run_jobs(deployment, "later", count=round(1_000 * seconds), span_s=2 * seconds)
    delays_ms = run.delays_ms()
    if min(delays_ms) < 0 and not deployment.system.broker:
        raise BenchmarkError(f"a delayed job started {-min(delays_ms):.3f} ms early")
    return [Figure(max(percentile(delays_ms, share), LATE_MIN_MS)) for share in (0.5, 0.99)]


async def first_job(deployment: Deployment, seconds: float) -> list[Figure]:
    """Measure the time from starting a worker until a waiting job starts."""
    await deployment.start_producer()
    await deployment.enqueue("many", count=1)
    command = await asyncio.to_thread(deployment.worker_command)
    started_at = time.monotonic()
    await deployment.spawn_worker(command)
    await deployment.wait_for_jobs()
    return [Figure((deployment.marks.read()[0].at - started_at) * 1e3)]


async def queued_memory(deployment: Deployment, seconds: float) -> list[Figure]:
    """Measure the bytes that one copy of a queued job uses. These jobs never run."""

    async def held_bytes() -> float:
        if deployment.system.broker:
            return await deployment.redis.used_bytes()
        return proportional_bytes(deployment.process_ids()) / 2

    await deployment.start_producer()
    if not deployment.system.broker:
        await deployment.start_worker()
        await deployment.send_command("meet", count=2)
    await deployment.send_command("many", count=WARM_UP)
    before, count = await held_bytes(), max(1_000, round(deployment.system.rate * seconds))
    await deployment.send_command("many", count=count)
    return [Figure((await held_bytes() - before) / count)]


def _blocking(setup: Setup, threads: int, label: str) -> Workload:
    measure = partial(throughput, "threads", threads=threads)
    return Workload(f"{setup.name}-{threads}", setup, (Row(label),), measure, (*BLOCKING_PEERS, REPLICATED.name))


def _arguments(size_kb: int) -> Workload:
    measure = partial(throughput, "callers", callers=1, size_bytes=size_kb * 1_000)
    row = Row(f"arguments of {size_kb} KB")
    return Workload(f"arguments-{size_kb}", ARGUMENTS, (row,), measure, ("huey", REPLICATED.name))


def _feature(name: str) -> Workload:
    measure = partial(throughput, "callers", callers=FEATURE_CALLERS, feature=name)
    return Workload(name, FEATURES, (Row(f"{FEATURE_CALLERS} callers, {name}"),), measure)


def _percentiles(label: str) -> tuple[Row, Row]:
    return Row(f"{label}, p50", "ms", higher=False), Row(f"{label}, p99", "ms", higher=False)


def _busy(
    setup: Setup,
    variant: str,
    kinds: Sequence[str],
    make_calls: Callable[[Deployment, float], Awaitable[Sequence[busy.Call]]],
) -> Workload:
    """Return a workload that reports the latency of each kind of job, and the share of the calls that failed."""

    async def measure(deployment: Deployment, seconds: float) -> list[Figure]:
        calls = await make_calls(deployment, BUSY_FACTOR * seconds)
        series = [[call.duration_ms for call in calls if call.kind == kind] for kind in kinds]
        latencies = [Figure(percentile(durations_ms, share)) for durations_ms in series for share in (0.5, 0.99)]
        return [*latencies, Figure(100 * sum(call.has_failed for call in calls) / len(calls))]

    name = f"{setup.name}-{variant}"
    latencies = [row for kind in kinds for row in _percentiles(f"{name}, {kind}")]
    errors = Row(f"{name}, errors", "% of calls", higher=False, has_ratio=False)
    # Each variant gets new processes, because a load can move zhero's owner and backups.
    return Workload(name, replace(setup, variant=variant), (*latencies, errors), measure, ("huey",))


def _neighbour(setup: Setup, load: str) -> Workload:
    return _busy(setup, load, busy.JOB_KINDS, partial(busy.beside_neighbour, load, int(setup == NEIGHBOUR_OF_3)))


FASTEST = ("ardiq", "huey")
ONE_CALLER = partial(throughput, "callers", callers=1)
WORKLOADS = {
    workload.name: workload
    for workload in (
        _blocking(BLOCKING, 1, "blocking enqueue, 1 thread"),
        _blocking(BLOCKING, 8, "blocking enqueue, 8 threads"),
        _blocking(BLOCKING_WAIT, 1, "jobs of 1 ms, 1 thread"),
        _blocking(BLOCKING_WAIT, 8, "jobs of 1 ms, 8 threads"),
        Workload("call", BLOCKING, _percentiles("duration of a call"), call_duration, BLOCKING_PEERS),
        Workload("awaited", AWAITED, (Row("awaited enqueue, 1 coroutine"),), ONE_CALLER, FASTEST),
        Workload("client", CLIENT, (Row("blocking enqueue in a client"),), ONE_CALLER, BLOCKING_PEERS),
        _arguments(100),
        _arguments(900),
        Workload("start", REMOTE, _percentiles("enqueue to start"), start, FASTEST),
        Workload("bulk", REMOTE, (Row("bulk"),), bulk, FASTEST),
        Workload("callers", REMOTE, (Row("500 callers"),), partial(throughput, "callers", callers=500), FASTEST),
        Workload(
            "processes",
            PROCESSES,
            (Row(f"process jobs, first {BURST}", "ms", higher=False), Row("process jobs, memory", "MB", higher=False)),
            process_burst,
            ("huey", "dramatiq", "celery"),
        ),
        *map(_feature, ("plain", "own-id", "unique", "limit", "delay", "retry")),
        Workload("waiting", WAITING, (Row(f"{WAITING_SLOTS:,} waiting coroutines", "% of the ideal"),), waiting),
        Workload("web", WEB, (Row(f"{WEB_RATE:,} single jobs a second", "% of a core", higher=False),), web),
        Workload("lateness", REMOTE, _percentiles("lateness of delayed jobs"), lateness, ("celery", "ardiq")),
        Workload("first-job", FIRST_JOB, (Row("worker start to first job", "ms", higher=False),), first_job, FASTEST),
        Workload("queued", QUEUED, (Row("memory per queued job", "bytes", higher=False),), queued_memory, FASTEST),
        *(_neighbour(setup, load) for setup in (NEIGHBOUR, NEIGHBOUR_OF_3) for load in NEIGHBOUR_LOADS),
        *(_busy(BUSY_CALLER, load, busy.JOB_KINDS, partial(busy.in_busy_caller, load)) for load in CALLER_LOADS),
        *(_busy(GUNICORN, str(workers), ["plain"], partial(busy.under_gunicorn, workers)) for workers in (2, 4)),
    )
}
