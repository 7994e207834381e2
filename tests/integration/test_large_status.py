"""A client receives the status of a cluster even if that does not fit into one frame."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

import zhero
from tests.support.large_payloads import CLUSTER, joined, new_node, run
from zhero._model.schema.limits import FRAME_MAX_BYTES, NAME_MAX_LENGTH

NODE_COUNT = 6


@pytest.mark.release
def test_client_receives_the_tasks_of_every_member() -> None:
    async def nothing() -> None: ...

    count = FRAME_MAX_BYTES // (NODE_COUNT * NAME_MAX_LENGTH) + 1
    names = [f"task_{number}".ljust(NAME_MAX_LENGTH, "_") for number in range(count)]
    tasks = [zhero.task(name=name)(nothing) for name in names]

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(new_node(*tasks)) for _ in range(NODE_COUNT)]
            await joined(*nodes, count=NODE_COUNT)
            client = await stack.enter_async_context(zhero.Client(cluster=CLUSTER))
            status = await client.status()
            assert [set(member.tasks) >= set(names) for member in status.members] == [True] * NODE_COUNT

    run(scenario)
