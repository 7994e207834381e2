"""Task options, results and signals of the Django backend, and the manual's test recipe."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.support.django_project import IMPORT_TASK, run
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment

pytestmark = pytest.mark.slow

PRELUDE = f"""
import asyncio, datetime, sys, threading, zhero, zhero.django
from typing import Annotated
from django.tasks import signals
{IMPORT_TASK}
hub = zhero.django.get_hub()
"""


def test_task_options_can_refer_to_the_arguments_of_a_django_task(project):
    program = """
@task(unique="customer", sensitive=["card"])
def charge(customer: Annotated[int, zhero.Limit(running=1)], card):
    raise ValueError(card)
from zhero._api.tasks.template import definition_of
assert [limit.by for limit in definition_of(hub.tasks["__main__.charge"]).spec.limits] == ["customer"]
hub.pause_sync("__main__.charge", {"customer": 7})
first = charge.enqueue(7, "4111-secret")
assert charge.enqueue(7, card="other").id == first.id
other = ended(charge.enqueue(8, "4111-secret"))
assert other.status == "FAILED" and "secret" not in repr(charge.get_result(other.id))
assert charge.get_result(first.id).status == "READY"
assert hub.job_sync(first.id).params == {"customer": 7, "card": "(hidden)"}
"""
    run(project, PRELUDE + program)


@pytest.mark.release
def test_secret_names_are_hidden_in_the_results_of_a_django_task(project):
    program = """
@task()
def log_in(password, options):
    return len(password + options["api_key"])
result = ended(log_in.enqueue("4711-first", {"api_key": "4711-second"}))
assert result.return_value == 21
assert log_in.get_result(result.id).args == ["(hidden)", {"api_key": "(hidden)"}]
assert "4711-" not in repr(hub.job_sync(result.id))
"""
    run(project, PRELUDE + program)


def test_django_task_result_contains_the_return_value_or_the_error(project):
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
assert ended(grow.enqueue({}, size=hub.settings.max_payload)).status == "SUCCESSFUL"
for failing, kind in ((exits, SystemExit), (hangs, zhero.JobTimedOut), (verbose, Long)):
    result = ended(failing.enqueue())
    assert result.errors[0].exception_class is kind, result.errors
    while result.id not in seen:
        time.sleep(0.01)
    assert seen[result.id][0] == "FAILED"
assert [error.exception_class for error in ended(tasks.flaky.enqueue()).errors] == [OSError]
wrapped = hub.enqueue_sync("shop.tasks.add", {"args": [2], "kwargs": {"b": 3}, "asked": ["default", "default", 0, 1.0]})
assert ended(tasks.add.get_result(wrapped.id)).return_value == 5
"""
    run(project, PRELUDE + program)


@pytest.mark.release
def test_call_with_ambiguous_argument_names_is_enqueued_in_the_wrapped_form(project):
    program = """
from unittest import mock
from zhero._integrations.django import backend
backend.submit_once = submit = mock.Mock(wraps=backend.submit_once)
def is_routed_by_signature():
    template = submit.call_args.args[1].template
    return bool(template.function or template.code)

@task()
def echo(first, /, *rest, **more):
    return [first, rest, more]
@task()
def named_like_the_form(args, kwargs, asked):
    return [args, kwargs, asked]

echo.enqueue(1, second=2)
assert is_routed_by_signature()
for called, args, kwargs, expected in (
    (echo, [1], {"first": 2}, [1, [], {"first": 2}]),
    (echo, [1, 2], {"rest": 3}, [1, [2], {"rest": 3}]),
    (named_like_the_form, [1, 2], {"asked": 3}, [1, 2, 3]),
):
    hub.pause_sync(called.module_path)
    result = called.enqueue(*args, **kwargs)
    assert not is_routed_by_signature()
    params = hub.job_sync(result.id).params
    assert (params["args"], params["kwargs"]) == (args, kwargs), params
    hub.resume_sync(called.module_path)
    stored = called.get_result(ended(result).id)
    assert (stored.args, stored.kwargs, stored.return_value) == (args, kwargs, expected), stored
"""
    run(project, PRELUDE + program)


def test_cancel_stops_an_async_task(project):
    program = """
started = threading.Event()
@task()
async def hangs():
    started.set()
    await asyncio.sleep(600)
result = hangs.enqueue()
assert started.wait(30) and hub.cancel_sync(result.id)
import pytest
with pytest.raises(zhero.JobCancelled):
    hub.result_sync(result.id, 30)
"""
    run(project, PRELUDE + program)


@pytest.mark.release
def test_other_commit_hooks_still_run_when_an_enqueue_call_is_refused(project):
    program = """
from django.db import transaction
@task(unique=zhero.Unique(then="raise"), backend="after")
def once(order): ...
hub = zhero.django.get_hub("after")
hub.pause_sync("__main__.once")
once.enqueue(1)
hooks = []
with transaction.atomic():
    refused = once.enqueue(1)
    later = tasks.add.using(backend="after").enqueue(2)
    transaction.on_commit(lambda: hooks.append("ran"))
assert hooks == ["ran"] and ended(later).return_value == 3
assert (refused.status, refused.errors[0].exception_class) == ("FAILED", zhero.AlreadyQueued)
try:
    once.enqueue(1)
except zhero.AlreadyQueued:
    pass
else:
    raise AssertionError("outside a transaction the caller gets the error")
"""
    run(project, PRELUDE.replace("hub = zhero.django.get_hub()", "") + program)


@pytest.mark.release
def test_duplicate_job_enqueued_in_a_transaction_gets_the_id_of_the_original(project):
    program = """
from django.db import transaction
@task(unique="order", backend="after")
def ship(order, why):
    return why
hub.pause_sync("__main__.ship")
hub.pause_sync("zhero.django.redirect")
first = ship.enqueue(1, "first")
with transaction.atomic():
    second = ship.enqueue(1, "second")
    stored = second.id
assert ship.get_result(stored).id == second.id == first.id
hub.resume_sync("__main__.ship")
hub.resume_sync("zhero.django.redirect")
assert (ended(second).args, second.return_value) == ([1, "first"], "first")
hub.result_sync(stored, 30)
assert ship.get_result(stored).return_value == "first"
"""
    run(project, PRELUDE + program)


@pytest.mark.release
def test_django_tasks_inherit_tags(project):
    program = """
import zhero
from django.db import transaction
@task
def inner():
    return zhero.current().tags
@task
def outer():
    with transaction.atomic():
        deferred = inner.enqueue()
    return [deferred.id, inner.enqueue().id]
ids = hub.enqueue_sync("__main__.outer", tags={"tenant": "acme"}).result_sync(30)
ids = ids if isinstance(ids, list) else ids["value"]
for job in ids:
    assert ended(inner.get_result(job)).return_value == {"tenant": "acme"}
"""
    run(project, PRELUDE + program)


@pytest.mark.release
def test_options_for_an_unknown_task_are_refused(project):
    with (project / "settings.py").open("a") as settings:
        settings.write('TASKS["default"]["OPTIONS"]["TASKS"]["shop.tasks.flakey"] = {"retries": 1}\n')
    assert "TaskInvalid: OPTIONS" in run(project, PRELUDE + "tasks.add.enqueue(1)", check=False)


@pytest.mark.release
def test_invalid_backend_options_are_explained(project):
    program = """
import pytest
from django.core.exceptions import ImproperlyConfigured
for wrong in (["shop.tasks.add"], {"shop.tasks.add": 5}):
    with pytest.raises(ImproperlyConfigured, match="must map task paths to options"):
        zhero.django.Backend("default", {"OPTIONS": {"TASKS": wrong}})
with pytest.raises(ImproperlyConfigured, match="the backend finds its tasks itself"):
    zhero.django.Backend("default", {"OPTIONS": {"tasks": []}})
backend = zhero.django.Backend("default", {"OPTIONS": {"enqueue_on_commit": "nodb"}})
assert [warning.id for warning in backend.check()] == ["zhero.E002"]
with pytest.raises(ImproperlyConfigured, match="no database 'nodb'"):
    backend.enqueue(tasks.add, [1], {})
"""
    run(project, PRELUDE + program)


@pytest.mark.release
def test_backend_that_runs_tasks_immediately_accepts_the_retries_option(project):
    with (project / "settings.py").open("a") as file:
        file.write('TASKS["now"] = {"BACKEND": "zhero.django.ImmediateBackend"}\n')
    program = """
@task(backend="now", retries=5)
def double(x):
    return 2 * x
assert double.enqueue(4).return_value == 8
"""
    run(project, IMPORT_TASK + program)


FORKING_TASK = """
@task
def forks():
    import multiprocessing, zhero.django
    context = multiprocessing.get_context("fork")
    sleeper = context.Process(target=time.sleep, args=(60,))
    sleeper.start()
    sleeper.terminate()
    sleeper.join(20)
    sleeper.kill()
    with context.Pool(1) as pool:
        return [sleeper.exitcode, *pool.apply(enqueue_in_child)]

def enqueue_in_child():
    import zhero.django
    return [type(zhero.django.get_hub()).__name__, add.enqueue(1).status]
"""


@pytest.mark.release
@pytest.mark.parametrize(
    "server", [pytest.param("manage.py zhero", marks=pytest.mark.release), "-m gunicorn -b unix:web.sock wsgi"]
)
def test_process_forked_by_a_task_acts_as_a_client_and_exits_on_sigterm(project, server):
    with (project / "shop" / "tasks.py").open("a") as file:
        file.write(FORKING_TASK)
    with (project / "wsgi.py").open("a") as file:
        file.write("import zhero.django\nzhero.django.wsgi(application)\n")
    popen_options = {"cwd": project, "env": environment(project)}

    def zhero(*words):
        command = [sys.executable, "-m", "zhero", *words]
        return subprocess.run(command, **popen_options, capture_output=True, text=True, timeout=TIMEOUT_S)

    with subprocess.Popen([sys.executable, *server.split()], **popen_options, start_new_session=True) as process:
        try:
            until_sync(lambda: zhero("status").returncode == 0)
            done = zhero("enqueue", "shop.tasks.forks", "--wait")
            assert done.returncode == 0, done.stderr
            assert json.loads(done.stdout) == [-signal.SIGTERM, "Producer", "READY"]
        finally:
            os.killpg(process.pid, signal.SIGKILL)


RECIPE = """
import pytest
from django.contrib.auth.models import User
from django.test import TestCase
from django.tasks import task

@task
def count():
    return User.objects.count()

@pytest.mark.usefixtures("zhero_inline")
@pytest.mark.parametrize("alias", ["default", "after"])
def test_task_sees_rows_of_the_test_transaction(alias):
    class Case(TestCase):
        def runTest(self):
            User.objects.create(username="ann")
            with self.captureOnCommitCallbacks(execute=True):
                result = count.using(backend=alias).enqueue()
            result.refresh()
            assert result.return_value == User.objects.count() == 1

    import unittest
    unittest.TestSuite([Case()]).debug()

def test_enqueued_fixture_lists_the_arguments_of_django_tasks(zhero_enqueued):
    from shop.tasks import add
    assert zhero_enqueued(add) == []
    add.enqueue(17)
    assert zhero_enqueued(add) == [{"a": 17}]

def test_retry_waits_for_the_clock(zhero_inline):
    from shop.tasks import flaky
    result = flaky.enqueue()
    zhero_inline.advance_sync(60)
    result.refresh()
    assert result.return_value == 3
"""
CONFTEST = """
import django
from django.core.management import call_command
django.setup()
call_command("migrate", verbosity=0)
pytest_plugins = ["zhero.pytest_plugin"]
"""


@pytest.mark.release
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_task_run_by_a_test_shares_the_database_transaction_of_that_test(project, database, request):
    settings = 'INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth"]\n'
    if database == "postgres":
        server_info = request.getfixturevalue("postgres")
        config = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": server_info.name,
            "USER": server_info.user,
            "HOST": server_info.host,
        }
        settings += f'DATABASES["default"] = {config!r}\n'
    with (project / "settings.py").open("a") as file:
        file.write(settings)
    (project / "conftest.py").write_text(CONFTEST)
    (project / "test_shop.py").write_text(RECIPE)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:django"]
    env = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings"}
    done = subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, timeout=120)
    assert "4 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.release
def test_dashboard_shows_the_return_value_of_a_django_task(project) -> None:
    program = """
import asyncio
from django.tasks import task_backends
from zhero._dashboard import screens
job, hub = ended(tasks.add.enqueue(2, 3)), task_backends["default"]._process.hub()
print(asyncio.run(screens.job(hub, {"id": job.id}))["job"]["result"])
print(asyncio.run(screens.history(hub, {}))["jobs"][0]["result"])
"""
    assert run(project, program).split() == ["5", "5"]
