"""Tests of limits with the journals and the nodes of zhero 0.2.0."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import zhero
from tests.support.released import released_zhero

TIMEOUT_S = 30.0

WRITE_JOURNAL = """
import asyncio, sys
import zhero

@zhero.task
async def flood(number: int) -> None: ...

@zhero.task(rate="1/h")
async def raised() -> None: ...

@zhero.task(rate="1/h")
async def unchanged() -> None: ...

@zhero.task
async def refused() -> None:
    raise zhero.TooMany(run_in=3600)

async def main() -> None:
    options = {"cluster": "limits-upgrade", "data_dir": sys.argv[1], "drain_timeout": 0.5}
    async with zhero.Node([raised, unchanged, refused], max_running=8, **options):
        for task in (raised, unchanged):
            first, second = await task.enqueue_many([{}, {}])
            await first.result()
            print(second.id)
        job = await refused.enqueue()
        while (await job.view()).state != "delayed":
            await asyncio.sleep(0.01)
    async with zhero.Node([flood], workers=0, **options):
        print(*[job.id for job in await flood.enqueue_many([{"number": number} for number in range(10)])])

asyncio.run(main())
"""

OLD_MEMBER = """
import asyncio, sys
import zhero

async def main() -> None:
    async with zhero.Node([], cluster="limits-mixed", data_dir="none", workers=0):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


def test_jobs_from_an_old_journal_follow_the_new_limits(tmp_path: Path) -> None:
    environment, journal = os.environ | released_zhero(tmp_path / "old", "0.2.0"), str(tmp_path / "journal")
    command = [sys.executable, "-c", WRITE_JOURNAL, journal]
    written = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert written.returncode == 0, written.stderr
    raised_job, unchanged_job, *flood_jobs = written.stdout.split()
    events: list[int] = []

    @zhero.task(in_order=True)
    async def flood(number: int) -> None:
        events.append(number)
        await asyncio.sleep(0)
        events.append(number)

    @zhero.task(rate="100/s")
    async def raised() -> None: ...

    @zhero.task(rate="1/h")
    async def unchanged() -> None: ...

    async def scenario() -> None:
        async with zhero.Node(
            [flood, raised, unchanged], cluster="limits-upgrade", data_dir=journal, max_running=8
        ) as node:
            for job in (raised_job, *flood_jobs):
                await node.result(job, timeout=TIMEOUT_S)
            assert (await node.status()).limited == {"unchanged()": 1}
            assert unchanged_job in await node.all_jobs()

    asyncio.run(scenario())
    assert events == [number for number in range(10) for _ in range(2)]


def test_old_backup_accepts_the_entries_of_pauses_and_rates(tmp_path: Path) -> None:
    environment = os.environ | released_zhero(tmp_path / "old", "0.2.0")
    api = zhero.Limit("api", rate="1/2s")

    @zhero.task(limits=[api])
    async def call() -> None:
        raise zhero.TooMany(run_in=3600)

    async def scenario() -> None:
        async with zhero.Node([call], cluster="limits-mixed", data_dir="none", drain_timeout=0.5) as node:
            command = [sys.executable, "-c", OLD_MEMBER]
            with subprocess.Popen(command, env=environment, cwd=tmp_path, stdin=subprocess.PIPE) as old:
                try:
                    async with asyncio.timeout(TIMEOUT_S):
                        while len((await node.status()).members) < 2:
                            await asyncio.sleep(0.05)
                        await call.enqueue()
                        while not (await node.status()).pauses:
                            await asyncio.sleep(0.05)
                        assert await node.resume(call)  # the answer needs the ack of the backup
                        await api.take()
                        assert len((await node.status()).members) == 2
                finally:
                    old.kill()

    asyncio.run(scenario())
