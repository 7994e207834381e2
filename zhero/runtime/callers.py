"""The callers of a node's own process: their calls go to the engine, and its replies back to them.

A call is a function call: it goes into the engine at once and, if the answer is there, comes back with it; no thread,
no hop. Enqueues that come while another one waits become one call (`batching.py`). Callers in other threads leave their
calls in a `Mailbox`. A caller that never lets the loop turn (a hundred thousand enqueues in a row, one by one or in
batches) is made to, every so many jobs.

State: reply references -> futures of those who wait. Bound: one future per caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ..core.schema.effects import Reply
from ..core.schema.requests import Answer, Call, Enqueue
from ..errors import NotRunning
from .batching import Batch, Together, Waiter, likeness
from .mailbox import Mailbox

CALLS_PER_TURN = 100
"""After so many calls without a turn of the loop, the caller has to wait for one. Each job of a batch is a call."""


class Callers:
    """Takes calls between `open` and `close`.

    Args:
        put: gives the engine a call under a reference, carries out the effects, and asks for the turn that is needed.
            Replies may come meanwhile. It is also called during `on_turn` and `on_reply`.
        wake: asks for a turn soon.
        give_up: tells the engine that nobody waits for that reference any more.
        not_running: makes the error of who comes too early or too late.

    Attributes:
        mailbox: for calls from other threads.
    """

    def __init__(
        self,
        put: Callable[[int, Call], None],
        wake: Callable[[], None],
        give_up: Callable[[int], None],
        not_running: Callable[[], NotRunning],
    ) -> None:
        self._put = put
        self._wake = wake
        self._give_up = give_up
        self._not_running = not_running
        self._running = False
        self._futures: dict[int, Waiter | Batch] = {}
        self._accepting = 0  # enqueues that were made alone, and wait for copies
        self._together = Together(self._put_for)
        self._answers: dict[int, Answer] = {}  # replies that came while their call was still being made
        self._ref = 0
        self._calling = 0
        self._calls_since_turn = 0
        self.mailbox = Mailbox(self.ask, not_running)

    def open(self) -> None:
        """Begin to take calls, on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._running = True
        self.mailbox.open()

    def close(self) -> None:
        """Take no more calls. The driver owes `refuse_all` afterwards."""
        self._running = False

    def refuse_all(self) -> None:
        """Whoever still waits for an answer hears that there will be none."""
        for future in (*self._futures.values(), *self._together.take()):
            if not future.done() and not self._loop.is_closed():  # else nobody there can hear it
                future.set_exception(self._not_running())
                if isinstance(future, asyncio.Future):
                    future.exception()  # not everybody who asked still looks
        self._futures.clear()
        self.mailbox.close()

    @property
    def needs_turn(self) -> bool:
        """Whether calls wait for `on_turn`."""
        return bool(self._together)

    async def ask(self, call: Call) -> Answer:
        """Put a call to the engine; on the driver's loop only.

        Raises:
            NotRunning: the node has stopped, or stops before there is an answer.
        """
        if not self._running:
            raise self._not_running()
        jobs_count = 0
        if type(call) is Enqueue:
            if self._accepting and (alike := likeness(call)) is not None:
                future: Waiter = self._loop.create_future()
                if self._together.join(alike, call, future):
                    self._wake()
                return await future
            jobs_count = len(call.jobs)
        if self._together:
            self._put_together()
        self._ref = self._calling = ref = self._ref + 1
        self._put(ref, call)
        self._calling = 0
        answer: Answer | None = self._answers.pop(ref, None)
        if answer is None:
            self._accepting += jobs_count > 0
            try:
                return await self._wait(ref)
            finally:
                self._accepting -= jobs_count > 0
        self._calls_since_turn += jobs_count or 1
        if self._calls_since_turn > CALLS_PER_TURN:
            await asyncio.sleep(0)
        return answer

    def ask_nowait(self, call: Call) -> asyncio.Future[Answer]:
        """Put a call that is never given up, after all that came before it."""
        self._put_together()
        future: Waiter = self._loop.create_future()
        self._put_for(call, future)
        return future

    def on_turn(self) -> None:
        """The loop has turned, so this is never called during `put`: the batches are complete."""
        self._calls_since_turn = 0
        if self._together:
            self._put_together()

    def on_reply(self, reply: Reply) -> None:
        """The engine answers."""
        future = self._futures.pop(reply.ref, None)
        if future is None:
            if reply.ref == self._calling:
                self._answers[reply.ref] = reply.answer
        elif not future.done():
            future.set_result(reply.answer)

    async def _wait(self, ref: int) -> Answer:
        future: Waiter = self._loop.create_future()
        self._futures[ref] = future
        try:
            return await future
        finally:
            if self._futures.pop(ref, None) is not None and self._running:
                self._give_up(ref)

    def _put_for(self, call: Call, waiter: Waiter | Batch) -> None:
        self._ref = ref = self._ref + 1
        self._futures[ref] = waiter
        self._put(ref, call)

    def _put_together(self) -> None:
        for batch in self._together.take():
            self._put_for(batch.call, batch)
