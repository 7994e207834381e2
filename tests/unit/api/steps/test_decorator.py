"""Tests of `zhero.step`: results, identity, retries, errors and limits."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import pydantic
import pytest

import zhero
from tests.support.steps import DAY, job_task, recording_step, run_job
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


@dataclass
class Receipt:
    cents: int


class Declined(Exception):
    def __init__(self, code):
        super().__init__(f"declined with {code}")
        self.code, self.connection = code, object()


async def test_every_run_starts_at_the_top_and_a_saved_step_never_runs_again():
    outside, inside = [], []
    note = recording_step(inside)

    async def job():
        outside.append(zhero.current().attempt)
        return [await note("a"), await note("b"), await note("a")]

    assert await run_job(job, replay=True) == [1, 2, 3]
    assert (outside, inside) == ([1, 2, 3, 4], ["a", "b", "a"])


async def test_step_key_is_equal_in_every_run_and_differs_between_calls_and_jobs():
    keys = []

    @zhero.step
    async def pay():
        keys.append(zhero.current().step_key)
        if zhero.current().attempt == 1:
            raise OSError

    async def job():
        await pay()
        await pay()

    for _ in range(2):
        await run_job(job, retries=1)
    assert (len(keys), len(set(keys)), keys[0]) == (6, 4, keys[1])


async def test_first_run_gets_the_result_as_converted_by_the_annotation():
    seen = []

    @zhero.step
    async def pay() -> Receipt:
        return {"cents": 5}

    async def job():
        seen.append(await pay())
        await zhero.sleep(DAY)

    await run_job(job)
    assert seen == [Receipt(5), Receipt(5)]


async def test_step_is_an_ordinary_call_outside_a_job_and_inside_a_step():
    calls, keys = [], []

    @zhero.step
    async def inner(connection):
        calls.append(connection)
        keys.append(zhero.current().step_key)

    @zhero.step(retries=1)
    async def outer():
        await inner(asyncio)
        await inner(asyncio)
        if len(calls) == 2:
            raise OSError

    assert await recording_step([])(object()) == 1
    await run_job(outer)
    assert (len(calls), keys[:2], len(set(keys))) == (4, keys[2:], 2)
    await job_task(lambda: inner(1)).run()
    assert len(set(keys)) == 3


async def test_middleware_is_outside_the_steps_and_sees_a_suspension_as_a_snooze():
    calls, errors = [], []
    audit = zhero.step(name="audit")(calls.append)

    @contextmanager
    def middleware():
        audit("run")
        try:
            yield
        except BaseException as error:
            errors.append(error)
            raise

    await run_job(lambda: zhero.sleep(DAY), middleware=[middleware])
    assert calls == ["run", "run"]
    assert [isinstance(error, zhero.Snooze) for error in errors] == [True]


async def test_step_retries_wait_durably_and_use_no_retry_of_the_task():
    attempts = []

    @zhero.step(retries=2, backoff=zhero.Backoff(3_600_000, max_ms=10**8, jitter=0))
    async def pay():
        attempts.append((zhero.current().attempt, zhero.current().tries))
        if len(attempts) < 3:
            raise OSError
        return "paid"

    async with TestNode([job_task(pay)]) as node:
        job = await node.enqueue("job")
        await node.advance(3 * 3_600 - 10)
        assert len(attempts) == 2
        await node.advance(20)
        assert await job.result(timeout=10) == "paid"
    assert attempts == [(1, 1), (2, 1), (3, 1)]


@pytest.mark.parametrize("error", [KeyError("x"), zhero.Discard("no")])
async def test_step_is_not_retried_after_an_error_outside_retry_on_or_a_signal(error):
    calls = []

    @zhero.step(retries=3, retry_on=(OSError, zhero.Discard), key=())
    async def pay():
        calls.append(1)
        raise error

    with pytest.raises(zhero.JobFailed, match=type(error).__name__):
        await run_job(pay)
    assert calls == [1]


async def test_handled_error_is_saved_and_every_run_gets_the_same_copy():
    calls, caught = [], []

    @zhero.step
    async def pay():
        calls.append(1)
        raise Declined(51)

    async def job():
        try:
            await pay()
        except Declined as error:
            caught.append((str(error), error.code, hasattr(error, "connection")))
        await zhero.sleep(DAY)

    await run_job(job)
    assert (calls, caught) == ([1], [("declined with 51", 51, False)] * 2)


async def test_unhandled_error_is_not_saved_and_shows_the_original_traceback():
    calls = []
    note = recording_step(calls)

    @zhero.step
    async def pay():
        calls.append("pay")
        raise Declined(51)

    async def job():
        await note("reserve")
        await pay()

    with pytest.raises(zhero.JobFailed, match="Declined: declined with 51") as raised:
        await run_job(job, retries=1)
    assert calls == ["reserve", "pay", "pay"]
    assert "raise Declined(51)" in raised.value.remote_traceback


async def test_error_that_a_parallel_branch_has_not_handled_is_not_saved():
    calls, slots = [], asyncio.Semaphore(1)

    @zhero.step
    async def send(number):
        calls.append(number)
        if calls == [0]:
            raise OSError

    async def branch(number):
        async with slots:
            await send(number)

    async def job():
        await asyncio.gather(branch(0), branch(1))

    await run_job(job, retries=1)
    assert calls == [0, 0, 1]


async def test_error_is_saved_if_only_parallel_steps_follow_it():
    calls = []
    note = recording_step(calls)

    @zhero.step
    async def pay():
        calls.append("pay")
        raise OSError

    async def job():
        await asyncio.gather(pay(), return_exceptions=True)
        await asyncio.gather(note("a"), note("b"))

    await run_job(job, replay=True)
    assert sorted(calls) == ["a", "b", "pay"]


async def test_failing_run_lets_the_running_steps_of_other_branches_finish():
    calls, has_failed = [], asyncio.Event()

    @zhero.step(key=())
    async def slow():
        await has_failed.wait()
        await asyncio.sleep(0.05)
        calls.append("slow")

    @zhero.step(key=())
    async def flaky():
        if not has_failed.is_set():
            has_failed.set()
            raise OSError

    async def job():
        await asyncio.gather(slow(), flaky())

    await run_job(job, retries=1)
    assert calls == ["slow"]


async def test_task_group_runs_each_step_once():
    calls = []
    note = recording_step(calls)

    async def branch(name):
        await note(f"{name}1")
        await zhero.sleep(DAY)
        await note(f"{name}2")

    async def job():
        async with asyncio.TaskGroup() as group:
            for name in "abc":
                group.create_task(branch(name))
        await note("end")

    await run_job(job, replay=True)
    assert (sorted(calls), calls[-1]) == (["a1", "a2", "b1", "b2", "c1", "c2", "end"], "end")


async def test_plain_steps_run_in_the_threads_of_a_coroutine_and_of_a_plain_function():
    calls = []
    note = zhero.step(name="note")(calls.append)

    @zhero.task
    async def on_loop():
        await asyncio.gather(*[asyncio.to_thread(note, text) for text in "ab"])
        await asyncio.to_thread(zhero.sleep_sync, DAY)

    @zhero.task
    def in_thread():
        with ThreadPoolExecutor(2) as pool:
            for future in [pool.submit(contextvars.copy_context().run, note, text) for text in "cd"]:
                future.result()
        asyncio.run(zhero.sleep(DAY))

    async with TestNode([on_loop, in_thread], replay=True) as node:
        await on_loop.enqueue()
        await in_thread.enqueue()
        assert [event.kind for event in await node.advance(DAY)] == ["succeeded"] * 2
    assert sorted(calls) == [*"abcd"]


async def test_job_fails_with_a_warning_first_when_its_record_is_full(caplog):
    calls = []

    @zhero.step
    async def blob(number):
        calls.append(number)
        return bytes(100_000)

    async def job():
        for number in range(20):
            try:
                await blob(number)
            except Exception:  # Catching the error does not let the job go on.
                pass

    with pytest.raises(zhero.JobFailed, match=r"RecordFull: .* limit is 1048576"):
        await run_job(job, retries=3)
    assert calls == [*range(11)]
    assert caplog.text.count("has used half of the space") == 1


@pytest.mark.release
async def test_record_holds_7000_steps_of_100_bytes():
    @zhero.step(name="import_page")
    async def import_page(number):
        return bytes(100)

    async def job():
        for first in range(0, 7_000, 500):
            await asyncio.gather(*[import_page(first + number) for number in range(500)])
        await zhero.sleep(DAY)
        return zhero.current().attempt

    assert await run_job(job) == 2


async def test_result_that_cannot_be_saved_fails_the_job_without_a_retry():
    calls = []

    @zhero.step(retries=2)
    async def pay():
        calls.append(1)
        return object()

    with pytest.raises(zhero.JobDiscarded, match="has run, but its result cannot be saved"):
        await run_job(pay, retries=2)
    assert calls == [1]


async def test_misuse_inside_a_job_raises_an_error_that_says_what_to_do():
    calls = []
    note = recording_step(calls)

    @zhero.step
    async def waits():
        await zhero.sleep(DAY)

    @zhero.step
    async def connect() -> asyncio.Lock:
        calls.append("connect")

    async def job():
        with pytest.raises(zhero.TaskInvalid, match="inside a step"):
            await waits()
        with pytest.raises(zhero.TaskInvalid, match=r"asyncio.to_thread"):
            zhero.step(name="plain")(calls.append)(1)
        with pytest.raises(zhero.TaskInvalid, match="type Lock cannot be saved"):
            await connect()
        with pytest.raises(zhero.ParamsInvalid, match=r"text \(object\) cannot be compared.*key=\(\)"):
            await note(object())
        with pytest.raises(zhero.TaskInvalid, match="cannot `save`"):
            await zhero.current().save(1)
        with pytest.raises(zhero.NotRunning, match="outside a step"):
            _ = zhero.current().step_key
        return zhero.current().saved

    async def saves_first():
        await zhero.current().save(1)
        await note("a")

    assert await run_job(job) is None
    with pytest.raises(zhero.JobFailed, match=r"TaskInvalid: .* has saved a checkpoint"):
        await run_job(saves_first)
    assert calls == []


@pytest.mark.parametrize(
    "options", [{"name": ""}, {"key": "other"}, {"key": 1}, {"retries": -1}, {"backoff": "1"}, {"retry_on": int}]
)
def test_invalid_option_is_refused_by_the_decorator(options):
    with pytest.raises(zhero.TaskInvalid, match=f": {next(iter(options))}="):
        zhero.step(**options)(lambda order: None)


@pytest.mark.parametrize("target", ["name", Receipt, lambda: (yield), job_task(None)])
def test_only_a_function_can_be_a_step(target):
    with pytest.raises(zhero.TaskInvalid, match="cannot be a step"):
        zhero.step(target)


class Patch(pydantic.BaseModel):
    note: str | None = None
    token: str = pydantic.Field(default="", exclude=True)


async def test_result_is_replayed_exactly_or_fails_the_job():
    @zhero.step
    async def read(token) -> Patch:
        return Patch(token=token)

    def job_with(token):
        async def job():
            return (await read(token)).model_dump(exclude_unset=True)

        return job

    assert await run_job(job_with(""), replay=True) == {}
    with pytest.raises(zhero.JobFailed, match=r"result\.token would not be loaded unchanged") as failure:
        await run_job(job_with("hunter2"))
    assert "hunter2" not in str(failure.value)


@pytest.mark.parametrize(
    ("hint", "value", "advice", "call_count"),
    [
        (pydantic.BaseModel, Patch(), "annotate the model's own class", 0),
        (dict, {"a": Patch()}, "Name Patch in the return annotation", 1),
        (object, range(3), "Return a list", 1),
    ],
)
async def test_refusal_of_a_result_says_what_to_change(hint, value, advice, call_count):
    calls = []

    @zhero.step(key=())
    async def read() -> hint:
        calls.append(1)
        return value

    async def job():
        await read()

    with pytest.raises((zhero.JobFailed, zhero.JobDiscarded), match=advice):
        await run_job(job)
    assert len(calls) == call_count
