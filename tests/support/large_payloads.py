"""Nodes and programs that exchange payloads larger than one frame."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Awaitable, Callable, Generator
from pathlib import Path
from random import Random
from typing import Any

import zhero
from tests.support.waiting import until
from zhero._model.schema.limits import MIB

TIMEOUT_S = 40.0
CLUSTER = "large-payloads"
DATA = Random(1).randbytes(3 * MIB)


@zhero.task(name="reverse")
async def reverse(data: bytes) -> bytes:
    return data[::-1]


def new_node(*tasks: Any, **options: Any) -> zhero.Node:
    return zhero.Node(list(tasks), **{"cluster": CLUSTER, "data_dir": "none", "drain_timeout": 1, **options})


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    async def limited() -> None:
        async with asyncio.timeout(TIMEOUT_S):
            await scenario()

    asyncio.run(limited())


async def joined(*nodes: zhero.Node, count: int = 0) -> None:
    await until(lambda: all(len(node.members()) >= (count or len(nodes)) for node in nodes))


@contextlib.contextmanager
def process(folder: Path, program: str, *args: str) -> Generator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", program, *args]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


async def read_line(child: subprocess.Popen[str]) -> str:
    assert child.stdout is not None
    return await asyncio.to_thread(child.stdout.readline)
