"""Large payloads in the journal: their files, and what happens when a file is damaged or the disk is full."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path
from random import Random

import pytest

from tests.support.journal_files import opened
from tests.support.waiting import until_sync
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import AppendToSegment, CreateSegment, DeleteSegment, DiskFault, JournalOp
from zhero._model.schema.limits import MIB
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.values import Header
from zhero._runtime.storage.journal import file_store
from zhero._runtime.storage.journal.journal import Journal
from zhero._runtime.storage.journal.offline import read_journal
from zhero._runtime.storage.journal.orphans import inspect_journal, remove_journal

SHARD = ShardId("own", Incarnation(NodeId(bytes(16)), 1, 0), 1)
DATA = Random(1).randbytes(2 * MIB)
LARGE, SMALL = (Put(Header("task"), [(JobId(number), data)], 1) for number, data in ((1, DATA), (2, b"\x80")))
BOTH: list[JournalOp] = [CreateSegment(1, SHARD, False, 0), AppendToSegment(1, [LARGE]), AppendToSegment(1, [SMALL])]


def write(folder: Path, *batches: list[JournalOp]) -> list[DiskFault]:
    """Open the journal, commit each batch separately, and close it. Return the faults that it reported."""
    journal, written, faults = Journal(folder, "test", "process", 1), threading.Semaphore(0), list[DiskFault]()
    journal.start(lambda ticket: written.release(), lambda fault, text: faults.append(fault), lambda: None)
    try:
        for ticket, ops in enumerate(batches, 1):
            journal.append(Persist(ticket, ops))
            assert written.acquire(timeout=30)
    finally:
        journal.close()
    return faults


def reopen(folder: Path) -> Journal:
    journal = Journal(folder, "test", "process", 2)
    journal.close()
    return journal


def files(folder: Path) -> list[Path]:
    return list(folder.glob("payloads/*"))


def test_all_readers_find_the_payload(tmp_path: Path) -> None:
    write(tmp_path, BOTH)
    assert reopen(tmp_path).contents.segments[0].entries == [LARGE, SMALL]
    assert read_journal(tmp_path).contents.segments[0].entries == [LARGE, SMALL]
    assert inspect_journal(tmp_path).jobs == 2
    assert [file.stat().st_mode & 0o077 for file in files(tmp_path)] == [0]
    remove_journal(tmp_path)
    assert not files(tmp_path)


def test_file_stays_until_its_last_row_is_deleted(tmp_path: Path) -> None:
    write(tmp_path, [*BOTH, CreateSegment(2, SHARD, False, 0), AppendToSegment(2, [LARGE])], [DeleteSegment(1)])
    assert len(files(tmp_path)) == 1
    write(tmp_path, [DeleteSegment(2)])
    assert not files(tmp_path)


def test_file_without_a_row_is_removed_on_opening(tmp_path: Path) -> None:
    journal = Journal(tmp_path, "test", "process", 1)
    journal.preload(DATA)
    journal.close()
    assert len(files(tmp_path)) == 1
    assert not reopen(tmp_path).damage
    assert not files(tmp_path)


def test_preloaded_file_expires_unless_a_row_refers_to_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_store, "PRELOADED_S", 0.0)
    with opened(tmp_path, "test") as recorder:
        recorder.append(Persist(1, BOTH))
        recorder.wait(1)
        used = files(tmp_path)
        recorder.journal.preload(DATA)
        recorder.journal.preload(DATA[1:])
        recorder.append(Persist(2, [AppendToSegment(1, [SMALL])]))
        until_sync(lambda: files(tmp_path) == used)
    assert reopen(tmp_path).contents.segments[0].entries == [LARGE, SMALL, SMALL]


@pytest.mark.parametrize("is_missing", [False, True])
def test_lost_payload_is_reported_as_damage_and_never_loaded(tmp_path: Path, *, is_missing: bool) -> None:
    write(tmp_path, BOTH)
    (file,) = files(tmp_path)
    if is_missing:
        file.unlink()
    else:
        file.write_bytes(b"changed" + file.read_bytes()[7:])
    journal = reopen(tmp_path)
    assert file.name in journal.damage[0]
    assert journal.contents.segments[0].entries == [SMALL]
    assert len(list(tmp_path.glob("damaged-*/payloads/*"))) == (0 if is_missing else 1)


def test_write_is_repeated_after_the_disk_was_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sync, errors = os.fsync, [OSError(errno.ENOSPC, "full")]

    def fail_once(descriptor: int) -> None:
        if errors and os.fstat(descriptor).st_size == len(DATA) + 4:
            raise errors.pop()
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", fail_once)
    assert write(tmp_path, BOTH) == [DiskFault.FULL]
    assert len(files(tmp_path)) == 1
    assert reopen(tmp_path).contents.segments[0].entries == [LARGE, SMALL]
