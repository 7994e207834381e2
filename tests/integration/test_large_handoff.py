"""A shard that is too large for one step is handed off between this release and 0.2.0, in both directions."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

import zhero
from tests.support.released import released_zhero

pytestmark = pytest.mark.anyio
TIMEOUT_S = 60
COUNT = 3_000

OLD_MEMBER = """
import asyncio, sys, zhero

@zhero.task(name="note")
async def note(number: int) -> None: ...

async def main():
    async with zhero.Node([note], cluster="handoff", data_dir="none", workers=0, backups=int(sys.argv[2])) as node:
        await node.enqueue_many(note, [{"number": number} for number in range(int(sys.argv[1]))])
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""

seen: list[int] = []


@zhero.task(name="note")
async def note(number: int) -> None:
    seen.append(number)


def new_node(workers: int, backups: int) -> zhero.Node:
    return zhero.Node([note], cluster="handoff", data_dir="none", workers=workers, backups=backups)


async def wait_for_backlog(node: zhero.Node) -> None:
    while len(node.members()) < 2 or await node.queue_length("global") < COUNT or (await node.status()).degraded:
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("backups", [0, 1])
@pytest.mark.parametrize("source", ["old", "new"])
async def test_every_job_runs_once_after_the_handoff(tmp_path: Path, source: str, backups: int) -> None:
    seen.clear()
    environment = os.environ | released_zhero(tmp_path / "old", "0.2.0")
    command = [sys.executable, "-c", OLD_MEMBER, str(COUNT if source == "old" else 0), str(backups)]
    with subprocess.Popen(command, env=environment, cwd=tmp_path, stdin=subprocess.PIPE) as old:
        assert old.stdin is not None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                async with new_node(0, backups) as first:
                    if source == "new":
                        await first.enqueue_many(note, [{"number": number} for number in range(COUNT)])
                    await wait_for_backlog(first)
                    if source == "old":
                        old.stdin.close()
                        assert await asyncio.to_thread(old.wait) == 0
                    else:
                        await first.aclose()
                    async with new_node(8, backups) as worker:
                        while len(seen) < COUNT or await worker.queue_length("global"):
                            await asyncio.sleep(0.05)
        finally:
            old.kill()
    assert sorted(seen) == list(range(COUNT))
