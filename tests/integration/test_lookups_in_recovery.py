"""Tests that a node does not report a job as unknown while it is still recovering the journal that has it."""

import asyncio
import contextlib
import shutil

import pytest

import zhero
from zhero.queries.jobs import look_up

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@zhero.task(result_ttl=3600)
async def double(x: int) -> int:
    return 2 * x


@pytest.mark.parametrize("through_client", [False, True])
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
    shutil.move(slot, slot.with_name("1"))  # The next node takes the empty slot 0.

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


async def test_job_is_not_unknown_if_the_recovery_takes_too_long(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    monkeypatch.setattr("zhero.runtime.lookups.RECOVERY_WAIT_S", 0.1)
    monkeypatch.setattr("zhero.queries.jobs.look_up", lambda channel, call, *_: look_up(channel, call, 0))
    monkeypatch.setattr("zhero.runtime.lookups.HeldLookups._may_be_incomplete", lambda self: True)
    async with zhero.Node([double], data_dir="auto") as node, zhero.Client() as client:
        for call in (node.job, node.cancel, client.result):
            with pytest.raises(zhero.NotReached):
                await call("f" * 32)
        finished = await node.enqueue(double, {"x": 1})
        await finished.result()
        assert (await finished.cancel(), await node.cancel(finished.id)) == (False, False)
