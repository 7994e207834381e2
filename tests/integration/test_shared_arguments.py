"""Large arguments in a shared data directory arrive unchanged after a kill."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest

from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.slow

SIZES = [40_000, 70_000, 100_000, 900_000] * 6
PROGRAM = f"""
import asyncio, hashlib, os, random, signal, sys
import zhero

@zhero.task
async def digest(data: bytes) -> None:
    with open("digests", "a") as file:
        file.write(hashlib.sha256(data).hexdigest() + "\\n")

async def main(role: str, member_count: int) -> None:
    async with zhero.Node([digest], workers=4 if role == "worker" else 0) as node:
        while len(node.members()) < member_count:
            await asyncio.sleep(0.01)
        if role == "producer":
            await node.pause(digest)
            for number, size in enumerate({SIZES}):
                await digest.enqueue(random.Random(number).randbytes(size))
                if number < 12:  # The later calls leave the event loop no time to replicate.
                    await asyncio.sleep(0.05)
            os.kill(os.getpid(), signal.SIGKILL)
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        await node.resume(digest)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main(sys.argv[1], int(sys.argv[2])))
"""


class Project:
    """A program whose nodes use the default data directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "app.py").write_text(PROGRAM)
        self.environment = {name: value for name, value in os.environ.items() if name != "ZHERO_DATA_DIR"}
        self.running: list[subprocess.Popen[str]] = []

    def start(self, role: str, member_count: int) -> subprocess.Popen[str]:
        command = [sys.executable, "app.py", role, str(member_count)]
        process = subprocess.Popen(
            command, cwd=self.folder, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.running.append(process)
        return process

    def start_worker(self) -> subprocess.Popen[str]:
        worker = self.start("worker", 1)
        assert worker.stdout is not None
        assert worker.stdout.readline() == "ready\n"
        return worker

    def enqueue_and_kill(self, member_count: int) -> None:
        assert self.start("producer", member_count).wait(PATIENCE_S) == -signal.SIGKILL

    def digests(self) -> set[str]:
        file = self.folder / "digests"
        return set(file.read_text().split()) if file.exists() else set()

    def check_jobs(self, worker: subprocess.Popen[str]) -> None:
        assert worker.stdin is not None
        print(file=worker.stdin, flush=True)
        until_sync(lambda: len(self.digests()) >= len(SIZES))
        expected = {sha256(Random(number).randbytes(size)).hexdigest() for number, size in enumerate(SIZES)}
        assert self.digests() == expected


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    project = Project(tmp_path)
    yield project
    for process in project.running:
        process.kill()
        process.communicate(timeout=PATIENCE_S)


def test_member_runs_the_jobs_of_a_killed_node(project: Project) -> None:
    worker = project.start_worker()
    project.enqueue_and_kill(2)
    project.check_jobs(worker)


@pytest.mark.release
def test_restarted_node_runs_its_jobs_from_a_moved_slot(project: Project) -> None:
    project.enqueue_and_kill(1)
    (slot,) = project.folder.glob(".zhero/*/0")
    shutil.move(slot, slot.with_name("5"))
    project.check_jobs(project.start_worker())
