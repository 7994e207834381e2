"""Batch tasks on node processes: through an upgrade, a kill, a restart, and an item that kills its node."""

import json
from collections import Counter

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment

pytestmark = pytest.mark.slow

APPLICATION = """
import json, os, sys, time, zhero

name = sys.argv[1]

def double_all(numbers):
    with open("calls", "a") as file:
        print(json.dumps([name, numbers]), file=file)
    if -1 in numbers:
        os._exit(1)
    while os.path.exists(f"hold-{name}"):
        time.sleep(0.01)
    return [2 * number for number in numbers]

if hasattr(zhero, "batch"):
    @zhero.batch(size=10, wait=0.5, result_ttl=600)
    def double(numbers: list[int]) -> list[int]:
        return double_all(numbers)
else:
    @zhero.task(result_ttl=600)
    def double(item: int) -> int:
        return double_all([item])[0]

hub = zhero.Node([double], name=name, data_dir=name, workers=0 if name.startswith("idle") else 2, crash_delay=0.2)

async def start(numbers):
    return [(await double.on(hub).options(id=f"job{number}").enqueue(number)).id for number in numbers]

async def results(numbers):
    return [await hub.result(f"job{number}", timeout=40) for number in numbers]

async def assigned():
    return sum([job.node is not None for job in (await hub.all_jobs()).values()])

async def failures():
    return {job.id: job.error.partition(":")[0] for job in (await hub.failed_jobs()).values()}
"""


@pytest.fixture
def deployment(tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment


def calls_in(folder):
    return [json.loads(line) for line in (folder / "calls").read_text().splitlines()]


def doubles(numbers):
    return [2 * number for number in numbers]


@pytest.mark.release
def test_task_becomes_a_batch_task_in_a_rolling_upgrade(deployment, tmp_path):
    old = deployment.start(PREVIOUS, "idle old")
    old("start(range(30))")
    new = deployment.start(CURRENT, "new")
    new.wait_until("len(hub.members()) == 2")
    assert new("results(range(30))") == doubles(range(30))
    new("hub.pause('double')")
    old("start(range(30, 50))")
    new("start(range(50, 70))")
    old.stop()
    new("hub.resume('double')")
    assert new("results(range(70))") == doubles(range(70))
    calls = [numbers for _, numbers in calls_in(tmp_path)]
    assert sorted(number for numbers in calls for number in numbers) == [*range(70)]
    assert max(map(len, calls)) == 10


def test_running_and_collected_jobs_survive_a_kill_and_a_restart(deployment, tmp_path):
    (tmp_path / "hold-first").touch()
    keeper, first = deployment.start(CURRENT, "idle"), deployment.start(CURRENT, "first")
    keeper.wait_until("len(hub.members()) == 2")
    keeper("start(range(35))")
    keeper.wait_until("assigned()")
    keeper.wait_until("os.path.exists('calls')")
    first.kill()
    keeper.kill()
    keeper, _ = deployment.start(CURRENT, "idle"), deployment.start(CURRENT, "second")
    assert keeper("results(range(35))") == doubles(range(35))
    counts = Counter(number for name, numbers in calls_in(tmp_path) if name == "second" for number in numbers)
    assert counts == Counter(range(35))
    # One death makes no item run alone. The interrupted items and the others can each leave a remainder of one.
    assert [len(numbers) for name, numbers in calls_in(tmp_path) if name == "second"].count(1) <= 2


@pytest.mark.release
def test_item_that_kills_its_nodes_is_the_only_one_that_fails(deployment, tmp_path):
    keeper = deployment.start(CURRENT, "idle")
    for number in range(4):
        deployment.start(CURRENT, f"worker{number}")
    keeper.wait_until("len(hub.members()) == 5")
    keeper("hub.pause('double')")
    keeper("start(range(-1, 9))")
    keeper("hub.resume('double')")
    assert keeper("results(range(9))") == doubles(range(9))
    keeper.wait_until("failures()")
    assert keeper("failures()") == {"job-1": "Poisoned"}
    assert [len(numbers) for _, numbers in calls_in(tmp_path) if -1 in numbers] == [10, 10, 1]
