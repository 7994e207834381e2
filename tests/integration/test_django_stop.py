"""Django tasks that are still running when their node reaches the drain deadline."""

import subprocess
import sys

import pytest

from tests.support.django_project import ALONE
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment

pytestmark = pytest.mark.slow

TASKS = """
import asyncio, os, time
from asgiref.sync import sync_to_async
from django.db import connection
from django.tasks import signals, task

def note(text):
    with open("events", "a") as file:
        file.write(text + "\\n")

def finished(task_result, **_):
    note(task_result.status)
signals.task_finished.connect(finished)

def query():
    connection.cursor().execute("SELECT 1")

@task(takes_context=True)
async def ordered(context, how):
    await sync_to_async(query)()
    note("start")
    if context.attempt == 1:
        if how == "blocked":
            await sync_to_async(time.sleep)(5)
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            if how == "ignores":
                await asyncio.sleep(600)
            if how != "returns":
                raise
        finally:
            note("cleanup")
    return os.getpid()

@task
async def once(order):
    note("start")
    await asyncio.sleep(600)

@task
def once_plain(order):
    note("start")
    time.sleep(600)
"""
SETTINGS = """
del TASKS["after"]
TASKS["default"]["OPTIONS"] = {"drain_timeout": 0.3, "TASKS": {
    "shop.tasks.ordered": {"in_order": True, "retries": 0},
    "shop.tasks.once": {"delivery": "at_most_once"},
    "shop.tasks.once_plain": {"delivery": "at_most_once"},
}}
"""
NODE = f"""{ALONE}
import django.core.wsgi, zhero.django
node = zhero.django.get_hub()
"""
# The first node runs the task, and exits when the second node has joined.
FIRST = f"""{NODE}
import sys
print(getattr(tasks, sys.argv[1]).enqueue(sys.argv[2]).id, flush=True)
while not os.path.exists("joined"):
    time.sleep(0.05)
"""
SECOND = f"""{NODE}
import asyncio, sys
while len(node.members()) < 2:
    time.sleep(0.05)
task = getattr(tasks, sys.argv[1])
result = task.get_result(sys.argv[2])
assert result.status == "RUNNING"
open("joined", "w").close()
ended(result)
"""


def stop_during(project, name, argument, checks):
    """Let a node exit while it runs the task, run `checks` on a second node, and return the task's events."""
    (project / "shop" / "tasks.py").write_text(TASKS)
    (project / "zhero.toml").write_text('cluster = "shop"\n')
    with (project / "settings.py").open("a") as file:
        file.write(SETTINGS)
    popen_options = {"cwd": project, "env": environment(project), "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", FIRST, name, argument], stdout=subprocess.PIPE, **popen_options
    ) as first:
        try:
            until_sync((project / "events").exists)
            command = [sys.executable, "-c", SECOND + checks, name, first.stdout.readline().strip()]
            second = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, **popen_options)
            assert second.returncode == 0, second.stderr
            assert first.wait(TIMEOUT_S) == 0
        finally:
            first.kill()
    return (project / "events").read_text().split()


@pytest.mark.parametrize("how", ["raises", pytest.param("ignores", marks=pytest.mark.release)])
def test_async_task_is_interrupted_before_another_node_runs_it_again(project, how):
    events = stop_during(project, "ordered", how, "assert result.return_value == os.getpid()")
    assert events == ["start", "cleanup", "start", "SUCCESSFUL"]


@pytest.mark.release
def test_async_task_that_returns_after_its_interruption_has_succeeded(project):
    events = stop_during(project, "ordered", "returns", "assert result.return_value != os.getpid()")
    assert events == ["start", "cleanup", "SUCCESSFUL"]


@pytest.mark.release
def test_task_that_is_blocked_in_sync_code_is_requeued(project):
    events = stop_during(project, "ordered", "blocked", "assert result.return_value == os.getpid()")
    assert "FAILED" not in events


@pytest.mark.release
@pytest.mark.parametrize("name", ["once", pytest.param("once_plain", marks=pytest.mark.release)])
def test_task_is_marked_as_failed_when_it_is_lost_with_its_node(project, name):
    checks = """
assert result.args == ["17"] and result.enqueued_at is not None, result
unnamed = task.get_backend().get_result(result.id)
named = [result, task.get_result(result.id), asyncio.run(task.aget_result(result.id))]
assert all(found.task.func is task.func for found in named)
for found in (*named, unnamed):
    assert (found.status, [error.exception_class for error in found.errors]) == ("FAILED", [zhero.JobLost])
assert unnamed.task.func is task.func and unnamed.args == ["17"], unnamed
"""
    assert stop_during(project, name, "17", checks) == ["start"]
