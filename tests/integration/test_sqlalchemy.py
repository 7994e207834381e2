"""`enqueue_after_commit` enqueues a job only when its SQLAlchemy session commits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import zhero
from zhero.sqlalchemy import enqueue_after_commit
from zhero.testing import TestNode


@zhero.task
def send(order: int) -> None: ...


@pytest.fixture
def node() -> Iterator[TestNode]:
    test_node = TestNode([send], workers=0)
    test_node.start()
    yield test_node
    test_node.stop(0)


@pytest.fixture
def engine() -> Iterator[Engine]:
    engine = create_engine("sqlite://")
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine: Engine) -> Iterator[Session]:
    with Session(engine) as db_session:
        db_session.execute(text("CREATE TABLE orders (number INTEGER)"))
        db_session.commit()
        yield db_session


def numbers(node: TestNode) -> list[Any]:
    return [params["order"] for params in node.enqueued()]


def test_commit_enqueues_the_job_and_rollback_drops_it(node: TestNode, session: Session) -> None:
    enqueue_after_commit(session, send, 1)
    session.execute(text("INSERT INTO orders VALUES (1)"))
    assert numbers(node) == []
    session.commit()
    assert numbers(node) == [1]
    enqueue_after_commit(session, send, order=2)
    session.rollback()
    session.commit()
    assert numbers(node) == [1]


def test_releasing_a_savepoint_enqueues_nothing(node: TestNode, session: Session) -> None:
    enqueue_after_commit(session, send, 1)
    with session.begin_nested():
        enqueue_after_commit(session, send, 2)
    savepoint = session.begin_nested()
    enqueue_after_commit(session, send, 3)
    savepoint.rollback()
    assert numbers(node) == []
    session.commit()
    assert numbers(node) == [1, 2]


def test_invalid_arguments_are_rejected_before_the_commit(node: TestNode, session: Session) -> None:
    with pytest.raises(zhero.ParamsInvalid):
        enqueue_after_commit(session, send, object())
    with pytest.raises(zhero.ParamsInvalid):
        enqueue_after_commit(session, send)


def test_scoped_session_is_supported(node: TestNode, engine: Engine) -> None:
    sessions = scoped_session(sessionmaker(engine))
    enqueue_after_commit(sessions, send, 5)
    sessions.commit()
    assert numbers(node) == [5]
    sessions.remove()
