"""Orphaned journals can be inspected without modification, and removed safely."""

from __future__ import annotations

import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.journal_contents import A, B, shard_with_jobs, writes_of
from zhero._model.schema.effects import Persist
from zhero._runtime.storage.journal import orphans
from zhero._runtime.storage.journal.data_dir import (
    DATABASE_FILE,
    RENAMED_DATABASE_FILE,
    WAL_FILE,
    DataDir,
    last_holders,
    unlocked_slots,
)
from zhero._runtime.storage.journal.journal import Journal
from zhero._runtime.storage.journal.orphans import (
    DELETED_DATABASE_FILE,
    INSPECT_MAX_BYTES,
    JournalSummary,
    inspect_journal,
    remove_journal,
)

TIMEOUT_S = 60.0


def write_journal(folder: Path, writes: list[Persist]) -> Journal:
    """Write the operations to a new journal, and return it still open."""
    folder.mkdir(exist_ok=True, parents=True)
    journal, is_written = Journal(folder, "shop", "process", 1), threading.Event()
    journal.start(
        lambda ticket: ticket < writes[-1].ticket or is_written.set(), lambda fault, reason: None, lambda: None
    )
    for persist in writes:
        journal.append(persist)
    assert is_written.wait(TIMEOUT_S)
    return journal


def files(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize(
    ("own", "copied", "found", "is_needed"),
    [
        (3, 2, JournalSummary(3, frozenset([B.node])), (True, True)),
        (0, 2, JournalSummary(0, frozenset([B.node])), (True, False)),
        (0, 0, JournalSummary(0, is_blank=True), (False, False)),
    ],
)
def test_journal_summary_shows_the_job_count_and_the_nodes_whose_replicas_it_holds(
    tmp_path: Path, own: int, copied: int, found: JournalSummary, is_needed: tuple[bool, bool]
) -> None:
    writes = writes_of(A, shard_with_jobs(A, 1, own), shard_with_jobs(B, 10, copied))
    (journal := write_journal(tmp_path, writes)).close()
    assert inspect_journal(tmp_path) == replace(found, node=journal.node)
    assert (found.is_needed([]), found.is_needed([B.node])) == is_needed


def test_inspecting_journal_of_killed_node_changes_nothing(tmp_path: Path) -> None:
    writes = writes_of(A, shard_with_jobs(A, 1, 3), shard_with_jobs(B, 10, 2))
    journal = write_journal(tmp_path / "held", writes)
    killed = tmp_path / "killed"
    shutil.copytree(tmp_path / "held", killed)
    journal.close()
    before = files(killed)
    assert before[f"{DATABASE_FILE}-wal"]
    assert inspect_journal(killed) == JournalSummary(3, frozenset([B.node]), node=journal.node)
    assert files(killed) == before
    (killed / DATABASE_FILE).rename(killed / RENAMED_DATABASE_FILE)  # as if an inspection had been killed too
    assert inspect_journal(killed).jobs == 3
    assert files(killed) == before


def test_journal_stays_visible_while_release_0_5_closes_it(tmp_path: Path) -> None:
    folder = tmp_path / "0"
    DataDir(folder).close()
    (folder / DATABASE_FILE).touch()
    with ThreadPoolExecutor() as threads:
        scans = threads.submit(lambda: [last_holders([tmp_path]) for _ in range(2_000)])
        while not scans.done():
            (folder / DATABASE_FILE).rename(folder / RENAMED_DATABASE_FILE).rename(folder / DATABASE_FILE)
    assert scans.result().count({folder: os.getpid()}) == 2_000


def test_journal_with_damaged_wal_is_not_taken_for_empty(tmp_path: Path) -> None:
    journal = write_journal(tmp_path / "held", writes_of(A, shard_with_jobs(A, 1, 3), shard_with_jobs(B, 10, 2)))
    killed = tmp_path / "killed"
    shutil.copytree(tmp_path / "held", killed)
    journal.close()
    (killed / WAL_FILE).write_bytes(b"oops" + (killed / WAL_FILE).read_bytes()[4:])
    before = files(killed)
    assert inspect_journal(killed).is_needed([B.node])
    assert files(killed) == before


def test_data_directory_can_be_reused_after_its_journal_is_removed(tmp_path: Path) -> None:
    root = tmp_path / "shop"
    locked = DataDir(root / "0")
    write_journal(locked.folder, writes_of(A, shard_with_jobs(A, 1, 3), shard_with_jobs(B, 10, 2))).close()
    locked.close()
    assert list(unlocked_slots(root)) == [root / "0"]
    remove_journal(root / "0")
    assert {path.name for path in (root / "0").iterdir()} - {"anchor"} == {"lock", "place", "reserve"}
    assert list(unlocked_slots(root)) == []
    locked = DataDir(root / "0")
    reopened = Journal(locked.folder, "shop", "process", 1)
    assert (reopened.contents.segments, reopened.damage) == ([], [])
    reopened.close()
    locked.close()


def test_partly_deleted_journal_is_opened_as_an_empty_journal(tmp_path: Path) -> None:
    journal = write_journal(tmp_path / "held", writes_of(A, shard_with_jobs(A, 1, 3), shard_with_jobs(B, 10, 2)))
    killed = tmp_path / "killed"
    shutil.copytree(tmp_path / "held", killed)
    journal.close()
    (killed / DATABASE_FILE).rename(killed / DELETED_DATABASE_FILE)
    reopened = Journal(killed, "shop", "process", 1)
    assert (reopened.contents.segments, reopened.damage) == ([], [])
    reopened.close()
    assert not (killed / DELETED_DATABASE_FILE).exists()


def test_unreadable_journal_is_assumed_to_have_jobs(tmp_path: Path) -> None:
    (tmp_path / DATABASE_FILE).write_bytes(b"no database" * 100)
    before = files(tmp_path)
    assert inspect_journal(tmp_path) == JournalSummary(None)
    assert inspect_journal(tmp_path).is_needed([])
    with (tmp_path / DATABASE_FILE).open("ab") as file:
        file.truncate(INSPECT_MAX_BYTES + 1)
    assert inspect_journal(tmp_path) == JournalSummary(None)
    (tmp_path / DATABASE_FILE).write_bytes(before[DATABASE_FILE])
    assert files(tmp_path) == before


def test_large_replica_is_not_decoded_and_needs_no_recovery_while_its_primary_lives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(orphans, "REPLICA_MAX_BYTES", 1_000)
    monkeypatch.setattr(orphans, "INSPECT_MAX_BYTES", 2_000)
    write_journal(tmp_path, writes_of(A, shard_with_jobs(A, 1, 0), shard_with_jobs(B, 10, 500))).close()
    summary = inspect_journal(tmp_path)
    assert (summary.jobs, summary.is_needed([]), summary.is_needed([B.node])) == (0, True, False)
