"""A scrub on real nodes: removed jobs leave no bytes in any file, and all other jobs stay."""

import asyncio
import shutil
import sqlite3
import sys
import threading
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

import zhero
from tests.support.markers import files_with
from tests.support.power_failure import SyncedDisk
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero._model.rules.erasures import Erasures
from zhero._runtime.storage.journal.journal import Journal

pytestmark = pytest.mark.anyio

MARKER = "secret-of-acme"
SIZES = [20, 20_000, 70_000, 1_100_000]


@zhero.task(result_ttl=0, queue="unserved")
async def waits(text: str) -> None: ...


@zhero.task(result_ttl="1h")
async def kept_result(text: str) -> str:
    return text


@zhero.task(result_ttl="300ms", retries=0)
async def works(size: int, fails: bool) -> str:
    text = text_of(size)
    await zhero.current().save(text[:5_000])
    if fails:
        raise ValueError(text[:100])
    return text


def text_of(size: int, word: str = MARKER) -> str:
    return (word * size)[:size]


def new_node(data_dir: Path, **settings) -> zhero.Node:
    return zhero.Node([waits, kept_result, works], data_dir=data_dir, history=0, queues="default:4", **settings)


async def scrub(node: zhero.Node) -> bool:
    result, driver = asyncio.get_running_loop().create_future(), node._driver
    driver._engine._parts.journal.scrub(Erasures(), result.set_result)
    driver._stepper.feed(driver._engine.process_pending)
    return await asyncio.wait_for(result, PATIENCE_S)


@pytest.mark.parametrize("layout", variants(["one", "shared", "separate"], in_ci=["one"]))
async def test_scrub_leaves_no_bytes_of_removed_jobs_and_keeps_the_others(tmp_path, layout):
    def new_nodes() -> list[zhero.Node]:
        if layout == "separate":
            return [new_node(tmp_path / zone, zone=zone, durability="auto") for zone in "ab"]
        return [new_node(tmp_path / "data", durability="auto") for _ in range(1 + (layout == "shared"))]

    kept: list[str] = []
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(node) for node in new_nodes()]
        await until(lambda: all(len(node.members()) == len(nodes) for node in nodes))
        node = nodes[0]

        def enqueue(text: str) -> str:
            return node.enqueue_sync(waits, {"text": text}).id

        results = [await node.enqueue(kept_result, {"text": text_of(size, "other")}) for size in SIZES]
        removed = [await asyncio.to_thread(enqueue, text_of(size)) for size in SIZES]
        kept += [await asyncio.to_thread(enqueue, text_of(size, "other")) for size in SIZES]
        finished = [await node.enqueue(works, {"size": size, "fails": False}) for size in SIZES]
        failed = await node.enqueue(works, {"size": 100, "fails": True})
        await until(node.failed_jobs)
        assert all(await asyncio.gather(*map(scrub, nodes)))  # The jobs and results are now in snapshots too.
        assert await node.discard(failed.id)
        await until(lambda: all_are_unknown(node, [*finished, failed]))
        is_done = threading.Event()

        def keep_enqueueing() -> None:
            while not is_done.wait(0.002):
                kept.append(enqueue(text_of(SIZES[2] if len(kept) % 20 == 0 else 20, "other")))

        async def is_in_every_intake() -> bool:
            removed.append(await asyncio.to_thread(enqueue, MARKER))
            suffixes = {file.suffix for file in files_with(MARKER, *tmp_path.glob("*/*/intake"))}
            return suffixes >= ({"", ".witnessed"} if layout == "separate" else {""})

        callers = asyncio.gather(*[asyncio.to_thread(keep_enqueueing) for _ in range(2)])
        try:
            removed += [await asyncio.to_thread(enqueue, text_of(size)) for size in SIZES]
            await until(is_in_every_intake)
            assert all(await asyncio.gather(*map(node.cancel, removed)))
            assert all(await asyncio.gather(*map(scrub, nodes)))
        finally:
            is_done.set()
            await callers
        assert files_with(MARKER, tmp_path) == []
    assert files_with(MARKER, tmp_path) == []
    async with AsyncExitStack() as stack:
        nodes = await asyncio.gather(*map(stack.enter_async_context, new_nodes()))
        assert set(await nodes[0].all_jobs()) == set(kept)
        assert [await nodes[0].result(job.id, PATIENCE_S) for job in results] == [text_of(it, "other") for it in SIZES]


async def all_are_unknown(node: zhero.Node, jobs: list[zhero.Job]) -> bool:
    views = await asyncio.gather(*[node.job(job.id) for job in jobs], return_exceptions=True)
    return all(isinstance(view, zhero.JobNotFound) for view in views)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
async def test_power_failure_during_a_scrub_loses_no_job_and_after_it_restores_no_bytes(tmp_path, monkeypatch):
    root, accepted, moments = tmp_path / "data", [], []
    monkeypatch.setattr("zhero._core.journal.scrub.PART_BYTES", 1)

    def cut_power_after(method):
        def call(journal, *arguments):
            result = method(journal, *arguments)
            moments.append(({*accepted}, disk.cut_power()))
            return result

        return call

    def enqueue(text: str) -> str:
        return node.enqueue_sync(waits, {"text": text}).id

    with closing(SyncedDisk(monkeypatch)) as disk:
        async with new_node(root, durability="auto") as node:
            accepted += [job.id for job in await waits.enqueue_many([{"text": "other"}] * 300)]
            assert await scrub(node)
            for size in SIZES:
                assert await node.cancel(await asyncio.to_thread(enqueue, text_of(size)))
            with monkeypatch.context() as patch:
                for name in ("_sync_files", "between_writes", "purge"):
                    patch.setattr(Journal, name, cut_power_after(getattr(Journal, name)))
                scrubbing = asyncio.create_task(scrub(node))
                while not scrubbing.done():
                    accepted.append(await asyncio.to_thread(enqueue, text_of(SIZES[len(accepted) % 3], "other")))
            assert scrubbing.result()
        for jobs, image in moments:
            disk.reboot(image, root)
            is_clean = not files_with(MARKER, root)
            async with new_node(root, durability="auto") as node:
                assert jobs <= set(await node.all_jobs()) <= set(accepted)
            assert not [*root.glob("*/damaged-*")]
        assert is_clean


async def test_scrub_deletes_the_outdated_journal_of_its_node_and_names_the_other_old_ones(tmp_path, caplog):
    async with new_node(tmp_path / "data") as node:
        job, folder = await node.enqueue(waits, {"text": MARKER}), tmp_path / "data" / "0"
        assert await scrub(node)
        for name in ("replaced-1", "replaced-2", "damaged-3"):
            (folder / name).mkdir()
            shutil.copy(folder / "journal.sqlite", folder / name)
        with closing(sqlite3.connect(folder / "replaced-2" / "journal.sqlite", autocommit=True)) as db:
            db.execute("UPDATE meta SET body = x'01' WHERE key = 'node'")
        await job.cancel()
        assert await scrub(node)
        assert {file.parent.name for file in files_with(MARKER, tmp_path)} == {"replaced-2", "damaged-3"}
    assert caplog.text.count("erased data may remain in an old journal") == 2


async def test_scrub_fails_while_a_file_cannot_be_removed_and_is_then_repeated(tmp_path, caplog):
    async with new_node(tmp_path / "data") as node:
        obstacle = tmp_path / "data" / "0" / "payloads" / "left-behind"
        obstacle.mkdir()
        assert not await scrub(node)
        assert "erased data is still on disk" in caplog.text
        await node.enqueue(waits, {"text": "The journal still works."})
        obstacle.rmdir()
        obstacle.write_text(MARKER)
        await until(lambda: not files_with(MARKER, tmp_path))
