"""The loop of a *worker*: a coroutine that holds one slot (see `slots.py`) and runs queued jobs one at a time.

A worker does not wait for a plain function. It passes the job and the slot to a thread.
"""

import asyncio
import time
from collections.abc import Callable

from .batch_calls import BatchRun
from .reports import Reports
from .runner import WITHHELD_MS, Runner
from .slots import Slots
from .thread_jobs import ThreadJobs
from .worker_task import WorkerTask

BURST_S = 0.001
"""Maximum time that a worker runs coroutine jobs without a break. The worker then yields to the event loop."""


class Worker:
    """One worker and its asyncio task. The caller has already reserved a slot for it."""

    def __init__(self, slots: Slots, runner: Runner, threads: ThreadJobs, reports: Reports) -> None:
        self._slots = slots
        self._runner = runner
        self._threads = threads
        self._reports = reports
        self._has_started = False
        # Avoid `create_task`: an eager task factory would run the worker inside the code that freed the slot.
        self.task = WorkerTask(self._work(), loop=slots.loop, name="zhero-worker", context=runner.context.copy())
        self.task.add_done_callback(self._on_done)

    async def _work(self) -> None:
        """Run jobs, and sleep while there are none. `worker_task.py` explains why a worker is reused."""
        self._has_started = True
        # Both methods count references. In `worker.method()`, Python adds a reference for `self` at some
        # call sites but not at others. A call of a stored bound method always adds one.
        record_baseline, is_untouched = self.task.record_baseline, self.task.is_untouched
        record_baseline()
        while await self._run_jobs(is_untouched) and len(self._slots.parked) < self._slots.count:
            await self._slots.park()

    async def _run_jobs(self, is_untouched: Callable[[], bool]) -> bool:
        """Run queued jobs, and then release the slot. Return whether this worker can be used for further jobs."""
        slots, runner = self._slots, self._runner
        active, yielded_at = None, time.monotonic()
        try:
            while True:
                with slots.lock:
                    if slots.resuming or not slots.queue:
                        return True
                    must_wait = runner.must_wait(slots.queue[0].header)
                    is_call = type(slots.queue[0]) is BatchRun
                    renewal = runner.batches.renew_permit(slots) if is_call and not must_wait else None
                    active = None if must_wait or renewal else runner.begin(slots, self.task)
                if renewal:
                    await renewal
                elif must_wait:
                    await asyncio.sleep(WITHHELD_MS / 1000)
                if active is None:
                    continue
                if active.worker is None:
                    self._threads.start(active)
                    return True
                result = await runner.call(active)
                now = time.monotonic()
                runner.finish(active, result, now)

                # After any cancellation, even by the job itself, a new worker takes over, because an undelivered
                # cancellation would hit the next job.
                if not active.has_slot or self.task.cancelling() or not is_untouched():
                    return False
                if not self._reports.is_wake_pending:
                    yielded_at = now  # The job has yielded, and its report need not go out before the next job.
                if now - yielded_at > BURST_S:
                    await asyncio.sleep(0)
                    yielded_at = time.monotonic()
        finally:
            if active is None or (active.has_slot and active.worker is self.task):
                slots.release()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        # A worker that is cancelled before its first step never runs `_work`, which would release the slot.
        if not self._has_started:
            self._slots.release()
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):  # a bug in zhero; the loop has already seen any other BaseException
            task.get_loop().call_exception_handler({"message": "a worker failed", "exception": error, "task": task})
