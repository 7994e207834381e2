"""The life of a node: when it starts, works and ends, whoever asks for it, from whatever thread and loop.

    NEW --start--> STARTING --> RUNNING --stop--> DRAINING --> CLOSING --> CLOSED
     ^                 |           |                              ^
     +-- it failed ----+           +-- its loop was closed -------+

A life is one task on one event loop: that of the program (`enter`), or one that `start` makes in a thread of its own.
It ends when it is asked to, or with its loop. Whoever is cancelled meanwhile waits no longer; a stop goes on.

Whatever it opens is closed where it was opened: each part leaves what ends it on one `AsyncExitStack`, so a start that
fails closes what it has opened, and a node is closed in the reverse order in which it was opened. That is the order of
leaving:

    1. it takes nothing new, hands on what it has, lets what runs end, and says farewell (`Driver.leave`)
    2. its entry in the runtime directory goes, so that no new neighbour looks for it
    3. what still runs is ended, and whoever waits for an answer is told
    4. sockets, journal and data directory are closed

What no task can do is done by threads. The heart notices that its loop was closed under the node, as notebooks do, and
closes the node then (`on_failure`). Where a program ends and nobody has stopped its nodes, that is done for it, after
the last of its threads (`program_exit`). In a child that was forked the node is FORKED: it works in the parent.

State: a life's own, guarded by one lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AsyncExitStack
from enum import Enum
from functools import partial
from typing import TypeVar

from ..core.schema.requests import Left
from ..errors import Bug, NotRunning
from ..logger import LOG
from . import program_exit
from .blocking import in_thread
from .driver import Driver

T = TypeVar("T")

LOOK_S = 1.0
"""How often a thread that waits for a node looks whether its loop is still there."""
JOIN_MAX_S = 5.0
"""How long `stop` waits for the thread of a node that has ended; threads that jobs have left behind may keep it."""
SAY_AFTER_S = 2.0
"""Whoever waits so long for a program to end is told why it does not."""


class State(Enum):
    """Where a node is in its life."""

    NEW = "new"
    STARTING = "starting"
    RUNNING = "running"
    DRAINING = "draining"
    CLOSING = "closing"
    CLOSED = "closed"
    FORKED = "forked"


STEPS: dict[State, tuple[State, ...]] = {
    State.NEW: (State.STARTING,),
    State.STARTING: (State.RUNNING, State.NEW, State.FORKED),
    State.RUNNING: (State.DRAINING, State.CLOSING, State.FORKED),
    State.DRAINING: (State.CLOSING, State.FORKED),
    State.CLOSING: (State.CLOSED, State.FORKED),
    State.CLOSED: (),
    State.FORKED: (),
}
"""State -> what may follow. Whoever wants another step has found a bug."""
_OVER = (State.DRAINING, State.CLOSING, State.CLOSED, State.FORKED)


class GivenUp(NotRunning):
    """Whoever began the start has not waited for its end. Another caller may begin anew."""


class Lifecycle:
    """The life of one node. All methods but those with a word about it may be called from any thread.

    Args:
        name: of the node, for people.
        drain_s: how long work gets to end where nobody says it, as the program ends.
        open_: opens the node on the running loop, and leaves on the stack what ends it.
        on_fork: called in a child that was forked while this node lived.
    """

    def __init__(
        self,
        name: str,
        drain_s: float,
        open_: Callable[[AsyncExitStack], Awaitable[Driver]],
        on_fork: Callable[[], None],
    ) -> None:
        self.name = name
        self.state = State.NEW
        self.failure: str | None = None
        """Why it has to end though nobody asks for it."""
        self._drain_s = drain_s
        self._open = open_
        self._on_fork = on_fork
        self._log = LOG
        self._lock = threading.RLock()  # a signal handler may ask while its thread is in here
        self._new()

    def _new(self) -> None:
        self._opened: Future[None] = Future()
        self._ended: Future[int] = Future()
        self._opened.set_running_or_notify_cancel()  # who gives up waiting can't cancel these
        self._ended.set_running_or_notify_cancel()
        self._stack = AsyncExitStack()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = self._ident = 0  # of the loop's process and thread
        self._thread: threading.Thread | None = None  # in which the loop runs, if that is for this node alone
        self._task: asyncio.Task[None] | None = None  # else; a loop keeps no task alive
        self._driver: Driver | None = None
        self._asked = asyncio.Event()
        self._until = math.inf  # when its drain is over at the latest, once it was asked to stop

    def _step(self, to: State) -> None:
        if to not in STEPS[self.state]:
            raise Bug(f"node {self.name}: no step from {self.state.value} to {to.value}")
        self.state = to

    def refusal(self) -> NotRunning:
        """Why nothing can be asked of the node now, and what to do."""
        match State.FORKED if self.is_forked else self.state:
            case State.NEW | State.STARTING:
                why = "has not been started: use `async with node:` or node.start()"
            case State.FORKED:
                why = (
                    "was started before this process was forked (gunicorn --preload?), and works there alone: make and "
                    "start a node in each worker, after the fork"
                )
            case State.RUNNING:
                why = "has been started before: it runs"
            case _:
                why = "has been started before, and has ended: make a new one"
        return NotRunning(f"node {self.name} {why}")

    @property
    def is_forked(self) -> bool:
        """Whether it began in the process that this one was forked from. A server may fork without Python's hooks."""
        return self._pid not in (0, os.getpid())

    # --- start ----------------------------------------------------------------------------------------------------

    async def enter(self) -> None:
        """Begin this life on the running loop. Cancelled meanwhile, it has closed what was opened.

        Raises:
            NotRunning: it has begun before.
        """
        if not self._begin():
            raise self.refusal()
        opened = self._opened
        task = self._task = asyncio.get_running_loop().create_task(self._live(opened), name="zhero-node")
        task.add_done_callback(lambda _: self._fail(opened))  # a task that is cancelled at once does nothing
        try:
            await _result_of(opened)
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise

    def start(self) -> None:
        """Have it run: begin this life on a loop and in a thread of its own, or wait for whoever has begun it.

        Raises:
            NotRunning: it has ended, or is about to; or this is the loop on which it starts.
        """
        while True:
            is_mine = self._begin()
            opened = self._opened
            if is_mine:
                try:
                    self._begin_thread("zhero-node", partial(self._live_in_thread, opened))
                except RuntimeError as error:  # there can be no more threads
                    self._fail(opened, error)
            elif self.state in _OVER or (self.is_here and not opened.done()):
                raise self.refusal()
            try:
                self._wait(opened)
                return
            except GivenUp:
                if is_mine:
                    raise
            except Exception:
                raise
            except BaseException:  # Ctrl-C, or a signal handler that ends the program
                self.stop_within(0)
                raise

    def _begin(self) -> bool:
        """Whether the caller is the one who has to begin."""
        program_exit.register(self)  # first, so that a fork finds whoever has the lock
        with self._lock:
            if self.state is State.NEW:
                self._step(State.STARTING)
                self._new()
                return True
            if self.state in (State.CLOSED, State.FORKED):
                program_exit.unregister(self)
            return False

    def _live_in_thread(self, opened: Future[None]) -> None:
        try:
            asyncio.run(self._live(opened))
        except Exception as error:
            if opened.done():
                raise
            self._fail(opened, error)  # there is no loop to be had

    def _fail(self, opened: Future[None], error: Exception | None = None) -> None:
        """That start has failed, if it was still under way; all that it has opened is closed. It may be tried again."""
        with self._lock:
            if self.state is not State.STARTING or self._opened is not opened:
                return
            ended = self._ended
            self._step(State.NEW)
            program_exit.unregister(self)
        opened.set_exception(error or GivenUp(f"the start of node {self.name} was given up"))
        ended.set_result(0)

    # --- the task -------------------------------------------------------------------------------------------------

    async def _live(self, opened: Future[None]) -> None:
        self._loop, self._pid, self._ident = asyncio.get_running_loop(), os.getpid(), threading.get_ident()
        try:
            self._driver = driver = await self._open(self._stack)
        except GeneratorExit:  # its loop is gone, and with it whoever could wait for anything
            raise
        except BaseException as error:
            await self._close()
            if isinstance(error, Exception):
                self._fail(opened, error)
                return
            self._fail(opened)
            raise
        with self._lock:
            self._step(State.RUNNING)
            if self._until < math.inf:
                self._asked.set()
        opened.set_result(None)
        try:
            await self._asked.wait()
        except asyncio.CancelledError:  # the loop ends, and all of its tasks with it
            self._until = 0.0
        lost, failure = 0, None
        try:
            lost = await self._drain(driver)
        except Exception as error:
            failure = error
        with self._lock:
            self._step(State.CLOSING)
        self._finish(lost, await self._close() or failure)

    async def _drain(self, driver: Driver) -> int:
        with self._lock:
            self._step(State.DRAINING)
        left = driver.leave(self._left_s())
        while not left.done():
            try:
                await asyncio.wait([left])
            except asyncio.CancelledError:
                self._until = 0.0
                driver.leave(0)
        answer = left.result()
        if not isinstance(answer, Left):
            raise Bug(f"a node that left answered {answer}")
        return answer.lost

    async def _close(self) -> BaseException | None:
        """Close what is open, the latest first. Returns what has gone wrong."""
        try:
            await self._stack.aclose()
        except GeneratorExit:
            raise
        except BaseException as error:
            return error
        return None

    def _finish(self, lost: int, failure: BaseException | None) -> None:
        if lost:
            self._log.warning("! node %s stopped with %d jobs that will not run", self.name, lost)
        with self._lock:
            self._step(State.CLOSED)
            program_exit.unregister(self)
        if failure is None or isinstance(failure, asyncio.CancelledError):
            self._ended.set_result(lost)
        else:
            self._ended.set_exception(failure)

    # --- stop -----------------------------------------------------------------------------------------------------

    @property
    def is_here(self) -> bool:
        """Whether the caller is on the thread of the node's loop, while that turns."""
        return threading.get_ident() == self._ident and self._loop is not None and self._loop.is_running()

    def stop_within(self, limit_s: float) -> Future[int] | None:
        """Have it stop, and do not wait. A node that starts stops as soon as it is up. Of several limits the
        one that ends first counts.

        Returns:
            Has the number of accepted jobs that will not run, once all is closed; None: it does not live here.
        """
        with self._lock:
            if self.state in (State.NEW, State.FORKED) or self.is_forked:
                return None
            self._until = min(self._until, time.monotonic() + limit_s)
            loop = self._loop
            if self.state in (State.RUNNING, State.DRAINING) and loop is not None:
                try:
                    loop.call_soon_threadsafe(self._obey)
                except RuntimeError:  # it is closed
                    self._bury()
                else:
                    if not loop.is_running() and threading.get_ident() == self._ident:
                        self._turn_idle_loop(loop)
        return self._ended

    def _obey(self) -> None:
        if self.state is State.DRAINING and self._driver is not None:
            self._driver.leave(self._left_s())
        self._asked.set()

    def _left_s(self) -> float:
        return max(0.0, self._until - time.monotonic())

    def stop(self, limit_s: float) -> int:
        """The same, and wait for the end, unless this is the loop that has to turn meanwhile: 0 then."""
        ended = self.stop_within(limit_s)
        if ended is None or (self.is_here and not ended.done()):
            return 0
        try:
            lost = self._wait(ended)
        except Exception:
            raise
        except BaseException:  # Ctrl-C: whoever waits has no more time
            self.stop_within(0)
            raise
        self._join()
        return lost

    def _join(self) -> None:
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(JOIN_MAX_S)

    async def wait_ended(self) -> int:
        """Until it has ended, on any loop; who is cancelled changes nothing. Returns the same as `stop`."""
        lost = await _result_of(self._ended)
        if self._thread not in (None, threading.current_thread()) and self._thread.is_alive():
            await in_thread("zhero-end", self._join)
        return lost

    def _wait(self, future: Future[T]) -> T:
        while not future.done():
            with contextlib.suppress(TimeoutError):
                future.exception(LOOK_S)
            if self._loop is not None and self._loop.is_closed():
                self._bury()
        return future.result()

    # --- what no task can do --------------------------------------------------------------------------------------

    def on_failure(self) -> None:
        """Its heart has ended by itself. Others take the node for dead, so it has to be."""
        if self._loop is not None and self._loop.is_closed():
            self._bury()
        else:
            self.fail("its heart has ended")

    def fail(self, why: str) -> None:
        """It can't go on: end it at once."""
        self.failure = why
        self.stop_within(0)

    def _bury(self) -> None:
        """Its loop was closed: end what is open, on another one."""
        with self._lock:
            if self.state is State.STARTING:
                self._begin_thread("zhero-end", self._close_start)
            elif self.state in (State.RUNNING, State.DRAINING):
                self.failure = "its event loop was closed"
                self._step(State.CLOSING)
                self._begin_thread("zhero-end", self._close_rest)

    def _close_start(self) -> None:
        opened = self._opened
        asyncio.run(self._stack.aclose())
        self._fail(opened)

    def _close_rest(self) -> None:
        self._log.warning("! the event loop of node %s was closed with the node open on it: it has ended", self.name)
        self._finish(0, asyncio.run(self._close()))

    def _turn_idle_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """The loop is there and nobody runs it, so nobody would hear: run it until the node has ended."""

        def turn() -> None:
            waiting = self.wait_ended()
            try:
                loop.run_until_complete(waiting)
            except RuntimeError:  # now somebody runs it
                waiting.close()

        self._ident = 0  # the loop is not that thread's any more
        self._begin_thread("zhero-end", turn)

    def _begin_thread(self, name: str, function: Callable[[], None]) -> None:
        thread = threading.Thread(target=function, name=name, daemon=True)
        thread.start()
        self._thread = thread  # now that it can be waited for

    def begin_exit(self) -> None:
        """Start draining, because the program has ended without stopping this node."""
        if self.stop_within(self._drain_s) is not None and self._loop is not None and not self._loop.is_running():
            self._turn_idle_loop(self._loop)

    def finish_exit(self) -> None:
        """Wait for the drain that `begin_exit` started."""
        ended = self.stop_within(self._drain_s)
        if ended is None:
            return
        with contextlib.suppress(TimeoutError):
            ended.exception(SAY_AFTER_S)
        if not ended.done():
            self._log.say(
                logging.INFO, f"· the program has ended: jobs of node {self.name} get up to {self._drain_s:g} s to end"
            )
            self._wait(ended)

    def forked(self) -> None:
        """This is a child that was forked."""
        self._lock = threading.RLock()  # whoever has the other one stayed behind
        if self.state not in (State.NEW, State.CLOSED):
            self._step(State.FORKED)
            self._on_fork()


async def _result_of(future: Future[T]) -> T:
    """Wait for it on any loop. Who is cancelled changes nothing."""
    here = asyncio.wrap_future(future)
    here.add_done_callback(lambda it: it.cancelled() or it.exception())  # else it is reported where nobody looks
    return await asyncio.shield(here)
