"""Locks and files, which Windows treats differently: an open file cannot be replaced, and text mode alters bytes."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.waiting import until_sync
from zhero._runtime.discovery.directory import Directory, NodeEntry, ensure_runtime_dir
from zhero._runtime.discovery.files import write_atomically
from zhero._runtime.discovery.identity import new_id
from zhero._runtime.discovery.project import find_project
from zhero._runtime.settings.resolve import resolve
from zhero._runtime.storage.journal.data_dir import DataDir
from zhero._system.errors import DataDirLocked
from zhero._system.os import files, locks
from zhero._system.os.disks import disk_space

pytestmark = pytest.mark.release

HOLDER = """
import os, pathlib, sys
from zhero._runtime.storage.journal.data_dir import DataDir
locked = DataDir(pathlib.Path("data"))
print(os.getpid(), flush=True)
sys.stdin.read()
"""


def test_lock_names_its_holder_and_ends_when_that_is_killed() -> None:
    def lock() -> DataDir | None:
        try:
            return DataDir(Path("data"))
        except DataDirLocked:
            return None

    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", HOLDER], stdin=pipe, stdout=pipe) as holder:
        assert holder.stdout is not None
        pid = int(holder.stdout.readline())
        with pytest.raises(DataDirLocked, match=f"in use by process {pid}:"):
            DataDir(Path("data"))
        holder.kill()
    until_sync(lock).close()


@pytest.mark.parametrize("is_directory", [False, True])
def test_shared_locks_exclude_only_an_exclusive_one(tmp_path: Path, is_directory: bool) -> None:
    first, second, third = (
        locks.open_directory_lock(tmp_path) if is_directory else locks.open_lock_file(tmp_path / "lock")
        for _ in range(3)
    )
    assert locks.try_lock(first, is_shared=True)
    assert locks.try_lock(second, is_shared=True)
    assert not locks.try_lock(third)
    locks.unlock_and_close(first)
    os.close(second)
    assert locks.try_lock(third)
    locks.unlock_and_close(third)


def test_line_endings_and_control_characters_are_not_translated() -> None:
    descriptor = files.private_opener("file", os.O_WRONLY | os.O_CREAT)
    files.write_parts(descriptor, [b"a\n", b"\x1a\r\n"])
    files.write_at(descriptor, b"\n", 0)
    os.close(descriptor)
    files.sync_together(["file"])
    descriptor = files.open_untrusted("file")
    assert os.read(descriptor, 100) == Path("file").read_bytes() == b"\n\n\x1a\r\n"
    os.close(descriptor)


@pytest.mark.parametrize("removes", [False, True])
def test_file_is_replaced_or_removed_during_a_read(removes: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "IN_USE_WAIT_S", 30)
    file = Path("file")
    file.write_text("old")
    reader = threading.Timer(0.1, file.open().close)
    reader.start()
    if removes:
        files.remove(file)
    else:
        write_atomically(file, "new")
    reader.join()
    assert [path.read_text() for path in Path().iterdir()] == ([] if removes else ["new"])


def test_registration_that_was_briefly_unreadable_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    directory = Directory(ensure_runtime_dir(tmp_path / "run"), "shop")
    entry = NodeEntry(new_id(), 1, "web", "tcp://127.0.0.1:1", 1, "1", 1)
    directory.announce(entry)
    with monkeypatch.context() as patch:
        patch.setattr("zhero._runtime.discovery.directory.open", refuse, raising=False)
        assert directory.entries() == []
    assert directory.entries() == [entry]


def test_disk_has_a_size(tmp_path: Path) -> None:
    space = disk_space(tmp_path)
    assert space is not None
    assert 0 < space.free_bytes <= space.total_bytes


def ignores_case(folder: Path) -> bool:
    (folder / "Probe").touch()
    return (folder / "probe").exists()


@pytest.mark.parametrize(("parent", "name"), [("runtime", "MyShop"), (".zhero", "MyBlog")])
def test_clusters_that_share_a_directory_get_one_warning(tmp_path: Path, parent: str, name: str, caplog) -> None:
    def discover(cluster: str) -> None:
        resolve(
            cluster=cluster, runtime_dir=tmp_path / "runtime", data_dir="auto"
        ).as_cluster().local_discovery().entries()

    (tmp_path / parent).mkdir(0o700)
    (tmp_path / parent / name).mkdir(0o700)
    for cluster in (name, name.lower(), name.lower(), name):
        discover(cluster)
    assert caplog.text.count("share a directory") == ignores_case(tmp_path)
    assert (f"clusters {name.lower()!r} and {name!r}" in caplog.text) == ignores_case(tmp_path)


def test_project_does_not_depend_on_how_its_path_was_typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not ignores_case(tmp_path):
        pytest.skip("this file system distinguishes upper and lower case")
    name = find_project().cluster(None)
    monkeypatch.chdir(str(tmp_path).swapcase())
    assert find_project().cluster(None) == name
