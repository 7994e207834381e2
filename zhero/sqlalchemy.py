"""Enqueue jobs after a SQLAlchemy transaction commits.

Each transaction and savepoint has its own pending jobs. When it ends, a committed savepoint passes them to the
enclosing transaction, a committed outermost transaction enqueues them, and any other ending discards them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from .logger import LOG
from .tasks.prepared import PreparedJob
from .tasks.task import Task, internals, running_nodes
from .testing import TestNode

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session  # Importing these requires greenlet.

__all__ = ["enqueue_after_commit"]


@dataclass
class _Pending:
    jobs: list[PreparedJob] = field(default_factory=list[PreparedJob])
    committed: bool = False


_pending: WeakKeyDictionary[SessionTransaction, _Pending] = WeakKeyDictionary()
_outer_transactions: WeakKeyDictionary[Connection, _OuterTransaction] = WeakKeyDictionary()


def enqueue_after_commit(
    session: Session | AsyncSession | scoped_session[Any] | async_scoped_session[Any],
    task: Task,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Enqueue a job when the session's transaction commits; discard it if the transaction ends in any other way.

    Args:
        args, kwargs: the task's arguments, as for `task.enqueue`. They are encoded at this call.

    Raises:
        ParamsInvalid: the arguments do not fit the task, cannot be encoded or are too large.
    """
    job = PreparedJob(task, internals(task).params_of(args, kwargs))
    current = session() if callable(session) else session  # Calling a scoped session returns the current one.
    sync = cast("Session", getattr(current, "sync_session", current))
    transaction = _innermost(sync) or sync.begin()
    _pending.setdefault(transaction, _Pending()).jobs.append(job)


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


@event.listens_for(Session, "after_commit", insert=True)
def _on_commit(session: Session) -> None:
    # Only mark it: the application's own after_commit listeners may still add jobs.
    if (transaction := _innermost(session)) is not None:
        _pending.setdefault(transaction, _Pending()).committed = True


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: SessionTransaction) -> None:
    # Unlike the rollback events, this one also fires for close(), reset() and invalidate().
    pending = _pending.pop(transaction, None)
    if pending is None or not pending.committed or not pending.jobs:
        return
    if (enclosing := _innermost(session)) is not None:
        _pending.setdefault(enclosing, _Pending()).jobs.extend(pending.jobs)
    elif isinstance(session.bind, Connection) and session.bind.in_transaction() and not _is_test_session(session):
        if session.bind not in _outer_transactions:
            _outer_transactions[session.bind] = _OuterTransaction(session.bind)
        _outer_transactions[session.bind].jobs.extend(pending.jobs)
    else:
        _enqueue(pending.jobs)


def _is_test_session(session: Session) -> bool:
    """Detect SQLAlchemy's recipe for test suites, in which the outer transaction never commits."""
    uses_savepoints = session.join_transaction_mode == "create_savepoint"
    return uses_savepoints and any(isinstance(node, TestNode) for node in running_nodes)


def _enqueue(jobs: list[PreparedJob]) -> None:
    for job in jobs:
        try:
            job.enqueue_soon()
        except Exception:  # The data is committed: commit() must not appear to fail, and other jobs must not be lost.
            LOG.exception("! enqueue after commit failed task=%s", job.name)


class _OuterTransaction:
    """Holds the jobs of committed sessions until the transaction of their connection commits."""

    def __init__(self, connection: Connection) -> None:
        self.jobs: list[PreparedJob] = []
        self._savepoints: list[int] = []  # The number of jobs at the start of each open savepoint.
        event.listen(connection, "savepoint", self._on_savepoint)
        event.listen(connection, "release_savepoint", self._on_release)
        event.listen(connection, "rollback_savepoint", self._on_rollback_to_savepoint)
        event.listen(connection, "rollback", self._take)
        event.listen(connection, "rollback_twophase", self._take)
        # A connection's "commit" event fires before the commit, which may still fail, and no event follows it.
        for name in ("_commit_impl", "_commit_twophase_impl"):
            setattr(connection, name, self._enqueue_after(getattr(connection, name)))

    def _enqueue_after(self, commit: Callable[..., None]) -> Callable[..., None]:
        def commit_and_enqueue(*args: Any, **kwargs: Any) -> None:
            jobs = self._take()
            commit(*args, **kwargs)
            _enqueue(jobs)

        return commit_and_enqueue

    def _take(self, *_: object) -> list[PreparedJob]:
        jobs, self.jobs, self._savepoints = self.jobs, [], []
        return jobs

    def _on_savepoint(self, *_: object) -> None:
        self._savepoints.append(len(self.jobs))

    def _on_release(self, *_: object) -> None:
        del self._savepoints[-1:]

    def _on_rollback_to_savepoint(self, *_: object) -> None:
        # A savepoint that is not on the stack began before the first job.
        del self.jobs[self._savepoints.pop() if self._savepoints else 0 :]
