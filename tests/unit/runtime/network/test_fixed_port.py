"""The wait of a new worker for the port of the old one."""

from __future__ import annotations

import asyncio
import math
import socket
from contextlib import AsyncExitStack

import pytest

from tests.support.ports import free_port
from zhero._runtime.network.ports import open_when_port_is_free
from zhero._system.errors import BindFailed


async def refuse(stack: AsyncExitStack) -> None:
    raise BindFailed("refused")


@pytest.mark.parametrize(("until_s", "is_stopping"), [(0, False), (math.inf, True)], ids=["deadline", "stop"])
def test_wait_ends_while_the_port_is_still_in_use(until_s: float, is_stopping: bool) -> None:
    port = free_port()
    bind, stack = f"tcp://127.0.0.1:{port}", AsyncExitStack()
    with socket.create_server(("127.0.0.1", port)), pytest.raises(BindFailed):
        asyncio.run(open_when_port_is_free(refuse, stack, bind, until_s=until_s, is_stopping=lambda: is_stopping))


def test_start_is_undone_and_repeated_if_another_worker_was_faster() -> None:
    port, steps = free_port(), list[str]()

    async def open_(stack: AsyncExitStack) -> None:
        steps.append("open")
        if len(steps) == 1:
            stack.callback(steps.append, "undo")
            asyncio.get_running_loop().call_soon(socket.create_server(("127.0.0.1", port)).close)
            await refuse(stack)

    bind = f"tcp://127.0.0.1:{port}"
    asyncio.run(open_when_port_is_free(open_, AsyncExitStack(), bind, until_s=math.inf, is_stopping=lambda: False))
    assert steps == ["open", "undo", "open"]
