"""Threads that take their next jobs themselves. Several tests block the loop, so that only a thread can act."""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.thread_executor import TIMEOUT_S, Harness, task
from tests.support.waiting import until, until_sync
from zhero._model.codec.values import decode
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ActionResult
from zhero._model.schema.schedules import SCHEDULED_RUN_HEADER, ScheduledRun
from zhero._model.schema.values import Disposition, Run, Status
from zhero._runtime.executor import executor, stopping, thread_jobs
from zhero._runtime.executor.context import current
from zhero._runtime.executor.handlers import Handler
from zhero._runtime.executor.thread_jobs import ThreadOutcomes

COLOUR: ContextVar[str] = ContextVar("colour", default="none")

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Stop the clock of the clearance, which then expires only if a test advances `ns`. No outcome is overdue."""
    clock = SimpleNamespace(ns=1)
    monkeypatch.setattr(thread_jobs, "since_boot_ns", lambda: clock.ns)
    monkeypatch.setattr(thread_jobs, "OVERDUE_S", math.inf)
    return clock


class Line(Harness):
    """An executor with one slot, whose first job waits for `release`. Each job then calls its own action."""

    def __init__(self, **options: Any) -> None:
        self.ran: list[int] = []
        self.gate = threading.Event()
        self.actions: dict[int, Callable[[], Any]] = {}
        self.handler: Handler = replace(task(self.step), **options)
        super().__init__(self.handler, workers=1)

    def step(self, params: dict[str, Any]) -> Any:
        self.ran.append(params["number"])
        assert self.gate.wait(TIMEOUT_S)
        return self.actions.get(params["number"], lambda: None)()

    async def queue(self, count: int, change: Callable[[Run], object] = lambda run: None) -> list[JobId]:
        """Start job 0, and queue `count` further jobs behind it. `change` is applied to those."""
        runs = [self.make_run(self.step, number=number) for number in range(count + 1)]
        for run in runs[1:]:
            change(run)
        self.executor.submit(runs)
        await until(lambda: self.ran == [0])
        return [run.job for run in runs]

    def run_without_loop(self) -> list[int]:
        """Block the loop until the thread has returned its slot. Return the numbers of the jobs that have run."""
        returned, announce = threading.Event(), ThreadOutcomes.announce

        def watch(outcomes: ThreadOutcomes, *, can_wait: bool) -> None:
            announce(outcomes, can_wait=can_wait)
            if outcomes.queue[-1][2] is None:
                returned.set()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ThreadOutcomes, "announce", watch)
            self.gate.set()
            assert returned.wait(TIMEOUT_S)
        return [*self.ran]


async def test_thread_runs_queued_jobs_in_order_with_one_wake_up(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, wake_ups = asyncio.get_running_loop(), []
    call_soon = loop.call_soon_threadsafe
    async with Line() as line:
        jobs = await line.queue(100)
        monkeypatch.setattr(loop, "call_soon_threadsafe", lambda *call: wake_ups.append(call_soon(*call)))
        assert line.run_without_loop() == list(range(101))
        assert len(wake_ups) == 1
        await line.wait_finished(jobs[-1])
        assert list(line.finished_jobs) == jobs


async def test_outcome_is_reported_while_the_next_job_still_runs() -> None:
    gates = [threading.Event() for _ in range(5)]
    async with Line() as line:
        line.actions = {number: gate.wait for number, gate in enumerate(gates)}
        jobs = await line.queue(4)
        line.executor.pools.by_name[""].prefetch.count = 128  # so that outcomes may wait for their batch
        line.gate.set()
        for job, gate in zip(jobs, gates, strict=True):
            await until(lambda job=job: job in line.started)  # type: ignore[misc]
            gate.set()
            await line.wait_finished(job)


@pytest.mark.parametrize("is_once", [False, True])
async def test_start_waits_for_the_result_of_a_short_job(is_once: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._runtime.executor.reports.REPORT_DELAY_S", 1000.0)
    async with Line() as line:
        line.executor.pools.by_name[""].prefetch.count = 128
        run = line.make_run(line.step, number=0)
        run.header = replace(run.header, once=is_once)
        line.executor.submit([run])
        await until(lambda: line.ran == [0])
        await asyncio.sleep(0)
        assert line.started == ([run.job] if is_once else [])
        line.gate.set()
        await line.wait_finished(run.job)


async def test_each_job_has_its_own_context() -> None:
    def paint() -> list[Any]:
        seen = [COLOUR.get(), current().params["number"]]
        COLOUR.set("red")
        return seen

    async with Line() as line:
        line.actions = dict.fromkeys(range(3), paint)
        jobs = await line.queue(2)
        assert line.run_without_loop() == [0, 1, 2]
        results = [decode((await line.wait_finished(job)).outcome.result) for job in jobs]
        assert results == [["none", 0], ["none", 1], ["none", 2]]


async def test_thread_starts_nothing_after_a_freeze(clock: SimpleNamespace) -> None:
    async with Line() as line:
        jobs = await line.queue(2)
        clock.ns += thread_jobs.VALID_NS
        assert line.run_without_loop() == [0]
        await line.wait_finished(jobs[-1])


async def test_thread_stops_while_an_outcome_is_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_jobs, "OVERDUE_S", -1.0)
    async with Line() as line:
        jobs = await line.queue(3)
        assert line.run_without_loop() == [0, 1]
        await line.wait_finished(jobs[-1])


@pytest.mark.parametrize("reason", ["engine", "shutdown", "rejoin", "new tasks"])
async def test_thread_starts_nothing_without_a_clearance(reason: str) -> None:
    async with Line() as line:
        jobs, granted = await line.queue(2), line.executor.threads.clearance
        match reason:
            case "engine":
                granted.must_wait = lambda: True
                granted.check()
            case "shutdown":
                line.executor.threads.stop_taking_jobs()
                granted.renew()
            case "rejoin":
                line.executor.unreported_jobs()
                granted.check()
            case _:
                line.executor.restart_children()
        assert line.run_without_loop() == [0]
        await line.wait_finished(jobs[-1])


@pytest.mark.parametrize(
    "fields", [{"once": True}, {"carried": ((SCHEDULED_RUN_HEADER, ScheduledRun(1, 0, "UTC").text),)}]
)
async def test_job_with_its_own_rules_starts_on_the_loop(fields: dict[str, Any]) -> None:
    async with Line() as line:
        jobs = await line.queue(1, lambda run: setattr(run, "header", replace(run.header, **fields)))
        assert line.run_without_loop() == [0]
        await line.wait_finished(jobs[-1])


async def test_limited_job_starts_on_the_loop() -> None:
    async with Line(is_exclusive=True) as line:
        jobs = await line.queue(1)
        assert line.run_without_loop() == [0]
        await line.wait_finished(jobs[-1])


async def test_thread_takes_a_job_that_has_headers_and_has_not_expired() -> None:
    def change(run: Run) -> None:
        run.header, run.expires_in_ms = replace(run.header, carried=(("traceparent", "00"),)), 3_600_000

    async with Line() as line:
        await line.queue(1, change)
        assert line.run_without_loop() == [0, 1]


async def test_thread_does_not_start_an_expired_job() -> None:
    async with Line() as line:
        jobs = await line.queue(1, lambda run: setattr(run, "expires_in_ms", 0))
        assert line.run_without_loop() == [0]
        assert (await line.wait_finished(jobs[1])).outcome.status is Status.SKIPPED
        assert line.ran == [0]


async def test_job_that_a_thread_has_just_begun_counts_as_running() -> None:
    resume = threading.Event()
    async with Line() as line:
        line.actions[1] = lambda: resume.wait(TIMEOUT_S) and current().cancelled
        jobs = await line.queue(2)
        line.gate.set()
        until_sync(lambda: line.ran == [0, 1])
        assert line.executor.unreported_jobs() >= {jobs[0], jobs[1]}
        assert not line.executor.cancel(jobs[1])
        assert line.executor.cancel(jobs[2])
        resume.set()
        assert decode((await line.wait_finished(jobs[1])).outcome.result) is True
        assert line.ran == [0, 1]


async def test_job_that_a_thread_has_begun_is_reported_and_times_out() -> None:
    resume = threading.Event()
    async with Line() as line:
        line.actions[1] = lambda: (current().set_timeout(0.01), resume.wait(TIMEOUT_S), 1 / 0)
        jobs = await line.queue(2)
        line.gate.set()
        await line.wait_finished(jobs[2])
        resume.set()
        assert jobs[1] in line.started
        assert (await line.wait_finished(jobs[1])).outcome.status is Status.TIMED_OUT


async def test_timeout_applies_to_a_job_that_ends_before_the_loop_has_seen_it() -> None:
    async with Line() as line:
        line.actions = {1: lambda: (current().set_timeout(0), 1 / 0), 2: lambda: current().set_timeout(3_600)}
        jobs = await line.queue(2)
        assert line.run_without_loop() == [0, 1, 2]
        statuses = [(await line.wait_finished(job)).outcome.status for job in jobs]
        assert statuses == [Status.SUCCEEDED, Status.TIMED_OUT, Status.SUCCEEDED]


async def test_awaitable_keeps_the_slot_that_its_thread_has_passed_on() -> None:
    async with Line() as line:
        line.actions[1] = lambda: asyncio.sleep(0, "awaited")
        jobs = await line.queue(2)
        assert line.run_without_loop() == [0, 1]
        await line.wait_finished(jobs[2])
        assert list(line.finished_jobs) == jobs
        assert decode(line.finished_jobs[jobs[1]].outcome.result) == "awaited"


async def test_blocking_jobs_among_empty_ones_get_all_slots() -> None:
    barrier = threading.Barrier(8, timeout=TIMEOUT_S)

    def meet(params: dict[str, Any]) -> None:
        if params["blocks"]:
            barrier.wait()

    async with Harness(task(meet), workers=8) as harness:
        jobs = [harness.submit(meet, blocks=number % 25 == 24) for number in range(600)]
        await until(lambda: len(harness.finished_jobs) == len(jobs))
        assert {report.outcome.status for report in harness.finished_jobs.values()} == {Status.SUCCEEDED}


@pytest.fixture
def frequent_switches() -> Iterator[None]:
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(0.00001)
    yield
    sys.setswitchinterval(interval_s)


@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("workers", [1, 6])
async def test_each_of_many_mixed_jobs_runs_as_often_as_it_should(
    workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, rng, lock, end = asyncio.get_running_loop(), random.Random(workers), threading.Lock(), threading.Event()
    ran: list[int] = []
    in_slot: set[int] = set()
    loads: list[int] = []

    def ask_soon(call: object) -> concurrent.futures.Future[Any]:
        answer: concurrent.futures.Future[Any] = concurrent.futures.Future()
        loop.call_soon_threadsafe(answer.set_result, ActionResult(True))
        return answer

    channel = SimpleNamespace(ask_soon=ask_soon, wait=lambda future, _: future.result(TIMEOUT_S))
    monkeypatch.setattr(executor, "channel_of", lambda node: channel)
    monkeypatch.setattr("zhero._runtime.executor.context.channel_of", lambda node: channel)
    monkeypatch.setattr(stopping, "ABANDONED_MAX_COUNT", 1_000)

    def occupy_slot(number: int, duration_s: float) -> None:
        with lock:
            in_slot.add(number)
            loads.append(len(in_slot))
        if duration_s:
            time.sleep(duration_s)
        in_slot.remove(number)

    def mixed(params: dict[str, Any]) -> Any:
        number, kind = params["number"], params["kind"]
        ran.append(number)
        occupy_slot(number, 0.0005 if kind == "block" else 0)
        match kind:
            case "fail":
                raise ValueError(number)
            case "hang":
                current().set_timeout(0)
                end.wait(3 * TIMEOUT_S)
                raise ValueError(number)
            case "save":
                current().save_sync(number)
                return current().saved
            case "wait":
                with harness.executor.waits.waiting_sync():
                    time.sleep(0.0005)
                if not current().cancelled:  # A cancelled job continues without a slot.
                    occupy_slot(number, 0.0005)
            case "awaitable":
                return asyncio.sleep(0, number)
            case _:
                pass
        return number

    async def coroutine(params: dict[str, Any]) -> int:
        ran.append(params["number"])
        occupy_slot(params["number"], 0)
        return int(params["number"])

    weights = {"empty": 160, "block": 8, "fail": 8, "hang": 1, "save": 6, "wait": 4, "awaitable": 4, "coroutine": 4}
    kinds = rng.choices([*weights], [*weights.values()], k=3_000)
    jobs: list[JobId] = []
    prevented: set[int] = set()
    asked: set[int] = set()
    handlers = task(mixed), replace(task(coroutine), mode="async")
    try:
        async with Harness(*handlers, workers=workers) as harness:
            for number, kind in enumerate(kinds):
                jobs.append(harness.submit(coroutine if kind == "coroutine" else mixed, number=number, kind=kind))
                if number % 20 == 19:
                    await until(lambda: len(jobs) - len(harness.finished_jobs) < 200)
                    await asyncio.sleep(0)
                    victim = min(number, len(ran) + len(prevented) + rng.randrange(3))  # near the head of the queue
                    asked.add(victim)
                    is_stopped = harness.executor.cancel(jobs[victim])
                    if is_stopped and victim not in ran:
                        prevented.add(victim)
            others = [job for job, kind in zip(jobs, kinds, strict=True) if kind != "hang"]
            await until(lambda: all(job in harness.finished_jobs for job in others))
            end.set()
            await until(lambda: len(harness.finished_jobs) == len(jobs))
            await until(lambda: harness.executor.pools.by_name[""].free == workers)
            assert harness.executor.pools.by_name[""].held_count == 0
    finally:
        end.set()

    hanging = {number for number, kind in enumerate(kinds) if kind == "hang"}
    assert Counter(ran) == Counter(set(range(len(kinds))) - prevented)
    assert max(loads) <= workers
    assert workers > 1 or ran == sorted(ran)
    for number, job in enumerate(jobs):
        report = harness.finished_jobs[job]
        if number in prevented:
            assert report.disposition is Disposition.CANCELLED
        elif number in hanging:
            assert report.outcome.status is Status.TIMED_OUT
        elif number not in asked and kinds[number] == "fail":
            assert report.outcome.status is Status.FAILED
        elif number not in asked:
            assert decode(report.outcome.result) == number
