"""A node that has just joined can use the tasks that only other members have."""

from __future__ import annotations

import asyncio

import pytest

import zhero
from tests.support.seeds import variants


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize("call", variants(["enqueue", "plan", "pause", "unknown"], in_ci=["enqueue"]))
def test_first_call_finds_the_task_of_another_member(call: str) -> None:
    async def main() -> None:
        async with asyncio.timeout(20), zhero.Node([double], drain_timeout=0) as first:
            await first.enqueue("double", {"number": 1})
            async with zhero.Node([], workers=0) as node:
                if call == "enqueue":
                    assert await (await node.enqueue("double", {"number": 4})).result() == 8
                elif call == "plan":
                    await node.plan("hourly", "double", {"number": 4}, cron="0 * * * *")
                    assert len(await first.plans()) == 1
                elif call == "pause":
                    await node.pause("double")
                    assert [pause.name for pause in (await first.status()).pauses] == ["double"]
                else:
                    with pytest.raises(zhero.TaskNotFound):
                        await node.enqueue("triple", {"number": 4})

    asyncio.run(main())
