"""Tests that a node which may not act starts nothing, and shows why."""

import asyncio
import logging
import time

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._model.schema.limits import PROFILES

pytestmark = pytest.mark.anyio


@zhero.task
async def ship() -> None: ...


@pytest.mark.slow
async def test_job_in_the_executor_starts_after_a_stall_only_when_the_membership_is_confirmed(caplog):
    caplog.set_level(logging.INFO, "zhero")
    profile = PROFILES["lan"]

    @zhero.task
    async def work(blocks: bool) -> bool:
        if blocks:
            time.sleep((profile.pause_ms + 2 * profile.heartbeat_ms) / 1000)
        return "membership confirmed" in caplog.text

    async with zhero.Node([work], workers=2) as node, zhero.Node(workers=0):
        await until(lambda: len(node.members()) == 2)
        jobs = await node.enqueue_many(work, [{"blocks": True}, {"blocks": False}])
        assert await asyncio.gather(*[job.result() for job in jobs]) == [False, True]


@pytest.mark.release
async def test_log_and_waiting_reason_show_why_a_node_starts_no_jobs(caplog):
    caplog.set_level(logging.INFO, "zhero")
    options = {"partition": "majority", "quorum": 2, "profile": "fast", "drain_timeout": 0.1}
    async with zhero.Node([ship], **options) as node:
        async with zhero.Node([ship], **options):
            await until(lambda: len(node.members()) == 2)
            job = await node.enqueue(ship, run_in=3)
        await until(lambda: "this node starts no jobs yet, because it cannot reach a majority" in caplog.text)
        async with asyncio.timeout(30):
            while (reason := (await node.job(job.id)).reason).kind == "due":
                await asyncio.sleep(0.1)
        assert (reason.kind, reason.text) == (
            "not_ready",
            "its node starts no jobs, because it cannot reach a majority of the members",
        )


@pytest.mark.parametrize(
    ("quorum", "has_journal", "warns"),
    variants([(None, False, True), (1, False, False), (None, True, False)], in_ci=[(None, False, True)]),
)
async def test_majority_mode_warns_without_a_durable_journal_or_a_quorum(caplog, tmp_path, quorum, has_journal, warns):
    storage = {"data_dir": tmp_path / "data", "durable_disk": True} if has_journal else {}
    async with zhero.Node([ship], partition="majority", quorum=quorum, **storage):
        assert ("set `quorum`" in caplog.text) is warns
