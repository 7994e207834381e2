"""A Django project with tasks, which a fixture writes into the test's folder."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.web_server import TIMEOUT_S

IMPORT_TASK = """
import django
from django.tasks import task
if django.VERSION[:2] == (6, 0):
    def task(function=None, *, backend="default", priority=0, queue_name="default", **options):
        from django.tasks import task_backends
        fields = dict(backend=backend, priority=priority, queue_name=queue_name, run_after=None, **options)
        define = lambda function: task_backends[backend].task_class(func=function, **fields)
        return define(function) if function else define
"""
"""Source code that defines a `task` decorator that accepts zhero's options.

This is Django's own decorator, except in Django 6.0, whose decorator does not pass extra options to the backend.
"""

SETTINGS = """
import os
from pathlib import Path
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "urls"
INSTALLED_APPS = ["zhero.django", "shop"]
USE_TZ = True
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3", "OPTIONS": {"timeout": 20}}}
TASKS = {
    "default": {
        "BACKEND": "zhero.django.Backend",
        "QUEUES": [],
        "OPTIONS": {"TASKS": {"shop.tasks.flaky": {"retries": 2, "backoff": 0.01}}},
    },
    "after": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"enqueue_on_commit": True}},
}
"""
TASKS = """
import os, time
from django.tasks import task

@task
def add(a, b=1):
    return a + b

@task(priority=5, queue_name="mail")
async def later(to):
    return ["sent", to]

@task(takes_context=True)
def who(context):
    return [context.attempt, context.task_result.id, context.task_result.status]

@task
def fails(text):
    from django.core.exceptions import ValidationError
    raise ValidationError(text)

@task
def unfit():
    return object()

@task(takes_context=True)
def flaky(context):
    if context.attempt < 3:
        raise OSError("not yet")
    return context.attempt

@task
def slow(seconds):
    time.sleep(seconds)
    return os.getpid()
"""
URLS = """
import os
from django.http import JsonResponse
from django.urls import path
from shop import tasks
from zhero._integrations.django.contract import task_backends

def enqueue(request, seconds):
    job, node = tasks.slow.enqueue(seconds / 10), task_backends["default"]._process.hub()
    return JsonResponse({"id": job.id, "pid": os.getpid(), "members": len(node.members())})

def result(request, id):
    found = tasks.slow.get_result(id)
    value = found.return_value if found.status == "SUCCESSFUL" else None
    return JsonResponse({"status": found.status, "value": value})

urlpatterns = [path("enqueue/<int:seconds>", enqueue), path("result/<str:id>", result)]
"""
MANAGE = """
import os, sys
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
from django.core.management import execute_from_command_line
execute_from_command_line(sys.argv)
"""
WSGI = """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
"""
ALONE = """
import os, time
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
import django
django.setup()
from shop import tasks

def ended(result):
    while not result.is_finished:
        time.sleep(0.02)
        result.refresh()
    return result
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    files = {
        "settings": SETTINGS,
        "urls": URLS,
        "manage": MANAGE,
        "wsgi": WSGI,
        "shop/__init__": "",
        "shop/tasks": TASKS,
    }
    for name, text in files.items():
        file = tmp_path / f"{name}.py"
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
    return tmp_path


def run(project: Path, program: str, *, check: bool = True) -> str:
    """Run a program in the project, in an isolated test cluster. Return its stdout, or stderr if `check` is false."""
    result = subprocess.run(
        [sys.executable, "-c", ALONE + program],
        cwd=project,
        env={**os.environ, "PYTEST_VERSION": pytest.__version__},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert not check or result.returncode == 0, result.stderr
    return result.stdout if check else result.stderr
