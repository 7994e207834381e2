"""A running node whose data directory is deleted, replaced or moved."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

import zhero
from tests.support.waiting import until, until_history_exists
from zhero._runtime.storage.journal.data_dir import (
    DATABASE_FILE,
    LOCK_FILE,
    PAYLOADS_DIR,
    WAL_FILE,
    DataDir,
    lock_free_slot,
)
from zhero._runtime.storage.journal.journal import Journal
from zhero._runtime.storage.journal.location import REPLACED_PREFIX, JournalLocation


@zhero.task
async def remind(data: bytes) -> None: ...


@zhero.task
async def fail() -> None:
    raise zhero.Discard("no")


@zhero.task(result_ttl=600)
async def answer() -> int:
    return 42


def replace_with_copy(folder: Path) -> None:
    shutil.copytree(folder, folder.with_name("copy"))
    shutil.rmtree(folder)
    folder.with_name("copy").rename(folder)


def copy_over(folder: Path) -> None:
    # Another process must do this, because closing a file releases the locks of its process.
    subprocess.run("cp -R data copy && cp -R copy/. data", shell=True, cwd=folder.parent, check=True)


DAMAGE = {
    "deleted": shutil.rmtree,
    "renamed": lambda folder: folder.rename(folder.with_name("old")),
    "replaced": replace_with_copy,
    "overwritten": copy_over,
    "without payloads": lambda folder: shutil.rmtree(folder / PAYLOADS_DIR),
    "without WAL": lambda folder: (folder / WAL_FILE).unlink(),
    "without lock": lambda folder: (folder / LOCK_FILE).unlink(),
}


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("damage", DAMAGE)
async def test_journal_is_written_again_with_the_whole_state(tmp_path: Path, caplog, damage: str) -> None:
    folder, later = tmp_path / "data", remind.options(run_in=3_600)
    payloads = [b"small", os.urandom(100_000), os.urandom(2_000_000)]
    async with zhero.Node([remind, fail, answer], data_dir=folder) as node:
        jobs = [await later.enqueue(payload) for payload in payloads]
        failed, answered = await fail.enqueue(), await answer.enqueue()
        await answered.result()
        await until(node.failed_jobs)
        await until_history_exists(node)
        DAMAGE[damage](folder if damage in ("deleted", "renamed", "replaced", "overwritten") else folder / "0")
        jobs.append(await later.enqueue(b"after"))

    assert caplog.text.count("has been written again") == 1
    assert any(folder.glob(f"0/{REPLACED_PREFIX}*/{DATABASE_FILE}")) == (damage not in ("deleted", "renamed"))
    assert not (tmp_path / "old" / "0" / DATABASE_FILE).exists()
    async with zhero.Node([remind, fail, answer], data_dir=folder) as node:
        found = {job.id: job.params["data"] for job in (await node.all_jobs("remind")).values()}
        assert found == dict(zip([job.id for job in jobs], [*payloads, b"after"], strict=True))
        assert list(await node.failed_jobs()) == [failed.id]
        assert await node.result(answered.id) == 42


@pytest.mark.anyio
async def test_journal_stays_in_a_project_that_was_moved(tmp_path: Path, caplog) -> None:
    async with zhero.Node([remind], data_dir=tmp_path / "shop" / "data"):
        (tmp_path / "shop").rename(tmp_path / "store")
        job = await remind.options(run_in=3_600).enqueue(b"")

    assert "journal has moved with its project" in caplog.text
    assert not (tmp_path / "shop").exists()
    async with zhero.Node([remind], data_dir=tmp_path / "store" / "data") as node:
        assert [item.id for item in (await node.all_jobs("remind")).values()] == [job.id]


def test_journal_notices_a_restored_copy_but_not_a_change_of_mode(tmp_path: Path) -> None:
    def run(command: str) -> None:
        subprocess.run(command, shell=True, cwd=tmp_path, check=True)

    data_dir = DataDir(tmp_path / "data")
    os.utime(data_dir.folder / LOCK_FILE, (1, 1))
    journal = Journal(data_dir.folder, "shop", "process", 1)
    run("cp -pR data copy")
    journal.files.stamp()
    run("chmod -R go-rwx data")
    assert journal.files.are_in_place()
    run("cp -pR copy/. data")
    assert not journal.files.are_in_place()
    journal.close()
    data_dir.close()


def test_journal_that_has_become_inaccessible_is_not_replaced(tmp_path: Path, monkeypatch) -> None:
    def deny(path, **options):
        raise PermissionError(path)

    journal = Journal(tmp_path, "shop", "process", 1)
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", deny)
        are_in_place = journal.files.are_in_place()
    journal.close()
    assert are_in_place


def test_copy_in_the_slot_of_a_node_is_set_aside(tmp_path: Path) -> None:
    root = tmp_path / ".zhero" / "shop"
    location = JournalLocation(lock_free_slot(root, []), root, "")
    Journal(location.folder, "shop", "process", 1).close()
    replace_with_copy(tmp_path / ".zhero")

    assert location.renew() == root / "0"
    assert [file.parent.name[:9] for file in root.rglob(DATABASE_FILE)] == [REPLACED_PREFIX]
    location.close()


def test_new_slot_has_no_journal_of_another_node(tmp_path: Path) -> None:
    root = tmp_path / ".zhero" / "shop"
    location = JournalLocation(lock_free_slot(root, []), root, "")
    shutil.rmtree(tmp_path / ".zhero")
    other = lock_free_slot(root, [])
    Journal(other.folder, "shop", "process", 1).close()
    other.close()

    assert location.renew() == root / "1"
    assert (root / "0" / DATABASE_FILE).exists()
    location.close()


@pytest.mark.parametrize("name", [DATABASE_FILE, WAL_FILE, LOCK_FILE, "intake", ""])
def test_journal_notices_that_one_of_its_files_was_moved(tmp_path: Path, name: str) -> None:
    data_dir = DataDir(tmp_path / "0")
    journal = Journal(data_dir.folder, "shop", "process", 1)
    try:
        assert journal.files.are_in_place()
        (data_dir.folder / name).rename(tmp_path / "elsewhere")
        assert not journal.files.are_in_place()
    finally:
        journal.close()
        data_dir.close()
