"""Tests that a node does not report a job as unknown while it is still recovering the journal that has it."""

import asyncio
import contextlib
import os
import shutil
import sqlite3
import sys
import time
from datetime import timedelta
from typing import get_args

import httpx2
import pytest
from fastapi import FastAPI

import zhero
import zhero.fastapi
from tests.support.ports import free_port
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._core.failover import awaited_journals
from zhero._core.membership.missing import MissingMembers
from zhero._runtime.driver import adoption

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@zhero.task(result_ttl=3600)
async def double(x: int) -> int:
    return 2 * x


async def add_journal_before(slot, **options):
    """Move the journal in slot 0 to slot 1, and put an empty one in its place, which the next node takes."""
    shutil.move(slot, slot.with_name("aside"))
    async with zhero.Node([double], **options):
        pass
    shutil.move(slot.with_name("aside"), slot.with_name("1"))


@pytest.mark.parametrize("through_client", variants([False, True], in_ci=[True]))
async def test_job_lookups_wait_until_all_local_journals_have_been_recovered(tmp_path, monkeypatch, through_client):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    options = {"data_dir": "auto", "durability": "process"}
    async with zhero.Node([double], **options) as old:
        finished = await old.enqueue(double, {"x": 1})
        await finished.result()
        waiting, unwanted = [await old.enqueue(double, {"x": 2}, run_in=3600) for _ in range(2)]
        await old.enqueue(double, {"x": 3}, run_in=3600, id="own-id")
    slot = old.settings.data_dir / "0"
    await add_journal_before(slot, **options)

    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        hub = await stack.enter_async_context(zhero.Node([double], **options))
        if through_client:
            hub = await stack.enter_async_context(zhero.Client())
        result, view, named, cancelled, unknown = await asyncio.gather(
            hub.result(finished.id),
            hub.job(waiting.id),
            hub.job("own-id"),
            hub.cancel(unwanted.id),
            hub.job("f" * 32),
            return_exceptions=True,
        )
    assert (result, cancelled) == (2, True)
    assert (view.params, named.params) == ({"x": 2}, {"x": 3})
    assert isinstance(unknown, zhero.JobNotFound)


@pytest.mark.release
@pytest.mark.parametrize("has_empty_journal", variants([False, True], in_ci=[False]))
async def test_node_with_a_fixed_port_recovers_every_journal(tmp_path, monkeypatch, has_empty_journal):
    monkeypatch.chdir(tmp_path)
    address = {"bind": f"tcp://0.0.0.0:{free_port()}", "advertise": "tcp://127.0.0.1:0", "secret": "s3cr3t" * 6}
    options = {"data_dir": "auto", "cluster": "shop", **address}
    async with zhero.Node([double], **options) as old:
        job = await old.enqueue(double, {"x": 2}, run_in=3600)
    slot = old.settings.data_dir / "0"
    if has_empty_journal:
        await add_journal_before(slot, **options)
    else:  # as after a reload
        shutil.move(slot, slot.with_name("1"))

    async with zhero.Node([double], **options) as node:
        assert (await node.job(job.id)).params == {"x": 2}


@pytest.mark.release
@pytest.mark.parametrize("has_fixed_port", variants([False, True], in_ci=[True]))
async def test_journal_is_recovered_with_a_majority_or_an_advertised_port(tmp_path, monkeypatch, has_fixed_port):
    monkeypatch.chdir(tmp_path)
    address, order = f"tcp://127.0.0.1:{free_port()}", []
    setting = {"bind": address, "advertise": address} if has_fixed_port else {"partition": "majority"}
    options = {"data_dir": "auto", "cluster": "shop", **setting}

    @zhero.task(name="book", in_order=True)
    async def book(number: int) -> None:
        order.append(number)

    async with zhero.Node([book], workers=0, **options) as old:
        earlier = [await old.enqueue(book, {"number": number}) for number in (1, 2)]
    await add_journal_before(old.settings.data_dir / "0", **options)

    async with zhero.Node([book], **options) as node:
        await (await node.enqueue(book, {"number": 3})).result(timeout=60)
        assert [(await node.job(job.id)).status for job in earlier] == ["succeeded"] * 2
    assert order == [1, 2, 3]


async def test_job_in_a_journal_that_cannot_be_recovered_is_out_of_reach(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    options = {"data_dir": "auto", "cluster": "shop"}
    async with zhero.Node([double], **options) as old:
        assert await old.plans() == []  # Nothing is missing yet, so this logs no warning.
        hidden = await old.enqueue(double, {"x": 2}, run_in=3600)
        await old.enqueue(double, {"x": 3}, run_in=3600, id="own-id")
        await old.plan("hourly", double, {"x": 4}, frequency=timedelta(hours=1))
    await add_journal_before(old.settings.data_dir / "0", **options)
    with contextlib.closing(sqlite3.connect(old.settings.data_dir / "1" / "journal.sqlite")) as database:
        database.execute("PRAGMA user_version = 99")  # as if a later release had written it

    async with zhero.Node([double], **options) as node, zhero.Client(cluster="shop") as client:
        for call in (node.job, node.cancel, client.result):
            with pytest.raises(zhero.JobOutOfReach, match="a journal that no node uses has jobs"):
                await call(hidden.id)
        for call, name in ((double.get_job, "own-id"), (node.remove_plan, "hourly"), (client.pause_plan, "hourly")):
            with pytest.raises(zhero.JobOutOfReach, match=name):
                await call(name)
        with pytest.raises(zhero.JobOutOfReach, match="whether the dynamic schedule 'hourly' exists"):
            await node.pause_plan("hourly")
        with pytest.raises(zhero.JobOutOfReach, match="safe to send it again"):
            await zhero.Message("approval", bool).send(hidden.id, True)
        assert [await hub.plans() for hub in (node, client, node, client)] == [[]] * 4
        assert caplog.text.count("dynamic schedules may exist") == 2  # once for the node, and once for the client
        await node.plan("daily", double, {"x": 5}, frequency=timedelta(days=1))
        assert [plan.name for plan in await client.plans()] == ["daily"]
        app = FastAPI()
        app.include_router(zhero.fastapi.router(may_see=lambda request, job_id: True), prefix="/jobs")
        app.dependency_overrides[get_args(zhero.fastapi.Node)[1].dependency] = lambda: node
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://shop") as http:
            for route in ("", "/events"):
                assert (await http.get(f"/jobs/{hidden.id}{route}")).status_code == 503
        finished = await node.enqueue(double, {"x": 1})
        await finished.result()
        assert (await finished.cancel(), await node.cancel(finished.id)) == (False, False)
        assert (await client.job(finished.id)).status == "succeeded"


async def test_history_answers_for_finished_jobs_while_a_partition_is_possible(tmp_path, monkeypatch):
    monkeypatch.setattr(MissingMembers, "has_any", lambda *_: True)
    options = {"data_dir": tmp_path / "data", "cluster": "shop"}
    async with zhero.Node([double], **options) as old:
        jobs = [await old.enqueue(double, {"x": 2}, id=key) for key in (None, "own-id")]
        assert [await job.result() for job in jobs] == [4, 4]
    for file in old.settings.data_dir.glob("*/journal.sqlite*"):  # Only the history is left.
        file.unlink()

    async with zhero.Node([double], **options) as node:
        for job in jobs:
            assert await node.result(job.id) == await (await double.get_job(job.id)).result() == 4
            assert (await node.job(job.id)).status == "succeeded"
        with pytest.raises(zhero.JobNotFound, match="its status is succeeded"):
            await node.retry(jobs[0].id)
        assert await node.cancel(jobs[0].id) is False
        with pytest.raises(zhero.JobNotFound):
            await zhero.Message("approval", bool).send(jobs[0].id, True)
        for call in (node.result, node.job, node.cancel, node.retry, double.get_job):
            for job_id in ("0" * 31 + "1", "elsewhere"):
                with pytest.raises(zhero.JobOutOfReach, match="network partition"):
                    await call(job_id)
        with pytest.raises(zhero.JobOutOfReach):
            await node.erase("elsewhere")


@pytest.mark.release
@pytest.mark.parametrize("has_fixed_port", variants([False, True], in_ci=[False]))
async def test_node_whose_recovery_is_not_assured_opens_the_newest_journal(tmp_path, monkeypatch, has_fixed_port):
    monkeypatch.chdir(tmp_path)
    options, address = {"data_dir": "auto", "cluster": "shop"}, f"tcp://127.0.0.1:{free_port()}"
    majority = {"partition": "majority"}
    monkeypatch.setattr(adoption.JournalAdopter, "_lock_orphans", lambda *_: [])  # The first journal must stay.
    async with (
        zhero.Node([double], **options, **majority) as first,
        zhero.Node([double], **options, **majority) as last,
    ):
        await last.enqueue(double, {"x": 1}, run_in=3600)  # This waits until the node has joined.
        await first.aclose()
        job = await last.enqueue(double, {"x": 2}, run_in=3600)

    options |= {"bind": address, "advertise": address} if has_fixed_port else majority
    async with zhero.Node([double], **options) as node:
        assert (await node.job(job.id)).params == {"x": 2}


@pytest.mark.release
async def test_journal_of_a_failed_start_does_not_replace_that_of_a_former_member(tmp_path, monkeypatch):
    """The node would otherwise forget the former members, and take itself for a majority."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(adoption.JournalAdopter, "_lock_orphans", lambda *_: [])
    address = f"tcp://127.0.0.1:{free_port()}"
    options = {"data_dir": "auto", "cluster": "shop", "partition": "majority", "bind": address, "advertise": address}
    async with zhero.Node([double], **options) as member:
        job = await member.enqueue(double, {"x": 1}, run_in=3600)
        for _ in range(2):
            with pytest.raises(zhero.ZheroError, match="already in use"):
                await zhero.Node([double], **options).__aenter__()
    root = member.settings.data_dir
    assert sorted(file.parent.name for file in root.glob("*/journal.sqlite")) == ["0", "1"]
    os.utime(root / "1" / "journal.sqlite", (time.time() + 60,) * 2)

    async with zhero.Node([double], **options) as node:
        assert (await node.job(job.id)).params == {"x": 1}


@pytest.mark.parametrize("is_orphaned", [False, pytest.param(True, marks=pytest.mark.release)])
async def test_unreadable_journal_is_reported_as_a_loss(tmp_path, monkeypatch, is_orphaned):
    monkeypatch.chdir(tmp_path)
    options = {"data_dir": "auto", "cluster": "shop"}
    async with zhero.Node([double], **options) as old:
        job = await old.enqueue(double, {"x": 2}, run_in=3600)
        await old.enqueue(double, {"x": 3}, run_in=3600, id="own-id")
    slot = old.settings.data_dir / "0"
    (slot / "journal.sqlite").write_bytes(b"x" * 4096)
    if is_orphaned:
        await add_journal_before(slot, **options)

    for _ in range(2):  # The report outlives a restart.
        async with zhero.Node([double], **options) as node:
            for job_id in (job.id, "own-id"):
                with pytest.raises(zhero.JobOutOfReach):
                    await node.job(job_id)
            (problem,) = await node.problems()
            assert (problem.kind, problem.blocks_restart) == ("possible_loss", False)
            assert "found a damaged journal" in problem.text


@pytest.mark.release
async def test_nodes_that_join_late_do_not_wait_for_their_own_journals(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(adoption, "RECOVERY_WAIT_S", 4)
    monkeypatch.setattr(awaited_journals, "WAIT_MAX_MS", 3_600_000)
    options = {"data_dir": "auto", "cluster": "shop", "secret": "s3cr3t" * 6, "solo_after": 6}
    nodes = [zhero.Node([double], join=f"tcp://127.0.0.1:{free_port()}", **options) for _ in range(2)]
    async with contextlib.AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        for node in nodes:
            assert await (await node.enqueue(double, {"x": 1})).result(timeout=20) == 2


@pytest.mark.release
async def test_stopping_node_names_a_dead_member_whose_journal_it_will_not_recover(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "zhero.toml").write_text('cluster = "shop"')
    monkeypatch.setenv("ZHERO_DATA_DIR", "auto")
    has_started, may_end = asyncio.Event(), asyncio.Event()

    @zhero.task
    async def slow() -> None:
        has_started.set()
        await may_end.wait()

    program = "import sys, zhero; zhero.Node(name='other', workers=0).start(); sys.stdin.read()"
    other = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdin=asyncio.subprocess.PIPE)
    async with zhero.Node([slow], name="stopping") as node:
        await until(lambda: any(member.name == "other" and member.joined for member in node.members()))
        await slow.enqueue()
        await has_started.wait()
        closing = asyncio.ensure_future(node.aclose())
        await until(lambda: node.state == "draining")
        other.kill()
        await other.wait()
        await until(lambda: [member.standing for member in node.members()].count("alive") == 1)
        silent = (await node.all_jobs()).silent
        may_end.set()
        await closing
    assert silent == ("other",)
