"""A running node whose data directory is deleted, replaced or moved."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

import zhero
from tests.support.waiting import until
from zhero.runtime.journal.data_dir import DATABASE_FILE, LOCK_FILE, WAL_FILE, DataDir, lock_free_slot
from zhero.runtime.journal.journal import Journal
from zhero.runtime.journal.location import REPLACED_PREFIX, JournalLocation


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


DAMAGE = {
    "deleted": shutil.rmtree,
    "renamed": lambda folder: folder.rename(folder.with_name("old")),
    "replaced": replace_with_copy,
    "without WAL": lambda folder: (folder / WAL_FILE).unlink(),
    "without lock": lambda folder: (folder / LOCK_FILE).unlink(),
}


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
        DAMAGE[damage](folder)
        jobs.append(await later.enqueue(b"after"))

    assert caplog.text.count("has been written again") == 1
    assert any(folder.glob(f"{REPLACED_PREFIX}*/{DATABASE_FILE}")) == (damage == "replaced")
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


@pytest.mark.parametrize("name", [DATABASE_FILE, WAL_FILE, LOCK_FILE, ""])
@pytest.mark.parametrize("is_old", [False, True])
def test_journal_notices_that_one_of_its_files_was_moved(tmp_path: Path, name: str, is_old: bool) -> None:
    data_dir = DataDir(tmp_path / "0")
    journal = Journal(data_dir.folder, "shop", "process", 1)
    try:
        if is_old:
            os.utime(data_dir.folder, (0, 0))
        assert journal.files.are_in_place()
        (data_dir.folder / name).rename(tmp_path / "elsewhere")
        assert not journal.files.are_in_place()
    finally:
        journal.close()
        data_dir.close()
