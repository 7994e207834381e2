"""Tests of limits on real nodes. Concurrency across processes is measured with the host's monotonic clock."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

import zhero

CLUSTER = "limits-test"
TIMEOUT_S = 60.0

PROGRAM = """
import json, os, sys, time
import zhero

@zhero.task(max_running=3)
def work(seconds: float, log: str, wait_for: int = 1) -> None:
    begun = time.monotonic()
    with open(log + ".starts", "a") as file:
        file.write(".")
    while os.path.getsize(log + ".starts") < wait_for:
        time.sleep(0.01)
    time.sleep(seconds)
    with open(log, "a") as file:
        file.write(json.dumps([begun, time.monotonic()]) + "\\n")

if __name__ == "__main__":
    node = zhero.Node([work], cluster=sys.argv[1], profile="fast", data_dir="none", workers=4)
    node.start()
    print("ready", flush=True)
    sys.stdin.read()
    node.stop()
"""


@contextmanager
def nodes(folder: Path, count: int) -> Generator[list[subprocess.Popen[str]]]:
    """Start `count` node processes, and kill them at the end."""
    program = folder / "program.py"
    program.write_text(PROGRAM)
    command = [sys.executable, str(program), CLUSTER]
    started = [
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(count)
    ]
    try:
        for process in started:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
        yield started
    finally:
        for process in started:
            process.kill()
            process.communicate()


def peak_concurrency(runs: list[tuple[float, float]]) -> int:
    at_once = peak = 0
    for _, change in sorted([(begun, 1) for begun, _ in runs] + [(ended, -1) for _, ended in runs]):
        at_once += change
        peak = max(peak, at_once)
    return peak


def test_max_running_setting_limits_all_tasks_together() -> None:
    running = peak = 0

    async def work() -> None:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        await asyncio.sleep(0.01)
        running -= 1

    async def main() -> None:
        tasks = [zhero.task(name=name)(work) for name in ("one", "other")]
        async with zhero.Node(tasks, cluster=f"{CLUSTER}-all", data_dir="none", max_running=2) as node:
            jobs = [await node.enqueue(name) for name in ("one", "other") * 10]
            for job in jobs:
                await job.result(TIMEOUT_S)

    asyncio.run(main())
    assert peak == 2


def test_concurrency_limit_holds_across_three_processes(tmp_path: Path) -> None:
    log = tmp_path / "runs"
    params = {"seconds": 0.02, "log": str(log), "wait_for": 3}  # the first three runs overlap even on a busy machine
    with nodes(tmp_path, 3) as started, zhero.Client(cluster=CLUSTER) as client:
        jobs = [client.enqueue_sync("work", params) for _ in range(60)]
        for job in jobs:
            job.result_sync(TIMEOUT_S)
        assert all(process.poll() is None for process in started)
    runs = [tuple(json.loads(line)) for line in log.read_text().splitlines()]
    assert len(runs) == 60
    assert peak_concurrency(runs) == 3


def test_rate_limit_can_be_used_by_code_outside_a_job() -> None:
    api = zhero.Limit("api", rate="20/s")
    with pytest.raises(zhero.NotBound, match="no node in this process"):
        asyncio.run(api.take())

    async def main() -> float:
        call = zhero.task(name="call", limits=[api])(lambda: None)
        async with zhero.Node([call], cluster=f"{CLUSTER}-take", data_dir="none") as node:
            began = time.monotonic()
            await api.take()
            await asyncio.gather(*[api.take() for _ in range(3)], api.take(cost=2), node.enqueue("call"))
            await asyncio.to_thread(api.take_sync, timeout=TIMEOUT_S)
            return time.monotonic() - began

    assert asyncio.run(main()) > 6 / 20
