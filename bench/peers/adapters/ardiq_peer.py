"""Adapter for ardiq, whose worker loop and Redis calls are written in Rust. Jobs are acknowledged after they run."""

import asyncio
from collections.abc import Iterable

from ardiq import Ardiq
from common import LONG, REDIS, SLOTS, TO, WORK_S, in_batches, mark, mark_end

app = Ardiq(redis_url=REDIS, queue_name="bench", concurrency=SLOTS if LONG else 100)
WORKER = ["-m", "ardiq", "run", "ardiq_peer:app", "--quiet"]


@app.task()
async def no_op(to: str, number: int) -> None:
    mark(number)


@app.task()
async def work(to: str, number: int) -> None:
    mark(number)
    await asyncio.sleep(WORK_S)
    mark_end(number)


class Producer:
    """A producer that uses `enqueue_many` with 500 jobs per call."""

    async def open(self) -> None:
        pass  # ardiq connects automatically.

    async def one(self, number: int, to: str = TO) -> None:
        await no_op.enqueue(to=to, number=number)

    async def many(self, numbers: Iterable[int]) -> None:
        await self._all(no_op, numbers)

    async def later(self, number: int, span_s: float) -> None:
        await no_op.options(delay_ms=round(span_s * 1000)).enqueue(to=TO, number=number)

    async def work(self, numbers: Iterable[int]) -> None:
        await self._all(work, numbers)

    async def _all(self, task: object, numbers: Iterable[int]) -> None:
        async def put(batch: list[int]) -> None:
            await app.enqueue_many([task.prepare(to=TO, number=number) for number in batch])

        await in_batches(numbers, 500, put)

    async def close(self) -> None:
        pass
