"""Tests of when the threads of a real node may start prefetched jobs without the event loop."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._core.engine.ports.executor import ExecutorPort
from zhero._runtime.driver.driver import Driver
from zhero._runtime.executor import prefetch, slots, thread_jobs

pytestmark = pytest.mark.anyio
TIMEOUT_S = 20
JOB_COUNT = 10


def stall(driver: Driver) -> None:
    """Apply the effects of an input after which the engine forbids starts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ExecutorPort, "must_delay_starts", lambda engine, now_ms: True)
        driver._stepper.feed(lambda now_ms: [])


EVENTS: dict[str, Callable[[Driver], object]] = {
    "nothing": lambda driver: None,
    "stall": stall,
    "shutdown": lambda driver: driver.leave(TIMEOUT_S),
    "coming shutdown": lambda driver: driver.withhold_uninterruptible_jobs(TIMEOUT_S),
}


@pytest.mark.parametrize("event", variants(EVENTS, in_ci=["nothing"]))
async def test_thread_continues_only_while_every_job_may_start(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_jobs, "VALID_NS", 10**15)
    monkeypatch.setattr(thread_jobs, "OVERDUE_S", math.inf)
    monkeypatch.setattr(prefetch, "ROUND_TRIPS", 10**6)
    monkeypatch.setattr(slots, "OVERRUN_S", math.inf)
    gate, is_idle = threading.Event(), threading.Event()
    ran: list[int] = []
    add = thread_jobs.ThreadOutcomes.add

    def return_slot(outcomes: thread_jobs.ThreadOutcomes, outcome: thread_jobs.ThreadOutcome) -> None:
        if ran:
            is_idle.set()
        add(outcomes, outcome)

    monkeypatch.setattr(thread_jobs.ThreadOutcomes, "add", return_slot)

    @zhero.task
    def step(number: int) -> None:
        if number >= 0:
            ran.append(number)
            gate.wait(TIMEOUT_S)

    async with zhero.Node([step], cluster="clearance", data_dir="none", workers=1, drain_timeout=0.1) as node:
        for job in await step.enqueue_many([{"number": -1}] * (2 * prefetch.SAMPLES_MIN_COUNT)):
            await job.result()
        await step.enqueue_many([{"number": number} for number in range(JOB_COUNT)])
        driver = node._driver
        await until(lambda: ran and len(driver._executor.pools.by_name[""].queue) == JOB_COUNT - 1)
        EVENTS[event](driver)
        gate.set()
        assert is_idle.wait(TIMEOUT_S)  # This blocks the loop.
        assert ran == list(range(JOB_COUNT if event == "nothing" else 1))
