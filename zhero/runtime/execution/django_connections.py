"""Django's database connections around a job, for every kind of task and every node.

Django keeps one connection per thread, and closes unusable and obsolete ones before and after each request. A job gets
the same treatment in the two threads where it can use the ORM: its own, and the one that runs `sync_to_async` calls.

This module is not part of `zhero.django`, because a project that starts its own node never imports that package.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from ...concurrency.blocking import running_loop
from ...diagnostics.logger import LOG
from .django_autocommit import like_autocommit, release_savepoint

Call = Callable[[dict[str, Any]], Any]

TURN_WAIT_S = 2.0
"""How long a job waits for another job to finish with a test's connection. That job may be waiting for this one."""

_async_users: set[object] = set()
"""The unfinished jobs that have made a `sync_to_async` call. Only the thread that runs these calls uses this set."""
_OUTER_BLOCKS: ContextVar[list[Any]] = ContextVar("zhero_outer_blocks")
"""The `atomic` blocks of a test that were open when the current job started, as in a view that runs it inline."""


def _uses_django() -> bool:
    """Return whether this process has loaded Django's ORM and its settings."""
    if "django.db" not in sys.modules or not hasattr(sys.modules["django.db"], "close_old_connections"):
        return False
    return bool(sys.modules["django.conf"].settings.configured) and "asgiref.sync" in sys.modules


class TestConnections:
    """The connections of the test that runs in the calling thread. Jobs borrow them to see its uncommitted rows.

    Args:
        is_async: Whether the test runs on an event loop. Its queries then use other connections, outside a transaction.
    """

    def __init__(self, *, is_async: bool = False) -> None:
        self.thread_id = threading.get_ident()
        self._connections: list[Any] = sys.modules["django.db"].connections.all() if _uses_django() else []
        self._borrowable = [] if is_async else self._connections
        self._turn = threading.RLock()

    def is_hidden_from_children(self) -> bool:
        """Return whether another process could not see the test's rows."""
        return any(map(_is_in_test_transaction, self._borrowable)) or any(map(_is_used_in_memory, self._connections))

    @contextmanager
    def borrowed(self) -> Generator[None]:
        """Make the calling thread use each connection that is inside the test's transaction."""
        connections = sys.modules["django.db"].connections
        shared = [item for item in self._borrowable if _is_in_test_transaction(item)]
        with ExitStack() as stack:
            # The savepoints of two jobs must not interleave on one connection.
            if shared and self._turn.acquire(timeout=TURN_WAIT_S):
                stack.callback(self._turn.release)
            for item in shared:
                stack.callback(connections.__setitem__, item.alias, connections[item.alias])
                connections[item.alias] = item
                item.inc_thread_sharing()
                stack.callback(item.dec_thread_sharing)
                # Tasks often call `close_old_connections` themselves, which would end the test's transaction.
                methods: dict[str, Any] = dict.fromkeys(("close", "close_if_unusable_or_obsolete"), lambda: None)
                methods["savepoint_commit"] = partial(release_savepoint, item)
                attributes: dict[str, Any] = item.__dict__
                for name in methods.keys() - attributes.keys():
                    attributes[name] = methods[name]
                    stack.callback(attributes.pop, name, None)
                stack.enter_context(like_autocommit(item))
            yield


def _is_in_test_transaction(connection: Any) -> bool:
    # Any other transaction may be that of a job in the test's thread, whose rollback must not undo other jobs.
    return any(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks[:1])


def _is_used_in_memory(connection: Any) -> bool:
    return connection.vendor == "sqlite" and connection.connection is not None and connection.is_in_memory_db()


def has_test_environment() -> bool:
    """Return whether a test runner has set up Django's test environment, which includes `mail.outbox`."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def is_async_test_method() -> bool:
    """Return whether the caller is an async method of a Django test case, whose queries run in another thread."""
    if not (has_test_environment() and _uses_django() and running_loop()):
        return False
    return getattr(sys.modules["asgiref.sync"].AsyncToSync.executors, "current", None) is not None


def with_connections(call: Call, test: TestConnections | None) -> Call:
    """Return a function that runs one job inside `job_connections`, or `call` itself in a process without Django."""
    if not _uses_django():
        return call

    def run(params: dict[str, Any]) -> Any:
        with ExitStack() as stack:
            stack.enter_context(_async_calls(test))
            with nullcontext() if running_loop() else _own_thread(test):
                result = call(params)
            return _await_inside(result, stack.pop_all()) if inspect.isawaitable(result) else result

    return run


@contextmanager
def job_connections() -> Generator[None]:
    """Manage the connections of a job that occupies the calling thread until it ends. The job needs its own context."""
    with _async_calls(None), _own_thread(None):
        yield


async def _await_inside(result: Awaitable[Any], stack: ExitStack) -> Any:
    with stack:
        return await result


@contextmanager
def _own_thread(test: TestConnections | None) -> Generator[None]:
    with ExitStack() as stack:
        if test is None or test.thread_id != threading.get_ident():  # A test still needs its thread's connections.
            _refresh()
            stack.callback(_refresh)
        stack.enter_context(_borrowed(test))
        if test is not None:
            _OUTER_BLOCKS.set(_atomic_blocks())
        yield


def _atomic_blocks() -> list[Any]:
    connections = sys.modules["django.db"].connections.all(initialized_only=True)
    return [
        block for item in connections for block in item.atomic_blocks if not getattr(block, "_from_testcase", False)
    ]


def is_in_transaction() -> bool:
    """Return whether the current job has an open `atomic` block in the calling thread."""
    return _uses_django() and not running_loop() and any(item not in _OUTER_BLOCKS.get(()) for item in _atomic_blocks())


async def is_caller_in_transaction() -> bool:
    """Return `is_in_transaction` for the thread in which the queries of the calling coroutine run."""
    return _uses_django() and bool(await sys.modules["asgiref.sync"].sync_to_async(is_in_transaction)())


def _borrowed(test: TestConnections | None) -> AbstractContextManager[None]:
    return nullcontext() if test is None else test.borrowed()


def _refresh(*, is_in_use: bool = False) -> None:
    """Close the calling thread's unusable and obsolete connections, which returns pooled ones to their pool."""
    db = sys.modules["django.db"]
    try:
        if not is_in_use:
            db.reset_queries()
            db.close_old_connections()
            return
        # Another job may be reading from an open cursor, as in `aiterator()`.
        for item in db.connections.all():
            is_doubtful = item.errors_occurred or item.health_check_enabled
            if item.connection is not None and is_doubtful and not item.is_usable():
                item.close()
    except Exception as error:  # A job that has done its work must not run again because of this.
        LOG.warning("! cannot close a database connection error=%r", error)


@contextmanager
def _async_calls(test: TestConnections | None) -> Generator[None]:
    """Send the current context's `sync_to_async` calls, such as those of the async ORM, through `_AsyncCalls`."""
    asgiref = sys.modules["asgiref.sync"]
    key, calls = asgiref.ThreadSensitiveContext(), _AsyncCalls(asgiref.SyncToAsync.single_thread_executor, test)
    asgiref.SyncToAsync.context_to_thread_executor[key] = calls  # The entry lives as long as the job's context.
    asgiref.SyncToAsync.thread_sensitive_context.set(key)
    try:
        yield
    finally:
        calls.end_job()


class _AsyncCalls(Executor):
    """The `sync_to_async` calls of one job.

    The calls of all jobs run in asgiref's one thread and share its connection. With a connection each, coroutines that
    spend their time waiting for something else would exhaust a pool.
    """

    def __init__(self, thread: Executor, test: TestConnections | None) -> None:
        self._thread = thread
        self._test = test
        self._is_used = self._has_ended = False

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def run() -> Any:
            if self not in _async_users:
                _refresh(is_in_use=bool(_async_users))
                _async_users.add(self)
            with _borrowed(self._test):
                return fn(*args, **kwargs)

        self._is_used = True
        future = self._thread.submit(run)
        if self._has_ended:  # An asyncio task that the job created has outlived it.
            self.end_job()
        return future

    def end_job(self) -> None:
        """Release the connection after the calls that are still running, without waiting for that."""
        self._has_ended = True
        if self._is_used:
            with suppress(RuntimeError):  # The interpreter is exiting.
                self._thread.submit(self._release)

    def _release(self) -> None:
        _async_users.discard(self)
        _refresh(is_in_use=bool(_async_users))
