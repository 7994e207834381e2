"""The channel to the engine of a node in this process, or to another member while that node is a client."""

import asyncio
import concurrent.futures
import weakref
from collections.abc import Collection, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Any

from zhero._model.schema.requests import STOPPED_IN_DOUBT, Accepted, Answer, Call, Enqueue, Refusal
from zhero._system.concurrency.blocking import result_of, running_loop
from zhero._system.errors import NotRunning

from ..channel import Channel, error_for
from ..executor.context import current_notes
from ..settings.process_kind import fixture_hint
from .driver import Driver
from .intake import Storage
from .lifecycle import Lifecycle


async def _accepted(call: Enqueue) -> Answer:
    return Accepted([job for job, _ in call.jobs])


async def _answer_to_repeated(future: concurrent.futures.Future[Answer]) -> Answer:
    try:
        return await result_of(future)
    except NotRunning:
        return STOPPED_IN_DOUBT


def _uncancellable_future() -> concurrent.futures.Future[Storage]:
    future = concurrent.futures.Future[Storage]()
    future.set_running_or_notify_cancel()
    return future


async def _answer_after_sync(driver: Driver, call: Enqueue, synced: concurrent.futures.Future[Storage]) -> Answer:
    if await result_of(synced) is Storage.COMPLETE:
        return await _accepted(call)
    return await _answer_to_repeated(driver.ask_soon(call))


class NodeChannel(Channel):
    """Passes calls to the node's driver: directly on the node's event loop, and through a mailbox elsewhere.

    A job that can be accepted locally does not wait for the loop.

    Attributes:
        driver: None until the node has become a member.
        client: The channel to another member, if the node has started without a place (see `nodes_per_host`).
        tasks: The names of the node's tasks.
    """

    def __init__(self, lifecycle: Lifecycle) -> None:
        super().__init__()
        self._lifecycle = lifecycle
        self.driver: Driver | None = None
        self.client: Channel | None = None
        self._forwarded: concurrent.futures.Future[Answer] | None = None  # the client's latest unawaited enqueue
        self.tasks: Collection[str] = ()
        # The latest enqueue whose caller has not waited, which no later job may overtake. Its arguments may be large.
        self._unawaited: weakref.ref[concurrent.futures.Future[Answer]] | None = None

    def running(self) -> Driver:
        """Return the driver, or raise `NotRunning` if the node has not been started in this process."""
        if self.driver is None or self._lifecycle.is_forked:
            raise NotRunning(f"{self._lifecycle.state_error()}{fixture_hint()}")
        return self.driver

    @property
    def is_client(self) -> bool:
        """Whether the node runs in this process, and is not a member."""
        return self.client is not None and self.driver is None and not self._lifecycle.is_forked

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        return self._lifecycle.loop

    def _forwards(self, call: Call) -> bool:
        """Return whether the client takes a call. A new member's jobs must not overtake those that it has forwarded."""
        earlier = self._forwarded
        must_follow = type(call) is Enqueue and earlier is not None and not earlier.done()
        return self.is_client or (must_follow and not self._lifecycle.is_forked)

    def ask(self, call: Call) -> Coroutine[Any, Any, Answer]:
        if (client := self.client) is not None and self._forwards(call):
            return client.ask(call)
        driver = self._driver_for(call)
        if (loop := running_loop()) is driver.loop:
            return driver.ask(call)
        acceptance, earlier = driver.acceptance, None if self._unawaited is None else self._unawaited()
        is_in_order = earlier is None or earlier.done()
        if type(call) is Enqueue and is_in_order and acceptance:
            synced = None if loop is None else _uncancellable_future()
            storage = acceptance.accept(call, None if synced is None else synced.set_result)
            if storage is Storage.PENDING and synced is not None:
                return _answer_after_sync(driver, call, synced)
            if storage is Storage.COMPLETE:
                return _accepted(call)
            if storage is Storage.UNKNOWN:
                return _answer_to_repeated(driver.ask_soon(call))
        return result_of(driver.ask_soon(call))

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        if (client := self.client) is not None and self._forwards(call):
            future = client.ask_soon(call)
            self._forwarded = future if type(call) is Enqueue else self._forwarded
            return future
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
        if (client := self.client) is not None and self.is_client:
            client.check_enqueue(call)
            return
        driver = self.running()
        # In a burst of calls, the engine has not seen the earlier ones, so its state would be outdated anyway.
        if driver.thread_calls and call.task in self.tasks:
            return
        refused = driver.foresee_refusal(call)
        # The engine may not have received the tasks that another thread has just set.
        if refused is not None and not (refused.reason is Refusal.UNKNOWN_TASK and call.task in self.tasks):
            raise error_for(refused, tasks=self.tasks)

    def waiting(self) -> AbstractAsyncContextManager[None]:
        if self.is_client:
            return nullcontext()
        driver = self.running()
        return driver.waiting() if running_loop() is driver.loop else nullcontext()

    def waiting_sync(self) -> AbstractContextManager[None]:
        return nullcontext() if self.is_client else self.running().waiting_sync()

    def require_can_block(self) -> None:
        if running_loop() is (self.loop if self.is_client else self.running().loop):
            raise RuntimeError("a blocking call would block the event loop of the node: use the async version")
