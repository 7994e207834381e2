"""The timeout of a job ends with its function, so it does not apply to the cleanups of dependencies and middleware."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Annotated, Any

import pytest
from fastapi import Depends

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until

pytestmark = pytest.mark.anyio
TIMEOUT_S = 30.0
CLEANUP_S = 0.05


@contextmanager
def slow_middleware() -> Iterator[None]:
    try:
        yield
    finally:
        zhero.current().set_timeout(0)
        time.sleep(CLEANUP_S)


async def slow_cleanup() -> AsyncIterator[None]:
    try:
        yield
    finally:
        zhero.current().set_timeout(0)
        await asyncio.sleep(CLEANUP_S)


Slow = Annotated[None, Depends(slow_cleanup)]


def end(how: str) -> None:
    raise zhero.Discard("on purpose") if how == "signal" else ValueError("on purpose")


def failing_setup(slow: Slow) -> None:
    end(zhero.current().params["how"])


@zhero.task
async def on_loop(how: str, slow: Slow) -> None:
    end(how)


@zhero.task
def in_thread(how: str, slow: Slow) -> None:
    end(how)


@zhero.task(executor="process")
def in_child(how: str, slow: Slow) -> None:
    end(how)


@zhero.task(middleware=[slow_middleware])
def in_middleware(how: str) -> None:
    end(how)


@zhero.task
async def in_setup(how: str, value: Annotated[None, Depends(failing_setup)]) -> None: ...


@zhero.batch(size=1)
async def in_batch(items: list[str], slow: Slow) -> None:
    end(items[0])


@pytest.mark.parametrize(
    "task",
    variants([on_loop, in_thread, in_child, in_middleware, in_setup, in_batch], in_ci=[on_loop]),
    ids=lambda task: task.__name__,
)
async def test_slow_cleanup_does_not_replace_what_the_job_has_raised(task: Any) -> None:
    async with zhero.Node([task]):
        with pytest.raises(zhero.JobDiscarded, match="on purpose"):
            await (await task.enqueue("signal")).result(TIMEOUT_S)
        with pytest.raises(zhero.JobFailed, match="failed: ValueError: on purpose"):
            await (await task.enqueue("error")).result(TIMEOUT_S)


async def test_cleanup_that_hangs_after_a_timeout_can_be_cancelled() -> None:
    is_cleaning_up = asyncio.Event()

    async def hanging_cleanup() -> AsyncIterator[None]:
        try:
            yield
        finally:
            is_cleaning_up.set()
            await asyncio.Event().wait()

    @zhero.task(timeout=0.05)
    async def hang(value: None = Depends(hanging_cleanup)) -> None:
        await asyncio.Event().wait()

    async with zhero.Node([hang]):
        job = await hang.enqueue()
        await until(is_cleaning_up.is_set)
        assert await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await job.result(TIMEOUT_S)
