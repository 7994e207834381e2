"""With `then="replace"` or `"again"` the newest enqueue wins, and every id that an enqueue returns can be looked up."""

from __future__ import annotations

import asyncio
import contextvars
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
TIMEOUT_S = 10.0
USER: contextvars.ContextVar[str] = contextvars.ContextVar("user")
MINUTE = zhero.Backoff(first_ms=60_000, factor=1, jitter=0)


class Index:
    """A unique task whose run for the text "old" fails when the test allows it."""

    def __init__(self, then: Any, **options: Any) -> None:
        self.texts: list[str] = []
        self.has_started, self.may_fail = asyncio.Event(), asyncio.Event()

        @zhero.task(name="index", unique=zhero.Unique("page", then), **options)
        async def index(page: str, text: str) -> str:
            self.texts.append(text)
            if text == "old":
                self.has_started.set()
                await self.may_fail.wait()
                raise ConnectionError
            return text

        self.task = index


@pytest.mark.parametrize("then", variants(["replace", "again"], in_ci=["replace"]))
async def test_older_job_is_not_retried_and_shares_the_newer_result(then: str) -> None:
    index = Index(then, retries=3)
    async with TestNode([index.task]) as node, asyncio.timeout(TIMEOUT_S):
        old = await index.task.enqueue("home", "old")
        waiting = asyncio.ensure_future(old.result())
        await index.has_started.wait()
        await index.task.enqueue("home", "new")
        index.may_fail.set()
        await node.advance(3600)
        assert index.texts == ["old", "new"]
        assert await waiting == await node.result(old.id) == "new"


@pytest.mark.parametrize("then", variants(["replace", "again"], in_ci=["replace"]))
async def test_superseded_failed_job_cannot_be_retried_even_after_a_restart(then: str, tmp_path: Path) -> None:
    index = Index(then, result_ttl=0)
    index.may_fail.set()
    async with zhero.Node([index.task], data_dir=tmp_path) as node, asyncio.timeout(TIMEOUT_S):
        old, other = [await index.task.enqueue(page, "old") for page in ("home", "about")]
        await asyncio.gather(old.result(), other.result(), return_exceptions=True)
        await (await index.task.enqueue("home", "new")).result()
        await (await index.task.options(run_in=3600).enqueue("about", "new")).cancel()
    async with zhero.Node([index.task], data_dir=tmp_path) as node:
        assert not await node.retry(old.id)
        assert await node.retry(other.id)
        assert await node.discard(old.id)


async def test_replacement_brings_its_own_context_priority_and_tries() -> None:
    runs: list[tuple[str, str, int]] = []

    @zhero.task(unique=zhero.Unique("page", "again"), retries=2, backoff=MINUTE)
    async def publish(page: str, text: str) -> None:
        runs.append((text, USER.get(), zhero.current().tries))
        raise ConnectionError

    async with TestNode([publish], middleware=[zhero.Carry(USER)]) as node:
        USER.set("ann")
        await publish.enqueue("home", "old")
        await node.advance(90)
        USER.set("bob")
        job = await publish.options(priority=50).enqueue("home", "new")
        assert (await job.view()).priority == 50
        await node.advance(3600)
    assert runs == [("old", "ann", 1), ("old", "ann", 2), *[("new", "bob", tries) for tries in (1, 2, 3)]]


async def test_replacement_with_a_lower_priority_loses_its_place() -> None:
    index = Index("replace")
    async with TestNode([index.task], workers=1) as node:
        await node.pause("index")
        await index.task.options(priority=9).enqueue("home", "urgent")
        await index.task.options(priority=5).enqueue("about", "important")
        await index.task.enqueue("home", "not urgent")
        await node.resume("index")
        await node.advance()
    assert index.texts == ["important", "not urgent"]


@zhero.task(unique=zhero.Unique("customer", per=3600))
async def sync(customer: int) -> str:
    return f"synced {customer}"


async def test_id_of_a_duplicate_refers_to_the_existing_job_across_restarts(tmp_path: Path) -> None:
    async with zhero.Node([sync], data_dir=tmp_path) as node, asyncio.timeout(TIMEOUT_S):
        await node.pause("sync")
        first = await sync.enqueue(7)
        while_waiting = sync.enqueue_soon(7).id
        await sync.enqueue(7)
    async with zhero.Node([sync], data_dir=tmp_path) as node, asyncio.timeout(TIMEOUT_S):
        assert (await node.job(while_waiting)).id == first.id != while_waiting
        await node.resume("sync")
        assert await node.result(while_waiting) == "synced 7"
        after_success = sync.enqueue_soon(7).id
        await sync.enqueue(7)
    async with zhero.Node([sync], data_dir=tmp_path) as node, asyncio.timeout(TIMEOUT_S):
        assert await node.result(while_waiting) == await node.result(after_success) == "synced 7"


async def test_id_of_a_duplicate_works_on_other_nodes_after_the_leader_leaves() -> None:
    leader, other = zhero.Node([sync], cluster="aliases"), zhero.Node([sync], cluster="aliases")
    async with asyncio.timeout(3 * TIMEOUT_S), leader, other:
        first = await sync.on(other).options(run_in=3600).enqueue(7)
        duplicate = sync.on(other).enqueue_soon(7).id
        await sync.on(other).enqueue(7)
        assert (await other.job(duplicate)).id == first.id
        await leader.aclose()
        assert await other.cancel(duplicate)
        with pytest.raises(zhero.JobCancelled):
            await other.result(first.id)
