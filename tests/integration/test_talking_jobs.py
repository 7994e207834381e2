"""Queued messages and child jobs on node processes: through kills, deploys, restarts, exports and an upgrade."""

import json
from collections import Counter

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment

pytestmark = pytest.mark.slow

TASKS = """
import asyncio, zhero

IS_NEW = hasattr(zhero, "Continue")
chat = zhero.Message("chat", int, **{"queued": True} if IS_NEW else {})
go = zhero.Message("go", bool)

@zhero.step
def note(text):
    with open("effects", "a") as file:
        print(text, file=file)

@zhero.task(result_ttl=0)
def double(value: int) -> int:
    note(f"{zhero.current().job_id.partition('.')[0]} {value} {zhero.current().job_id}")
    if value == 4:
        go.receive_sync()
    return 2 * value

@zhero.task
async def on_loop(seen: tuple[int, ...] = ()):
    while value := await chat.receive():
        seen = (*seen, await double.invoke(value))
        if len(seen) % 3 == 0:
            raise zhero.Continue(seen=seen)
    return seen

def plain():
    seen = []
    while value := chat.receive_sync():
        seen.append(double.invoke_sync(value))
    return seen

@zhero.task
def in_thread():
    return plain()

@zhero.task(executor="process")
def in_child():
    return plain()

@zhero.task
async def delegate():
    return await double.invoke(1)
"""
APPLICATION = """
import sys, zhero
from app import *

JOBS = {"a": on_loop, "b": in_thread, "c": in_child}
name = sys.argv[1]
limit = {"max_running": 1} if name == "one" else {}
tasks = [double, delegate, *JOBS.values()]
hub = zhero.Node(tasks, name=name, data_dir=name, workers=1, **limit)

async def start():
    return [(await task.on(hub).options(id=job).enqueue()).id for job, task in JOBS.items()]

async def send(*values):
    for value in values:
        for job in JOBS:
            while True:
                try:
                    await chat.send(job, value, key=value, hub=hub)
                    break
                except (zhero.NotReached, zhero.NotAccepted):
                    pass

def children(value):
    with open("effects", "a+") as file:
        file.seek(0)
        return sorted({line.split()[2] for line in file if line.split()[1] == str(value)})

async def all_wait_for(kind):
    return all([getattr((await hub.job(job)).reason, "kind", "") == kind for job in JOBS])

async def release():
    return [await go.send(child, True, hub=hub) for child in children(4)]

async def results():
    return [await hub.result(job, timeout=40) for job in JOBS]
"""
EXPECTED = [[2, 4, 6, 8, 10, 12]] * 3


@pytest.fixture
def deployment(tmp_path):
    (tmp_path / "app.py").write_text(TASKS)
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment


def start_nodes(deployment, names):
    nodes = {name: deployment.start(CURRENT, name) for name in names}
    for node in nodes.values():
        node.wait_until(f"len(hub.members()) == {len(nodes)}")
    return nodes


def assert_one_child_each(deployment):
    children = {tuple(line.split()) for line in (deployment.folder / "effects").read_text().splitlines()}
    assert Counter(child[:2] for child in children) == {(job, str(n)): 1 for job in "abc" for n in range(1, 7)}


def kill_owner(deployment, nodes):
    nodes.pop("n1").kill()


def kill_worker(deployment, nodes):
    nodes.pop("n2").kill()


def deploy(deployment, nodes):
    for name in [*nodes]:
        nodes[name].stop()
        nodes[name] = deployment.start(CURRENT, name)
        nodes[name].wait_until("len(hub.members()) == 3")


def kill_all(deployment, nodes):
    for node in nodes.values():
        node.kill()
    nodes.update(start_nodes(deployment, [*nodes]))


@pytest.mark.parametrize(
    "fault", [kill_owner, *[pytest.param(it, marks=pytest.mark.release) for it in (kill_worker, deploy, kill_all)]]
)
def test_no_message_or_outcome_is_lost_or_taken_twice(deployment, fault):
    nodes = start_nodes(deployment, ["n1", "n2", "n3"])
    nodes["n3"]("start()")
    nodes["n3"]("send(1, 2, 3, 4, 5)")
    nodes["n3"].wait_until("children(2)")
    fault(deployment, nodes)
    node = nodes["n3"]
    node("send(1, 5, 6, 0)")
    node.wait_until("len(children(4)) == 3")
    node("release()")
    assert node("results()") == EXPECTED
    assert_one_child_each(deployment)


@pytest.mark.release
@pytest.mark.parametrize("move", ["export", pytest.param("restart", marks=pytest.mark.release)])
def test_waiting_jobs_move_to_another_node_with_one_slot_and_one_permit(deployment, move):
    node = deployment.start(CURRENT, "first")
    node("start()")
    node("send(1, 2, 3, 4, 5)")
    node.wait_until("len(children(4)) == 3 and await all_wait_for('child')")
    node("hub.export_jobs('jobs.jsonl')")
    node.stop()
    assert json.loads((deployment.folder / "jobs.jsonl").read_text().partition("\n")[0])["version"] == 4
    node = deployment.start(CURRENT, "one" if move == "export" else "first")
    if move == "export":
        node("hub.import_jobs('jobs.jsonl')")
    node("send(5, 6, 0)")
    node("release()")
    assert node("results()") == EXPECTED
    assert_one_child_each(deployment)


@pytest.mark.release
def test_cancellation_reaches_the_children_after_a_kill(deployment):
    nodes = start_nodes(deployment, ["n1", "n2", "n3"])
    node = nodes["n3"]
    node("start()")
    node("send(4)")
    node.wait_until("len(children(4)) == 3 and await all_wait_for('child')")
    kill_owner(deployment, nodes)
    node.wait_until("len(hub.members()) == 2")
    assert node("[await hub.cancel(job) for job in JOBS]") == [True] * 3
    node.wait_until("not await hub.all_jobs()")


@pytest.mark.release
def test_jobs_move_between_releases_in_both_directions(deployment):
    old = deployment.start(PREVIOUS, "old")
    old("start()")
    old("send(1, 2, 3, 4, 5)")
    old.wait_until("len(children(4)) == 3 and await all_wait_for('child')")
    # The previous release can no longer join once it has had no member.
    new, other = deployment.start(CURRENT, "new"), deployment.start(PREVIOUS, "other")
    new.wait_until("len(hub.members()) == 3")
    old.stop()
    new.stop()
    new = deployment.start(CURRENT, "newer")
    new.wait_until("len(hub.members()) == 2")
    other.stop()
    new("send(6, 0)")
    new("release()")
    assert new("results()") == EXPECTED
    assert "Traceback" not in deployment.log.read_text()
