"""Task options, results and signals of the Django backend, and the manual's test recipe."""
# ruff: noqa: F811

import os
import subprocess
import sys

import pytest

from tests.integration.postgres import postgres, postgres_server  # noqa: F401
from tests.integration.test_django import PACKAGE, project, run  # noqa: F401

pytestmark = pytest.mark.slow

PRELUDE = f"""
import asyncio, datetime, sys, threading, zhero, zhero.django
from typing import Annotated
from {PACKAGE} import signals, task
from zhero.django.backend import Task
def task(**options):
    return lambda function: Task(func=function, **options)
hub = zhero.django.get_hub()
"""


def test_options_refer_to_arguments(project):
    program = """
@task(unique="customer", sensitive=["card"])
def charge(customer: Annotated[int, zhero.Limit(running=1)], card):
    raise ValueError(card)
assert [it.by for it in hub.tasks["__main__.charge"].spec.limits] == ["customer"]
hub.pause_sync("__main__.charge", {"customer": 7})
first = charge.enqueue(7, "4111-secret")
assert charge.enqueue(7, card="other").id == first.id
other = ended(charge.enqueue(8, "4111-secret"))
assert other.status == "FAILED" and "secret" not in repr(charge.get_result(other.id))
assert charge.get_result(first.id).status == "READY"
assert hub.job_sync(first.id).params == {"customer": 7, "card": "(hidden)"}
"""
    run(project, PRELUDE + program)


def test_results_errors_and_signals(project):
    program = """
seen = {}
def record(task_result, **_):
    seen[task_result.id] = (task_result.status, task_result._return_value)
signals.task_finished.connect(record)
@task()
def grow(api, /, *rest, **more):
    api["user"] = object()
    return "x" * more["size"]
@task()
def exits():
    sys.exit(1)
@task(timeout=0.1)
async def hangs():
    await asyncio.sleep(600)
class Long(Exception): ...
@task()
def verbose():
    raise Long("line\\n" * 10_000)

small = grow.get_result(ended(grow.enqueue({}, 2, size=1)).id)
assert (small.args, small.kwargs, seen[small.id]) == ([{}, 2], {"size": 1}, ("SUCCESSFUL", "x"))
assert ended(grow.enqueue({}, size=hub.payload_max_bytes)).status == "SUCCESSFUL"
for failing, kind in ((exits, SystemExit), (hangs, zhero.JobTimedOut), (verbose, Long)):
    result = ended(failing.enqueue())
    assert result.errors[0].exception_class is kind, result.errors
    while result.id not in seen:
        time.sleep(0.01)
    assert seen[result.id][0] == "FAILED"
assert [it.exception_class for it in ended(tasks.flaky.enqueue()).errors] == [OSError]
wrapped = hub.enqueue_sync("shop.tasks.add", {"args": [2], "kwargs": {"b": 3}, "asked": ["default", "default", 0, 1.0]})
assert ended(tasks.add.get_result(wrapped.id)).return_value == 5
"""
    run(project, PRELUDE + program)


RECIPE = f"""
import pytest
from django.contrib.auth.models import User
from django.test import TestCase
from {PACKAGE} import task

@task
def count():
    return User.objects.count()

@pytest.mark.usefixtures("zhero_inline")
@pytest.mark.parametrize("alias", ["default", "after"])
def test_count(alias):
    class Case(TestCase):
        def runTest(self):
            User.objects.create(username="ann")
            with self.captureOnCommitCallbacks(execute=True):
                result = count.using(backend=alias).enqueue()
            result.refresh()
            assert result.return_value == User.objects.count() == 1

    import unittest
    unittest.TestSuite([Case()]).debug()
"""
CONFTEST = """
import django
from django.core.management import call_command
django.setup()
call_command("migrate", verbosity=0)
pytest_plugins = ["zhero.pytest_plugin"]
"""


@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_inline_task_runs_in_the_test_transaction(project, database, request):
    settings = 'INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth"]\n'
    if database == "postgres":
        it = request.getfixturevalue("postgres")
        config = {"ENGINE": "django.db.backends.postgresql", "NAME": it.name, "USER": it.user, "HOST": it.host}
        settings += f'DATABASES["default"] = {config!r}\n'
    with (project / "settings.py").open("a") as file:
        file.write(settings)
    (project / "conftest.py").write_text(CONFTEST)
    (project / "test_shop.py").write_text(RECIPE)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:django"]
    env = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings"}
    done = subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, timeout=120)
    assert "2 passed" in done.stdout, done.stdout + done.stderr
