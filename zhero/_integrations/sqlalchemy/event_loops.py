"""Choose the event loop and the pool for a statement of an outbox that has an async engine.

An async connection works only on the loop that has opened it, and some sources of connections work on only one loop.

| where the application has last used the engine | loop | connection |
|---|---|---|
| on the loop of a running node | that loop | from the application's pool |
| nowhere yet, while a node is running | the node's loop | a new one, because the pool's loop is unknown |
| on any other loop | the outbox's own | from a copy of the pool |

Any other loop may stop at any moment, as after `run_until_complete`, and would then keep a transaction of the outbox
open. The outbox uses such a loop only if it cannot connect from its own.
"""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, Pool, event

from zhero._api.tasks.running_nodes import running_nodes
from zhero._runtime.channel import channel_of
from zhero._system.concurrency.blocking import running_loop
from zhero._system.concurrency.loops import BackgroundTasks, call_on_loop

from ..outbox import statement_thread
from .connections import IS_OUTBOX, Work, in_application_pool, in_copied_pool, on_new_connection

LOOP_WAIT_S = 1.0
"""How long a statement waits for the application's loop to start it. That loop may be blocked until the job has run."""
FIRST_CONNECT_WAIT_S = 2.0
"""How long the application's first connection waits for the outbox's, which initializes the dialect for both."""
CANCEL_INTERVAL_S = 0.5


class _Use(NamedTuple):
    """The loop on which the application has last taken a connection, and the pool from which it took it."""

    loop: asyncio.AbstractEventLoop
    pool: Pool


class _LoopUnavailable(Exception):
    """The loop is blocked or has stopped. The statement may have run, but every statement can be repeated."""


class _StatementTask(asyncio.Task[None]):
    """A task that finishes its statement when the application's loop ends, within the limit of `_call_in_time`.

    `asyncio.run` cancels all tasks at its end. SQLAlchemy would then log an error for the interrupted connection.
    """

    def cancel(self, msg: object = None) -> bool:
        # Timeouts, such as the pool's, cancel from inside the loop. `asyncio.run` does so after the loop has stopped.
        return self.get_loop().is_running() and super().cancel(msg)


class EventLoops:
    """Runs work on a connection of an async engine. Call the methods in the thread of a `StatementThread`."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._use: _Use | None = None
        self._tasks = BackgroundTasks("zhero-outbox")
        # Not a thread-local: a forked child would then destroy the loop, whose selector it shares with its parent.
        self._own_loops: dict[threading.Thread, _OwnLoop] = {}
        self._has_connected = False
        self._first_statement: concurrent.futures.Future[None] | None = None
        event.listen(engine, "checkout", self._on_checkout)
        event.listen(engine, "connect", self._on_connect)

    def run[T](self, work: Work[T], *, may_use_pool: bool) -> T:
        if self._has_connected:
            return self._run(work, may_use_pool)
        self._first_statement = first = concurrent.futures.Future[None]()
        try:
            return self._run(work, may_use_pool)
        finally:
            first.set_result(None)

    def close_own_loop(self) -> None:
        if (own := self._own_loops.pop(threading.current_thread(), None)) is not None:
            own.close()

    def _run[T](self, work: Work[T], may_use_pool: bool) -> T:
        loops = _node_loops()
        if self._use is not None and self._use.loop not in loops:
            return self._run_on_own_loop(work, may_use_pool, [self._use.loop, *loops])
        if loops:
            with suppress(_LoopUnavailable):
                result = self._run_on(loops[0] if self._use is None else self._use.loop, work, may_use_pool)
                self.close_own_loop()
                return result
        return self._run_on_own_loop(work, may_use_pool, [])

    def _run_on_own_loop[T](self, work: Work[T], may_use_pool: bool, others: list[asyncio.AbstractEventLoop]) -> T:
        thread, has_connected = threading.current_thread(), False
        if thread in self._own_loops and self._own_loops[thread].original is not self._engine.pool:
            self.close_own_loop()  # The application has called `engine.dispose()`.
        own = self._own_loops[thread] = self._own_loops.get(thread) or _OwnLoop(self._engine)

        def connected(connection: Connection) -> T:
            nonlocal has_connected
            has_connected = True
            return work(connection)

        try:
            return own.run(connected)
        except Exception:
            for loop in () if has_connected else others:  # A cloud provider's connector refuses any loop but its own.
                with suppress(_LoopUnavailable):
                    return self._run_on(loop, work, may_use_pool)
            raise

    def _run_on[T](self, loop: asyncio.AbstractEventLoop, work: Work[T], may_use_pool: bool) -> T:
        future = concurrent.futures.Future[T]()

        def connect_and_work() -> T:
            # After `engine.dispose()`, the application may move to another loop, or expect that no connection is open.
            is_pool_of_loop = self._use == (loop, self._engine.pool)
            return (in_application_pool if may_use_pool and is_pool_of_loop else on_new_connection)(self._engine, work)

        async def resolve() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(await _call_in_time(connect_and_work))
                except asyncio.CancelledError:  # Some servers cancel all tasks while their loop is still running.
                    future.set_exception(_LoopUnavailable())
                except Exception as error:
                    future.set_exception(error)

        if not loop.is_running():
            raise _LoopUnavailable
        call_on_loop(loop, lambda: self._tasks.add(_StatementTask(resolve(), name="zhero-outbox")))
        while not concurrent.futures.wait([future], LOOP_WAIT_S).done:
            if future.cancel() or not loop.is_running():
                raise _LoopUnavailable
        return future.result()

    def _on_checkout(self, *_: object) -> None:
        if not IS_OUTBOX.get() and (loop := running_loop()) is not None:
            self._use = _Use(loop, self._engine.pool)

    def _on_connect(self, connection: Any, _: object) -> None:
        # SQLAlchemy makes a connection wait for the initialization of the dialect only if both share a pool.
        first = self._first_statement
        if not (self._has_connected or IS_OUTBOX.get() or first is None or first.done()):
            _await(connection, lambda: asyncio.wait([asyncio.wrap_future(first)], timeout=FIRST_CONNECT_WAIT_S))
        self._has_connected = True


class _OwnLoop:
    """An event loop that runs only during a statement, with a copy of the engine's pool."""

    def __init__(self, engine: Engine) -> None:
        self.original = engine.pool
        self._engine = engine
        self._pool = self.original.recreate()
        self._runner = asyncio.Runner()

    def run[T](self, work: Work[T]) -> T:
        return self._runner.run(_call_in_time(partial(in_copied_pool, self._engine, self._pool, work)))

    def close(self) -> None:
        with closing(self._runner), suppress(Exception):  # The connection may be broken.
            self._runner.run(_call_in_time(self._pool.dispose))


def call_in_thread[T](connection: Connection, function: Callable[[], T]) -> T:
    """Call a blocking function from SQLAlchemy's greenlet, while the event loop continues."""
    return _await(connection.connection.dbapi_connection, partial(asyncio.to_thread, function))


def _await[T](adapted_connection: Any, function: Callable[[], Coroutine[Any, Any, T]]) -> T:
    def call(_: object) -> Coroutine[Any, Any, T]:
        return function()

    result: T = adapted_connection.run_async(call)
    return result


async def _call_in_time[T](function: Callable[[], T]) -> T:
    """Call a function that uses the sync interface of an async engine. Cancel it when its caller has given up."""
    from sqlalchemy.ext.asyncio import AsyncSession  # Imported late: it requires greenlet.

    loop, task, is_late = asyncio.get_running_loop(), asyncio.current_task(), False
    timer: asyncio.TimerHandle

    def cancel() -> None:
        nonlocal timer, is_late
        # psycopg reacts to the first cancellation by waiting for the server's confirmation.
        timer, is_late = loop.call_later(CANCEL_INTERVAL_S, cancel), True
        if task is not None:
            task.cancel()

    timer = loop.call_later(statement_thread.STATEMENT_TIMEOUT_S, cancel)
    IS_OUTBOX.set(True)
    try:
        return await AsyncSession().run_sync(lambda _: function())
    except asyncio.CancelledError:
        if is_late:
            raise statement_thread.no_reply() from None
        raise
    finally:
        timer.cancel()


def _node_loops() -> list[asyncio.AbstractEventLoop]:
    channels = map(channel_of, list(running_nodes))
    return [channel.loop for channel in channels if channel.loop is not None]
