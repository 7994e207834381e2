"""The channel to the engine of a node in this process."""

from __future__ import annotations

import concurrent.futures
import weakref
from collections.abc import Collection, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Any

from ..channel import Channel, error_for
from ..concurrency.blocking import result_of, running_loop
from ..core.schema.requests import STOPPED_IN_DOUBT, Accepted, Answer, Call, Enqueue, Refusal
from ..errors import NotRunning
from ..settings.process_kind import fixture_hint
from .driver import Driver
from .execution.context import current_notes
from .intake import Storage
from .lifecycle import Lifecycle


async def _accepted(call: Enqueue) -> Answer:
    return Accepted([job for job, _ in call.jobs])


async def _answer_to_repeated(future: concurrent.futures.Future[Answer]) -> Answer:
    try:
        return await result_of(future)
    except NotRunning:
        return STOPPED_IN_DOUBT


class NodeChannel(Channel):
    """Passes calls to the node's driver: directly on the node's event loop, and through a mailbox elsewhere.

    A job that can be accepted locally does not wait for the loop.

    Attributes:
        driver: None until the node has started.
        tasks: The names of the node's tasks.
    """

    def __init__(self, lifecycle: Lifecycle) -> None:
        super().__init__()
        self._lifecycle = lifecycle
        self.driver: Driver | None = None
        self.tasks: Collection[str] = ()
        # The latest enqueue whose caller has not waited, which no later job may overtake. Its arguments may be large.
        self._unawaited: weakref.ref[concurrent.futures.Future[Answer]] | None = None

    def running(self) -> Driver:
        """Return the driver, or raise `NotRunning` if the node has not been started in this process."""
        if self.driver is None or self._lifecycle.is_forked:
            raise NotRunning(f"{self._lifecycle.state_error()}{fixture_hint()}")
        return self.driver

    def ask(self, call: Call) -> Coroutine[Any, Any, Answer]:
        driver = self._driver_for(call)
        if (loop := running_loop()) is driver.loop:
            return driver.ask(call)
        acceptance, earlier = driver.acceptance, None if self._unawaited is None else self._unawaited()
        is_in_order = earlier is None or earlier.done()
        if type(call) is Enqueue and is_in_order and acceptance:
            storage = acceptance.accept(call, may_block=loop is None)
            if storage is Storage.COMPLETE:
                return _accepted(call)
            if storage is Storage.UNKNOWN:
                return _answer_to_repeated(driver.ask_soon(call))
        return result_of(driver.ask_soon(call))

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        future = self._driver_for(call).ask_soon(call)
        if type(call) is Enqueue:
            self._unawaited = weakref.ref(future)
        return future

    def _driver_for(self, call: Call) -> Driver:
        driver = self.running()
        if driver.running_jobs and type(call) is Enqueue and (notes := current_notes()) is not None:
            notes.add_children(call.jobs)  # The history shows which job has enqueued these.
        return driver

    def check_enqueue(self, call: Enqueue) -> None:
        driver = self.running()
        # In a burst of calls, the engine has not seen the earlier ones, so its state would be outdated anyway.
        if driver.thread_calls and call.task in self.tasks:
            return
        refused = driver.foresee_refusal(call)
        # The engine may not have received the tasks that another thread has just set.
        if refused is not None and not (refused.reason is Refusal.UNKNOWN_TASK and call.task in self.tasks):
            raise error_for(refused, tasks=self.tasks)

    def waiting(self) -> AbstractAsyncContextManager[None]:
        driver = self.running()
        return driver.waiting() if running_loop() is driver.loop else nullcontext()

    def waiting_sync(self) -> AbstractContextManager[None]:
        return self.running().waiting_sync()

    def require_can_block(self) -> None:
        if running_loop() is self.running().loop:
            raise RuntimeError("a blocking call would block the event loop of the node: use the async version")
