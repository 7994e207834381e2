"""A node that accepts jobs during the startup code of its application, and runs them only afterwards.

The node starts at the first call, or else when the startup code has finished. It does not always start first, because
startup code often blocks the event loop, for example to load a model, and a blocked member delays the whole cluster.
"""

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Any

from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Answer, AwaitResult, Call, Enqueue
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._runtime.channel import Channel, channel_of
from zhero._runtime.driver.driver import Driver
from zhero._runtime.driver.lifecycle import Lifecycle
from zhero._runtime.driver.node_channel import NodeChannel
from zhero._system.concurrency.blocking import result_of, running_loop
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NotRunning

from ..client.producer import Producer
from ..node.node import Node
from ..tasks.running_nodes import lifespan_hubs
from .default import producer_of

LOOP_WAIT_S = 2.0
"""How long the first call of a thread waits for the event loop to begin the node's start."""


class StartupNode(Node):
    """A node that is started with `around_startup`."""

    _holds_jobs = False
    _producer: Producer | None = None

    def _create_channel(self) -> NodeChannel:
        self._startup_channel = _StartupChannel(self._lifecycle)
        return self._startup_channel

    def _prepare_driver(self, driver: Driver) -> None:
        if self._holds_jobs:
            driver.hold_jobs(lambda: self._holds_jobs)

    @asynccontextmanager
    async def around_startup(self) -> AsyncGenerator[None]:
        """Accept calls inside the block, and run jobs after it. Without an error, the caller closes the node."""
        channel, self._holds_jobs = self._startup_channel, True
        self._entered_on = asyncio.get_running_loop()
        channel.begin_startup(self.__aenter__, lambda: channel_of(producer_of(self)))
        lifespan_hubs.append(self)
        try:
            yield
            self._holds_jobs = False
            await channel.ensure_started()
        except BaseException:
            if channel.start is not None and not channel.start.cancelled():
                with suppress(Exception):  # The calls that wait for the node have received this error.
                    await channel.ensure_started()
                    await self.aclose(drain_timeout=0)  # No job has started, and the journal keeps the accepted ones.
            raise
        finally:
            lifespan_hubs.remove(self)
            channel.end_startup()

    def begin_shutdown_code(self) -> None:
        """Send the calls of this process to another node, or to the journal's inbox, because this node has stopped."""
        self._producer = producer_of(self)
        lifespan_hubs.append(self._producer)

    def end_shutdown_code(self) -> None:
        if self._producer is not None:
            lifespan_hubs.remove(self._producer)


class _StartupChannel(NodeChannel):
    """A channel that starts its node on demand, and keeps the calls in order until the node runs.

    Attributes:
        start: The asyncio task that starts the node, or None if nothing has needed the node yet.
    """

    def __init__(self, lifecycle: Lifecycle) -> None:
        super().__init__(lifecycle)
        self.start: asyncio.Task[Any] | None = None
        self._lock = threading.Lock()
        self._has_warned = self._was_blocked = False
        self._permit_requests: set[JobId] = set()  # The owner finishes these jobs without a worker.
        self._early_calls: list[tuple[Call, Future[Answer]]] | None = None  # None unless calls must wait
        self._startup_task: asyncio.Task[Any] | None = None

    def begin_startup(
        self, start_node: Callable[[], Coroutine[Any, Any, Any]], producer: Callable[[], Channel]
    ) -> None:
        self._start_node, self._producer, self._loop = start_node, producer, asyncio.get_running_loop()
        self._is_starting = threading.Event()
        self._early_calls, self._startup_task = [], asyncio.current_task()

    def end_startup(self) -> None:
        self._startup_task = None
        self._permit_requests.clear()
        self._send_early_calls()

    async def ensure_started(self) -> None:
        await self._request_start()

    def _request_start(self) -> asyncio.Task[Any]:
        if self.start is None:
            self.start = self._loop.create_task(self._start_node())
            self.start.add_done_callback(lambda _: self._send_early_calls())
            self._is_starting.set()
        return self.start

    def _start_on_demand(self) -> None:
        if self._startup_task is not None:  # The startup may have failed since the call was made.
            self._request_start()

    def _send_early_calls(self) -> None:
        start = self.start
        error = start.exception() if start is not None and start.done() and not start.cancelled() else None
        with self._lock:
            for call, answer in self._early_calls or ():
                if not answer.set_running_or_notify_cancel():
                    continue
                try:
                    super().ask_soon(call).add_done_callback(partial(_forward, answer))
                except NotRunning as not_running:
                    answer.set_exception(error or not_running)
            self._early_calls = None

    def ask(self, call: Call) -> Coroutine[Any, Any, Answer]:
        if self._startup_task is not None:
            self._check_startup_call(call)
        return super().ask(call) if self._early_calls is None else result_of(self.ask_soon(call))

    def _check_startup_call(self, call: Call) -> None:
        """Refuse or log a wait for a job that this node cannot run before the end of the startup."""
        if type(call) is Enqueue and call.task.startswith(TAKE_TASK_PREFIX):
            self._permit_requests.update(job for job, _ in call.jobs)
        if type(call) is not AwaitResult or call.if_finished or call.job in self._permit_requests:
            return
        problem = (
            "the lifespan cannot wait for a result, because this node runs jobs only after the startup: call "
            "`task.run(...)` to do the work here, or do not wait"
        )
        if running_loop() is self._loop and asyncio.current_task() is self._startup_task:
            raise NotRunning(problem)
        # It is unknown whether the startup code waits for this thread or asyncio task.
        if not self._has_warned:
            self._has_warned = True
            LOG.warning("! a thread or an asyncio task waits for a job during the startup; %s", problem)

    def ask_soon(self, call: Call) -> Future[Answer]:
        if self._startup_task is not None:
            self._check_startup_call(call)
        if self._early_calls is not None and running_loop() is None and self._is_loop_blocked():
            return self._producer().ask_soon(call)
        if self._early_calls is not None:
            with self._lock:
                if (calls := self._early_calls) is not None:  # pyright: ignore[reportUnnecessaryComparison]  # threads
                    calls.append((call, answer := Future[Answer]()))
                    self._loop.call_soon_threadsafe(self._start_on_demand)
                    if running_loop() is self._loop:  # The startup code may end before the loop runs that callback.
                        self._request_start()
                    return answer
        return super().ask_soon(call)

    def _is_loop_blocked(self) -> bool:
        """Return whether the startup code blocks the loop. It may be waiting for the calling thread."""
        self._loop.call_soon_threadsafe(self._start_on_demand)
        self._was_blocked = not self._is_starting.wait(0 if self._was_blocked else LOOP_WAIT_S)
        return self._was_blocked

    def check_enqueue(self, call: Enqueue) -> None:
        if self._early_calls is None:
            super().check_enqueue(call)

    def waiting(self) -> AbstractAsyncContextManager[None]:
        return super().waiting() if self._early_calls is None else nullcontext()

    def waiting_sync(self) -> AbstractContextManager[None]:
        return super().waiting_sync() if self._early_calls is None else nullcontext()

    def require_can_block(self) -> None:
        if self._early_calls is None or running_loop() is self._loop:
            super().require_can_block()


def _forward(target: Future[Answer], source: Future[Answer]) -> None:
    if source.cancelled():
        target.set_exception(NotRunning("the node has stopped"))
    elif (error := source.exception()) is not None:
        target.set_exception(error)
    else:
        target.set_result(source.result())
