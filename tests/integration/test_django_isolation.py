"""A job in a Django process is isolated like a request: its thread, its connection, its clients and its variables."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.test_django_native import (
    BACKEND,
    DJANGO_TASK,
    ENVIRONMENT,
    GUNICORN,
    NATIVE,
    SETTINGS,
    UVICORN,
    on_postgres,
    python,
    write,
)
from tests.support.django_project import IMPORT_TASK
from tests.support.web_server import served

pytestmark = pytest.mark.slow

TASKS = """
import asyncio, threading, time, zhero
from asgiref.sync import sync_to_async
from django.core.cache import cache, caches
from django.db import connection, transaction
from django.utils import timezone, translation
from shop.models import Order

selected, clients, gate = [], [], threading.Event()

async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.005)

def threads():
    return sum(thread.name == "zhero-sync-to-async" for thread in threading.enumerate())

@sync_to_async
def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None

async def select(name):  # A temporary view belongs to one connection, like a search path.
    await query("DROP VIEW IF EXISTS tenant")
    await query(f"CREATE TEMP VIEW tenant AS SELECT '{name}' AS name")
    selected.append(name)

async def read_among(name, count):
    await select(name)
    await until(lambda: len(selected) >= count)
    return await query("SELECT * FROM tenant")

export = zhero.task(name="export")(read_among)

@zhero.task
def export_plain(name, count):
    return asyncio.run(read_among(name, count))

@zhero.task
async def count():
    return await Order.objects.acount()

@zhero.task
async def thread_id():
    return await sync_to_async(threading.get_ident)()

@zhero.task
async def without_calls():
    await asyncio.sleep(0)
    return threads()

@zhero.task
async def hangs():
    def call():
        zhero.current().set_timeout(0.01)
        gate.wait(60)
    await sync_to_async(call)()

@zhero.task
async def leaves_transaction():
    await sync_to_async(transaction.atomic().__enter__)()
    await Order.objects.acreate()

@zhero.task
def leaves_transaction_plain():
    transaction.atomic().__enter__()
    Order.objects.create()

@zhero.task
def count_plain():
    return Order.objects.count()

@zhero.task
async def leaves_task():
    async def later():
        await until(gate.is_set)
        selected.append(await Order.objects.acount())
    clients.append(caches["default"])
    leaves_task.background = asyncio.create_task(later())

def localize():
    seen = [translation.get_language(), timezone.get_current_timezone_name()]
    translation.activate("fr")
    timezone.activate("Asia/Tokyo")
    clients.append(caches["default"])
    return seen

@zhero.task
def localizes_plain():
    return localize()

@zhero.task
async def localizes():
    await cache.aget("key")
    return await sync_to_async(localize)()

@zhero.task
async def parent(name=""):
    await (select(name) if name else Order.objects.acount())
    await (await count.options(run_in=2).enqueue()).result(50)
    return await (query("SELECT * FROM tenant") if name else Order.objects.acount())

approval = zhero.Message("approval", bool)
waiting = []

@zhero.task
async def waits(name):
    await select(name)
    async with Unknown():
        waiting.append(name)
        await approval.receive()
    return await query("SELECT * FROM tenant")

class Unknown:  # It keeps a job from being suspended.
    async def __aenter__(self): pass
    async def __aexit__(self, *error): pass

@zhero.task
async def sleeps(name):
    await select(name)
    await zhero.sleep(1.5)
    return await query("SELECT * FROM tenant")
"""
PROGRAM = f"""{ENVIRONMENT}import asyncio, django, zhero
django.setup()
from django.db import connection
from django.utils import translation
from shop import tasks
from shop.tasks import until
with connection.schema_editor() as editor:
    editor.create_model(tasks.Order)
connection.close()
translation.activate("de")

async def run(task, *arguments):
    return await (await task.enqueue(*arguments)).result(50)

async def main():
    async with zhero.Node([tasks], workers=4, durability="memory") as node:
{{}}
    assert tasks.threads() == 0

asyncio.run(main())
"""
PERSISTENT = 'DATABASES["default"]["CONN_MAX_AGE"] = None\n'


def run_on_node(folder: Path, body: str, settings: str = SETTINGS) -> str:
    """Run the indented statements beside a node with four slots, and return the log."""
    write(folder, settings=settings, shop__tasks=TASKS)
    return python(folder, "-c", PROGRAM.format(body)).stderr


def test_each_job_has_its_own_thread_connection_and_variables(tmp_path: Path) -> None:
    body = """
        assert await run(tasks.without_calls) == 0
        kinds = {"a": tasks.export, "b": tasks.export, "c": tasks.export_plain, "d": tasks.export_plain}
        assert await asyncio.gather(*[run(task, name, 4) for name, task in kinds.items()]) == [*kinds]
        assert len({await run(tasks.thread_id) for _ in range(10)}) == 1 and tasks.threads() == 4

        for task in (tasks.localizes, tasks.localizes_plain):
            tasks.clients.clear()
            seen = [await run(task) for _ in range(10)]
            assert all(language != "fr" and zone != "Asia/Tokyo" for language, zone in seen), seen
            assert len(set(tasks.clients)) <= 2, task

        await run(tasks.leaves_transaction)
        await run(tasks.leaves_transaction_plain)
        assert [await run(tasks.count), await run(tasks.count_plain)] == [0, 0]
    """
    run_on_node(tmp_path, body, SETTINGS + PERSISTENT)


@pytest.mark.release
def test_tenant_of_django_tenants_does_not_reach_the_next_job(tmp_path: Path) -> None:
    # These are the members of that package's backend, which keeps the tenant on its object.
    body = """
        from asgiref.sync import sync_to_async
        from django.db.backends.sqlite3.base import DatabaseWrapper
        DatabaseWrapper.tenant = "public"
        DatabaseWrapper.set_tenant = lambda self, tenant: setattr(self, "tenant", tenant)
        DatabaseWrapper.set_schema_to_public = lambda self: self.set_tenant("public")

        def switch():
            found = connection.tenant
            connection.set_tenant("acme")
            return found

        async def switch_async():
            return await sync_to_async(switch)()

        node.set_tasks(kinds := [zhero.task(switch), zhero.task(switch_async)])
        assert {await run(task) for task in kinds * 6} == {"public"}
    """
    run_on_node(tmp_path, body)


@pytest.mark.release
def test_hung_calls_affect_no_other_job_and_are_bounded(tmp_path: Path) -> None:
    body = """
        for _ in range(32):
            (error,) = await asyncio.gather(run(tasks.hangs), return_exceptions=True)
            assert isinstance(error, zhero.JobTimedOut), error
        import logging.handlers
        logging.getLogger("zhero").addHandler(log := logging.handlers.BufferingHandler(100))
        job = await tasks.hangs.enqueue()
        await until(lambda: any("keeps its worker slot" in record.getMessage() for record in log.buffer))
        assert await run(tasks.count) == 0
        assert (await node.job(job.id)).state == "running"
        tasks.gate.set()
        (error,) = await asyncio.gather(job.result(30), return_exceptions=True)
        assert isinstance(error, zhero.JobTimedOut), error
        await until(lambda: tasks.threads() <= 4)
    """
    assert "its call in sync_to_async keeps running" in run_on_node(tmp_path, body)


@pytest.mark.release
def test_asyncio_task_that_outlives_its_job_can_query_and_keeps_its_client(tmp_path: Path) -> None:
    body = """
        await run(tasks.leaves_task)
        await run(tasks.localizes)
        assert len(set(tasks.clients)) == 2
        tasks.gate.set()
        await until(lambda: tasks.selected == [0])
    """
    run_on_node(tmp_path, body)


@pytest.mark.release
def test_waiting_jobs_keep_their_session_state(tmp_path: Path) -> None:
    body = """
        names = [*"abcdef"]
        for task in (tasks.parent, tasks.sleeps):
            assert await asyncio.gather(*[run(task, name) for name in names]) == names

        names = [f"n{index}" for index in range(40)]
        jobs = [await tasks.waits.enqueue(name) for name in names]
        await until(lambda: len(tasks.waiting) >= 32)
        await asyncio.sleep(0.3)
        assert len(tasks.waiting) < 36, "no further job starts while 32 jobs wait with a connection"
        for job in jobs:
            await tasks.approval.send(job.id, True)
        assert [await job.result(50) for job in jobs] == names
    """
    run_on_node(tmp_path, body)


@pytest.mark.release
@pytest.mark.parametrize("option", ['["OPTIONS"]["pool"] = {"max_size": 5, "timeout": 10}', '["CONN_MAX_AGE"] = 600'])
def test_more_jobs_can_wait_than_the_database_has_connections(tmp_path: Path, postgres, option: str) -> None:
    pytest.importorskip("psycopg_pool")
    body = """
        jobs = await tasks.parent.enqueue_many([{}] * 150)
        assert [await job.result(50) for job in jobs] == [0] * 150
        sql = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
        async with asyncio.timeout(30):
            while await tasks.query(sql) > 5:
                await asyncio.sleep(0.02)
    """
    run_on_node(tmp_path, body, f'{on_postgres(postgres)}DATABASES["default"]{option}')


OF_DJANGO = f"""{IMPORT_TASK}
@task
async def export_of_django(name, count):
    return await read_among(name, count)
"""
URLS = """
import zhero
from django.http import JsonResponse
from django.urls import path
from shop import tasks

def export(request):
    jobs = [tasks.export.enqueue_sync(name, 4) for name in "ab"]
    results = [tasks.export_of_django.enqueue(name, 4) for name in "cd"]
    found = [zhero.get_hub().result_sync(result.id, 50)["value"] for result in results]
    return JsonResponse([job.result_sync(50) for job in jobs] + found, safe=False)

urlpatterns = [path("export", export)]
"""


@pytest.mark.release
@pytest.mark.parametrize("server", [GUNICORN, UVICORN], ids=["wsgi", "asgi"])
def test_jobs_in_a_web_server_keep_their_tenants(tmp_path: Path, postgres, server: tuple[str, ...]) -> None:
    write(tmp_path, settings=on_postgres(postgres) + BACKEND, shop__tasks=TASKS + OF_DJANGO, urls=URLS)
    with served(tmp_path, *server) as ask:
        assert ask("export") == [*"abcd"]


WITHOUT_MARK = """
from django.db import connection
from django.test import TestCase
from shop import tasks
from zhero.testing import override_node

class Test(TestCase):
    def test_job(self):
        self.enterContext(override_node(inline=True))
        block = connection.atomic_blocks[0]
        del block._from_testcase
        self.addCleanup(setattr, block, "_from_testcase", True)
        with self.assertLogs("zhero", "WARNING") as logs:
            tasks.add.enqueue_sync(1)
        assert "cannot recognize its transaction" in logs.output[0]
"""
WITHOUT_STATE = """
import django.test.utils
django.test.utils.teardown_test_environment = lambda: None
"""


@pytest.mark.release
def test_changes_to_the_private_test_state_of_django_are_reported(tmp_path: Path) -> None:
    write(tmp_path, shop__tasks=NATIVE + DJANGO_TASK, test_cases=WITHOUT_STATE + WITHOUT_MARK)
    log = python(tmp_path, "manage.py", "test", "--noinput").stderr
    assert "Ran 1 test" in log
    assert "cannot reliably detect the test environment" in log
