"""Adapter for zhero: a producer node and worker nodes that back each other up."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from typing import Annotated

from common import KIND, TO, WAIT_S, WORK_S, in_batches, mark, mark_end, use_cpu

import zhero

WORKER = ["-c", "import zhero_peer; zhero_peer.serve()"]
BATCH = 1_000
KEYS = 1_000
DELAY_S = 0.01
BUSY_KINDS = ("neighbour", "neighbour-of-3", "busy-caller", "gunicorn")


@zhero.task
async def no_op(to: str, number: int) -> None:
    mark(number)


@zhero.task
def in_thread(to: str, number: int) -> None:
    mark(number)


@zhero.task
async def work(to: str, number: int) -> None:
    mark(number)
    await asyncio.sleep(WORK_S)
    mark_end(number)


@zhero.task
async def wait(to: str, number: int) -> None:
    await asyncio.sleep(WAIT_S)
    mark(number)


@zhero.task(executor="process")
def compute(to: str, number: int) -> None:
    use_cpu()
    mark(number)


@zhero.task(unique="number")
async def unique(to: str, number: int) -> None:
    mark(number)


@zhero.task(unique="number")
def unique_in_thread(to: str, number: int) -> None:
    mark(number)


@zhero.task
async def limited(key: Annotated[int, zhero.Limit(running=1)], number: int) -> None:
    mark(number)


@zhero.task(retries=1, backoff=DELAY_S)
async def retried(to: str, number: int) -> None:
    if zhero.current().attempt == 1:
        raise ConnectionError("the first attempt fails")
    mark(number)


TASKS = {
    "blocking": [in_thread],
    "blocking-wait": [in_thread],
    "client": [in_thread],
    "processes": [no_op, compute],
    "features": [no_op, unique, limited, retried],
    **{kind: [in_thread, unique_in_thread] for kind in BUSY_KINDS},
}.get(KIND, [no_op, work, wait])
FEATURES = {
    "plain": lambda number: no_op.enqueue(to=TO, number=number),
    "own-id": lambda number: no_op.options(id=f"job-{number}").enqueue(to=TO, number=number),
    "unique": lambda number: unique.enqueue(to=TO, number=number),
    "limit": lambda number: limited.enqueue(key=number % KEYS, number=number),
    "delay": lambda number: no_op.options(run_in=DELAY_S).enqueue(to=TO, number=number),
    "retry": lambda number: retried.enqueue(to=TO, number=number),
}


def make_node(slots_variable: str) -> zhero.Node:
    slots = os.environ.get(slots_variable)
    # Nodes in different zones count as different hosts.
    host = f"host-{os.getpid()}" if os.environ.get("BENCH_HOSTS") else None
    return zhero.Node(TASKS, workers=None if slots is None else int(slots), zone=host, data_dir=host)


class NodeProducer:
    """A producer that is a member of the cluster."""

    def __init__(self) -> None:
        self._node = make_node("BENCH_PRODUCER_SLOTS")

    async def meet(self, count: int) -> None:
        while sum(member.standing == "alive" for member in self._node.members()) < count:
            await asyncio.sleep(0.01)

    async def close(self) -> None:
        pass  # All jobs have finished, and no node remains to receive a handoff.


class BlockingProducer(NodeProducer):
    """A producer whose node runs in its own thread, as in a WSGI application."""

    async def open(self) -> None:
        await asyncio.to_thread(self._node.start)

    def one(self, number: int, to: str = TO) -> None:
        in_thread.enqueue_sync(to=to, number=number)

    def later(self, number: int, span_s: float) -> None:
        in_thread.options(run_in=span_s).enqueue_sync(to=TO, number=number)

    def unique(self, number: int) -> None:
        unique_in_thread.enqueue_sync(to=TO, number=number)


class ClientProducer:
    """A producer that is a blocking client of two workers."""

    def __init__(self) -> None:
        self._node = zhero.Client()
        self._task = in_thread.on(self._node)

    async def open(self) -> None:
        await asyncio.to_thread(self._node.__enter__)

    async def meet(self, count: int) -> None:
        while len((await self._node.status()).members) < count:
            await asyncio.sleep(0.01)

    def one(self, number: int, to: str = TO) -> None:
        self._task.enqueue_sync(to=to, number=number)

    def close(self) -> None:
        pass


class AsyncProducer(NodeProducer):
    """A producer whose node runs on the application's event loop. It uses `enqueue_many` with 1,000 jobs per call."""

    async def open(self) -> None:
        await self._node.__aenter__()

    async def one(self, number: int, to: str = TO) -> None:
        await no_op.enqueue(to=to, number=number)

    def with_feature(self, name: str) -> Callable[[int], Awaitable[object]]:
        return FEATURES[name]

    async def many(self, numbers: Iterable[int]) -> None:
        await self._all(no_op, numbers)

    async def later(self, number: int, span_s: float) -> None:
        await no_op.options(run_in=span_s).enqueue(to=TO, number=number)

    async def work(self, numbers: Iterable[int]) -> None:
        await self._all(work, numbers)

    async def wait(self, numbers: Iterable[int]) -> None:
        await self._all(wait, numbers)

    async def compute(self, numbers: Iterable[int]) -> None:
        await self._all(compute, numbers)

    async def _all(self, task: zhero.Task, numbers: Iterable[int]) -> None:
        async def put(batch: list[int]) -> None:
            await self._node.enqueue_many(task, [{"to": TO, "number": number} for number in batch])

        await in_batches(numbers, BATCH, put)


PRODUCERS = {"client": ClientProducer, **dict.fromkeys(("blocking", "blocking-wait", *BUSY_KINDS), BlockingProducer)}
Producer = PRODUCERS.get(KIND, AsyncProducer)


def serve() -> None:
    """Run a worker until the process is killed."""

    async def run() -> None:
        async with make_node("BENCH_SLOTS"):
            print("ready", flush=True)
            await asyncio.Event().wait()

    asyncio.run(run())
