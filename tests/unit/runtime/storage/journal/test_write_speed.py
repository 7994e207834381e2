"""Small journal writes happen in the calling thread, unless that could block it."""

from __future__ import annotations

import sqlite3
import time
from itertools import count

import pytest

from tests.support.journal_files import HEADER, NOW_MS, JournaledPrimary, opened, put, rebuilt
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import DiskFault
from zhero._runtime.storage.journal import journal as journal_module
from zhero._runtime.storage.journal.journal import PAUSE_FACTOR, Journal, WriteSpeed


class Writer:
    """Writes one job at a time to a journal whose commits take `commit_s` on a fake clock."""

    def __init__(self, recorder, monkeypatch):
        self.recorder, self.primary, self.numbers = recorder, JournaledPrimary(), count(1)
        self.now_s, self.commit_s, self.errors = 0.0, 0.0, []
        recorder.journal.speed = WriteSpeed(lambda: self.now_s)
        commit = Journal._commit

        def timed_commit(journal, ops):
            self.now_s += self.commit_s
            if self.errors:
                raise self.errors.pop()
            commit(journal, ops)

        monkeypatch.setattr(Journal, "_commit", timed_commit)
        self.write()  # creates the segment

    def write(self, entry=None):
        """Write a job, and return whether the calling thread has done so."""
        persist = self.primary.apply(entry or put(next(self.numbers), 1))
        if self.recorder.journal.write(persist):
            return True
        self.recorder.wait(persist.ticket)
        deadline_s = time.monotonic() + 30
        while not self.recorder.journal.is_idle:
            assert time.monotonic() < deadline_s
            time.sleep(0.001)
        return False


def sqlite_error(name):
    error = sqlite3.OperationalError(name)
    error.sqlite_errorname = name
    return error


def test_small_writes_need_no_thread_and_are_restored(tmp_path, monkeypatch):
    with opened(tmp_path) as recorder:
        writer = Writer(recorder, monkeypatch)
        assert all(writer.write() for _ in range(50))
    with opened(tmp_path) as recorder:
        assert len(rebuilt(recorder.journal)) == 51


def test_thread_writes_for_a_while_after_one_slow_write(tmp_path, monkeypatch):
    with opened(tmp_path) as recorder:
        writer = Writer(recorder, monkeypatch)
        writer.commit_s = 0.5
        assert writer.write()
        writer.commit_s = 0.0
        writer.now_s += 0.5 * PAUSE_FACTOR - 1
        assert not writer.write()
        writer.now_s += 1
        assert writer.write()


def test_disk_that_stays_slow_blocks_the_caller_only_once(tmp_path, monkeypatch):
    with opened(tmp_path) as recorder:
        writer = Writer(recorder, monkeypatch)
        writer.commit_s = 0.5
        assert sum(writer.write() for _ in range(3 * PAUSE_FACTOR)) == 1


def test_writes_that_sync_are_left_to_the_thread(tmp_path, monkeypatch):
    with opened(tmp_path, level="power") as recorder:
        writer = Writer(recorder, monkeypatch)
        assert not any(writer.write() for _ in range(3))


def test_checkpoint_and_the_commit_after_it_are_left_to_the_thread(tmp_path, monkeypatch):
    monkeypatch.setattr(journal_module, "WAL_CHECKPOINT_PAGES", 20)
    with opened(tmp_path) as recorder:
        writer = Writer(recorder, monkeypatch)
        pattern = "".join("." if writer.write() else "T" for _ in range(70))
    assert "." * 19 + "TT" + "." * 19 + "TT" in pattern


def test_large_write_is_left_to_the_thread_and_keeps_its_order(tmp_path, monkeypatch):
    with opened(tmp_path) as recorder:
        writer = Writer(recorder, monkeypatch)
        assert not writer.write(Put(HEADER, [(JobId(900), bytes(3_000_000))], NOW_MS, 0, False))
        writer.write()
    with opened(tmp_path) as recorder:
        (segment,) = recorder.journal.contents.segments
        assert [(job, len(params)) for entry in segment.entries for job, params in entry.jobs] == [
            (1, 4),
            (900, 3_000_000),
            (2, 4),
        ]


def test_write_on_a_full_disk_is_repeated_by_the_thread(tmp_path, monkeypatch):
    with opened(tmp_path) as recorder:
        writer = Writer(recorder, monkeypatch)
        writer.errors.append(sqlite_error("SQLITE_FULL"))
        assert not writer.write()
        assert recorder.faults == [DiskFault.FULL]
    with opened(tmp_path) as recorder:
        assert len(rebuilt(recorder.journal)) == 2


def test_failed_write_stops_the_journal(tmp_path, monkeypatch):
    with opened(tmp_path) as recorder:
        writer = Writer(recorder, monkeypatch)
        writer.errors.append(sqlite_error("SQLITE_IOERR"))
        with pytest.raises(AssertionError, match="FAILED"):
            writer.write()
        assert not recorder.journal.write(writer.primary.apply(put(50, 1)))
    with opened(tmp_path) as recorder:
        assert len(rebuilt(recorder.journal)) == 1
