"""A `data_dir` path serves several workers, and the single journal of an earlier release still opens."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import zhero
from tests.support.released import CURRENT, PREVIOUS, Deployment
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._runtime.storage.journal import configured_root

pytestmark = pytest.mark.anyio

APPLICATION = """
import os, zhero

@zhero.task
def remind(data: bytes) -> None: ...

async def sizes():
    return sorted(len(job.params["data"]) for job in (await hub.all_jobs()).values())

hub = zhero.Node([remind], cluster="shop", data_dir="data")
"""
SIZES = [1, 100_000, 2_000_000]


@zhero.task
def remind(data: bytes) -> None: ...


def node_in(folder: Path, cluster: str = "shop") -> zhero.Node:
    return zhero.Node([remind], cluster=cluster, data_dir=folder)


async def write_single_journal(folder: Path) -> str:
    """Leave a journal directly in `folder`, and return the id of its job."""
    async with node_in(folder.with_name("source")):
        job = await remind.options(run_in="1h").enqueue(bytes(2_000_000))
    (folder.with_name("source") / "0").rename(folder)
    return job.id


async def test_workers_share_a_path_and_one_of_them_recovers_all_jobs(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    async with node_in(folder) as first, node_in(folder) as second:
        await until(lambda: len(first.members()) == len(second.members()) == 2)
        jobs = [await node.enqueue(remind, {"data": b""}, run_in="1h") for node in (first, second)]
        assert sorted(file.parent.name for file in folder.rglob("journal.sqlite")) == ["0", "1"]
    assert not (tmp_path / ".gitignore").exists()
    assert configured_root.has_all_peers(folder)
    async with node_in(folder) as node:
        assert set(await node.all_jobs()) == {job.id for job in jobs}


@pytest.mark.slow
@pytest.mark.parametrize("has_two_slots", variants([False, True], in_ci=[True]))
def test_at_most_once_job_stays_held_for_an_absent_peer_with_another_path(tmp_path: Path, has_two_slots) -> None:
    source = APPLICATION.replace('data_dir="data"', "data_dir=sys.argv[1], solo_after=0.2").replace(
        "@zhero.task", 'import sys\n@zhero.task(delivery="at_most_once")'
    )
    with Deployment(tmp_path, source) as deployment:
        first, second = (deployment.start(CURRENT, name) for name in "ab")
        first.wait_until("len(hub.members()) == 2")
        if has_two_slots:
            (tmp_path / "a" / "1").mkdir(0o700)
        job = first("(await remind.options(run_in='1h').enqueue(b'')).id")
        first.kill()
        second.wait_until("hub.is_owner")
        second(f"[await hub.wake({job!r}), await hub.result({job!r})]")
        second.kill()
        first = deployment.start(CURRENT, "a")
        first.wait_until("not hub._driver.needs_local_journals and hub._driver.is_settled")
        assert first("(await hub.status()).held") == 1


@pytest.mark.release
def test_single_journal_of_the_previous_release_opens_in_two_workers(tmp_path: Path) -> None:
    with Deployment(tmp_path, APPLICATION) as deployment:
        old = deployment.start(PREVIOUS, "old")
        old(f"[(await remind.options(run_in='1h').enqueue(os.urandom(size))).id for size in {SIZES}]")
        with pytest.raises(AssertionError, match="DataDirLocked"):
            deployment.start(CURRENT, "early")
        old.kill()
        nodes = [deployment.start(CURRENT, name) for name in "ab"]
        assert [node("sizes()") for node in nodes] == [SIZES, SIZES]
        assert not (tmp_path / "data" / "journal.sqlite").exists()


@pytest.mark.parametrize(
    "moved", variants([["payloads"], ["payloads", "intake", "journal.sqlite"]], in_ci=[["payloads"]])
)
async def test_interrupted_move_of_a_single_journal_is_finished(tmp_path: Path, moved: list[str]) -> None:
    folder = tmp_path / "data"
    job = await write_single_journal(folder)
    (folder / configured_root.MOVING_DIR).mkdir(0o700)
    for name in moved:
        (folder / name).rename(folder / configured_root.MOVING_DIR / name)
    async with node_in(folder) as node:
        assert (await node.job(job)).params == {"data": bytes(2_000_000)}


@pytest.mark.parametrize("copied", variants(["source", "source/0"], in_ci=["source"]))
async def test_copied_directory_is_refused(tmp_path: Path, copied: str) -> None:
    async with node_in(tmp_path / "source"):
        pass
    shutil.copytree(tmp_path / copied, tmp_path / "copy")
    with pytest.raises(zhero.DataDirInvalid, match="was copied or restored"):
        await node_in(tmp_path / "copy").__aenter__()


@pytest.mark.parametrize("opened", variants(["", "0"], in_ci=["0"]))
async def test_directory_that_all_users_can_write_to_is_refused(tmp_path: Path, opened: str) -> None:
    async with node_in(tmp_path / "data"):
        pass
    (tmp_path / "data" / opened).chmod(0o777)
    with pytest.raises(zhero.DataDirInvalid, match="writable by all users"):
        await node_in(tmp_path / "data").__aenter__()


async def test_another_cluster_cannot_use_the_path(tmp_path: Path) -> None:
    async with node_in(tmp_path / "data"):
        with pytest.raises(zhero.DataDirLocked, match="in use by the cluster 'shop'"):
            await node_in(tmp_path / "data", "blog").__aenter__()
    with pytest.raises(zhero.DataDirInvalid, match="journal of cluster 'shop'"):
        await node_in(tmp_path / "data", "blog").__aenter__()
