"""Pass calls from the node's own process to the engine, and route its replies back.

A call on the node's loop is a plain function call into the engine, and returns at once if the answer is ready. Enqueues
that arrive while another enqueue is waiting are merged (see `batching.py`). Calls from other threads arrive through a
`Mailbox`.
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
"""Number of calls after which a caller must yield to the event loop. Each job of a batch counts as a call."""


class Callers:
    """The pending calls of this process. Calls are accepted between `open` and `close`.

    Args:
        submit: Passes a call and its reference number to the engine, applies the effects, and schedules a driver step
            if one is needed. Replies may arrive before it returns. It is also called from within `on_loop_iteration`
            and `on_reply`.
        wake: Schedules a driver step.
        abandon: Notifies the engine that the caller with this reference number has stopped waiting.
        not_running_error: Creates the error for a call that arrives before `open` or after `close`.

    Attributes:
        mailbox: The entry point for calls from other threads.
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
        self._futures: dict[int, Waiter | Batch] = {}  # by reference number
        self._accepting = 0  # unbatched enqueues that are waiting to be committed
        self._is_crowded = False  # many callers enqueue in each loop iteration, and are answered at once
        self._apart: set[str] = set()
        self._together = Together(self._put_for)
        self._answer: Answer | None = None  # a reply that arrived before `submit` returned
        self._ref = 0
        self._calling = 0
        self._calls_since_turn = 0
        self.mailbox = Mailbox(self._take_letters, not_running)

    def open(self) -> None:
        """Start accepting calls on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._running = True
        self.mailbox.open()

    def define(self, specs: list[TaskSpec]) -> None:
        """Exclude unique tasks from batching: a batch's `NOT_ACCEPTED` answer lacks the id that each job got."""
        self._apart = {spec.name for spec in specs if spec.unique is not None}

    def close(self) -> None:
        """Stop accepting calls. The driver must call `fail_pending` afterwards."""
        self._running = False

    def refuse_all(self) -> None:
        """Fail all unanswered calls with `NotRunning`."""
        for future in (*self._futures.values(), *self._together.take()):
            fail(future, self._not_running())
        self._futures.clear()
        self.mailbox.close()

    @property
    def needs_turn(self) -> bool:
        """Whether batches are waiting for `on_loop_iteration`."""
        return bool(self._together.batches)

    async def ask(self, call: Call) -> Answer:
        """Submit a call to the engine and return its answer. Use this only on the driver's loop.

        Raises:
            NotRunning: The node has stopped, or stops before it answers.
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
            # Do not let one caller starve the loop. Other callers would have to yield too, so batch their enqueues from
            # now on, for as long as the batches have several jobs each.
            self._is_crowded |= jobs_count == 1
            await asyncio.sleep(0)
        return answer

    def ask_nowait(self, call: Call) -> asyncio.Future[Answer]:
        """Submit a call after all earlier calls, and return its future. The call is never abandoned."""
        self._put_together()
        future: asyncio.Future[Answer] = self._loop.create_future()
        self._put_for(call, future)
        return future

    def on_turn(self) -> None:
        """Submit the batches of the finished loop iteration. This is never called from within `submit`."""
        self._calls_since_turn = 0
        self._is_crowded = False
        if batches := self._together.batches:
            self._put_together()
            is_answered = self._ref not in self._futures
            self._is_crowded = is_answered and sum([len(it.call.jobs) for it in batches]) >= 2 * len(batches)

    def on_reply(self, reply: Reply) -> None:
        """Deliver the engine's reply to its caller."""
        if reply.ref == self._calling:
            self._answer = reply.answer
            return
        future = self._futures.pop(reply.ref, None)
        if future is not None and not future.done():
            future.set_result(reply.answer)

    def _forget(self, ref: int) -> None:
        """Drop a call whose caller has stopped waiting."""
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
            except Exception as error:  # raised in the caller's thread instead
                fail(waiter, error)
            else:
                if ref in self._futures and isinstance(waiter, Letter):
                    waiter.when_cancelled(self._loop, partial(self._forget, ref))

    def _merged(self, letters: list[Letter]) -> list[Letter | Batch]:
        """Return the calls, with each run of consecutive, compatible enqueues replaced by one batch.

        Only consecutive calls are merged, because a thread that does not wait for each answer relies on their order.
        """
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
