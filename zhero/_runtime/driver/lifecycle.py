"""Start and stop a node, from any thread and any event loop.

    NEW --start--> STARTING --> RUNNING --stop--> DRAINING --> CLOSING --> CLOSED
     ^                 |           |                              ^
     +---- failure ----+           +-- its loop was closed -------+

A node runs as one task on one event loop: the application's loop (`enter`), or a new loop in a separate thread
(`start`). It stops on request or when its loop ends. Cancelling a caller that waits for the stop does not cancel the
stop.

Each component pushes its cleanup onto one `AsyncExitStack`, so a failed start closes everything that it opened, and a
node closes in reverse order of opening. A shutdown has these phases:

1. The node stops accepting jobs, hands off its shards, lets running jobs finish, and sends its leave message.
2. Its entry in the runtime directory is removed, so that new local nodes do not try to join it.
3. Jobs that still run are cancelled, and unanswered calls fail.
4. The sockets, the journal and the data directory are closed.

A job that is still running in a thread at the deadline must not start elsewhere. The stop then returns to its callers,
but the node stays in phase 1 until the thread, the event loop or the program ends.

Three special cases are handled too:

- If the node's event loop is closed while the node runs, the heartbeat thread notices this and closes the node.
- If the program ends without stopping the node, `program_exit` shuts the node down gracefully.
- After a fork, the node keeps running only in the parent process. Its state in the child process is FORKED.
"""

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
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Protocol

from zhero._model.schema.requests import Answer, LeaveResult
from zhero._system.concurrency import program_exit
from zhero._system.concurrency.blocking import in_thread
from zhero._system.concurrency.loops import new_node_loop
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import Bug, NotRunning

from .driver import Driver

LOOP_CHECK_INTERVAL_S = 1.0
"""Interval at which a thread that waits for the node to start or stop checks whether the event loop was closed."""
STOP_POLL_S = 0.02
"""Interval at which a stopping node checks whether it waits for the journals of its host, or only for threads."""
JOIN_MAX_S = 5.0
"""How long `stop` waits for the node's thread to exit. The exit can be slow if jobs have left threads running."""
EXIT_NOTICE_AFTER_S = 2.0
"""Time after which a node that is still finishing its jobs at program exit logs that the exit is waiting for them."""


class NodeState(Enum):
    """The phase of a node's lifecycle. The values are public as `Node.state`."""

    NEW = "new"
    STARTING = "starting"
    RUNNING = "running"
    DRAINING = "draining"
    CLOSING = "closing"
    CLOSED = "closed"
    FORKED = "forked"


TRANSITIONS: dict[NodeState, tuple[NodeState, ...]] = {
    NodeState.NEW: (NodeState.STARTING,),
    NodeState.STARTING: (NodeState.RUNNING, NodeState.NEW, NodeState.FORKED),
    NodeState.RUNNING: (NodeState.DRAINING, NodeState.CLOSING, NodeState.FORKED),
    NodeState.DRAINING: (NodeState.CLOSING, NodeState.FORKED),
    NodeState.CLOSING: (NodeState.CLOSED, NodeState.FORKED),
    NodeState.CLOSED: (),
    NodeState.FORKED: (),
}
"""The states that may follow each state. Any other transition is a bug."""
_PAST_RUNNING = (NodeState.DRAINING, NodeState.CLOSING, NodeState.CLOSED, NodeState.FORKED)


class StartAborted(NotRunning):
    """Raised if the call that was starting the node is cancelled. The node can be started again afterwards."""


class FutureMember(Protocol):
    """What a node has in place of a driver while it runs as a client; see `nodes_per_host`."""

    async def become_member(self, stop_requested: asyncio.Event) -> Driver | None:
        """Return the node's driver as soon as the node is a member, or None if it must stop first."""
        ...

    async def finish_calls(self, remaining_s: Callable[[], float]) -> Driver | None:
        """Wait for the calls that need a member. Return the node's driver if it has become that member itself."""
        ...


@dataclass(eq=False, repr=False)
class Lifecycle:
    """The state machine that starts and stops one node. Its public methods are thread-safe.

    Args:
        name: The node's name, for messages.
        drain_s: Returns the time that running jobs get to finish if the program ends without stopping the node.
        has_time_limit: Returns whether the user has set that time. If not, a run that cannot restart may exceed it.
        will_restart: Returns whether the program is expected to start again, so that ready jobs can wait.
        open_: Opens the node on the running event loop, and adds cleanup callbacks to the given `AsyncExitStack`.
        on_fork: Called in a child process that was forked while the node was running.
    """

    name: str
    _drain_s: Callable[[], float]
    _has_time_limit: Callable[[], bool]
    _will_restart: Callable[[], bool]
    _open: Callable[[AsyncExitStack], Awaitable[Driver | FutureMember]]
    _on_fork: Callable[[], None]

    def __post_init__(self) -> None:
        self.state = NodeState.NEW
        self.failure: str | None = None
        """The reason why the node stopped by itself, or None."""
        self.warns_of_lost_jobs = True
        self._exit_drain_s = 0.0
        self._lock = threading.RLock()  # reentrant: a signal handler may call in while its thread holds it
        self._reset()

    def _reset(self) -> None:
        self._opened: Future[None] = Future()
        self._closed: Future[int] = Future()
        self._stopped: Future[int] = Future()  # like `_closed`, but it does not wait for the threads of jobs
        for future in (self._opened, self._closed, self._stopped):
            future.set_running_or_notify_cancel()  # so that a cancelled waiter cannot cancel it
        self._closed.add_done_callback(partial(_copy_outcome, self._stopped))
        self._is_ending = False  # whether the event loop or the program is ending, or the node has failed
        self._stack = AsyncExitStack()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = self._thread_id = 0  # the process and thread that run the loop
        self._thread: threading.Thread | None = None  # set if the node has its own thread
        # Set if the node runs on the application's loop, which holds only weak references to its tasks.
        self._task: asyncio.Task[None] | None = None
        self._driver: Driver | None = None
        self._stop_requested = asyncio.Event()
        self._drain_deadline = math.inf  # finite once a stop has been requested
        self._is_deadline_strict = False  # whether the deadline also ends the runs that cannot restart

    def _transition(self, new_state: NodeState) -> None:
        if new_state not in TRANSITIONS[self.state]:
            raise Bug(f"node {self.name}: invalid state transition from {self.state.value} to {new_state.value}")
        self.state = new_state

    def state_error(self) -> NotRunning:
        """Return the error that explains why the node cannot be used or started in its current state."""
        match NodeState.FORKED if self.is_forked else self.state:
            case NodeState.NEW | NodeState.STARTING:
                reason = "has not been started: use `async with node:` or node.start()"
            case NodeState.FORKED:
                reason = (
                    "was started before this process was forked, for example by gunicorn --preload, and runs only in "
                    "the parent process: create and start a node in each worker, after the fork"
                )
            case NodeState.RUNNING:
                reason = "is already running"
            case _:
                reason = "has stopped and cannot be restarted: create a new node"
        return NotRunning(f"node {self.name} {reason}")

    @property
    def is_forked(self) -> bool:
        """Whether this process is a fork of the one that started the node, even one that bypassed Python's hooks."""
        return self._pid not in (0, os.getpid())

    # --- start ----------------------------------------------------------------------------------------------------

    async def enter(self) -> None:
        """Start the node on the running event loop.

        If this call is cancelled, the resources that the node has opened so far are closed.

        Raises:
            NotRunning: The node has already been started.
        """
        if not self._claim_start():
            raise self.state_error()
        opened = self._opened
        task = self._task = asyncio.get_running_loop().create_task(self._run(opened), name="zhero-node")
        task.add_done_callback(lambda _: self._fail_start(opened))  # a task that is cancelled at once never runs `_run`
        try:
            await _result_of(opened)
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise

    def start(self) -> None:
        """Start the node on a new event loop in a new thread.

        If the node is already starting, wait until it has started.

        Raises:
            NotRunning: The node is stopping or has stopped. Also raised if the node is starting on the caller's own
                event loop, because waiting there would deadlock.
        """
        while True:
            is_starter = self._claim_start()
            opened = self._opened
            if is_starter:
                try:
                    self._start_thread("zhero-node", partial(self._run_in_thread, opened))
                except RuntimeError as error:  # no more threads can be started
                    self._fail_start(opened, error)
            elif self.state in _PAST_RUNNING or (self.is_on_loop and not opened.done()):
                raise self.state_error()
            try:
                self._wait(opened)
                return
            except StartAborted:
                if is_starter:
                    raise
            except Exception:
                raise
            except BaseException:  # Ctrl-C, or a signal handler that ends the program
                self.stop_within(0)
                raise

    def _claim_start(self) -> bool:
        """Change the state from NEW to STARTING.

        Return True if this call made the change. The caller is then responsible for starting the node.
        """
        program_exit.register(self)  # first, so that a forked child replaces the lock even if it is held
        with self._lock:
            if self.state is NodeState.NEW:
                self._transition(NodeState.STARTING)
                self._reset()
                return True
            if self.state in (NodeState.CLOSED, NodeState.FORKED):
                program_exit.unregister(self)
            return False

    def _run_in_thread(self, opened: Future[None]) -> None:
        try:
            with asyncio.Runner(loop_factory=new_node_loop) as runner:
                runner.run(self._run(opened))
        except Exception as error:
            if opened.done():
                raise
            self._fail_start(opened, error)  # the event loop could not be created

    def _fail_start(self, opened: Future[None], error: Exception | None = None) -> None:
        """Reset the state to NEW after a failed attempt to start the node, and fail the attempt's future `opened`.

        The caller must first close the resources that the attempt has opened.
        """
        with self._lock:
            if self.state is not NodeState.STARTING or self._opened is not opened:
                # This attempt has already ended.
                return
            closed = self._closed
            self._transition(NodeState.NEW)
            program_exit.unregister(self)
        opened.set_exception(error or StartAborted(f"the start of node {self.name} was aborted"))
        closed.set_result(0)

    # --- the node's task ----------------------------------------------------------------------------------------------

    async def _run(self, opened: Future[None]) -> None:
        self._loop, self._pid, self._thread_id = asyncio.get_running_loop(), os.getpid(), threading.get_ident()
        try:
            started = await self._open(self._stack)
        except GeneratorExit:  # the loop is gone, so nothing can be awaited
            raise
        except BaseException as error:
            await self._close()
            if isinstance(error, Exception):
                self._fail_start(opened, error)
                return
            self._fail_start(opened)
            raise
        with self._lock:
            self._transition(NodeState.RUNNING)
            if self.is_stop_requested:
                self._stop_requested.set()
        opened.set_result(None)
        try:
            self._driver = started if isinstance(started, Driver) else await started.become_member(self._stop_requested)
            await self._stop_requested.wait()
            if not isinstance(started, Driver):
                self._driver = await started.finish_calls(self._remaining_drain_s) or self._driver
            if self._driver is not None:
                await self._await_local_journals(self._driver)
        except asyncio.CancelledError:  # the loop is shutting down and cancels all of its tasks
            self._drain_deadline, self._is_deadline_strict, self._is_ending = 0.0, True, True
        lost_count, failure = 0, None
        try:
            lost_count = await self._drain(self._driver)
        except Exception as error:
            failure = error
        with self._lock:
            self._transition(NodeState.CLOSING)
        self._finish(lost_count, await self._close() or failure)

    async def _await_local_journals(self, driver: Driver) -> None:
        """Postpone the drain, by at most half of its time, because a node that is leaving recovers no journals."""
        reserved_s = self._remaining_drain_s() / 2
        while driver.needs_local_journals and self._remaining_drain_s() > reserved_s:
            await asyncio.sleep(STOP_POLL_S)

    async def _drain(self, driver: Driver | None) -> int:
        with self._lock:
            self._transition(NodeState.DRAINING)
        if driver is None:
            return 0
        leave_future = self._leave(driver, will_restart=self._will_restart())
        while not leave_future.done():
            try:
                await asyncio.wait([leave_future], timeout=STOP_POLL_S)
            except asyncio.CancelledError:
                self._drain_deadline, self._is_deadline_strict, self._is_ending = 0.0, True, True
                driver.leave(0)
            if driver.stays_for_threads and self._is_ending:
                driver.abandon_threads()
            elif driver.stays_for_threads and not self._stopped.done():
                self._stopped.set_result(0)  # The node stays only if a successor or its journal keeps the jobs.
        answer = leave_future.result()
        if not isinstance(answer, LeaveResult):
            raise Bug(f"unexpected answer to a leave request: {answer}")
        return answer.lost

    async def _close(self) -> BaseException | None:
        """Close the node's resources in reverse order of opening. Return the exception if that fails."""
        try:
            await self._stack.aclose()
        except GeneratorExit:
            raise
        except BaseException as error:
            return error
        return None

    def _finish(self, lost_count: int, failure: BaseException | None) -> None:
        if lost_count and self.warns_of_lost_jobs:
            LOG.warning("! node stopped with jobs that will not run node=%s jobs=%d", self.name, lost_count)
        with self._lock:
            self._transition(NodeState.CLOSED)
            program_exit.unregister(self)
        if failure is None or isinstance(failure, asyncio.CancelledError):
            self._closed.set_result(lost_count)
        else:
            self._closed.set_exception(failure)

    # --- stop -----------------------------------------------------------------------------------------------------

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop on which the node runs or has run in this process, or None."""
        return None if self.is_forked else self._loop

    @property
    def is_on_loop(self) -> bool:
        """Whether the node's event loop is running, and the calling code is in that loop's thread."""
        return threading.get_ident() == self._thread_id and self._loop is not None and self._loop.is_running()

    @property
    def is_stop_requested(self) -> bool:
        return self._drain_deadline < math.inf

    def stop_within(self, timeout_s: float, *, is_setting: bool = False) -> Future[int] | None:
        """Ask the node to stop within `timeout_s` seconds, and return without waiting.

        A node that is starting stops as soon as it has started. If there are several requests, the earliest deadline
        applies.

        Args:
            is_setting: Whether `timeout_s` is the node's setting, which may be only the default.

        Returns:
            A future that resolves when the node is closed. Its result is the number of enqueued jobs that were lost in
            the shutdown. If the node has not been started in this process, None is returned instead.
        """
        with self._lock:
            if self.state in (NodeState.NEW, NodeState.FORKED) or self.is_forked:
                return None
            self._drain_deadline = min(self._drain_deadline, time.monotonic() + timeout_s)
            self._is_deadline_strict |= not is_setting or self._has_time_limit()
            loop = self._loop
            if self.state in (NodeState.RUNNING, NodeState.DRAINING) and loop is not None:
                try:
                    loop.call_soon_threadsafe(self._handle_stop_request)
                except RuntimeError:  # the loop is closed
                    self._close_after_loop_closed()
                else:
                    if not loop.is_running() and threading.get_ident() == self._thread_id:
                        self._run_idle_loop(loop)
        return self._closed

    def _handle_stop_request(self) -> None:
        if self.state is NodeState.DRAINING and self._driver is not None:
            self._leave(self._driver)
        self._stop_requested.set()

    def _leave(self, driver: Driver, *, will_restart: bool = False) -> asyncio.Future[Answer]:
        awaits_runs = not self._is_deadline_strict
        return driver.leave(self._remaining_drain_s(), will_restart=will_restart, awaits_runs=awaits_runs)

    def _remaining_drain_s(self) -> float:
        return max(0.0, self._drain_deadline - time.monotonic())

    def stop(self, timeout_s: float, *, is_setting: bool = False) -> int:
        """Stop the node and wait until it is closed. Return the number of enqueued jobs that were lost in the shutdown.

        If this method is called on the node's own event loop, it only requests the stop and returns 0. Waiting there
        would block the shutdown.
        """
        closed = self.stop_within(timeout_s, is_setting=is_setting)
        if closed is None or (self.is_on_loop and not closed.done()):
            return 0
        try:
            lost_count = self._wait(self._stopped)
        except Exception:
            raise
        except BaseException:  # Ctrl-C: cut the drain short
            self.stop_within(0)
            raise
        self._join()
        return lost_count

    def _join(self) -> None:
        if self._closed.done() and self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(JOIN_MAX_S)

    async def wait_closed(self) -> int:
        """Wait until the node is closed. Return the number of enqueued jobs that were lost in the shutdown.

        This method works on any event loop. Cancelling the call does not affect the node.
        """
        lost_count = await _result_of(self._stopped)
        if self._thread not in (None, threading.current_thread()) and self._thread.is_alive():
            await in_thread("zhero-end", self._join)
        return lost_count

    def _wait[T](self, future: Future[T]) -> T:
        while not future.done():
            with contextlib.suppress(TimeoutError):
                future.exception(LOOP_CHECK_INTERVAL_S)
            if self._loop is not None and self._loop.is_closed():
                self._close_after_loop_closed()
        return future.result()

    # --- shutdown from outside the task -------------------------------------------------------------------------------

    def on_heartbeat_failure(self) -> None:
        """Stop the node because its heartbeat thread has ended, so that its peers will declare it dead."""
        if self._loop is not None and self._loop.is_closed():
            self._close_after_loop_closed()
        else:
            self.fail("its heartbeat thread stopped")

    def fail(self, reason: str) -> None:
        """Record why the node cannot continue, and stop the node without waiting for its running jobs."""
        self.failure, self._is_ending = reason, True
        self.stop_within(0)

    def _close_after_loop_closed(self) -> None:
        """Close the node's resources in a new thread with a new event loop, because the node's loop has been closed."""
        with self._lock:
            if self.state is NodeState.STARTING:
                self._start_thread("zhero-end", self._close_starting_node)
            elif self.state in (NodeState.RUNNING, NodeState.DRAINING):
                self.failure = "its event loop was closed"
                self._transition(NodeState.CLOSING)
                self._start_thread("zhero-end", self._close_running_node)

    def _close_starting_node(self) -> None:
        opened = self._opened
        asyncio.run(self._stack.aclose())
        self._fail_start(opened)

    def _close_running_node(self) -> None:
        LOG.warning("! node stopped because its event loop was closed node=%s", self.name)
        self._finish(0, asyncio.run(self._close()))

    def _run_idle_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run the node's stopped event loop in a new thread, because the node needs a running loop to shut down."""

        def run_loop() -> None:
            waiting = _result_of(self._closed)
            try:
                loop.run_until_complete(waiting)
            except RuntimeError:  # another thread has started the loop meanwhile
                waiting.close()

        self._thread_id = 0  # the loop moves to the new thread
        self._start_thread("zhero-end", run_loop)

    def _start_thread(self, name: str, function: Callable[[], None]) -> None:
        thread = threading.Thread(target=function, name=name, daemon=True)
        thread.start()
        self._thread = thread  # only now can it be joined

    def begin_exit(self) -> None:
        """Start a graceful shutdown, because the program has ended without stopping this node."""
        self._exit_drain_s, self._is_ending = self._drain_s(), True
        closed = self.stop_within(self._exit_drain_s, is_setting=True)
        if closed is not None and self._loop is not None and not self._loop.is_running():
            self._run_idle_loop(self._loop)

    def finish_exit(self) -> None:
        """Wait until the graceful shutdown that `begin_exit` started is complete."""
        closed = self.stop_within(self._exit_drain_s, is_setting=True)
        if closed is None:
            return
        with contextlib.suppress(TimeoutError):
            closed.exception(EXIT_NOTICE_AFTER_S)
        if not closed.done():
            LOG.log_task_message(
                logging.INFO,
                f"· program is exiting; waiting up to {self._exit_drain_s:g} s for jobs to finish; node={self.name}",
            )
            self._wait(closed)

    def after_fork(self) -> None:
        """In a forked child process, mark the node as unusable. The node keeps running in the parent process."""
        self._lock = threading.RLock()  # the old lock may be held by a thread that exists only in the parent
        if self.state not in (NodeState.NEW, NodeState.CLOSED):
            self._transition(NodeState.FORKED)
            self._on_fork()


def _copy_outcome(target: Future[int], source: Future[int]) -> None:
    if target.done():
        return
    if (error := source.exception()) is None:
        target.set_result(source.result())
    else:
        target.set_exception(error)


async def _result_of[T](future: Future[T]) -> T:
    """Await a `concurrent.futures.Future` from any event loop. Cancelling this call does not cancel the future."""
    wrapped = asyncio.wrap_future(future)
    # Retrieve the exception, or asyncio would report it as never retrieved.
    wrapped.add_done_callback(lambda done: done.cancelled() or done.exception())
    return await asyncio.shield(wrapped)
