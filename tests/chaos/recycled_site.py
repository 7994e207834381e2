"""The application of `recycling.py`. Each request enqueues a mix of jobs, and each job records its number."""

import os
from typing import Annotated

import zhero
from tests.support.run_log import RUN_LOG, append_events

JOBS_PER_REQUEST = 20
FAILED_FIRST_COUNT = 30_000
"""The first jobs all fail, so that the shards have reached their limit of failed jobs when the warm-up ends."""


def record(number: int) -> int:
    append_events(RUN_LOG, "done", str(os.getpid()), {"number": number})
    return number


@zhero.task
def plain(number: int, text: str = "") -> int:
    return record(number)


@zhero.task
async def coroutine(number: int) -> dict[str, int]:
    return {"number": record(number)}


@zhero.task(executor="process")
def in_child(number: int) -> int:
    return record(number)


@zhero.task(retries=1, backoff=0.1)
async def retried(number: int) -> int:
    if zhero.current().attempt == 1:
        raise OSError("the first attempt fails")
    return record(number)


@zhero.task(retries=0)
def failing(number: int) -> None:
    raise ValueError(record(number))


@zhero.task(unique="number")
async def unique(number: int) -> int:
    return record(number)


@zhero.task
async def limited(number: int, customer: Annotated[int, zhero.Limit(running=1)]) -> int:
    return record(number)


@zhero.step
async def first_step(number: int) -> int:
    return record(number)


@zhero.task
async def durable(number: int) -> None:
    await first_step(number)
    await zhero.sleep(2)


TASKS = [plain, coroutine, in_child, retried, failing, unique, limited, durable]


def enqueue_mix(first: int) -> None:
    numbers = iter(range(first, first + JOBS_PER_REQUEST))
    if first < FAILED_FIRST_COUNT:
        failing.enqueue_many_sync({"number": number} for number in numbers)
        return
    for task in (in_child, retried, failing, unique, durable, coroutine, coroutine, coroutine):
        task.enqueue_sync(next(numbers))
    limited.enqueue_sync(next(numbers), customer=first)
    plain.options(id=f"order-{first}").enqueue_sync(next(numbers))
    plain.options(run_in=1).enqueue_sync(next(numbers))
    flow = zhero.Flow("pair")
    flow.add(plain, next(numbers))
    flow.add(coroutine, next(numbers))
    flow.enqueue_sync()
    for number in numbers:
        plain.enqueue_sync(number, "x" * (number % 1000))


def create_app():
    zhero.Node(TASKS).start()

    def application(environ, start_response):
        enqueue_mix(int(environ["QUERY_STRING"]))
        start_response("204 No Content", [])
        return []

    return application
