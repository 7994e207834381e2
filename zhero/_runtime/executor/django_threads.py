"""Give each job its own thread for `sync_to_async`, as Django does for an ASGI request.

The async ORM runs its queries with `sync_to_async`, so the thread also gives the job its own database connections. A
job takes a thread at its first call and keeps it until it ends. The next job takes the most recently used thread.
"""

import asyncio
import functools
import inspect
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, suppress
from contextvars import Context, ContextVar
from queue import SimpleQueue
from typing import Any

from zhero._system.diagnostics.logger import LOG
from zhero._system.os.forks import call_in_forked_children

from .django_sessions import Sessions, before_thread_exit
from .slots import ActiveRun
from .threads import ABANDONED_MAX_COUNT, JOIN_MAX_S

_CURRENT: ContextVar[SyncCalls] = ContextVar("zhero_sync_calls")


class _Thread(threading.Thread):
    """A thread that calls the functions in `calls` in order, until it finds None."""

    def __init__(self) -> None:
        super().__init__(name="zhero-sync-to-async", daemon=True)
        self.calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self.sessions = Sessions()

    def run(self) -> None:
        while (call := self.calls.get()) is not None:
            call()
            del call  # An idle thread must not keep a job's arguments alive.
        before_thread_exit()


class _Threads:
    """The threads of this process that no running job has.

    Attributes:
        lock: Guards this object and every `SyncCalls`.
        idle: The threads without a call. The last one is the most recently used.
        abandoned: The threads that are still in a call of a job that has ended.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.lock = threading.Lock()
        self.idle: deque[_Thread] = deque()
        self.abandoned: set[_Thread] = set()

    def take(self) -> _Thread:
        if self.idle:
            return self.idle.pop()
        thread = _Thread()
        Context().run(thread.start)  # A thread can inherit the context, which would outlive its job.
        return thread

    def give_back(self, thread: _Thread, idle_max_count: int) -> None:
        self.abandoned.discard(thread)
        self.idle.append(thread)
        if len(self.idle) > idle_max_count:  # An idle thread can hold a persistent connection.
            self.idle.popleft().calls.put(None)


_threads = _Threads()
call_in_forked_children(_threads.reset)


def stop_idle_threads() -> None:
    """Stop the threads that no job uses, and wait until they have closed their connections."""
    with _threads.lock:
        idle, _threads.idle = _threads.idle, deque()
    for thread in idle:
        thread.calls.put(None)
    deadline = time.monotonic() + JOIN_MAX_S
    for thread in idle:
        thread.join(max(0.0, deadline - time.monotonic()))


class SyncCalls:
    """The `sync_to_async` calls of one job. Create this object in the job's context.

    Args:
        active: The run, unless it is in a child process or has no queue.
        around_call: Returns a context manager that the thread enters for each call.
    """

    __slots__ = ("_active", "_around_call", "_has_ended", "_idle_max_count", "_pending_count", "_thread")

    def __init__(self, active: ActiveRun | None, around_call: Callable[[], AbstractContextManager[None]]) -> None:
        self._active = active
        self._around_call = around_call
        self._idle_max_count = 1 if active is None else active.slots.count
        self._thread: _Thread | None = None
        self._pending_count = 0
        self._has_ended = False
        _CURRENT.set(self)
        _route_calls()

    @property
    def is_busy(self) -> bool:
        return self._pending_count > 0

    @property
    def keeps_connection(self) -> bool:
        """Whether the job occupies a database connection even while it waits."""
        thread = self._thread
        return thread is not None and thread.sessions.has_state

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        with _threads.lock:
            if self._thread is None or not self._thread.is_alive():  # No thread survives a fork.
                self._thread, self._pending_count = _threads.take(), 0
                self._thread.calls.put(self._thread.sessions.begin_job)
                if self._active is not None:
                    self._active.sync_calls = self
            self._pending_count += 1
            self._thread.calls.put(functools.partial(self._run, function, future))
        return future

    def begin_wait(self) -> None:
        """Release the connections that the job does not need while it has no slot."""
        with _threads.lock:
            if self._thread is not None:
                self._thread.calls.put(self._release_if_waiting)

    async def wait_unless_abandonable(self) -> None:
        """Wait for a call that still runs after the job's function, if too many threads are already abandoned."""
        active = self._active
        if active is None or len(_threads.abandoned) < ABANDONED_MAX_COUNT:
            return
        LOG.warning(
            "! %d calls in sync_to_async are still running after their jobs, so a job of %s keeps its worker slot "
            'until its call returns. Give the blocking calls their own timeouts, or use executor="process"',
            ABANDONED_MAX_COUNT,
            active.run.header.task,
        )
        returned = asyncio.wrap_future(self.submit(lambda: None))
        while not (returned.done() or active.interrupted or active.slots.is_closed):
            with suppress(asyncio.CancelledError):  # The executor repeats the cancellation of a job that must stop.
                await asyncio.shield(returned)

    def end_job(self) -> None:
        """Give the thread back after the calls that are still running, without waiting for that."""
        active, self._active, self._has_ended = self._active, None, True
        if self._thread is None:
            return
        with _threads.lock:
            if is_abandoned := self.is_busy:
                _threads.abandoned.add(self._thread)
            else:
                self._give_back()
        if is_abandoned and active is not None and active.stop is not None and not active.interrupted:
            LOG.warning("a job of %s has stopped, but its call in sync_to_async keeps running", active.run.header.task)

    def _give_back(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.calls.put(thread.sessions.end_job)
            _threads.give_back(thread, self._idle_max_count)

    # --- in the thread ------------------------------------------------------------------------------------------------

    def _run(self, function: Callable[[], Any], future: Future[Any]) -> None:
        complete: Callable[[], None] | None = None
        try:
            if future.set_running_or_notify_cancel():
                with self._around_call():
                    complete = functools.partial(future.set_result, function())
        except BaseException as error:
            complete = functools.partial(future.set_exception, error)
        self._release_if_waiting()
        # This precedes the result, so that a job that ends with this call finds its thread idle.
        with _threads.lock:
            self._pending_count -= 1
            if self._has_ended and not self.is_busy:
                self._give_back()
        if complete is not None:
            complete()
        del complete, future  # The traceback of an error refers to this frame.

    def _release_if_waiting(self) -> None:
        active, thread = self._active, self._thread
        if active is not None and not active.has_slot and thread is not None and thread is threading.current_thread():
            thread.sessions.close_replaceable()


class _Router(Executor):
    """The executor that asgiref sees. asyncio calls `submit` in the context of the calling job."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return _CURRENT.get().submit(functools.partial(fn, *args, **kwargs))


def _route_calls() -> None:
    """Send the current context's thread-sensitive calls to `_Router`."""
    for variable, value in _routing():
        variable.set(value)


@functools.cache
def _routing() -> list[tuple[ContextVar[Any], Any]]:
    """Return the variables of an entered `ThreadSensitiveContext`.

    The block is never left, because asgiref would then refuse the calls of an asyncio task that outlives its job.
    """
    asgiref, context = sys.modules["asgiref.sync"], Context()
    if "executor" in inspect.signature(asgiref.ThreadSensitiveContext).parameters:
        block = asgiref.ThreadSensitiveContext(executor=_Router())
    else:  # All releases before 3.13 have this table.
        block = asgiref.ThreadSensitiveContext()
        asgiref.SyncToAsync.context_to_thread_executor[block] = _Router()
    with suppress(StopIteration):
        context.run(block.__aenter__().send, None)
        raise RuntimeError("zhero cannot enter ThreadSensitiveContext in this version of asgiref: upgrade zhero")
    return [*context.items()]
