"""Overrides of limits on node processes: through kills, restarts, deploys, an export and an upgrade."""

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment

pytestmark = pytest.mark.slow

APPLICATION = """
import asyncio, logging, os, sys, zhero
from typing import Annotated

logging.basicConfig(level=logging.INFO)
name = sys.argv[1]
is_changed = name.startswith("changed")
options = {"name": "synchronize", "renamed_from": "sync"} if is_changed else {}

@zhero.task(**options)
async def sync(customer: Annotated[int, zhero.Limit(running=2 if is_changed else 1)]):
    await asyncio.sleep(3_600)

@zhero.task
async def mail():
    await asyncio.sleep(3_600)

if name.endswith("client"):
    hub = zhero.Client()
else:
    hub = zhero.Node([sync, mail], name=name, data_dir=name, workers=16, drain_timeout=0.1)

async def override():
    await hub.set_limit("sync", key=7, running=3)
    await hub.set_limit("sync", key=8, running=5)
    await hub.reset_limit("sync", key=8)
    await hub.set_limit("mail", running=2, until="1h")

async def enqueue():
    await hub.enqueue_many("sync", [{"customer": 7}, {"customer": 8}] * 5)
    await hub.enqueue_many("mail", [{}] * 5)

async def running():
    jobs = (await hub.all_jobs()).values()
    if any(job.stage != "running" and getattr(job.reason, "kind", "") != "limit" for job in jobs):
        return None
    customers = [job.params.get("customer") for job in jobs if job.stage == "running"]
    return [customers.count(customer) for customer in (7, 8, None)]

async def listed():
    return [[item.key, item.values.max_running, item.until is not None] for item in await hub.limit_overrides()]
"""
LISTED = [[None, 2, True], [7, 3, False]]


@pytest.fixture
def deployment(tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment
    assert "Traceback" not in deployment.log.read_text()


def start_nodes(deployment, names, version=CURRENT):
    nodes = {name: deployment.start(version, name) for name in names}
    for node in nodes.values():
        node.wait_until(f"len(hub.members()) == {len(nodes)}")
    return nodes


def assert_enforced(node, default=1):
    node.wait_until(f"await running() == [3, {default}, 2]")
    assert node("listed()") == LISTED


def kill_owner(deployment, nodes):
    nodes.pop(nodes["n2"]("(await hub.status()).owner.name")).kill()


def kill_all(deployment, nodes):
    for node in nodes.values():
        node.kill()
    nodes.update(start_nodes(deployment, [*nodes]))


def restart_all(deployment, nodes):
    for node in nodes.values():
        node.stop()
    nodes.update(start_nodes(deployment, [*nodes]))


@pytest.mark.parametrize(
    "fault", [kill_owner, *[pytest.param(fault, marks=pytest.mark.release) for fault in (kill_all, restart_all)]]
)
def test_overrides_survive(deployment, fault):
    nodes = start_nodes(deployment, ["n1", "n2"])
    nodes["n2"]("override()")
    fault(deployment, nodes)
    node = [*nodes.values()][-1]
    node.wait_until(f"len(hub.members()) == {len(nodes)}")
    node("enqueue()")
    assert_enforced(node)


@pytest.mark.release
def test_overrides_follow_a_deploy_that_renames_the_task_and_changes_its_limit(deployment):
    nodes = start_nodes(deployment, ["n1", "n2"])
    nodes["n1"]("override()")
    nodes["n1"]("enqueue()")
    for name, old in nodes.items():
        new = deployment.start(CURRENT, f"changed-{name}")
        new.wait_until("len(hub.members()) == 3")
        old.stop()
    assert_enforced(new, default=2)
    assert new("hub.reset_limit('synchronize', key=7)")
    assert new("listed()") == LISTED[:1]


@pytest.mark.release
def test_node_with_an_old_journal_does_not_revive_an_override(deployment):
    nodes = start_nodes(deployment, ["n1", "n2"])
    nodes["n1"]("hub.set_limit('sync', key=8, running=4)")
    nodes["n1"]("hub.set_limit('sync', key=7, running=5)")
    nodes["n1"].kill()
    nodes["n2"].wait_until("len(hub.members()) == 1")
    nodes["n2"]("override()")
    nodes["n2"].stop()
    node = start_nodes(deployment, ["n1", "n2"])["n1"]
    node.wait_until(f"await listed() == {LISTED}")
    node("enqueue()")
    assert_enforced(node)


@pytest.mark.release
def test_overrides_move_with_an_export(deployment):
    node = deployment.start(CURRENT, "first")
    node("override()")
    node("enqueue()")
    assert_enforced(node)
    node("hub.export_jobs('jobs.jsonl')")
    node.stop()
    node = deployment.start(CURRENT, "second")
    node("hub.import_jobs('jobs.jsonl')")
    assert_enforced(node)


@pytest.mark.release
def test_overrides_survive_a_rolling_upgrade(deployment):
    old = deployment.start(PREVIOUS, "old")
    old("override()")
    new = deployment.start(CURRENT, "new")
    new.wait_until("len(hub.members()) == 2")
    new("enqueue()")
    assert_enforced(new)
    old.stop()
    assert_enforced(new)
