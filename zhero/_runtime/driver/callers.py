"""Pass calls from the node's own process to the engine, and deliver the engine's replies to the callers.

A call on the node's event loop is a plain function call into the engine, and returns at once if the answer is ready.
Enqueue calls that arrive while another enqueue call is waiting are merged (see `batching.py`). Calls from other threads
arrive through a `Mailbox`.
"""

import asyncio
import contextlib
from collections.abc import Callable, Hashable
from functools import partial

from zhero._model.schema.effects import Reply
from zhero._model.schema.requests import STOPPED_IN_DOUBT, Answer, Call, Enqueue
from zhero._system.errors import NotRunning

from ..batching import Batcher, EnqueueBatch, Waiter, batch_key, fail_waiter
from .mailbox import Mailbox, ThreadCall

CALLS_PER_ITERATION = 100
"""Maximum number of engine calls in one event loop iteration before the caller must let other asyncio tasks run.

A call that enqueues N jobs counts as N calls.
"""


class Callers:
    """A component that submits this process's calls to the engine, and tracks each call until it is answered.

    Calls are accepted between `open` and `close`.

    Args:
        submit: Passes a call and the call's reference number to the engine. The reply may arrive before `submit`
            returns.
        wake: Schedules the event loop callback that passes pending work to the engine.
        abandon: Notifies the engine that the caller with the given reference number has stopped waiting.
        not_running_error: Creates the error for a call that arrives before `open` or after `close`.
        now_ms: Reads the node's clock.

    Attributes:
        mailbox: The queue for calls from other threads.
    """

    def __init__(
        self,
        submit: Callable[[int, Call], None],
        wake: Callable[[], None],
        abandon: Callable[[int], None],
        not_running_error: Callable[[], NotRunning],
        now_ms: Callable[[], int],
        merges_carried: Callable[[], bool] | None = None,
    ) -> None:
        # `submit` must also apply the engine's effects, and schedule a driver step if one is needed. It must be safe to
        # call from within `on_loop_iteration` and `on_reply`.
        self._submit = submit
        self._wake = wake
        self._abandon = abandon
        self._not_running_error = not_running_error
        self._running = False
        self._futures: dict[int, Waiter | EnqueueBatch] = {}  # by reference number
        self._enqueue_refs: set[int] = set()  # the keys of `_futures` that belong to enqueue calls
        self._uncommitted_count = 0  # enqueues that are waiting to be committed
        self._has_many_callers = False  # many callers enqueue in each loop iteration, and are answered at once
        self._had_full_batches = False
        self._now_ms = now_ms
        self._merges_carried = merges_carried  # see `batch_key`
        self._batcher = Batcher(self._submit_for, now_ms)
        self._immediate_answer: Answer | None = None  # a reply that arrived before `submit` returned
        self._last_ref = 0
        self._current_ref = 0
        self._calls_since_yield = 0
        self.mailbox = Mailbox(self._handle_thread_calls, not_running_error)

    def open(self) -> None:
        """Start accepting calls on the running loop."""
        self._loop = asyncio.get_running_loop()
        self._running = True
        self.mailbox.open()

    def close(self) -> None:
        """Stop accepting calls. The driver must call `fail_pending` afterwards."""
        self._running = False

    def fail_pending(self) -> None:
        """Fail all unanswered calls. An enqueue that the engine has received may have created its jobs."""
        for ref in [*self._enqueue_refs]:
            with contextlib.suppress(RuntimeError):  # The caller's event loop is closed.
                self.on_reply(Reply(ref, STOPPED_IN_DOUBT))
        for future in (*self._futures.values(), *self._batcher.take()):
            fail_waiter(future, self._not_running_error())
        self._futures.clear()
        self.mailbox.close()

    @property
    def has_batches(self) -> bool:
        """Whether there are batches of enqueue calls that have not been submitted to the engine yet."""
        return bool(self._batcher.batches)

    async def ask(self, call: Call) -> Answer:
        """Submit a call to the engine and return its answer. Use this only on the driver's loop.

        Raises:
            NotRunning: The node has stopped, or stops before it answers.
        """
        if not self._running:
            raise self._not_running_error()
        if self.mailbox.own:
            self.mailbox.deliver_own()
        jobs_count = 0
        if type(call) is Enqueue:
            is_batching = self._uncommitted_count or self._has_many_callers
            if is_batching and (key := batch_key(call, self._merges_carried)) is not None:
                future: asyncio.Future[Answer] = self._loop.create_future()
                if self._batcher.add(key, call, future, in_order=not self._uncommitted_count):
                    self._wake()
                # The callers of a batch resume one after another. Because the others still count, the first of them
                # does not submit its next job alone, which would cost a frame and a journal write.
                is_uncommitted = self._uncommitted_count > 0
                self._uncommitted_count += is_uncommitted
                try:
                    return await future
                finally:
                    self._uncommitted_count -= is_uncommitted
            jobs_count = len(call.jobs)
        if self._batcher.batches:
            self._flush_batches()
        self._last_ref = self._current_ref = ref = self._last_ref + 1
        try:
            self._submit(ref, call)
        finally:
            answer, self._immediate_answer, self._current_ref = self._immediate_answer, None, 0
        if answer is None:
            future = self._loop.create_future()
            self._track(ref, call, future)
            self._uncommitted_count += jobs_count > 0
            try:
                return await future
            finally:
                self._uncommitted_count -= jobs_count > 0
                if ref in self._futures:
                    self._forget(ref)
        self._calls_since_yield += jobs_count or 1
        if self._calls_since_yield > CALLS_PER_ITERATION:
            # Do not let one caller starve the loop. Other callers would have to yield too, so batch their enqueues from
            # now on, for as long as the batches have several jobs each.
            self._has_many_callers |= jobs_count == 1
            await asyncio.sleep(0)
        return answer

    def ask_nowait(self, call: Call) -> asyncio.Future[Answer]:
        """Submit a call to the engine, and return a future for the answer.

        Earlier calls from the event loop are submitted first. Cancelling the future does not cancel the call.
        """
        self.mailbox.deliver_own()
        self._flush_batches()
        future: asyncio.Future[Answer] = self._loop.create_future()
        self._submit_for(call, future)
        return future

    def on_loop_iteration(self) -> None:
        """Submit the batches of enqueue calls that were collected during the previous iteration of the event loop.

        The `submit` callback that was passed to the constructor must not call this method.
        """
        self._calls_since_yield = 0
        if batches := self._batcher.batches:
            self._flush_batches()
            is_answered = self._last_ref not in self._futures
            self._had_full_batches = is_answered and sum([len(batch.calls) for batch in batches]) >= 2 * len(batches)
        self._has_many_callers = self._had_full_batches  # Their callers may resume only after a further step.

    def on_reply(self, reply: Reply) -> None:
        if reply.ref == self._current_ref:
            self._immediate_answer = reply.answer
            return
        future = self._untrack(reply.ref)
        if future is not None and not future.done():
            future.set_result(reply.answer)

    def _track(self, ref: int, call: Call, waiter: Waiter | EnqueueBatch) -> None:
        self._futures[ref] = waiter
        if type(call) is Enqueue:
            self._enqueue_refs.add(ref)

    def _untrack(self, ref: int) -> Waiter | EnqueueBatch | None:
        self._enqueue_refs.discard(ref)
        return self._futures.pop(ref, None)

    def _forget(self, ref: int) -> None:
        """Drop a call whose caller has stopped waiting."""
        if self._untrack(ref) is not None and self._running:
            self._abandon(ref)

    def _handle_thread_calls(self, thread_calls: list[ThreadCall]) -> None:
        for waiter in self._merge_enqueues(thread_calls):
            try:
                if not self._running:
                    raise self._not_running_error()
                if self._batcher.batches:
                    self._flush_batches()
                ref = self._submit_for(waiter.call if isinstance(waiter, ThreadCall) else waiter.build_call(), waiter)
            except Exception as error:  # raised in the caller's thread instead
                fail_waiter(waiter, error)
            else:
                if ref in self._futures and isinstance(waiter, ThreadCall):
                    waiter.on_cancel(self._loop, partial(self._forget, ref))

    def _merge_enqueues(self, thread_calls: list[ThreadCall]) -> list[ThreadCall | EnqueueBatch]:
        """Return a new list of the calls, with consecutive enqueue calls merged into batches where possible.

        Only consecutive calls are merged, to preserve the order. A thread can send several calls without waiting for
        the answers, and expects the calls to run in that order.
        """
        merged: list[ThreadCall | EnqueueBatch] = []
        batch: EnqueueBatch | None = None
        previous_key: Hashable = None
        for thread_call in thread_calls:
            call = thread_call.call
            if type(call) is not Enqueue or (key := batch_key(call, self._merges_carried)) is None:
                batch = None
                merged.append(thread_call)
            elif batch is None or key != previous_key or not batch.try_add(call, thread_call):
                batch, previous_key = EnqueueBatch(call, thread_call, self._submit_for, self._now_ms), key
                merged.append(batch)
        return merged

    def _submit_for(self, call: Call, waiter: Waiter | EnqueueBatch) -> int:
        self._last_ref = ref = self._last_ref + 1
        self._track(ref, call, waiter)
        self._submit(ref, call)
        return ref

    def _flush_batches(self) -> None:
        for batch in self._batcher.take():
            self._submit_for(batch.build_call(), batch)
