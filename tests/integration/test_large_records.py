"""Jobs whose step records have almost the maximum size move between real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.released import CURRENT, Deployment

APPLICATION = """
import random, sys
from pathlib import Path
import zhero

NAME = sys.argv[1]

def data(number, size):
    return random.Random(number).randbytes(size)

@zhero.step
async def load(number: int) -> bytes:
    with open("runs", "a") as file:
        file.write(f"{number}\\n")
    return data(number, 2**20 - 500)

@zhero.task(announce=False)
async def work(number: int, padding: bytes) -> bool:
    loaded = await load(number)
    if not Path("end").exists():  # A wake does not shorten a sleep.
        await zhero.sleep(3600)
    return loaded == data(number, 2**20 - 500)

async def enqueue(count):
    # The arguments and the record of the first job do not fit into one frame together.
    return [(await work.enqueue(number, data(0, 0 if number else 2**20 - 100))).id for number in range(count)]

async def is_settled(members, jobs):
    status = await hub.status()
    delayed = [job for job in (await hub.all_jobs("work")).values() if job.state == "delayed"]
    return len(status.members) == members and not (members > 1 and status.degraded) and len(delayed) == jobs

async def finish(jobs):
    for job in jobs:
        await hub.wake(job)
    return [await hub.result(job) for job in jobs]

hub = zhero.Node([work], cluster="records", name=NAME, data_dir=NAME, workers=0 if NAME == "a" else 8)
"""


@pytest.mark.release
@pytest.mark.parametrize(
    "count",
    [pytest.param(6, marks=pytest.mark.slow), pytest.param(200, marks=[pytest.mark.release, pytest.mark.timeout(600)])],
)
def test_full_records_survive_a_takeover_a_handoff_and_a_restart(tmp_path: Path, count: int) -> None:
    with Deployment(tmp_path, APPLICATION) as site:
        first, second = site.start(CURRENT, "a"), site.start(CURRENT, "b")
        first.wait_until("is_settled(2, 0)")
        jobs = first(f"enqueue({count})")
        first.wait_until(f"is_settled(2, {count})")
        first.kill()
        second.wait_until(f"is_settled(1, {count})")
        third = site.start(CURRENT, "c")
        second.wait_until(f"is_settled(2, {count})")
        assert third(f"(await hub.job({jobs[0]!r})).state") == "delayed"
        second.stop()
        third.wait_until(f"is_settled(1, {count})")
        third.kill()
        (tmp_path / "end").touch()
        third, _ = site.start(CURRENT, "c"), site.start(CURRENT, "d")
        third.wait_until(f"is_settled(2, {count})")
        assert third(f"finish({jobs})") == [True] * count
    assert sorted(map(int, (tmp_path / "runs").read_text().split())) == [*range(count)]
    assert "Traceback" not in site.log.read_text()
