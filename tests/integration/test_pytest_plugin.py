"""Tests of the pytest fixtures, run in small example projects."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

TASKS = """
import zhero

@zhero.task
def plain(number: int) -> int:
    return number + 1

@zhero.task
async def waits(number: int) -> int:
    return number + 1
"""
TESTS = """
import pytest
from shop.tasks import plain, waits

def test_node_fixture_runs_jobs_in_a_synchronous_test(zhero_node):
    assert plain.enqueue_soon(1).result_sync(10) == 2
    assert zhero_node.advance_sync(60) == []

@pytest.mark.anyio
@pytest.mark.parametrize("task", [plain, waits])
async def test_node_fixture_runs_jobs_in_an_async_test(task, zhero_node):
    assert await (await task.enqueue(1)).result(10) == 2

@pytest.mark.anyio
async def test_enqueued_fixture_lists_the_arguments_of_each_job(zhero_enqueued):
    await plain.enqueue(1)
    await waits.enqueue(2)
    assert zhero_enqueued() == [{"number": 1}, {"number": 2}]
    assert zhero_enqueued("waits") == [{"number": 2}]

@pytest.fixture
def anyio_backend():
    return "asyncio"
"""

APPLICATIONS = """
import sqlite3
import threading

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from flask import Flask, current_app

import zhero
from zhero.fastapi import lifespan
from zhero.flask import Zhero

ran = []
rows = sqlite3.connect(":memory:")  # like most database connections, it belongs to one thread
rows.execute("CREATE TABLE orders (number INTEGER)")

@zhero.task
def ship(number: int) -> str:
    (count,) = rows.execute("SELECT count(*) FROM orders WHERE number = ?", [number]).fetchone()
    ran.append((current_app.name, count))
    notify.enqueue_soon(number)
    return f"{count} shipped"

@zhero.task
def notify(number: int) -> None:
    ran.append(number)

flask = Flask("shop")
node = Zhero(flask, tasks=[ship, notify]).node

@flask.post("/orders/<int:number>")
def order(number):
    rows.execute("INSERT INTO orders VALUES (?)", [number])
    return {"id": node.enqueue_sync(ship, {"number": number}).id}

@flask.get("/jobs/<id>")
def shipped(id):
    return {"result": node.result_sync(id, timeout=10)}

@pytest.fixture
def client():
    ran.clear()
    yield flask.test_client()
    rows.rollback()
    assert node.state == "new"

def test_inline_jobs_see_the_test_transaction(client, zhero_inline):
    job = client.post("/orders/7").json["id"]
    assert ran == [("shop", 1), 7]
    assert client.get(f"/jobs/{job}").json == {"result": "1 shipped"}

def test_awaited_job_sees_the_test_transaction(client, zhero_node):
    job = client.post("/orders/7").json["id"]
    assert client.get(f"/jobs/{job}").json == {"result": "1 shipped"}

def test_view_enqueues_a_job(client, zhero_enqueued):
    client.post("/orders/7")
    assert zhero_enqueued("ship") == [{"number": 7}]
    assert ran == []

@zhero.task
async def thumbnail(picture: str) -> str:
    ran.append(picture)
    return f"small {picture}"

api = FastAPI(lifespan=lifespan(tasks=[thumbnail]))

@api.post("/{picture}")
async def post(picture: str) -> str:
    return (await thumbnail.enqueue(picture)).id

def test_route_enqueues_a_job(zhero_enqueued):
    with TestClient(api) as client:
        client.post("/cat")
    assert zhero_enqueued() == [{"picture": "cat"}]

def test_route_runs_its_job_inline(zhero_inline):
    ran.clear()
    with TestClient(api) as client:
        client.post("/cat")
        assert ran == ["cat"]
"""

DJANGO = """
import os
import pytest
import django
from django.conf import settings
settings.configure(
    SECRET_KEY="test",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TASKS={"default": {"BACKEND": "zhero.django.Backend"}},
)
django.setup()
from django.db import connection
from django.test import TestCase
from shop import ship, ran

def setUpModule():
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE orders (number INTEGER)")

class Orders(TestCase):
    def order(self):
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO orders VALUES (7)")
        ran.clear()
        return ship.enqueue(7)

    @pytest.mark.usefixtures("zhero_inline")
    def test_task_sees_the_test_transaction(self):
        job = self.order()
        assert ran == [1]
        job.refresh()
        assert job.return_value == "1 shipped"

    @pytest.mark.usefixtures("zhero_enqueued")
    def test_nothing_runs(self):
        self.order()
        assert ran == []
"""
SHOP = """
from django.tasks import task
from django.db import connection
ran = []

@task
def ship(number):
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM orders WHERE number = %s", [number])
        ran.append(cursor.fetchone()[0])
    return f"{ran[0]} shipped"
"""


@pytest.mark.slow
def test_fixtures_work_in_a_django_project(tmp_path: Path) -> None:
    pytest.importorskip("django")
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["zhero.pytest_plugin"]\n')
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_orders.py").write_text(DJANGO)
    assert "2 passed" in run_pytest(tmp_path)


@pytest.mark.slow
def test_flask_and_fastapi_use_the_test_node(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["zhero.pytest_plugin"]\n')
    (tmp_path / "test_applications.py").write_text(APPLICATIONS)
    assert "5 passed" in run_pytest(tmp_path)


def test_fixtures_load_tasks_from_the_pytest_configuration(tmp_path: Path) -> None:
    files = {
        "conftest.py": 'pytest_plugins = ["zhero.pytest_plugin"]\n',
        "pytest.ini": "[pytest]\npythonpath = .\nzhero_tasks = shop.tasks\n",
        "shop/__init__.py": "",
        "shop/tasks.py": TASKS,
        "test_shop.py": TESTS,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert "4 passed" in run_pytest(tmp_path)


UNCONFIGURED = """
import asyncio, pytest, zhero
from shop.tasks import plain, waits
ran = []

@zhero.task(cron="@daily")
def nightly():
    ran.append(zhero.current().task)

def test_task_is_found_before_the_application_has_a_node(zhero_inline):
    assert plain.enqueue_sync(1).result_sync(10) == 2

@pytest.mark.parametrize("call", [plain.enqueue_sync, plain.enqueue_soon, lambda n: asyncio.run(waits.enqueue(n))])
def test_error_names_the_fixture(call):
    with pytest.raises((zhero.NotReached, zhero.NotBound), match="zhero_inline"):
        call(1)

class TestWithNode:
    @pytest.fixture(autouse=True, scope="class")
    @staticmethod
    def node():
        return zhero.Node([plain, nightly])

    def test_error_of_the_unstarted_node_names_the_fixture(self, node):
        with pytest.raises(zhero.NotRunning, match="zhero_inline"):
            node.enqueue_sync("plain", {"number": 1})

    def test_schedule_is_found(self, zhero_node):
        zhero_node.advance_sync(86_400)
        assert ran == ["nightly"]

    def test_task_that_the_node_lacks_is_refused_as_in_production(self, zhero_enqueued):
        assert zhero_enqueued("plain") == []
        with pytest.raises(zhero.TaskNotFound):
            waits.enqueue_sync(1)
"""


@pytest.mark.release
def test_fixtures_find_tasks_without_configuration(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["zhero.pytest_plugin"]\n')
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    (tmp_path / "test_shop.py").write_text(UNCONFIGURED)
    assert "7 passed" in run_pytest(tmp_path)


def run_pytest(folder: Path) -> str:
    """Run pytest in the folder, and return its output."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    print(done.stdout)
    return done.stdout
