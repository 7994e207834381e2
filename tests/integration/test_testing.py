"""Tests of `TestNode`, used as an application's tests would use it."""

from __future__ import annotations

import asyncio
import threading
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

import zhero
from tests.support.seeds import variants
from zhero._model.schema.requests import AwaitResult
from zhero._runtime.driver.mailbox import Mailbox
from zhero.testing import TestNode

HOUR = 3600
seen: list[object] = []

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def reset_seen() -> None:
    seen.clear()


@zhero.task
async def note(what: str) -> str:
    seen.append(what)
    return what


@zhero.task(retries=2, backoff=600)
async def fail(times: int) -> None:
    seen.append(zhero.current().attempt)
    if zhero.current().attempt <= times:
        raise ConnectionError("not yet")


@zhero.task(frequency=timedelta(minutes=10))
async def tick() -> None:
    seen.append(zhero.current().number)


@zhero.task
async def await_delayed(what: str) -> str:
    return await (await note.options(run_in=HOUR).enqueue(what)).result()


@zhero.task
def await_delayed_in_thread(what: str) -> str:
    return note.options(run_in=HOUR).enqueue_soon(what).result_sync()


@zhero.task
def follow_delayed_in_thread(what: str) -> str:
    return [view.state for view in note.options(run_in=HOUR).enqueue_soon(what).follow_sync()][-1]


async def test_advancing_the_clock_runs_each_job_at_its_due_time() -> None:
    async with TestNode([note]) as node:
        for hours in (3, 1, 2):
            await note.options(run_in=hours * HOUR).enqueue(f"{hours} h")
        assert await node.advance(HOUR - 60) == []
        assert [job.kind for job in await node.advance(timedelta(days=1))] == ["succeeded"] * 3
        assert seen == ["1 h", "2 h", "3 h"]
        await note.enqueue("now")
        await node.advance()
        assert seen[3:] == ["now"]


async def test_advancing_the_clock_runs_retries_and_reports_errors() -> None:
    async with TestNode([fail]) as node:
        await fail.enqueue(1)
        (good,) = await node.advance(HOUR)
        await fail.enqueue(9)
        (bad,) = await node.advance(timedelta(days=1))
    assert (good.kind, good.attempt, good.error) == ("succeeded", 2, None)
    assert (bad.kind, bad.attempt, bad.error) == ("failed", 3, "ConnectionError: not yet")


async def test_advancing_the_clock_runs_a_periodic_task_once_per_interval() -> None:
    async with TestNode([tick]) as node:
        await node.advance(HOUR + 60)
        assert len(seen) == 6
        assert len(set(seen)) == 6


async def test_job_that_awaits_a_delayed_job_resumes_when_the_clock_advances() -> None:
    async with TestNode([note, await_delayed, await_delayed_in_thread], workers=1) as node:
        jobs = [await await_delayed.enqueue("a"), await await_delayed_in_thread.enqueue("b")]
        assert await node.advance(HOUR - 60) == []
        assert len(await node.advance(120)) == 4
        await node.advance(HOUR)
        assert [await job.result(timeout=5) for job in jobs] == ["a", "b"]


@pytest.mark.parametrize(
    "task",
    variants([await_delayed_in_thread, follow_delayed_in_thread], in_ci=[await_delayed_in_thread]),
    ids=["result", "follow"],
)
@pytest.mark.parametrize(
    ("before_s", "after_s"), variants([(0.2, 0), (0, 0.2)], in_ci=[(0.2, 0)]), ids=["before", "after"]
)
async def test_advance_waits_for_a_thread_that_is_descheduled_while_it_asks_for_a_result(
    monkeypatch, task, before_s, after_s
):
    put = Mailbox.put

    def put_slowly(mailbox, call):
        is_slow = isinstance(call, AwaitResult)
        time.sleep(before_s * is_slow)
        future = put(mailbox, call)
        time.sleep(after_s * is_slow)
        return future

    monkeypatch.setattr(Mailbox, "put", put_slowly)
    async with TestNode([note, task], workers=1) as node:
        await task.enqueue("a")
        finished = await node.advance(2 * HOUR)
        assert [(job.name, job.kind) for job in finished] == [("note", "succeeded"), (task.name, "succeeded")]


async def test_clock_keeps_running_in_real_time_after_it_is_advanced() -> None:
    async with TestNode([note]) as node:
        job = await note.options(run_in=HOUR).enqueue("soon")
        await node.advance(HOUR - 0.2)
        assert await job.result(timeout=30) == "soon"


async def test_error_names_the_running_job_when_advancing_the_clock_times_out() -> None:
    release = asyncio.Event()

    @zhero.task(name="stay")
    async def stay() -> None:
        await release.wait()

    async with TestNode([stay]) as node:
        job = await stay.enqueue()
        with pytest.raises(TimeoutError, match=rf"still running after 0\.1 s: stay \({job.id}\)"):
            await node.advance(timeout=0.1)
        release.set()
        assert [item.id for item in await node.advance()] == [job.id]


async def test_jobs_can_be_inspected_with_zero_workers() -> None:
    async with TestNode([note], workers=0) as node:
        await note.enqueue("x")
        assert await node.advance(HOUR) == []
        (job,) = (await node.all_jobs()).values()
        assert (job.name, job.params, job.state) == ("note", {"what": "x"}, "ready")


async def test_node_for_testing_ignores_the_cluster_settings_in_environment_variables(
    monkeypatch: pytest.MonkeyPatch, tmp_path: object
) -> None:
    settings = {"CLUSTER": "app", "JOIN": "tcp://127.0.0.1:1", "DATA_DIR": f"{tmp_path}/data", "BACKUPS": "2"}
    for name, value in {**settings, "PARTITION": "majority", "QUORUM": "3", "SECRET_FILE": "/none"}.items():
        monkeypatch.setenv(f"ZHERO_{name}", value)
    async with TestNode([note]) as node, TestNode([note]) as other:
        await node.enqueue("note", {"what": "x"})
        await node.advance(HOUR)
        assert seen == ["x"]
        assert [len(item.members()) for item in (node, other)] == [1, 1]
        assert node.settings.durability == "memory"


def test_clock_can_be_advanced_without_asyncio() -> None:
    node = TestNode([note])
    node.start()
    try:
        note.options(run_in=HOUR).enqueue_soon("x").wait_accepted()
        started_s = time.monotonic()
        assert [job.name for job in node.advance_sync(HOUR)] == ["note"]
        assert time.monotonic() - started_s < HOUR
        assert threading.current_thread() is threading.main_thread()
        assert [job.name for job in asyncio.run(node.advance(HOUR))] == []
    finally:
        node.stop()


async def test_advancing_the_clock_fails_if_the_duration_is_invalid_or_the_node_stopped() -> None:
    async with TestNode([note]) as node:
        for wrong in (-1, [1], timedelta(seconds=-1)):
            with pytest.raises(
                ValueError,
                match=r"^the duration must be between 0 and ten years$|^expected a number of seconds, a timedelta",
            ):
                await node.advance(wrong)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        with pytest.raises(RuntimeError, match=r"await node.advance\(\)"):
            node.advance_sync(1)
    with pytest.raises(zhero.NotRunning):
        await asyncio.wait_for(node.advance(1, timeout=3600), 30)


def test_advance_sync_fails_if_the_node_stopped() -> None:
    node = TestNode([note])
    node.start()
    node.stop()
    with pytest.raises(zhero.NotRunning):
        node.advance_sync(1)


@zhero.task
def own_thread() -> int:
    return threading.get_ident()


def test_synchronous_tasks_run_in_the_same_thread_as_the_synchronous_test() -> None:
    node = TestNode([own_thread])
    node.start()
    try:
        waited_for = own_thread.enqueue_soon()
        assert waited_for.result_sync(timeout=10) == threading.get_ident()
        later = own_thread.options(run_in=24 * HOUR).enqueue_soon()
        node.advance_sync(48 * HOUR)
        assert later.result_sync(timeout=10) == threading.get_ident()
    finally:
        node.stop()


def test_jobs_run_even_if_the_test_thread_is_busy() -> None:
    node, ran = TestNode([own_thread]), threading.Event()
    node.start()
    try:
        job = own_thread.enqueue_soon()
        other = threading.Thread(target=lambda: (job.result_sync(timeout=10), ran.set()))
        other.start()
        assert ran.wait(10)  # the node does not know that this thread is waiting
        other.join(10)
        assert job.result_sync(timeout=10) != threading.get_ident()
    finally:
        node.stop()


@zhero.task(cron="30 2 * * *", tz="Europe/Berlin")
async def nightly() -> None:
    seen.append(zhero.current().planned_at)


@zhero.task(cron="0 9 * * mon", tz="Europe/Berlin", jitter=600)
def weekly() -> None:
    seen.append(zhero.current().planned_at)


async def test_cron_handles_daylight_saving_changes() -> None:
    berlin = ZoneInfo("Europe/Berlin")
    async with TestNode([nightly], now=datetime(2026, 3, 28, 12, tzinfo=berlin)) as node:
        await node.advance(timedelta(days=2))
    assert seen == [datetime(2026, 3, 29, 3, 0, tzinfo=berlin), datetime(2026, 3, 30, 2, 30, tzinfo=berlin)]
    seen.clear()
    async with TestNode([nightly], now=datetime(2026, 10, 24, 12, tzinfo=berlin)) as node:
        await node.advance(timedelta(days=2))
    assert [at.isoformat() for at in seen if isinstance(at, datetime)] == [
        "2026-10-25T02:30:00+02:00",
        "2026-10-26T02:30:00+01:00",
    ]


async def test_weekly_cron_task_runs_at_the_same_local_time_all_year() -> None:
    async with TestNode([weekly], now=datetime(2026, 1, 1, tzinfo=UTC)) as node:
        await node.advance(timedelta(days=365))
    days = [at for at in seen if isinstance(at, datetime)]
    assert len(days) == 52
    assert {(at.weekday(), at.hour, at.minute) for at in days} == {(0, 9, 0)}
    assert {at.utcoffset() for at in days} == {timedelta(hours=1), timedelta(hours=2)}


async def test_due_time_of_a_job_is_compared_with_the_test_clock() -> None:
    async with TestNode([note], now=datetime(2026, 1, 1, tzinfo=UTC)) as node:
        await node.advance(timedelta(days=1))
        await note.options(run_at=datetime(2026, 1, 3, tzinfo=UTC)).enqueue("third")
        assert await node.advance(timedelta(hours=23)) == []
        assert len(await node.advance(timedelta(hours=2))) == 1


async def test_initial_time_without_a_time_zone_is_rejected() -> None:
    with pytest.raises(ValueError, match="no time zone"):
        TestNode([note], now=datetime(2026, 1, 1))


def test_enqueued_jobs_can_be_listed_by_task_and_unknown_tasks_raise_an_error() -> None:
    @zhero.task
    def send(order: str) -> None: ...

    @zhero.task(cron="0 3 * * *")
    def nightly() -> None: ...

    node = TestNode([send, nightly], workers=0)
    node.start()
    try:
        for order in "ba":
            node.enqueue_sync(send, {"order": order}, id=order)
        assert node.enqueued(send) == node.enqueued() == [{"order": "b"}, {"order": "a"}]
        with pytest.raises(zhero.TaskNotFound):
            node.enqueued("sned")
    finally:
        node.stop(0)


async def test_advance_reports_a_job_that_has_expired() -> None:
    async with TestNode([note]) as node:
        await node.pause(note)
        await note.options(expires="1m").enqueue("late")
        assert [event.kind for event in await node.advance("2m")] == ["expired"]
