"""Data directories: locking, permissions, slots and the detection of copies."""

from __future__ import annotations

import errno
import os
import shutil
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.machines import boot
from zhero._runtime.discovery.directory import ensure_runtime_dir
from zhero._runtime.storage.journal.data_dir import (
    DATABASE_FILE,
    LOCK_FILE,
    DataDir,
    has_original_slot,
    is_copy,
    last_holders,
    lock_free_slot,
    shared_directory_id,
    unlocked_slots,
)
from zhero._runtime.storage.journal.journal import Journal
from zhero._system.errors import DataDirInvalid, DataDirLocked


def test_directory_is_locked_until_closed(tmp_path: Path) -> None:
    locked = DataDir(tmp_path / "data")
    with pytest.raises(DataDirLocked, match=r"in use by process \d+.*stop that process"):
        DataDir(tmp_path / "data")
    locked.close()
    DataDir(tmp_path / "data").close()


def modes(folder: Path) -> dict[str, int]:
    return {path.name: path.stat().st_mode & 0o777 for path in (folder, *folder.rglob("*"))}


def test_journal_files_are_private_regardless_of_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        locked = DataDir(tmp_path / "data")
        journal = Journal(locked.folder, "shop", "process", 1)
        found = modes(locked.folder)
        journal.close()
        locked.close()
    finally:
        os.umask(before)
    assert {"lock", "place", "reserve", DATABASE_FILE, f"{DATABASE_FILE}-wal"} <= found.keys()
    assert found.pop("data") == found.pop("intake") == 0o700
    assert set(found.values()) == {0o600}


@pytest.mark.parametrize("umask", [0, 0o022, 0o177])
def test_created_parent_directories_are_private_regardless_of_umask(tmp_path: Path, umask: int) -> None:
    before = os.umask(umask)
    try:
        lock_free_slot(tmp_path / "state" / "zhero" / "shop", []).close()
        ensure_runtime_dir(tmp_path / "state" / "run" / "user")
    finally:
        os.umask(before)
    directories = dict.fromkeys(["state", "zhero", "shop", "0", "run", "user"], 0o700)
    files = dict.fromkeys([".gitignore", "lock", "place", "anchor"], 0o600)
    assert {"anchor": 0o600, **modes(tmp_path / "state")} == {**directories, **files}  # Linux has no anchor.


def test_opening_a_world_readable_journal_restricts_its_permissions(tmp_path: Path) -> None:
    Journal(tmp_path, "shop", "process", 1).close()
    (tmp_path / DATABASE_FILE).chmod(0o644)
    journal = Journal(tmp_path, "shop", "process", 2)
    found = modes(tmp_path)
    journal.close()
    assert {found[DATABASE_FILE], found[f"{DATABASE_FILE}-wal"]} == {0o600}


def test_world_writable_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    with pytest.raises(DataDirInvalid, match=r"mode 777.*chmod 700"):
        DataDir(tmp_path)
    tmp_path.chmod(0o755)
    DataDir(tmp_path).close()


def test_node_locks_the_free_data_directory_with_the_lowest_number(tmp_path: Path) -> None:
    root = tmp_path / ".zhero" / "shop"
    warnings: list[str] = []
    locked = [lock_free_slot(root, warnings) for _ in range(3)]
    assert [item.folder.name for item in locked] == ["0", "1", "2"]
    locked[1].close()
    again = lock_free_slot(root, warnings)
    assert again.folder.name == "1"
    assert warnings == []
    assert (tmp_path / ".zhero" / ".gitignore").read_text() == "*\n"
    for item in (locked[0], again, locked[2]):
        item.close()


def test_data_directory_of_another_user_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    foreign_slot = tmp_path / "shop" / "0"
    foreign_slot.mkdir(parents=True)
    access, open_ = os.access, os.open

    def refuse(path: Path | str, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        if foreign_slot in Path(path).parents:
            raise PermissionError(errno.EACCES, "Permission denied")
        return open_(path, flags, mode, dir_fd=dir_fd)

    monkeypatch.setattr(os, "open", refuse)
    monkeypatch.setattr(os, "access", lambda path, mode: path != foreign_slot and access(path, mode))
    warnings: list[str] = []
    locked = lock_free_slot(tmp_path / "shop", warnings)
    locked.close()
    assert (locked.folder.name, warnings) == ("1", [])


def test_only_unlocked_data_directories_that_contain_a_journal_are_listed(tmp_path: Path) -> None:
    root = tmp_path / ".zhero" / "shop"
    locked = [lock_free_slot(root, []) for _ in range(3)]
    for item in locked[:2]:
        (item.folder / DATABASE_FILE).touch()
    assert list(unlocked_slots(root)) == []
    locked[1].close()
    locked[2].close()
    assert list(unlocked_slots(root)) == [root / "1"]
    locked[0].close()


@pytest.mark.parametrize("lock", [None, b"", b"\0\0"], ids=["deleted", "empty", "damaged"])
def test_journal_with_an_unknown_holder_is_listed(tmp_path: Path, lock: bytes | None) -> None:
    folder = tmp_path / "0"
    folder.mkdir()
    (folder / DATABASE_FILE).touch()
    if lock is not None:
        (folder / LOCK_FILE).write_bytes(lock)
    assert last_holders([tmp_path]) == {folder: 0}


def test_root_that_cannot_be_listed_may_have_journals(tmp_path: Path) -> None:
    root = tmp_path / "root"
    assert last_holders([root]) == {}
    root.symlink_to(root)
    assert last_holders([root]) == {root: 0}


def test_copied_directory_is_refused(tmp_path: Path) -> None:
    root = tmp_path / ".zhero" / "shop"
    lock_free_slot(root, []).close()
    shutil.move(root / "0", tmp_path / "backup")
    shutil.copytree(tmp_path / "backup", root / "0")
    with pytest.raises(DataDirInvalid, match=r"was copied or restored.*remove"):
        DataDir(root / "0")
    warnings: list[str] = []
    found = lock_free_slot(root, warnings)
    assert found.folder.name == "1"
    assert len(warnings) == 1
    found.close()
    (root / "0" / "place").unlink()
    DataDir(root / "0").close()


@pytest.mark.parametrize(
    ("template", "is_accepted"),
    [
        ("{host} {inode} {device}", True),
        ("{host} {inode}", True),  # written by earlier versions
        ("{host} {inode} 1", True),  # device numbers can change at a reboot
        ("another {inode} {device}", True),
        ("another {inode}", False),
        ("another {inode} 1", False),
        ("another 1 {device}", False),
        ("{host} 1 {device}", False),
    ],
)
def test_same_directory_is_accepted_after_host_name_change(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, template: str, is_accepted: bool
) -> None:
    item = tmp_path.stat()
    names = {"host": socket.gethostname(), "inode": item.st_ino, "device": item.st_dev}
    (tmp_path / "place").write_text(template.format(**names))
    if not is_accepted:
        with pytest.raises(DataDirInvalid, match="was copied or restored"):
            DataDir(tmp_path)
        return
    DataDir(tmp_path).close()
    assert len(caplog.records) == template.startswith("another")
    DataDir(tmp_path).close()  # the new host name has been recorded
    assert len(caplog.records) == template.startswith("another")


@pytest.mark.parametrize(
    ("first", "second", "is_accepted"),
    [
        ("mac", "mac", True),
        ("container", "container", True),
        ("server", "server", False),  # a snapshot of the volume
        ("mac", "container", False),
        ("container", "mac", False),
    ],
)
def test_new_host_name_and_device_are_accepted_only_with_a_lasting_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str, second: str, is_accepted: bool
) -> None:
    boot(monkeypatch, "first", 1, system=first)
    DataDir(tmp_path / "0").close()
    for number in (2, 3):
        boot(monkeypatch, f"host-{number}", number, system=second)
        assert is_copy(tmp_path / "0") is not is_accepted
        # A container that mounts the project under another path has not moved it.
        assert has_original_slot(tmp_path) is (first == second == "mac")
        if is_accepted:
            DataDir(tmp_path / "0").close()


@pytest.mark.parametrize("system", ["mac", "container"])
def test_copy_with_an_anchor_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, system: str) -> None:
    boot(monkeypatch, "laptop", 1, system=system)
    DataDir(tmp_path / "original").close()
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy" / "0")
    assert not has_original_slot(copy.parent)
    with pytest.raises(DataDirInvalid, match="was copied or restored"):
        DataDir(copy)
    (copy / "place").unlink()
    DataDir(copy).close()
    boot(monkeypatch, "other", 2, system=system)
    assert not is_copy(copy)


def test_clone_of_a_disk_in_another_mac_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._system.os.identity.sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr("zhero._system.os.identity._hardware_id", lambda: "first")
    boot(monkeypatch, "laptop", 1)
    DataDir(tmp_path).close()
    boot(monkeypatch, "other", 2)
    assert not is_copy(tmp_path)
    monkeypatch.setattr("zhero._system.os.identity._hardware_id", lambda: "second")
    assert is_copy(tmp_path)


def test_location_file_keeps_the_format_of_the_previous_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place, inode = tmp_path / "place", tmp_path.stat().st_ino
    place.write_text(f"laptop {inode} 1")
    boot(monkeypatch, "laptop", 1)
    DataDir(tmp_path).close()
    boot(monkeypatch, "other", 2)
    DataDir(tmp_path).close()
    assert place.read_text() == f"other {inode} 2"
    place.write_text(f"container {inode} 3")  # That release has taken the directory over, and has left the anchor.
    assert is_copy(tmp_path)


def test_directory_created_on_full_disk_is_usable_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(path: Path, to: Path) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", full)
        with pytest.raises(DataDirInvalid, match=r"can't use .* No space left"):
            DataDir(tmp_path)
    assert [file.name for file in tmp_path.iterdir()] == ["lock"]
    DataDir(tmp_path).close()
    (tmp_path / "place").write_bytes(b"")
    DataDir(tmp_path).close()


def test_data_directory_is_refused_if_its_parent_is_a_regular_file(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DataDirInvalid, match="can't use"):
        DataDir(tmp_path / "file" / "data")
    with pytest.raises(DataDirInvalid, match="can't use"):
        lock_free_slot(tmp_path / "file", [])


def test_directory_id_follows_the_directory_and_not_its_path_or_contents(tmp_path: Path) -> None:
    root, link, copy = tmp_path / "root", tmp_path / "link", tmp_path / "copy"
    DataDir(root / "0").close()
    link.symlink_to(root)
    shutil.copytree(root, copy)
    original = shared_directory_id(root, "")
    assert shared_directory_id(link, "") == original != 0
    assert original not in (shared_directory_id(copy, ""), shared_directory_id(root, "east"))
    root.rename(tmp_path / "moved")
    assert shared_directory_id(root, "") == 0
    root.mkdir()
    assert shared_directory_id(root, "") != original


@pytest.mark.parametrize(
    ("source", "other"),
    [("boot_id", lambda: b"another machine"), ("namespace", lambda _: "pid:[1]"), ("user_id", lambda: -1)],
)
def test_directory_id_differs_between_machines_containers_and_users(tmp_path, monkeypatch, source, other) -> None:
    original = shared_directory_id(tmp_path, "")
    with monkeypatch.context() as patch:
        patch.setattr(f"zhero._runtime.storage.journal.data_dir.{source}", other)
        assert shared_directory_id(tmp_path, "") != original


@pytest.mark.parametrize("source", ["boot_id", "namespace", "user_id"])
def test_directory_id_is_unknown_if_any_of_its_parts_is(tmp_path: Path, monkeypatch, source: str) -> None:
    monkeypatch.setattr(f"zhero._runtime.storage.journal.data_dir.{source}", lambda *_: None)
    assert shared_directory_id(tmp_path, "") == 0
