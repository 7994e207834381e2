"""The callers of a node's own process: their calls go to the engine, and its replies back to them.

A call is a function call: it goes into the engine at once and, if the answer is there, comes back with it; no thread,
no hop. Enqueues that come while another one waits become one call (`batching.py`). Callers in other threads leave their
calls in a `Mailbox`; of those only enqueues that follow one another become one, as a thread that does not wait for each
answer counts on their order. A caller that never lets the loop turn (a hundred thousand enqueues in a row, one by one
or in batches) is made to, every so many jobs. Other callers would have to wait for that turn as well, so their enqueues
become batches, too; and so it goes on, as long as several share a batch.

State: reply references -> futures of those who wait. Bound: one future per caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from functools import partial

from ..core.schema.effects import Reply
from ..core.schema.requests import Answer, Call, Enqueue
from ..core.schema.values import TaskSpec
from ..errors import NotRunning
from .batching import Batch, Together, Waiter, fail, likeness
from .mailbox import Letter, Mailbox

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
        self._is_crowded = False  # many enqueue in each turn, and are answered at once
        self._apart: set[str] = set()  # tasks whose enqueues join no batch
        self._together = Together(self._put_for)
        self._answer: Answer | None = None  # the reply that came while its call was still being made
        self._ref = 0
        self._calling = 0
        self._calls_since_turn = 0
        self.mailbox = Mailbox(self._take_letters, not_running)

    def open(self) -> None:
        """Begin to take calls, on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._running = True
        self.mailbox.open()

    def define(self, specs: list[TaskSpec]) -> None:
        """These are the node's tasks. Unique jobs join no batch: its `NOT_ACCEPTED` does not say which each became."""
        self._apart = {spec.name for spec in specs if spec.unique is not None}

    def close(self) -> None:
        """Take no more calls. The driver owes `refuse_all` afterwards."""
        self._running = False

    def refuse_all(self) -> None:
        """Whoever still waits for an answer hears that there will be none."""
        for future in (*self._futures.values(), *self._together.take()):
            fail(future, self._not_running())
        self._futures.clear()
        self.mailbox.close()

    @property
    def needs_turn(self) -> bool:
        """Whether calls wait for `on_turn`."""
        return bool(self._together.batches)

    async def ask(self, call: Call) -> Answer:
        """Put a call to the engine; on the driver's loop only.

        Raises:
            NotRunning: the node has stopped, or stops before there is an answer.
        """
        if not self._running:
            raise self._not_running()
        jobs_count = 0
        if type(call) is Enqueue:
            if (self._accepting or self._is_crowded) and (alike := likeness(call, self._apart)) is not None:
                future: asyncio.Future[Answer] = self._loop.create_future()
                if self._together.join(alike, call, future, in_order=not self._accepting):
                    self._wake()
                return await future
            jobs_count = len(call.jobs)
        if self._together.batches:
            self._put_together()
        self._ref = self._calling = ref = self._ref + 1
        try:
            self._put(ref, call)
        finally:
            answer, self._answer, self._calling = self._answer, None, 0
        if answer is None:
            future = self._futures[ref] = self._loop.create_future()
            self._accepting += jobs_count > 0
            try:
                return await future
            finally:
                self._accepting -= jobs_count > 0
                if ref in self._futures:
                    self._forget(ref)
        self._calls_since_turn += jobs_count or 1
        if self._calls_since_turn > CALLS_PER_TURN:
            self._is_crowded |= jobs_count == 1
            await asyncio.sleep(0)
        return answer

    def ask_nowait(self, call: Call) -> asyncio.Future[Answer]:
        """Put a call that is never given up, after all that came before it."""
        self._put_together()
        future: asyncio.Future[Answer] = self._loop.create_future()
        self._put_for(call, future)
        return future

    def on_turn(self) -> None:
        """The loop has turned, so this is never called during `put`: the batches are complete."""
        self._calls_since_turn = 0
        self._is_crowded = False
        if batches := self._together.batches:
            self._put_together()
            is_answered = self._ref not in self._futures
            self._is_crowded = is_answered and sum([len(it.call.jobs) for it in batches]) >= 2 * len(batches)

    def on_reply(self, reply: Reply) -> None:
        """The engine answers."""
        if reply.ref == self._calling:
            self._answer = reply.answer
            return
        future = self._futures.pop(reply.ref, None)
        if future is not None and not future.done():
            future.set_result(reply.answer)

    def _forget(self, ref: int) -> None:
        """Its caller has given up."""
        if self._futures.pop(ref, None) is not None and self._running:
            self._give_up(ref)

    def _take_letters(self, letters: list[Letter]) -> None:
        for waiter in self._merged(letters):
            try:
                if not self._running:
                    raise self._not_running()
                if self._together.batches:
                    self._put_together()
                ref = self._put_for(waiter.call, waiter)
            except Exception as error:  # it is raised where the caller waits
                fail(waiter, error)
            else:
                if ref in self._futures and isinstance(waiter, Letter):
                    waiter.when_cancelled(self._loop, partial(self._forget, ref))

    def _merged(self, letters: list[Letter]) -> list[Letter | Batch]:
        """The same, with one batch in place of each run of enqueues that are alike."""
        merged: list[Letter | Batch] = []
        batch: Batch | None = None
        before: Hashable = None
        for letter in letters:
            call = letter.call
            if type(call) is not Enqueue or (alike := likeness(call, self._apart)) is None:
                batch = None
                merged.append(letter)
            elif batch is None or alike != before or not batch.join(call, letter):
                batch, before = Batch(call, letter, self._put_for), alike
                merged.append(batch)
        return merged

    def _put_for(self, call: Call, waiter: Waiter | Batch) -> int:
        self._ref = ref = self._ref + 1
        self._futures[ref] = waiter
        self._put(ref, call)
        return ref

    def _put_together(self) -> None:
        for batch in self._together.take():
            self._put_for(batch.call, batch)
