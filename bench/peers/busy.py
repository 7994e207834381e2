"""Enqueue calls while a process of the application is busy with its own work.

Calls arrive on a fixed schedule, whether or not earlier calls have returned, as web requests do. Each function here
starts the processes that it needs, and returns when the jobs have run.
"""

import asyncio
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.measure import BenchmarkError

from .deployment import ANSWER_MAX_S, Deployment

JOB_KINDS = ("plain", "delayed", "unique")
CALL_GAP_S = 1 / 30
WARM_UP = 10
SETTLE_S = 1.0
"""Time in which new processes finish their start-up work before the measurement."""


@dataclass(frozen=True, slots=True)
class Call:
    """One enqueue call or request. The job of a call that has failed may or may not run."""

    number: int
    kind: str
    duration_ms: float
    has_failed: bool


async def beside_neighbour(load: str, idle_count: int, deployment: Deployment, seconds: float) -> list[Call]:
    """Time the producer's calls while another process, which starts first and is thus zhero's owner, has this load."""
    neighbour = await _start_application(deployment, idle_count, has_node_on_loop=load == "loop")
    if load == "paused":
        calls, _ = await asyncio.gather(_time_calls(deployment, seconds), _pause(neighbour, seconds))
    else:
        await deployment.send_command("start_load", to=neighbour, kind=load)
        calls = await _time_calls(deployment, seconds)
        await deployment.send_command("stop_load", to=neighbour)
    return await _wait_for_jobs(deployment, calls)


async def in_busy_caller(load: str, deployment: Deployment, seconds: float) -> list[Call]:
    """Time the producer's calls while other threads of the producer have this load."""
    await _start_application(deployment, 0, has_node_on_loop=False)
    await deployment.send_command("start_load", kind=load)
    calls = await _time_calls(deployment, seconds)
    await deployment.send_command("stop_load")
    return await _wait_for_jobs(deployment, calls)


async def under_gunicorn(workers: int, deployment: Deployment, seconds: float) -> list[Call]:
    """Time the requests that enqueue, while half of the workers serve requests that compute."""
    if deployment.system.broker:
        await deployment.start_worker()
    address = await deployment.start_site(workers)

    async def order() -> Call:
        number, started_at = deployment.enqueued, time.monotonic()
        deployment.enqueued += 1
        is_ok = await _get(address, f"/order/{number}")
        return Call(number, "plain", (time.monotonic() - started_at) * 1e3, not is_ok)

    async def request_reports(until: float) -> None:
        while time.monotonic() < until:
            if not await _get(address, "/report"):
                raise BenchmarkError(f"the site failed: {deployment.last_log_line()}")

    async def request_orders(started_at: float) -> list[Call]:
        orders: list[asyncio.Task[Call]] = []
        for index in range(max(1, round(seconds / CALL_GAP_S))):
            await asyncio.sleep(started_at + index * CALL_GAP_S - time.monotonic())
            orders.append(asyncio.create_task(order()))
        return await asyncio.gather(*orders)

    if any(call.has_failed for call in await asyncio.gather(*(order() for _ in range(WARM_UP * workers)))):
        raise BenchmarkError(f"the site failed: {deployment.last_log_line()}")
    await deployment.wait_for_jobs()
    await asyncio.sleep(min(SETTLE_S, seconds))
    now = time.monotonic()
    reports = asyncio.gather(*(request_reports(now + seconds) for _ in range(workers // 2)))
    calls, _ = await asyncio.gather(request_orders(now), reports)
    return await _wait_for_jobs(deployment, calls)


async def _start_application(
    deployment: Deployment, idle_count: int, *, has_node_on_loop: bool
) -> asyncio.subprocess.Process:
    """Start a neighbour, `idle_count` further processes and the producer, run some jobs, and return the neighbour."""
    if deployment.system.broker:
        await deployment.start_worker()
    neighbour = await deployment.start_neighbour(has_node_on_loop=has_node_on_loop)
    for _ in range(idle_count):
        await deployment.start_neighbour(has_node_on_loop=False)
    await deployment.start_producer()
    await deployment.send_command("meet", count=2 + idle_count)
    await deployment.enqueue("threads", count=WARM_UP, threads=1)
    await deployment.wait_for_jobs()
    await asyncio.sleep(SETTLE_S)
    return neighbour


async def _time_calls(deployment: Deployment, seconds: float) -> list[Call]:
    answer = await deployment.enqueue("timed", seconds=seconds, gap_s=CALL_GAP_S, kinds=JOB_KINDS)
    return [Call(*call) for call in answer["calls"]]


async def _pause(process: asyncio.subprocess.Process, seconds: float) -> None:
    """Stop a process for the middle two thirds of `seconds`."""
    await asyncio.sleep(seconds / 6)
    process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(seconds * 2 / 3)
    process.send_signal(signal.SIGCONT)


async def _wait_for_jobs(deployment: Deployment, calls: Sequence[Call]) -> list[Call]:
    deployment.uncertain.update(call.number for call in calls if call.has_failed)
    await deployment.wait_for_jobs()
    return list(calls)


async def _get(address: Path, path: str) -> bool:
    """Send an HTTP request to a Unix socket, and return whether it has succeeded."""
    try:
        async with asyncio.timeout(ANSWER_MAX_S):
            reader, writer = await asyncio.open_unix_connection(address)
            try:
                writer.write(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
                return (await reader.read()).split()[1:2] == [b"200"]
            finally:
                writer.close()
    except OSError:  # includes `TimeoutError`
        return False
