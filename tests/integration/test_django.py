"""Tests of the Django task backend against Django's contract, in one process and under a server."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.django_project import (
    run,
)
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment, served

pytestmark = pytest.mark.slow

pytest.importorskip("django")

DASHBOARD = """
from django.conf import settings
from django.test import Client
from django.urls import include, path
import urls

settings.INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
settings.MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
from django.apps import apps
apps.set_installed_apps(settings.INSTALLED_APPS)
from django.core.management import call_command
call_command("migrate", verbosity=0)
from django.contrib.auth.models import Permission, User

urls.urlpatterns.append(path("jobs/", include("zhero.django.urls")))
ended(tasks.fails.enqueue("no stamp"))

def visit(**user):
    client = Client(enforce_csrf_checks=True)
    if user:
        account = User.objects.create_user(user["username"], is_staff=True, is_superuser=user["all"])
        account.user_permissions.set(user.get("permissions", ()))
        client.force_login(account)
    page = client.get("/jobs/")
    act = client.post("/jobs/api/discard", {"all": True}, "application/json")
    body = client.get("/jobs/api/failed").content[-70:]
    print(page.status_code, page.get("Content-Type", "")[:9], act.status_code, body)

User.objects.create_user("guest")
visit()
visit(username="eve", all=False)
visit(username="ann", all=False, permissions=[Permission.objects.get(name="Can view dashboard")])
visit(username="bob", all=True)

import io
call_command("makemigrations", check_changes=True, dry_run=True, verbosity=0)
call_command("dumpdata", "zhero", use_base_manager=True, stdout=io.StringIO())
call_command("check", fail_level="WARNING", stdout=io.StringIO())
"""


def test_result_has_every_field_that_django_specifies(project: Path) -> None:
    output = run(
        project,
        """
first = tasks.add.enqueue(2, b=3)
print(first.status, first.enqueued_at is not None, len(first.id), first.backend)
result = ended(first)
print(result.status, result.return_value, result.attempts, result.errors, result.started_at <= result.finished_at)
again = tasks.add.get_result(result.id)
print(again.args, again.kwargs, again.task == tasks.add, again.return_value)
result = ended(tasks.later.enqueue("ann"))
print(result.return_value, tasks.later.get_result(result.id).task.queue_name)
print(ended(tasks.who.enqueue()).return_value[::2])
""",
    )
    assert output.splitlines() == [
        "READY True 32 default",
        "SUCCESSFUL 5 1 [] True",
        "[2] {'b': 3} True 5",
        "['sent', 'ann'] mail",
        "[1, 'RUNNING']",
    ]


@pytest.mark.release
def test_failed_task_reports_its_error_and_retries_if_configured(project: Path) -> None:
    output = run(
        project,
        """
result = ended(tasks.fails.enqueue("no stamp"))
print(result.status, result.errors[0].exception_class.__name__, "no stamp" in result.errors[0].traceback, result.args)
result = ended(tasks.unfit.enqueue())
print(result.status, result.errors[0].exception_class_path)
result = ended(tasks.flaky.enqueue())
print(result.status, result.return_value, result.attempts)
""",
    )
    assert output.splitlines() == [
        "FAILED ValidationError True ['no stamp']",
        "FAILED builtins.TypeError",
        "SUCCESSFUL 3 3",
    ]


@pytest.mark.release
def test_traceback_of_a_failed_task_begins_in_its_module(project: Path) -> None:
    program = """
import logging, sys
from zhero._integrations.django.contract import task_finished
logging.basicConfig(stream=sys.stdout)
task_finished.connect(lambda task_result, **_: print(task_result.errors[0].traceback), weak=False)
print(ended(tasks.fails.enqueue("no stamp")).errors[0].traceback)
"""
    files = re.findall(r'most recent call last\):\n *File "(.*?)"', run(project, program))
    assert len(files) >= 3
    assert set(files) == {str(project / "shop" / "tasks.py")}


@pytest.mark.release
def test_invalid_arguments_and_backend_options_raise_errors(project: Path) -> None:
    output = run(
        project,
        """
import datetime
from zhero._integrations.django.contract import TaskResultDoesNotExist, task_backends
from zhero.django import Backend
def tried(act, *args, **kwargs):
    try:
        print("done", act(*args, **kwargs))
    except Exception as error:
        print(type(error).__name__, str(error)[:60])
tried(tasks.add.enqueue, object())
tried(tasks.add.get_result, "0" * 32)
tried(tasks.add.get_result, "nonsense")
tried(tasks.add.using, run_after=datetime.datetime(2030, 1, 1))
tried(Backend, "x", {"OPTIONS": {"workerz": 3}})
tried(Backend, "x", {"OPTIONS": {"workers": -3}})
import asyncio
async def view():
    tasks.add.enqueue(1)
tried(asyncio.run, view())
""",
    )
    kinds = [line.split()[0] for line in output.splitlines()]
    assert kinds[:3] == ["TypeError", "TaskResultDoesNotExist", "TaskResultDoesNotExist"]
    assert kinds[3] in ("InvalidTask", "InvalidTaskError")
    assert kinds[4:] == ["ImproperlyConfigured", "ImproperlyConfigured", "NotRunning"]


@pytest.mark.release
def test_receiver_of_the_task_enqueued_signal_can_use_the_database(project: Path) -> None:
    output = run(
        project,
        """
from django.db import connection
from zhero._integrations.django.contract import task_enqueued
def receiver(sender, task_result, **kwargs):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 7")
        print(task_result.id, cursor.fetchone()[0])
task_enqueued.connect(receiver)
print(tasks.add.enqueue(1).id, 7)
""",
    )
    from_signal, enqueued = output.splitlines()
    assert from_signal == enqueued


def test_job_is_enqueued_on_commit_and_dropped_on_rollback(project: Path) -> None:
    output = run(
        project,
        """
from django.db import transaction
after = tasks.add.using(backend="after")
with transaction.atomic():
    result = after.enqueue(1)
    print(result.status, result.enqueued_at, after.get_backend()._process.hub().all_jobs_sync())
print(ended(result).return_value)
try:
    with transaction.atomic():
        result = after.enqueue(1)
        raise LookupError
except LookupError:
    try:
        result.refresh()
    except Exception as error:
        print(type(error).__name__)
""",
    )
    assert output.splitlines() == ["READY None {}", "2", "TaskResultDoesNotExist"]


# --- under a server -----------------------------------------------------------------------------------------------


GUNICORN = ("gunicorn", "--bind", "127.0.0.1:0", "--workers", "3", "--threads", "2", "wsgi")


@pytest.mark.release
def test_job_finishes_after_the_web_worker_that_enqueued_it_is_killed(project: Path) -> None:
    with served(project, *GUNICORN) as ask:
        until_sync(lambda: ask("enqueue/0")["members"] == 3)
        job = ask("enqueue/20")
        os.kill(job["pid"], 9)
        ended = until_sync(lambda: (status := ask(f"result/{job['id']}"))["status"] == "SUCCESSFUL" and status)
        assert ended["value"] != job["pid"]


@pytest.mark.release
def test_management_command_can_enqueue_a_job_and_read_the_result(project: Path) -> None:
    with served(project, *GUNICORN) as ask:
        ask("enqueue/0")
        command = "from shop.tasks import add; result = add.enqueue(4)\nimport time\n"
        command += "while not result.is_finished: time.sleep(0.05); result.refresh()\nprint('got', result.return_value)"
        result = subprocess.run(
            [sys.executable, "manage.py", "shell", "-c", command],
            cwd=project,
            env=environment(project),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert "got 5" in result.stdout, result.stderr


def test_dashboard_needs_a_permission_and_only_superusers_can_run_actions(project: Path) -> None:
    anonymous, intern, staff, superuser = run(project, DASHBOARD).splitlines()
    assert intern.startswith("403 text/html 403")
    assert anonymous.startswith("302 text/html 302")
    assert staff.startswith("200 text/html 403")
    assert '"name":"ann","may_act":false' in staff
    assert superuser.startswith("200 text/html 200")
    assert '"name":"bob","may_act":true' in superuser
