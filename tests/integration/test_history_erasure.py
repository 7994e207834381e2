"""Tests of tags and erasures in the history of real nodes, also with the files and members of earlier releases."""

import asyncio
import sqlite3
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.erasures import erasure_at
from tests.support.released import CURRENT, PREVIOUS, Deployment, by_tier
from tests.support.waiting import PATIENCE_S
from zhero._model.rules.erasures import Erasures, key_of_job
from zhero._model.schema.ids import JobId, parse_job_id
from zhero._model.schema.limits import MIB
from zhero._model.schema.tags import tag_headers
from zhero._runtime.channel import channel_of
from zhero._runtime.history.counts import DAY_S
from zhero._runtime.history.queries import children_of, search
from zhero._runtime.history.records import Batch, Search, pack_details, unpack_details
from zhero._runtime.history.service import HistoryService
from zhero._runtime.history.store import Store

MARKER = "m4rker"
TAGS = (("tenant", "acme"),)
APPLICATION = """
import sys
import zhero

@zhero.task
async def note(text):
    return text

async def run(text):
    await hub.result((await hub.enqueue(note, {"text": text})).id)

async def texts():
    return sorted(job.result for job in await hub.history("note"))

async def search(*tags):
    from zhero._runtime.channel import channel_of
    from zhero._runtime.history import queries, records
    page = await queries.search(channel_of(hub).ask, records.Search(10), None, tags=tags)
    return [len(page), page.silent]

hub = zhero.Node([note], cluster="history", name=sys.argv[1], data_dir="data")
"""


@zhero.task
async def echo(text: str) -> str:
    return text


@zhero.task
async def parent() -> str:
    await echo.invoke("invoked")
    await (await echo.enqueue("enqueued")).result(PATIENCE_S)
    return "parent"


def id_of(job: Any) -> JobId:
    return parse_job_id(job.id) or JobId(0)


@pytest.mark.anyio
async def test_nodes_that_share_a_file_erase_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    services, start = list[HistoryService](), HistoryService.start
    monkeypatch.setattr(HistoryService, "start", lambda self, runner: services.append(self) or start(self, runner))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").touch()
    async with zhero.Node([echo], name="a", data_dir="auto") as node, zhero.Node([echo], name="b", data_dir="auto"):
        jobs = await node.enqueue_many(echo, [{"text": text} for text in (MARKER * 2_000, "kept")])
        await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs])
        assert len(await node.history()) == 2
        erasures = Erasures().adding([erasure_at(key_of_job(id_of(jobs[0])), int(time.time() * 1000) + 1)])
        results = asyncio.Queue[bool]()
        for service in services:
            service.erase(erasures, results.put_nowait)
        assert [await results.get(), await results.get()] == [True, True]
        assert [job.result for job in await node.history()] == ["kept"]
        contents = [file.read_bytes() for file in tmp_path.rglob("history.*")]
        assert [any(word.encode() in data for data in contents) for word in (MARKER, "kept")] == [False, True]


@pytest.mark.anyio
async def test_children_of_a_job_and_of_a_workflow(tmp_path: Path) -> None:
    async with zhero.Node([echo, parent], data_dir=tmp_path) as node:
        flow = zhero.Flow("flow")
        flow.add(echo, "step")
        for job, count in ((await parent.enqueue(), 2), (await flow.enqueue(), 1)):
            await job.result(PATIENCE_S)
            children, silent = await children_of(channel_of(node).ask, id_of(job))
            assert (len(children), silent) == (count, [])
            assert {(await node.job(f"{child:032x}")).name for child in children} == {"echo"}


@pytest.mark.anyio
async def test_entries_show_their_tags_and_are_found_by_them(tmp_path: Path) -> None:
    async with zhero.Node([echo, parent], data_dir=tmp_path) as node:
        await (await parent.options(tags=dict(TAGS)).enqueue()).result(PATIENCE_S)
        await (await echo.options(tags={"tenant": "acme2"}).enqueue("other")).result(PATIENCE_S)
        await (await echo.options(tags=dict(TAGS), run_in=60).enqueue("cancelled")).cancel()
        page = await search(channel_of(node).ask, Search(10, task="echo"), None, tags=TAGS)
        assert sorted(job.params["text"] for job in page) == ["cancelled", "enqueued", "invoked"]
        assert [job.tags for job in page] == [dict(TAGS)] * 3


def add_tagged_copy(file: Path) -> None:
    """Copy the newest entry with tags, and find both entries."""
    with closing(Store(file, DAY_S, 64 * MIB)) as store:
        (row,) = store.search(Search(1)).batch.rows
        details = pack_details(replace(unpack_details(row.details), labels=tag_headers(TAGS)))
        tagged = replace(row, position=row.position + 1, job=bytes(16), details=details)
        store.add(Batch([tagged]))
        assert store.search(Search(2)).batch.rows == [tagged, row]
        assert store.search(Search(2, tags=TAGS)).batch.rows == [tagged]


@pytest.mark.slow
@pytest.mark.parametrize("release", by_tier("0.3.0", PREVIOUS))
def test_file_is_upgraded_while_an_earlier_release_uses_it(tmp_path: Path, release: str) -> None:
    with Deployment(tmp_path, APPLICATION) as deployment:
        old = deployment.start(release, "old")
        old("run('first')")
        old.wait_until("await texts() == ['first']")
        (file,) = tmp_path.rglob("history.sqlite")
        add_tagged_copy(file)
        with closing(Store(file, DAY_S, 64 * MIB)) as store:
            original = JobId(int.from_bytes(store.search(Search(2)).batch.rows[1].job))
            store.add_erasures(Erasures().adding([erasure_at(key_of_job(original), int(time.time() * 1000) + 1)]))
            assert store.complete_erasures(lambda size_bytes: None)
        old("run('later')")
        old.wait_until("await texts() == ['first', 'later']")
        old.stop()
    with closing(sqlite3.connect(file)) as db:
        assert db.execute("PRAGMA user_version").fetchall() == [(2,)]
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.release
def test_previous_release_is_silent_in_a_search_by_tags(tmp_path: Path) -> None:
    with Deployment(tmp_path, APPLICATION.replace('"data"', "sys.argv[1]")) as deployment:
        old = deployment.start(PREVIOUS, "old")
        old("run('untagged')")
        new = deployment.start(CURRENT, "new")
        new.wait_until("await search() == [1, ()]")
        assert new(f"search(*{TAGS})") == [0, ["old"]]
