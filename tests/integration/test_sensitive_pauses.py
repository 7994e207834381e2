"""Tests of the pause that `TooMany` sets on one sensitive key of a limit."""

from __future__ import annotations

import asyncio
from typing import Annotated

import zhero
from zhero.testing import TestNode
from zhero.web.actions import run_action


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
