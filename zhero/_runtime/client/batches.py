"""Merging a client's concurrent enqueue calls into one call, without letting any call overtake an earlier one."""

import asyncio
import time
from collections.abc import Callable, Coroutine, Hashable
from dataclasses import replace
from typing import Any

from zhero._model.schema.requests import (
    Answer,
    AwaitResult,
    Call,
    Enqueue,
)
from zhero._system.errors import NotRunning
from zhero._system.lazy_dataclass import dataclass

from ..batching import EnqueueBatch, Waiter, batch_key, fail_waiter, has_owner_options


@dataclass(slots=True)
class _OpenBatch:
    """A batch of enqueue calls that the client has not sent yet.

    Until `task` starts to send the batch, compatible enqueue calls can be added to the batch. Calls are compatible if
    `batch_key` returns the same key for them.
    """

    key: Hashable
    batch: EnqueueBatch
    task: asyncio.Task[Answer]


class Batches:
    """The calls of a client that are deferred to the next iteration of its event loop. `send` delivers a call."""

    def __init__(self, send: Callable[[Call], Coroutine[Any, Any, Answer]]) -> None:
        self._send = send
        self._open_batch: _OpenBatch | None = None
        self._deferred_count = 0
        # each request, and the caller or batch that waits for it
        self._requests: dict[asyncio.Task[Answer], Waiter | EnqueueBatch] = {}

    async def ask(self, call: Call, *, may_merge: bool) -> Answer:
        """Send a call after the deferred ones, or together with compatible enqueue calls, and return its answer."""
        # The client sends a batch as one plain call, whose jobs cannot have their own ids, delays and answers.
        if may_merge and type(call) is Enqueue and not has_owner_options(call) and (key := batch_key(call)) is not None:
            return await self._ask_merged(key, call)
        if self._deferred_count and type(call) is not AwaitResult:  # this call must not overtake earlier ones
            self._open_batch = None
            self._deferred_count += 1
            try:
                await asyncio.sleep(0)
            finally:
                self._deferred_count -= 1
        return await self._send(call)

    async def _ask_merged(self, key: Hashable, call: Enqueue) -> Answer:
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        open_batch = self._open_batch
        if open_batch is None or open_batch.key != key or not open_batch.batch.try_add(call, future):
            batch = EnqueueBatch(call, future, self._send_alone, _monotonic_ms)
            self._deferred_count += 1
            open_batch = self._open_batch = _OpenBatch(key, batch, self._start_request(batch, self._send_batch(batch)))
        try:
            return await future
        except asyncio.CancelledError:
            if not open_batch.task.cancelling() and open_batch.batch.done():
                open_batch.task.cancel()
            raise

    async def _send_batch(self, batch: EnqueueBatch) -> Answer:
        self._deferred_count -= 1
        self._open_batch = None
        return await self._send(replace(batch.build_call(), merged=None))

    def _send_alone(self, call: Call, waiter: Waiter) -> None:
        """Repeat one call of a batch that was refused as a whole."""
        task = self._start_request(waiter, self._send(call))
        waiter.add_done_callback(lambda _: task.cancel())

    def _start_request(
        self, waiter: Waiter | EnqueueBatch, request: Coroutine[Any, Any, Answer]
    ) -> asyncio.Task[Answer]:
        # not `create_task`: an eager task factory would start it before the next loop iteration
        task = asyncio.Task(request, loop=asyncio.get_running_loop())
        self._requests[task] = waiter
        task.add_done_callback(self._on_request_done)
        return task

    def _on_request_done(self, task: asyncio.Task[Answer]) -> None:
        waiter = self._requests.pop(task)
        error = NotRunning("the client is closed") if task.cancelled() else task.exception()
        if error is not None:
            fail_waiter(waiter, error)
        elif not waiter.done():
            waiter.set_result(task.result())


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000
