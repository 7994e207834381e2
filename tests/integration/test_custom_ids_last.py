"""A custom id lasts for `id_ttl`: a node refuses new custom ids instead of forgetting one."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._core.journal import writer
from zhero._model.schema.limits import Limits

pytestmark = pytest.mark.anyio

IDS = ["first", "second", "long" * 100]
APPROVAL = zhero.Message("approval", int, queued=True)


@zhero.task
async def charge() -> int:
    return 1


@zhero.task(delivery="at_most_once")
async def charge_once() -> None: ...


@zhero.task
async def parent() -> int:
    return await charge.invoke() + await APPROVAL.receive()


@pytest.fixture(autouse=True)
def _room_for_three_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._model.schema.limits.CUSTOM_ID_BYTES", 1 << 50)
    monkeypatch.setattr(
        "zhero._runtime.settings.settings.Limits", partial(Limits, ids_max_count=3, results_max_count=20)
    )


async def use_all_ids(node: zhero.Node) -> None:
    for custom_id in IDS:
        await (await charge.on(node).options(id=custom_id).enqueue()).result()
    for _ in range(30):  # These displace the results, and any id that can be forgotten.
        await (await charge_once.on(node).enqueue()).result()


async def check_ids_are_kept(node: zhero.Node) -> None:
    with pytest.raises(zhero.QueueFull, match=r"remembers 3 custom ids.*`id_ttl`"):
        await charge.on(node).options(id="another").enqueue()
    for custom_id in IDS:
        assert (await charge.on(node).options(id=custom_id).enqueue()).existed


@pytest.mark.parametrize("compacts", variants([False, True], in_ci=[True]))
async def test_custom_ids_survive_other_ids_and_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compacts: bool
) -> None:
    if compacts:
        monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    async with zhero.Node([charge, charge_once], data_dir=tmp_path) as node:
        await use_all_ids(node)
        await check_ids_are_kept(node)
    async with zhero.Node([charge, charge_once], data_dir=tmp_path) as node:
        await check_ids_are_kept(node)


async def test_custom_ids_survive_a_handoff() -> None:
    async with zhero.Node([charge, charge_once], name="first") as first:
        await use_all_ids(first)
        async with zhero.Node([charge, charge_once], name="second") as second:
            await until(lambda: has_two_members(second))
            await first.aclose()
            await check_ids_are_kept(second)


async def has_two_members(node: zhero.Node) -> bool:
    return len((await node.status()).members) == 2


async def test_ids_that_zhero_chooses_are_not_refused() -> None:
    async with zhero.Node([charge, charge_once, parent]) as node:
        await use_all_ids(node)
        job = await parent.enqueue()
        await APPROVAL.send(job.id, 2, key="not a custom id")
        assert await job.result() == 3
        await node.plan("often", charge_once, frequency="100ms", times=1)

        async def has_run() -> bool:
            return (await node.stats()).tasks["charge_once"]["succeeded"] == 31

        await until(has_run)
