"""Real processes on separate disks: a job survives if its producer's host dies right after the enqueue."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
from collections import Counter

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

PRODUCER = """
import asyncio, itertools, os, signal, sys, threading, time
import zhero

@zhero.task(name="record")
async def record(n: int) -> None: ...

trial = int(sys.argv[1])
numbers, last = itertools.count(trial * 10**6), trial * 10**6 + 300 + trial * 37 % 200

def note(n):
    os.write(1, b"%d\\n" % n)
    if n >= last:
        os.kill(os.getpid(), signal.SIGKILL)

def flood():
    for n in numbers:
        record.enqueue_sync(n)
        note(n)

async def main():
    async with zhero.Node([record], data_dir="producer", zone="producer", workers=0) as node:
        while len(node.members()) < 2:
            await asyncio.sleep(0.01)
        for _ in range(trial % 3):
            threading.Thread(target=flood).start()
        while trial % 3:
            await asyncio.sleep(1)
        for n in numbers:
            await record.enqueue(n)
            note(n)

asyncio.run(main())
"""
runs = Counter()


@zhero.task(name="record")
async def record(n: int) -> None:
    runs[n] += 1


async def run_trial(node, folder, trial):
    """Let a producer kill itself after an enqueue, delete its disk, and return the jobs that it has accepted."""
    process = await asyncio.create_subprocess_exec(sys.executable, "producer.py", str(trial), stdout=subprocess.PIPE)
    try:
        output, _ = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == -signal.SIGKILL
    shutil.rmtree(folder / "producer")
    accepted = {*map(int, output.split())}
    await until(lambda: accepted <= runs.keys() and len(node.members()) == 1)
    return accepted


@pytest.mark.parametrize("count", [3, pytest.param(100, marks=[pytest.mark.release, pytest.mark.timeout(900)])])
async def test_accepted_jobs_survive_the_loss_of_their_producer_and_its_disk(tmp_path, monkeypatch, count):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    (tmp_path / "producer.py").write_text(PRODUCER)
    runs.clear()
    async with zhero.Node([record], data_dir="survivor", zone="survivor") as node:
        for trial in range(count):
            assert len(await run_trial(node, tmp_path, trial)) >= 299
    assert {*runs.values()} == {1}
