"""The features that keep files: the journal, the inbox, the history, exports, and the places and secret of a host."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until
from zhero._runtime.storage.journal.orphans import inspect_journal

pytestmark = pytest.mark.release

SIZES = (1, 20_000, 200_000, 2_000_000)
"""One size for each way in which a journal stores arguments."""

PROGRAM = f"""
import sys, zhero

@zhero.task(name="digest")
async def digest(data: bytes) -> str: ...

if sys.argv[1] == "node":
    zhero.Node([digest], workers=0).start()
print(*[digest.enqueue_sync(b"\\r\\n\\x1a\\n" * (size // 4 + 1)).id for size in {SIZES}], flush=True)
sys.stdin.read()
"""
DIGESTS = [hashlib.sha256(b"\r\n\x1a\n" * (size // 4 + 1)).hexdigest() for size in SIZES]


@zhero.task(name="digest")
async def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory: a project with a required journal."""
    monkeypatch.setenv("ZHERO_DATA_DIR", "auto")
    monkeypatch.setenv("ZHERO_SOLO_AFTER", "0.5")
    folder = tmp_path / "shop"
    folder.mkdir()
    (folder / "zhero.toml").touch()
    (folder / "main.py").write_text(PROGRAM)
    monkeypatch.chdir(folder)
    return folder


@contextlib.contextmanager
def killed_afterwards(mode: str = "node") -> Iterator[list[str]]:
    """Run the program, and yield the ids of its jobs."""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "main.py", mode], stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().split()
        finally:
            process.kill()


def leave_jobs(mode: str = "node") -> list[str]:
    with killed_afterwards(mode) as ids:
        return ids


async def results(node: zhero.Node, ids: list[str]) -> list[str]:
    return [await node.result(job_id, PATIENCE_S) for job_id in ids]


def results_after_start(ids: list[str]) -> list[str]:
    async def main() -> list[str]:
        async with zhero.Node([digest]) as node:
            return await results(node, ids)

    return asyncio.run(main())


def problems(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


@pytest.mark.parametrize("durability", ["process", "power"])
def test_jobs_survive_a_kill(shop: Path, durability: str, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    monkeypatch.setenv("ZHERO_DURABILITY", durability)
    assert results_after_start(leave_jobs()) == DIGESTS
    assert [text for text in problems(caplog) if "task function replaced" not in text] == []
    shutil.rmtree(shop / ".zhero")  # This fails on Windows if the stopped node has left a file open.


def test_one_node_recovers_the_journals_of_two_killed_nodes(shop: Path) -> None:
    with killed_afterwards() as first, killed_afterwards() as second:
        assert len([*shop.glob(".zhero/*/*/journal.sqlite")]) == 2

    async def main() -> None:
        async with zhero.Node([digest]) as node:
            assert await results(node, first + second) == 2 * DIGESTS
            await until(lambda: len([*shop.glob(".zhero/*/*/journal.sqlite*")]) == 2)  # a database and its log

    asyncio.run(main())


def test_inspection_leaves_a_journal_unchanged(shop: Path) -> None:
    leave_jobs()
    (folder,) = shop.glob(".zhero/*/0")
    before = {file.name: file.read_bytes() for file in folder.glob("journal.*")}
    assert inspect_journal(folder).jobs == len(SIZES)
    assert {file.name: file.read_bytes() for file in folder.glob("journal.*")} == before


def test_damaged_journal_is_set_aside(shop: Path) -> None:
    leave_jobs()
    (file,) = shop.glob(".zhero/*/0/journal.sqlite")
    with contextlib.closing(sqlite3.connect(file)) as db, db:
        db.execute("UPDATE meta SET crc = crc + 1")
    assert results_after_start([]) == []
    assert [*file.parent.glob("damaged-*/journal.sqlite")]


def test_journal_is_written_again_after_a_clean_up(shop: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> list[str]:
        async with zhero.Node([digest], workers=0):
            job = await digest.enqueue(b"\r\n\x1a\n" * (SIZES[-1] // 4 + 1))
            shutil.rmtree(shop / ".zhero", ignore_errors=True)  # Windows keeps the files that are open.
            await until(lambda: "has been written again" in caplog.text)
            return [job.id]

    assert results_after_start(asyncio.run(main())) == DIGESTS[-1:]


def test_moved_project_keeps_its_jobs_and_a_copy_has_none(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def count_jobs() -> int:
        async with zhero.Node([digest], workers=0) as node:
            return len(await node.all_jobs())

    ids = leave_jobs()
    monkeypatch.chdir(shutil.copytree(shop, shop.with_name("copy"), copy_function=shutil.copyfile))
    assert asyncio.run(count_jobs()) == 0
    monkeypatch.chdir(shop.rename(shop.with_name("moved")))
    assert results_after_start(ids) == DIGESTS


def test_jobs_wait_in_the_inbox_while_no_node_runs(shop: Path) -> None:
    results_after_start([])
    ids = leave_jobs("producer")
    assert len([*shop.glob(".zhero/*/inbox/*.job")]) == len(SIZES)
    assert results_after_start(ids) == DIGESTS
    assert [*shop.glob(".zhero/*/inbox/*.job")] == []


def test_history_survives_a_restart(shop: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with zhero.Node([digest]):
            job = await digest.enqueue(b"")
            await job.result()
        async with zhero.Node([digest]) as node:
            assert [record.id for record in await node.history()] == [job.id]

    asyncio.run(main())
    assert problems(caplog) == []


@pytest.mark.parametrize("source", ["cluster", "journals"])
def test_exported_jobs_run_in_another_cluster(shop: Path, source: str) -> None:
    def export(*options: str) -> None:
        command = [sys.executable, "-m", "zhero", "export", "jobs.jsonl", *options]
        subprocess.run(command, check=True, stdin=subprocess.DEVNULL, timeout=2 * PATIENCE_S)

    async def main() -> None:
        async with zhero.Node([digest], cluster="other") as node:
            await node.import_jobs("jobs.jsonl")
            assert await results(node, ids) == DIGESTS

    Path("jobs.jsonl").write_text("an earlier export")
    with killed_afterwards() as ids:
        if source == "cluster":
            export()
    if source == "journals":
        export("--data-dir", ".zhero")
    asyncio.run(main())


def test_client_takes_the_place_of_a_killed_member(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        node = zhero.Node([digest])
        async with contextlib.AsyncExitStack() as stack:
            with killed_afterwards() as ids:
                await stack.enter_async_context(node)
                assert not node.is_member
                assert len(await node.all_jobs()) == len(SIZES)
            await until(lambda: node.is_member)
            assert await results(node, ids) == DIGESTS

    monkeypatch.setenv("ZHERO_NODES_PER_HOST", "1")
    asyncio.run(main())


def test_processes_find_each_other_in_the_default_directory(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    temp = shop.with_name("temp")
    temp.mkdir()
    for name in ("ZHERO_RUNTIME_DIR", "XDG_RUNTIME_DIR", "USERNAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("ZHERO_DATA_DIR", "none")
    monkeypatch.setenv("TMPDIR", str(temp))
    monkeypatch.setattr("tempfile.tempdir", None)
    # Keep both processes out of the directories of the user's real nodes.
    isolation = "import zhero._runtime.discovery.directory as d; d.standard_directories = lambda: (None, None)\n"
    monkeypatch.setattr("zhero._runtime.discovery.directory.standard_directories", lambda: (None, None))
    (shop / "main.py").write_text(isolation + PROGRAM)
    with killed_afterwards() as ids:
        assert results_after_start(ids) == DIGESTS
    assert len([*temp.glob("zhero-*/.secret")]) == 1
