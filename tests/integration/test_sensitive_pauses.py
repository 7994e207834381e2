"""Tests of sensitive values in pauses, and of values that a deploy marks as sensitive."""

from __future__ import annotations

import asyncio
from typing import Annotated

import pytest

import zhero
from tests.support.seeds import variants
from zhero._dashboard.actions import run_action
from zhero.testing import TestNode


def test_dashboard_resumes_the_pause_of_a_hidden_key() -> None:
    @zhero.task(sensitive=["token"])
    async def sync(token: Annotated[str, zhero.Limit(rate="10/s")]) -> None:
        raise zhero.TooMany(run_in=3600)

    async def main() -> None:
        async with TestNode([sync]) as node:
            await node.enqueue(sync, {"token": "s3cret"})
            await node.advance()
            assert [pause.where for pause in (await node.status()).pauses] == [{"token": "(hidden)"}]
            assert await run_action(node, "resume", b'{"task": "sync"}', "ann") == {"done": True}
            assert not (await node.status()).pauses

    asyncio.run(main())


@pytest.mark.parametrize("where", variants([None, {"token": "s3cret"}], in_ci=[None]))
def test_pause_is_hidden_and_can_be_lifted_after_its_argument_becomes_sensitive(where: dict[str, str] | None) -> None:
    async def sync(token: str) -> str:
        return "done"

    async def main() -> None:
        async with TestNode([zhero.task(name="sync")(sync)]) as node:
            await node.pause("sync", {"token": "s3cret"})
            job = await node.enqueue("sync", {"token": "s3cret"})
            node.set_tasks([zhero.task(name="sync", sensitive=["token"])(sync)])
            assert [pause.where for pause in (await node.status()).pauses] == [{"token": "(hidden)"}]
            assert await node.resume("sync", where)
            assert await job.result(10) == "done"

    asyncio.run(main())


def test_failed_workflow_hides_an_argument_that_becomes_sensitive() -> None:
    async def sync(token: str) -> None:
        raise ValueError(f"bad token {token}")

    async def main() -> None:
        async with TestNode([task := zhero.task(name="sync")(sync)]) as node:
            flow = zhero.Flow("import")
            flow.add(task, "s3cret")
            job = await flow.on(node).enqueue()
            await node.advance()
            assert "s3cret" in repr(await job.view())
            node.set_tasks([zhero.task(name="sync", sensitive=["token"])(sync)])
            failed = await node.failed_jobs()
            assert len(failed) == 2
            assert "s3cret" not in repr(failed)

    asyncio.run(main())
