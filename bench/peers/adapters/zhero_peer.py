"""Adapter for zhero: a producer and worker nodes that back each other up, or a single process that does both."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterable

from common import LONG, SLOTS, TO, WORK_S, in_batches, mark, mark_end

import zhero

ALONE = os.environ.get("BENCH_ALONE") == "1"
FOLDER = os.environ.get("BENCH_FOLDER")
DATA_DIR = f"{FOLDER}/journal-{os.getpid()}" if os.environ.get("BENCH_JOURNAL") == "1" else "none"
WORKER = ["zhero_peer.py"]
BATCH = 1_000


@zhero.task
async def no_op(to: str, number: int) -> None:
    mark(number)


@zhero.task
async def work(to: str, number: int) -> None:
    mark(number)
    await asyncio.sleep(WORK_S)
    mark_end(number)


def node(workers: int) -> zhero.Node:
    return zhero.Node([no_op, work], workers=workers, backups=1, cluster="bench", runtime_dir=FOLDER, data_dir=DATA_DIR)


class Producer:
    """A producer that uses `enqueue_many` with 1,000 jobs per call."""

    async def open(self) -> None:
        self._node = node(SLOTS if ALONE else 0)
        await self._node.__aenter__()

    async def one(self, number: int) -> None:
        await no_op.enqueue(to=TO, number=number)

    async def many(self, numbers: Iterable[int]) -> None:
        await self._all(no_op, numbers)

    async def later(self, number: int, span_s: float) -> None:
        await no_op.options(run_in=span_s).enqueue(to=TO, number=number)

    async def work(self, numbers: Iterable[int]) -> None:
        await self._all(work, numbers)

    async def _all(self, task: zhero.Task, numbers: Iterable[int]) -> None:
        async def put(batch: list[int]) -> None:
            await self._node.enqueue_many(task, [{"to": TO, "number": number} for number in batch])

        await in_batches(numbers, BATCH, put)

    async def meet(self, count: int) -> None:
        while sum(member.standing == "alive" for member in self._node.members()) < count:
            await asyncio.sleep(0.01)

    async def close(self) -> None:
        pass  # All jobs have finished, and no node remains to receive a handoff.


async def run() -> None:
    async with node(SLOTS if LONG else 8):
        await asyncio.Event().wait()


if __name__ == "__main__":
    sys.exit(asyncio.run(run()))
