"""The side of a node under test that executes the commands of its supervisor (`Member` in `supervisor.py`).

Commands are JSON lines, `[number, command, {arguments}]`, on stdin. Each reply, `[number, reply]`, goes to stdout. The
reply with the number 0 reports that the node has started.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import zhero

LINE_MAX_BYTES = 1024 * 1024


async def serve_commands(commands: object) -> None:
    """Call the method of `commands` that each line names. Return when stdin closes, or after the command `leave`.

    Stdin also closes when the supervisor is killed, so a node cannot outlive it.
    """
    lines = asyncio.StreamReader(LINE_MAX_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    running: set[asyncio.Task[None]] = set()
    _write_reply(0, None)
    while line := await lines.readline():
        number, command, arguments = json.loads(line)
        task = asyncio.create_task(_execute(number, getattr(commands, command), arguments))
        if command == "leave":
            return await task
        running.add(task)
        task.add_done_callback(running.discard)


async def _execute(number: int, command: Callable[..., Awaitable[Any]], arguments: dict[str, Any]) -> None:
    try:
        reply: Any = await command(**arguments)
    except (zhero.ZheroError, TimeoutError) as error:
        reply = {"error": f"{type(error).__name__}: {error}"}
    _write_reply(number, reply)


def _write_reply(number: int, reply: Any) -> None:
    with contextlib.suppress(OSError):  # the supervisor is gone, so stdin will close too
        print(json.dumps([number, reply]), flush=True)
