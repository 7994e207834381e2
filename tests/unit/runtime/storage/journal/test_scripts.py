"""A small transaction is one call of SQLite, and stores the same values as statements with parameters."""

import sqlite3
from contextlib import closing
from functools import partial

import pytest

from tests.support.journal_files import JournaledPrimary, opened, put
from zhero._runtime.storage.journal.database import SCRIPT_MAX_BYTES, STATEMENT_MAX_BYTES, as_script

INSERT = "INSERT INTO items VALUES (*)"


@pytest.fixture
def db():
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.execute("CREATE TABLE items (id INTEGER PRIMARY KEY, key TEXT, body BLOB)")
        yield db


def test_values_are_stored_unchanged(db):
    rows = [(-(2**63), "", b""), (0, "it's *?{};--é", bytes(range(256))), (2**63 - 1, "noted", b"'")]
    db.executescript(as_script([(INSERT, rows)]))
    assert db.execute("SELECT * FROM items ORDER BY id").fetchall() == rows


def test_statements_run_in_order_in_one_transaction(db):
    rows = [(number, "", b"") for number in range(5)]
    ops = [(INSERT, rows), ("DELETE FROM items WHERE id > ? AND id < ?", [(0, 2), (2, 4)])]
    with pytest.raises(sqlite3.IntegrityError):
        db.executescript(as_script([*ops, (INSERT, rows)]))
    db.execute("ROLLBACK")
    db.executescript(as_script(ops))
    assert db.execute("SELECT id FROM items").fetchall() == [(0,), (2,), (4,)]
    assert not db.in_transaction


def test_large_values_are_not_put_into_a_script():
    large = (INSERT, [(1, "", bytes(STATEMENT_MAX_BYTES)), (2, "", b"x")])
    assert as_script([large]) is None
    assert as_script([large, (INSERT, [(3, "", b"")])]) is not None
    assert as_script([(INSERT, [(1, "", bytes(1_024))])] * (SCRIPT_MAX_BYTES // 1_024 + 1)) is None


def test_write_of_a_job_is_one_statement_without_parameters(tmp_path, monkeypatch):
    calls = []

    class Counting(sqlite3.Connection):
        def execute(self, *args):
            calls.append("execute")
            return super().execute(*args)

        def executescript(self, script):
            calls.extend("script" for _ in script.split(";"))
            return super().executescript(script)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Counting))
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        for number in (1, 2):  # The first write also creates the segment.
            calls.clear()
            persist = primary.apply(put(number, 1))
            recorder.append(persist)
            recorder.wait(persist.ticket)
        assert calls == ["script"]
