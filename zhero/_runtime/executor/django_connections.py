"""Isolate a job as Django isolates a request, for every kind of task and every node.

Django keeps one connection per thread, and closes unusable and obsolete ones before and after each request. A job gets
the same treatment in the two threads where it can use the ORM: its own, and the one that runs its `sync_to_async` calls
(`django_threads.py`). It also gets the cache clients of an earlier job.

This module is not part of `zhero.django`, because a project that starts its own node never imports that package.
"""

import functools
import inspect
import itertools
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, cast

from zhero._system.concurrency.blocking import running_loop
from zhero._system.diagnostics.logger import LOG

from .django_sessions import after_job, before_job, uses_django
from .django_threads import SyncCalls
from .slots import ActiveRun

Call = Callable[[dict[str, Any]], Any]

TURN_WAIT_S = 2.0
"""How long a job waits for another job to finish with a test's connection. That job may be waiting for this one."""

_OUTER_BLOCKS: ContextVar[list[Any]] = ContextVar("zhero_outer_blocks")
"""The `atomic` blocks of a test that were open when the current job started, as in a view that runs it inline."""


class TestConnections:
    """The connections of the test that runs in the calling thread. Jobs borrow them to see its uncommitted rows.

    Args:
        is_async: Whether the test runs on an event loop. Its queries then use other connections, outside a transaction.
    """

    def __init__(self, *, is_async: bool = False) -> None:
        self.thread_id = threading.get_ident()
        self._connections: list[Any] = sys.modules["django.db"].connections.all() if uses_django() else []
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
    return any(map(_is_from_test_case, connection.atomic_blocks[:1]))


def _is_from_test_case(block: Any) -> bool:
    """Return whether a `TestCase` has opened an `atomic` block. Django has no public way to ask that."""
    is_from_test_case: bool | None = getattr(block, "_from_testcase", None)
    if is_from_test_case is None:
        _warn_about_test_cases()
    return bool(is_from_test_case)


@functools.cache
def _warn_about_test_cases() -> None:
    if has_test_environment():
        LOG.warning(
            "! jobs do not see the rows of a TestCase, because zhero cannot recognize its transaction in this version "
            "of Django: upgrade zhero, or use TransactionTestCase"
        )


def _is_used_in_memory(connection: Any) -> bool:
    return connection.vendor == "sqlite" and connection.connection is not None and connection.is_in_memory_db()


def has_test_environment() -> bool:
    """Return whether a test runner has set up Django's test environment, which includes `mail.outbox`."""
    utils: Any = sys.modules.get("django.test.utils")
    if not hasattr(utils, "teardown_test_environment"):  # It may be in the middle of its import.
        return False
    if _has_test_state(utils):
        return hasattr(utils._TestState, "saved_data")
    # These public signs are less exact: a test can override the hosts, and `locmem` also creates the outbox.
    has_outbox = hasattr(sys.modules.get("django.core.mail"), "outbox")
    return has_outbox and "testserver" in sys.modules["django.conf"].settings.ALLOWED_HOSTS


@functools.cache
def _has_test_state(utils: Any) -> bool:
    """Return whether Django still records its test environment in `_TestState.saved_data`, and otherwise warn."""
    code = getattr(inspect.unwrap(utils.teardown_test_environment), "__code__", None)
    if not (is_known := {"_TestState", "saved_data"} <= {*getattr(code, "co_names", ())}):
        LOG.warning(
            "! zhero cannot reliably detect the test environment in this version of Django, so the child processes of "
            "a test may send real mail: upgrade zhero"
        )
    return is_known


def is_async_test_method() -> bool:
    """Return whether the caller is an async method of a Django test case, whose queries run in another thread."""
    if not (has_test_environment() and uses_django() and running_loop()):
        return False
    executors = getattr(sys.modules["asgiref.sync"].AsyncToSync, "executors", None)
    if executors is None:
        LOG.warning("! zhero cannot check in this version of asgiref that override_node() is entered in setUp")
    return getattr(executors, "current", None) is not None


def with_connections(call: Call, test: TestConnections | None = None, active: ActiveRun | None = None) -> Call:
    """Return a function that runs one isolated job, or `call` itself without Django. The job needs its own context."""
    if not uses_django():
        return call

    def run(params: dict[str, Any]) -> Any:
        job, result = _Job(test, active), None
        try:
            with nullcontext() if running_loop() else _own_thread(test):
                result = call(params)
        finally:
            if not (is_awaitable := inspect.isawaitable(result)):
                job.end(is_plain=True)
        return _await_inside(result, job) if is_awaitable else result

    return run


@contextmanager
def job_connections() -> Generator[None]:
    """Isolate a job that occupies the calling thread until it ends. The job needs its own context."""
    job = _Job(None, None)
    try:
        with _own_thread(None):
            yield
    finally:
        job.end(is_plain=True)


class _Job:
    """What a job borrows while it runs."""

    __slots__ = ("caches", "calls")

    def __init__(self, test: TestConnections | None, active: ActiveRun | None) -> None:
        self.calls = SyncCalls(active, nullcontext if test is None else test.borrowed)
        self.caches = CacheClients()

    def end(self, *, is_plain: bool) -> None:
        if not self.calls.is_busy:  # Otherwise the call may be using a client.
            self.caches.end_job()
            if is_plain:
                self.caches.give_back()
        self.calls.end_job()


async def _await_inside(result: Any, job: _Job) -> Any:
    is_closing = False
    try:
        return await result
    except GeneratorExit:
        is_closing = True  # A coroutine that is being closed must not wait.
        raise
    finally:
        try:
            if job.calls.is_busy and not is_closing:
                await job.calls.wait_unless_abandonable()
        finally:
            job.end(is_plain=False)


@contextmanager
def _own_thread(test: TestConnections | None) -> Generator[None]:
    is_own = test is None or test.thread_id != threading.get_ident()  # A test still needs its thread's connections.
    tenants = before_job() if is_own else {}
    try:
        if test is None:
            yield
        else:
            with test.borrowed():
                _OUTER_BLOCKS.set(_atomic_blocks())
                yield
    finally:
        if is_own:
            after_job(tenants)


def _atomic_blocks() -> list[Any]:
    connections = sys.modules["django.db"].connections.all(initialized_only=True)
    return [block for item in connections for block in item.atomic_blocks if not _is_from_test_case(block)]


def connections_in_atomic() -> list[Any]:
    """Return the calling thread's connections on which the current request or job has an open `atomic` block."""
    outer = _OUTER_BLOCKS.get(())
    return [
        item
        for item in sys.modules["django.db"].connections.all(initialized_only=True)
        if any(block not in outer and not _is_from_test_case(block) for block in item.atomic_blocks)
    ]


def is_manual(connection: Any) -> bool:
    """Return whether the application commits a connection itself, because autocommit is off outside `atomic`."""
    if connection.in_atomic_block:
        return not connection.commit_on_exit
    return not (connection.autocommit if connection.connection else connection.settings_dict["AUTOCOMMIT"])


def may_have_transaction() -> bool:
    """Return False if the calling thread certainly has no open transaction. This is quick enough for each enqueue."""
    return uses_django() and any(
        item.in_atomic_block or is_manual(item)
        for item in sys.modules["django.db"].connections.all(initialized_only=True)
    )


def is_in_transaction() -> bool:
    """Return whether the current job has an open `atomic` block in the calling thread."""
    return uses_django() and not running_loop() and bool(connections_in_atomic())


async def is_caller_in_transaction() -> bool:
    """Return `is_in_transaction` for the thread in which the queries of the calling coroutine run."""
    return uses_django() and bool(await sys.modules["asgiref.sync"].sync_to_async(is_in_transaction)())


# --- django autocommit ------------------------------------------------------------------------------------------------
# Imitate autocommit for a job that runs inside the transaction of a Django test.
#
# In production, a database error undoes one statement or one `atomic` block, and later queries work. Inside a
# transaction, the error would also break the job's later queries, its retries and the test.

PREFIX = "zhero_"
"""The start of the names of this module's savepoints."""

_numbers = itertools.count()


@contextmanager
def like_autocommit(connection: Any) -> Generator[None]:
    """Keep the calling thread's database errors from breaking the connection's open transaction."""
    if connection.needs_rollback:  # The test has broken its transaction itself.
        yield
        return
    thread_id, depth = threading.get_ident(), len(connection.savepoint_ids)

    def guard(execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        savepoints: list[str | None] = connection.savepoint_ids  # one entry for each nested `atomic` block
        if threading.get_ident() != thread_id or any(savepoints[depth : depth + 1]):
            return execute(sql, *arguments)
        connection.needs_rollback = False  # Django sets this after a failed `save`.
        if len(savepoints) > depth:
            # In production, this block without a savepoint is a transaction, as in `bulk_create`.
            savepoints[depth:] = [_create_savepoint(connection) for _ in savepoints[depth:]]
            return execute(sql, *arguments)
        # Only PostgreSQL aborts a transaction at an error. Releasing a savepoint would also release later ones.
        if connection.vendor != "postgresql" or str(sql).startswith(("SAVEPOINT", "RELEASE", "ROLLBACK")):
            return execute(sql, *arguments)
        name = _create_savepoint(connection)
        try:
            return execute(sql, *arguments)
        except BaseException:
            _execute_unlogged(connection, connection.ops.savepoint_rollback_sql(name))
            raise
        finally:
            release_savepoint(connection, name)

    connection.execute_wrappers.append(guard)
    try:
        yield
    finally:
        connection.execute_wrappers.remove(guard)
        if len(connection.savepoint_ids) == depth:
            connection.needs_rollback = False


def release_savepoint(connection: Any, name: str) -> None:
    """Release a savepoint. This replaces the connection's `savepoint_commit`, which `atomic` calls."""
    if name.startswith(PREFIX):
        _execute_unlogged(connection, connection.ops.savepoint_commit_sql(name))
    else:
        cast("Any", type(connection)).savepoint_commit(connection, name)


def _create_savepoint(connection: Any) -> str:
    name = f"{PREFIX}{next(_numbers)}"
    _execute_unlogged(connection, connection.ops.savepoint_create_sql(name))
    return name


def _execute_unlogged(connection: Any, sql: str) -> None:
    """Execute a statement that `assertNumQueries` does not count."""
    with connection.wrap_database_errors, closing(connection.create_cursor()) as cursor:
        cursor.execute(sql)


# --- django caches ----------------------------------------------------------------------------------------------------
# Reuse the clients of Django's caches for later jobs.
#
# Django stores these clients in context variables. A request thread keeps its context and therefore its clients, but
# each job has a new context, so each job would open its own connection to Redis.

IDLE_MAX_COUNT = 64
"""The maximum number of unused sets of clients that an event loop keeps. Any other thread needs only one set."""


class _Idle(threading.local):
    def __init__(self) -> None:
        self.settings: object = None
        self.clients: deque[dict[str, Any]] = deque()


_idle = _Idle()
_IN_USE: ContextVar[CacheClients] = ContextVar("zhero_cache_clients")


class CacheClients:
    """One client for each cache, which only the current context uses until `give_back`.

    A thread or an asyncio task can outlive the job that has started it, and a client need not be thread-safe. So unless
    the job is known to have ended entirely, the clients are given back only with the last copy of its context.
    """

    __slots__ = ("_clients", "_home")

    def __init__(self) -> None:
        self._clients: dict[str, Any] = {}
        if (caches := getattr(sys.modules.get("django.core.cache"), "caches", None)) is None:
            return
        if _idle.settings is not caches.settings:  # A test can override them.
            _idle.settings, _idle.clients = caches.settings, deque(maxlen=IDLE_MAX_COUNT)
        self._home = _idle.clients
        self._clients = self._home.pop() if self._home else _create_clients(caches)
        for alias, client in self._clients.items():
            caches[alias] = client
        _IN_USE.set(self)

    def end_job(self) -> None:
        """Call `close` on each client, as Django does after a request. Most clients stay connected."""
        for client in self._clients.values():
            try:
                client.close()
            except Exception as error:  # A job that has done its work must not run again because of this.
                LOG.warning("! cannot close a cache connection error=%r", error)

    def give_back(self) -> None:
        clients, self._clients = self._clients, {}
        if clients:
            self._home.append(clients)

    __del__ = give_back


def _create_clients(caches: Any) -> dict[str, Any]:
    clients: dict[str, Any] = {}
    for alias in caches:
        with suppress(Exception):  # Django raises the error again if the job uses this cache.
            clients[alias] = caches.create_connection(alias)
    return clients
