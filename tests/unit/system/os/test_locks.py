"""Every lock on a file system like a bind mount of Docker Desktop."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Any

import pytest

from zhero._runtime.discovery.directory import NodeEntry
from zhero._runtime.discovery.discovery import LocalDiscovery
from zhero._runtime.discovery.identity import new_id
from zhero._runtime.discovery.places import Places
from zhero._runtime.discovery.shared_directory import SharedDirectory
from zhero._runtime.storage.journal.data_dir import DATABASE_FILE, DataDir, unlocked_slots
from zhero._system.errors import DataDirLocked
from zhero._system.os.locks import try_lock


@pytest.fixture(autouse=True)
def bind_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ignore a lock on a descriptor that has created its file."""
    has_created: dict[int, bool] = {}
    real_open, real_flock = os.open, fcntl.flock

    def open_file(path: Any, *arguments: Any, **keywords: Any) -> int:
        is_new = not os.path.exists(path)
        descriptor = real_open(path, *arguments, **keywords)
        has_created[descriptor] = is_new
        return descriptor

    monkeypatch.setattr(os, "open", open_file)
    monkeypatch.setattr(fcntl, "flock", lambda file, kind: None if has_created.get(file) else real_flock(file, kind))


def test_new_data_directory_is_locked(tmp_path: Path) -> None:
    locked = DataDir(tmp_path / "0")
    with pytest.raises(DataDirLocked):
        DataDir(tmp_path / "0")
    locked.close()


def test_slot_that_has_lost_its_lock_file_is_locked_during_a_scan(tmp_path: Path) -> None:
    (tmp_path / "0").mkdir()
    (tmp_path / "0" / DATABASE_FILE).touch()
    assert [[*unlocked_slots(tmp_path)] for _ in unlocked_slots(tmp_path)] == [[]]


def test_new_place_has_one_holder(tmp_path: Path) -> None:
    first, second = (Places(LocalDiscovery("shop", tmp_path / "run"), 1) for _ in range(2))
    assert (first.take(), second.take()) == (True, False)
    first.release()


def test_new_start_lock_has_one_holder(tmp_path: Path) -> None:
    first, second = (next(LocalDiscovery("shop", tmp_path / "run").open_lock_files()) for _ in range(2))
    assert (try_lock(first), try_lock(second)) == (True, False)
    os.close(first)
    os.close(second)


def test_registration_in_the_data_directory_counts_as_running(tmp_path: Path) -> None:
    directory, entry = SharedDirectory(tmp_path, "shop"), NodeEntry(new_id(), 1, "web", "tcp://127.0.0.1:1", 1, "1", 1)
    directory.announce(entry)
    assert SharedDirectory(tmp_path, "shop").entries() == [entry]
    directory.unlock()
