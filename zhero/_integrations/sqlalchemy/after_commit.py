"""Enqueue jobs after a SQLAlchemy transaction commits.

Each transaction and savepoint has its own pending jobs. When a savepoint commits, its jobs move to the enclosing
transaction. When the outermost transaction commits, its jobs are enqueued. If a transaction or savepoint ends in any
other way, its jobs are discarded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeGuard, cast, overload
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from zhero._api.commits.after_commit import SentJob
from zhero._api.tasks.enqueue import Prepared, prepare
from zhero._api.tasks.running_nodes import any_hub, find_default_node, running_nodes
from zhero._api.tasks.task import HasApiParamsRun, HasRun, Task
from zhero._api.tasks.template import definition_of
from zhero._api.tasks.uncommitted import note_pending_job
from zhero._runtime.settings.process_kind import is_test
from zhero._system.concurrency.blocking import running_loop
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import TaskInvalid
from zhero.testing import TestNode

from .connections import await_, can_await, is_autocommit

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session  # Importing these requires greenlet.

_PQTRANS_INERROR = 3
"""The libpq status code of a PostgreSQL transaction after one of its statements has failed."""
_ABORTED = "! jobs discarded: a statement has failed, so PostgreSQL rolls the transaction back instead of committing it"

Deferred = Prepared | Callable[[], None]
"""A job, or a function that sends a message for a test node."""


@dataclass
class _TransactionJobs:
    jobs: list[Deferred] = field(default_factory=list[Deferred])
    connections: set[Connection] = field(default_factory=set[Connection])
    committed: bool = False


@dataclass
class _DeferredJobs:
    """The jobs of a committed session that are not enqueued yet, because an outer transaction is still open.

    An outer transaction is a transaction that the application began directly on one of the session's connections.
    `uncommitted` is the number of outer transactions that must still commit.
    """

    jobs: list[Deferred]
    uncommitted: int


_pending: WeakKeyDictionary[SessionTransaction, _TransactionJobs] = WeakKeyDictionary()
_outer_transactions: WeakKeyDictionary[Connection, _OuterTransaction] = WeakKeyDictionary()


type AnySession = Session | AsyncSession | scoped_session[Any] | async_scoped_session[Any]


@overload
def enqueue_after_commit[**P](
    session: AnySession, task: HasRun[P, Any], /, *args: P.args, **kwargs: P.kwargs
) -> None: ...
@overload
def enqueue_after_commit(session: AnySession, task: HasApiParamsRun[Any], /, *args: Any, **kwargs: Any) -> None: ...
def enqueue_after_commit(session: AnySession, task: Any, /, *args: Any, **kwargs: Any) -> None:
    """Enqueue a job when the session's transaction commits; discard it if the transaction ends in any other way.

    A job that the cluster refuses after the commit waits in the journal's inbox. If that is impossible, the data stays
    committed, and `commit()` raises the enqueue error. With an `Outbox`, the data and the job are committed together.

    `docs/guides/outbox.md` has the rules for savepoints, failures and tests.

    Example:
        ```python
        with Session(engine) as session, session.begin():
            session.add(User(email=email))
            enqueue_after_commit(session, send_email, to=email)
        ```

    Args:
        session: A sync, async or scoped session.
        task: The task to enqueue.
        *args: Positional arguments for the task. They are encoded during this call.
        **kwargs: Keyword arguments for the task. They are encoded during this call.

    Raises:
        TaskInvalid: `task` is not a task.
        ParamsInvalid: The arguments do not match the task, cannot be encoded or are too large, or the value of a
            `Carry` variable is invalid.
    """
    if not isinstance(task, Task):  # pyright: ignore[reportUnnecessaryIsInstance]  # Callers may be untyped.
        raise TaskInvalid(f"enqueue_after_commit needs a task, not {task!r}: decorate the function with @zhero.task")
    # Without a node, one may still start before the commit. It then checks the size of the arguments.
    hub = task.__zhero__.hub or find_default_node(task.name)
    job = prepare(hub, task.__zhero__, [definition_of(task).bind(args, kwargs)]).deferred(hub)
    add_to_transaction(sync_session_of(session), job)


def sync_session_of(session: Any) -> Session:
    current = session() if callable(session) else session  # Calling a scoped session returns the current one.
    return cast("Session", getattr(current, "sync_session", current))


def add_to_transaction(session: Session, job: Deferred) -> None:
    transaction = innermost(session) or session.begin()
    _pending.setdefault(transaction, _TransactionJobs()).jobs.append(job)
    note_pending_job(session)


def connections_of(transaction: SessionTransaction) -> set[Connection]:
    """Return the connections on which a transaction or savepoint has begun."""
    return _pending[transaction].connections if transaction in _pending else set()


def innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


@event.listens_for(Session, "after_begin")
def _on_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    _pending.setdefault(transaction, _TransactionJobs()).connections.add(connection)


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    transaction = innermost(session)
    pending = None if transaction is None else _pending.get(transaction)
    if pending is not None and pending.jobs and any(map(_is_aborted, pending.connections)):
        LOG.warning(_ABORTED)
        pending.jobs.clear()


def _is_aborted(connection: Connection) -> bool:
    """Return whether the connection is in a PostgreSQL transaction in which a statement has failed."""
    # PostgreSQL rolls such a transaction back at COMMIT and reports no error, so the commit would seem to succeed.
    if connection.dialect.name != "postgresql" or connection.closed or connection.invalidated:
        return False
    info = getattr(connection.connection.driver_connection, "info", None)
    if (status := getattr(info, "transaction_status", None)) is not None:  # psycopg knows without a round trip.
        return bool(status == _PQTRANS_INERROR)
    try:
        with closing(connection.connection.cursor()) as cursor:
            cursor.execute("SELECT 1")
    except Exception:  # Drivers share no base class for their errors.
        return True
    return False


@event.listens_for(Session, "after_commit", insert=True)
def _on_commit(session: Session) -> None:
    # Only record the commit here, because the application's own after_commit listeners may still add jobs.
    if (transaction := innermost(session)) is not None:
        _pending.setdefault(transaction, _TransactionJobs()).committed = True


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: SessionTransaction) -> None:
    # Unlike the rollback events, "after_transaction_end" also fires for close(), reset() and invalidate().
    pending = _pending.pop(transaction, None)
    if pending is None or not pending.committed or not pending.jobs:
        return
    if (enclosing := innermost(session)) is not None:
        _pending.setdefault(enclosing, _TransactionJobs()).jobs.extend(pending.jobs)
        return
    outer = [bind for bind in {session.bind, *pending.connections} if _has_outer_transaction(bind)]
    # SQLAlchemy's recipe for test suites wraps each test in an outer transaction that never commits.
    if not outer or is_test() or any(isinstance(node, TestNode) for node in running_nodes):
        _enqueue(pending.jobs)  # The transaction is closed by now, so an error leaves the session usable.
        return
    deferred = _DeferredJobs(pending.jobs, len(outer))
    for connection in outer:
        if connection not in _outer_transactions:
            _outer_transactions[connection] = _OuterTransaction(connection)
        _outer_transactions[connection].deferred.append(deferred)
        note_pending_job(connection)


def _has_outer_transaction(bind: object) -> TypeGuard[Connection]:
    # In autocommit mode the changes are already stored, and the application may never call commit().
    return isinstance(bind, Connection) and bind.in_transaction() and not is_autocommit(bind)


def _enqueue(jobs: list[Deferred], note: str = "The transaction was committed") -> None:
    """Store every job in the cluster or in the inbox. If that fails for some, raise the first error after the last."""
    errors: list[Exception] = []

    @contextmanager
    def collect_error(task: str) -> Generator[None]:
        try:
            yield
        except Exception as error:
            LOG.error("! enqueue after commit failed task=%s error=%r", task, error)
            errors.append(error)

    is_async = running_loop() is not None and can_await()
    can_wait = is_async or running_loop() is None  # A sync session must not block the loop on which the node may run.
    sent: deque[tuple[str, SentJob]] = deque()
    try:
        for job in [job for job in jobs if isinstance(job, Prepared)]:
            template = job.template
            with collect_error(template.task):
                hub = template.hub or any_hub(template.task, None)
                sent.append((template.task, SentJob(hub, job, can_wait=can_wait)))
        while sent and can_wait:
            task, sent_job = sent[0]
            with collect_error(task):
                await_(sent_job.settle_async()) if is_async else sent_job.settle()
            sent.popleft()
    finally:  # The caller may have been cancelled or interrupted.
        for _, sent_job in sent:
            sent_job.settle_later()
    for send in [job for job in jobs if not isinstance(job, Prepared)]:
        send()
    if errors:
        errors[0].add_note(f"{note}, but {len(errors)} of its {len(jobs)} jobs could not be enqueued.")
        raise errors[0]


def _release(committed: list[_DeferredJobs]) -> list[Deferred]:
    """Record that a database connection has committed the transaction for which the jobs in `committed` were waiting.

    Return the jobs that can now be enqueued, because all the transactions that they waited for have committed.
    """
    for deferred in committed:
        deferred.uncommitted -= 1
    return [job for deferred in committed if not deferred.uncommitted for job in deferred.jobs]


class _OuterTransaction:
    """A transaction that the application began directly on a connection, and not through a session.

    Sessions can run inside this transaction. This object holds their jobs until the connection commits.
    """

    def __init__(self, connection: Connection) -> None:
        self.deferred: list[_DeferredJobs] = []
        self._savepoints: list[int] = []  # The length of `deferred` at the start of each open savepoint.
        event.listen(connection, "savepoint", self._on_savepoint)
        event.listen(connection, "release_savepoint", self._on_release)
        event.listen(connection, "rollback_savepoint", self._on_rollback_to_savepoint)
        event.listen(connection, "rollback", self._take)
        event.listen(connection, "rollback_twophase", self._take)
        event.listen(connection, "commit", self._on_commit)
        event.listen(connection, "commit_twophase", self._on_commit)
        # The "commit" event fires before the commit, which may still fail, and no event follows it.
        for name in ("_commit_impl", "_commit_twophase_impl"):
            if hasattr(connection, name):
                setattr(connection, name, self._enqueue_after(connection, getattr(connection, name)))

    def _enqueue_after(self, connection: Connection, commit: Callable[..., None]) -> Callable[..., None]:
        def commit_and_enqueue(*args: Any, **kwargs: Any) -> None:
            deferred = self._take()
            if deferred and _is_aborted(connection):
                LOG.warning(_ABORTED)
                deferred = []
            commit(*args, **kwargs)
            _enqueue(_release(deferred))

        return commit_and_enqueue

    def _on_commit(self, *_: object) -> None:
        # Jobs are still here only if SQLAlchemy has stopped calling the private methods that are wrapped above.
        if jobs := _release(self._take()):
            LOG.warning(
                "! enqueueing just before the commit: zhero cannot detect the end of a commit in this version of "
                "SQLAlchemy; upgrade zhero"
            )
            _enqueue(jobs, "The transaction was about to commit")

    def _take(self, *_: object) -> list[_DeferredJobs]:
        deferred, self.deferred, self._savepoints = self.deferred, [], []
        return deferred

    def _on_savepoint(self, *_: object) -> None:
        self._savepoints.append(len(self.deferred))

    def _on_release(self, *_: object) -> None:
        del self._savepoints[-1:]

    def _on_rollback_to_savepoint(self, *_: object) -> None:
        # A savepoint that is not on the stack began before the first job.
        del self.deferred[self._savepoints.pop() if self._savepoints else 0 :]
