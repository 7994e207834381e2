"""Sentry receives one event per failure when several processes could report it."""

import json
import subprocess
import sys

import pytest

from tests.support.web_server import environment

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

APP = """
import asyncio, json, os, sys, time
import sentry_sdk
from sentry_sdk.transport import Transport
import zhero
from zhero.sentry import Sentry

class File(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            kinds = [value["type"] for value in event.get("exception", {}).get("values", [])]
            with open("events", "a") as file:
                print(json.dumps([event.get("tags", {}).get("zhero.task"), kinds, os.getpid()]), file=file)

sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=File)

@zhero.task
def kills_node():
    time.sleep(0.2)
    os._exit(3)

@zhero.task(executor="process", middleware=[Sentry()], retries=1, backoff=0)
def raises():
    raise ValueError("no")

@zhero.task(executor="process", middleware=[Sentry()])
def crashes():
    os._exit(3)

@zhero.task(executor="process", middleware=[Sentry()], timeout=1)
def hangs():
    time.sleep(60)

@zhero.task(middleware=[Sentry()])
def raises_in_thread():
    raise KeyError("no")

async def children():
    tasks = [raises, crashes, hangs, raises_in_thread]
    async with zhero.Node(tasks, middleware=[Sentry()], data_dir="none"):
        for task in tasks:
            await asyncio.gather((await task.enqueue()).result(), return_exceptions=True)
    print(os.getpid())

async def work(data_dir="none"):
    async with zhero.Node([kills_node], middleware=[Sentry()], data_dir=data_dir, crash_delay=0.1) as node:
        if data_dir != "none" and not os.path.exists("enqueued"):
            open("enqueued", "w").close()
            await kills_node.enqueue()
        while not await node.failed_jobs():
            await asyncio.sleep(0.05)

async def replace_until_poisoned(*arguments):
    while await (await asyncio.create_subprocess_exec(sys.executable, __file__, "work", *arguments)).wait() == 3:
        pass

async def workers_die():
    async with zhero.Node([kills_node], middleware=[Sentry()], data_dir="none", workers=0, crash_delay=0.1):
        await kills_node.enqueue()
        await replace_until_poisoned()

async def only_node_dies():
    await replace_until_poisoned("journal")
    await work("journal")  # One more restart must not report the job again.

if __name__ == "__main__":
    asyncio.run(asyncio.wait_for(globals()[sys.argv[1]](*sys.argv[2:]), 180))
"""


def run(folder, scenario):
    """Return the output of the scenario, and the task, exception types and process id of each event."""
    (folder / "app.py").write_text(APP)
    (folder / "events").touch()
    command = [sys.executable, "app.py", scenario]
    ran = subprocess.run(command, cwd=folder, env=environment(folder), capture_output=True, text=True, timeout=220)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout, [json.loads(line) for line in (folder / "events").read_text().splitlines()]


@pytest.mark.release
@pytest.mark.parametrize("scenario", ["workers_die", "only_node_dies"])
def test_job_that_keeps_killing_nodes_is_reported_once(tmp_path, scenario):
    _, events = run(tmp_path, scenario)
    assert [event[:2] for event in events] == [["kills_node", ["Poisoned"]]]


def test_failure_is_reported_once_if_both_node_and_task_use_the_sentry_middleware(tmp_path):
    node_pid, events = run(tmp_path, "children")
    assert [(task, *kinds, "node" if pid == int(node_pid) else "child") for task, kinds, pid in events] == [
        ("raises", "ValueError", "child"),
        ("raises", "ValueError", "child"),
        ("crashes", "JobCrashed", "node"),
        ("hangs", "JobTimedOut", "node"),
        ("raises_in_thread", "KeyError", "node"),
    ]
