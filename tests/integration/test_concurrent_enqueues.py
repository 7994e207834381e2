"""Concurrent callers with custom ids, unique keys, headers and delays each get their own answer, under any owner."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import zhero
from tests.support.released import CURRENT, PREVIOUS, released_zhero
from tests.support.seeds import variants

TIMEOUT_S = 30.0
COUNT = 40

OWNER = """
import asyncio, sys
import zhero

async def main() -> None:
    async with zhero.Node([], cluster="concurrent", data_dir="none", workers=0):
        print("started", flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@zhero.task
async def start_time(number: int) -> tuple[int, str, float]:
    return number, zhero.current().job_id, time.monotonic()


@zhero.task
async def trace() -> str:
    return zhero.current().headers["trace"]


@zhero.task(unique="key")
async def kept(key: int) -> None: ...


@zhero.task(unique=zhero.Unique("key", then="raise"))
async def refused(key: int) -> None: ...


async def check_custom_ids() -> None:
    numbers = [number // 2 if number < COUNT else number for number in range(2 * COUNT)]
    jobs = await asyncio.gather(*(start_time.options(id=f"job-{number}").enqueue(number) for number in numbers))
    assert [job.existed for job in jobs] == [False, True] * (COUNT // 2) + [False] * COUNT
    assert [(await job.result())[:2] for job in jobs] == [(number, f"job-{number}") for number in numbers]


async def check_headers() -> None:
    texts = [f"trace-{number}" for number in range(COUNT)]
    for has_id in (False, True):
        tasks = [trace.options(id=text if has_id else None, headers={"trace": text}) for text in texts]
        jobs = await asyncio.gather(*(task.enqueue() for task in tasks))
        assert [await job.result() for job in jobs] == texts


async def check_delays() -> None:
    async def enqueue(number: int) -> None:
        delay_s, called_at = 0.01 * (number % 20), time.monotonic()
        job = await start_time.options(run_in=delay_s).enqueue(number)
        assert (await job.result())[2] >= called_at + delay_s

    await asyncio.gather(*map(enqueue, range(COUNT)))


async def check_duplicates() -> None:
    jobs = await asyncio.gather(*(kept.options(run_in=3600).enqueue(number // 2) for number in range(COUNT)))
    assert [job.existed for job in jobs] == [False, True] * (COUNT // 2)
    assert [job.id for job in jobs[::2]] == [job.id for job in jobs[1::2]]
    calls = [refused.options(run_in=3600).enqueue(number // 2) for number in range(COUNT)]
    answers = await asyncio.gather(*calls, return_exceptions=True)
    for job, error in zip(answers[::2], answers[1::2], strict=True):
        assert isinstance(job, zhero.Job)
        assert isinstance(error, zhero.AlreadyQueued)
        assert error.job_id == job.id


@pytest.mark.slow
@pytest.mark.parametrize("version", variants([CURRENT, PREVIOUS], in_ci=[CURRENT]))
def test_each_caller_gets_its_own_answer(version: str, tmp_path: Path) -> None:
    environment = os.environ | released_zhero(version)

    async def scenario() -> None:
        node = zhero.Node([start_time, trace, kept, refused], cluster="concurrent", data_dir="none", drain_timeout=0.5)
        async with node, asyncio.timeout(TIMEOUT_S):
            while len((await node.status()).members) < 2:
                await asyncio.sleep(0.05)
            assert [member.pid for member in (await node.status()).members if member.owner] == [owner.pid]
            await check_custom_ids()
            await check_headers()
            await check_delays()
            await check_duplicates()

    command = [sys.executable, "-c", OWNER]
    with subprocess.Popen(
        command, env=environment, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as owner:
        try:
            assert owner.stdout is not None
            assert owner.stdout.readline().strip() == "started"
            asyncio.run(scenario())
        finally:
            owner.kill()
