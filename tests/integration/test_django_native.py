"""Tests of native tasks in a Django project: one node, connections, commits and the project's own tests."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.django_project import IMPORT_TASK
from tests.support.web_server import TIMEOUT_S, environment, served

pytestmark = pytest.mark.slow

pytest.importorskip("django")

SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "urls"
INSTALLED_APPS = ["shop"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
"""
BACKEND = 'TASKS = {"default": {"BACKEND": "zhero.django.Backend"}}\n'
MODELS = "from django.db import models\nclass Order(models.Model): pass\n"
NATIVE = """
import asyncio, os, time, zhero
from shop.models import Order

@zhero.task(announce=False)
def in_thread():
    return Order.objects.count()

@zhero.task(announce=False)
async def on_loop():
    return await Order.objects.acount()

@zhero.task(executor="process", announce=False)
def in_child():
    return Order.objects.count()

@zhero.task(executor="process", announce=False)
async def on_child_loop():
    return await Order.objects.acount()

KINDS = [in_thread, on_loop, in_child, on_child_loop]

@zhero.task
def add(a, b=1):
    return a + b
"""
DJANGO_TASK = f"""{IMPORT_TASK}
@task(announce=False)
def of_django():
    return Order.objects.count()
"""
URLS = """
import zhero
from django.http import JsonResponse
from django.urls import path
from shop import tasks
from shop.models import Order

def blocking(request):
    flow = zhero.Flow("sum")
    flow.add(tasks.add, flow.add(tasks.add, 1))
    return JsonResponse([job.result_sync(30) for job in (tasks.add.enqueue_sync(1), flow.enqueue_sync())], safe=False)

async def awaiting(request):
    return JsonResponse(await (await tasks.add.enqueue(5)).result(30), safe=False)

def members(request):
    return JsonResponse(len(zhero.get_hub().members()), safe=False)

def jobs(request, name, count):
    if name != "of_django":
        found = [job.result_sync(50) for job in getattr(tasks, name).enqueue_many_sync([{}] * count)]
    else:
        found = [tasks.of_django.enqueue() for _ in range(count)]
        found = [zhero.get_hub().result_sync(result.id, 50)["value"] for result in found]
    return JsonResponse(found, safe=False)

def page(request):  # it needs the whole pool, so a single leaked connection makes it fail
    from contextlib import ExitStack
    from django.db import connection
    with ExitStack() as stack:
        for _ in range(connection.pool.max_size):
            stack.enter_context(connection.pool.connection(timeout=10))
    return JsonResponse(Order.objects.count(), safe=False)

urlpatterns = [path(view.__name__, view) for view in (blocking, awaiting, members, page)]
urlpatterns.append(path("jobs/<name>/<int:count>", jobs))
"""
ENVIRONMENT = 'import os\nos.environ["DJANGO_SETTINGS_MODULE"] = "settings"\n'
MANAGE = f"{ENVIRONMENT}from django.core.management import execute_from_command_line\nexecute_from_command_line()\n"
WSGI = f"{ENVIRONMENT}from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n"
WRAP = "import zhero.django\napplication = zhero.django.wsgi(application)\n"
OWN_NODE = "import zhero\nfrom shop import tasks\nzhero.Node([tasks]).start()\n"
ASGI = f"""{ENVIRONMENT}import zhero.django
from django.core.asgi import get_asgi_application
application = zhero.django.asgi(get_asgi_application())
"""
GUNICORN = ("gunicorn", "--bind", "127.0.0.1:0", "--timeout", "100", "wsgi")
UVICORN = ("uvicorn", "--port", "0", "asgi:application")


def write(folder: Path, **changes: str) -> None:
    """Write the project's modules. In a name, two underscores separate a package from its module."""
    files = {"settings": SETTINGS + BACKEND, "urls": URLS, "manage": MANAGE, "wsgi": WSGI + WRAP, "asgi": ASGI}
    files |= {"shop__models": MODELS, "shop__tasks": NATIVE, **changes}
    for name, text in files.items():
        file = folder / f"{name.replace('__', '/')}.py"
        file.parent.mkdir(exist_ok=True)
        if file.parent != folder:
            (file.parent / "__init__.py").touch()
        file.write_text(text)


def python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    done = subprocess.run(
        command, cwd=folder, env=environment(folder), capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def on_postgres(database, options: str = "{}") -> str:
    return f"""{SETTINGS}
DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql", "OPTIONS": {options},
    "HOST": {database.host!r}, "NAME": {database.name!r}, "USER": {database.user!r},
}}}}
"""


COMMAND = """
import asyncio, zhero
from shop.tasks import add

async def enqueue():
    flow = zhero.Flow("sum")
    flow.add(add, flow.add(add, 10))
    return [await job.result(30) for job in (await add.enqueue(2), await flow.enqueue())]

hub = zhero.get_hub()
hub.plan_sync("nightly", add, {"a": 7}, cron="0 3 * * *")
print(add.enqueue_sync(1).result_sync(30), asyncio.run(enqueue()), hub.run_plan_sync("nightly").result_sync(30))
"""


@pytest.mark.parametrize("server", [pytest.param(GUNICORN, marks=pytest.mark.release), UVICORN], ids=["wsgi", "asgi"])
def test_backend_runs_native_tasks_of_views_and_commands(tmp_path: Path, server: tuple[str, ...]) -> None:
    # Only the backend's settings name the cluster, and nothing in the command imports the backend.
    write(tmp_path, settings=SETTINGS + BACKEND + 'TASKS["default"]["OPTIONS"] = {"cluster": "named"}', work=COMMAND)
    with served(tmp_path, *server) as ask:
        assert [ask("blocking"), ask("awaiting"), ask("members")] == [[2, 3], 6, 1]
        assert python(tmp_path, "manage.py", "shell", "-v0", "-c", "import work").stdout == "2 [3, 12] 8\n"


BOTH = """
import asyncio, wsgi, zhero, zhero.django
from shop import tasks
backend = zhero.django.get_hub()
assert "add" in backend.tasks
own = zhero.Node([tasks.add, tasks.where], cluster="own", name="own")
own.start()
print("add" in backend.tasks, tasks.where.enqueue_sync().result_sync(30), tasks.here.enqueue_sync().result_sync(30))

async def enqueue():
    return [await (await task.enqueue()).result(30) for task in (tasks.where, tasks.here)]
print(*asyncio.run(enqueue()))
import twin.tasks
try:
    print(twin.tasks.in_thread.enqueue_sync().result_sync(3))
except zhero.ZheroError as error:
    print(type(error).__name__)
"""
WHERE = """
@zhero.task
def where():
    return zhero.current().node.name == "own"

@zhero.task
def here():
    return zhero.current().node.name == "own"
"""
UNLOADABLE = """
import zhero
from django.utils.functional import SimpleLazyObject
lazy = SimpleLazyObject(lambda: 1 / 0)

class Broken(zhero.Task):
    name = "broken"
    def __init__(self, needed): pass
    def run(self): pass
"""


@pytest.mark.release
def test_own_node_keeps_its_tasks(tmp_path: Path) -> None:
    twin = "import zhero\n@zhero.task\ndef in_thread(): pass"
    write(tmp_path, settings=SETTINGS + BACKEND, shop__tasks=NATIVE + WHERE, twin__tasks=twin)
    assert python(tmp_path, "-c", BOTH).stdout.splitlines() == ["False True False", "True False", "TaskNotFound"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("import zhero\n@zhero.task\ndef in_thread(): pass", "TaskDuplicate other.tasks:in_thread and shop.tasks"),
        pytest.param(UNLOADABLE, "TaskInvalid", marks=pytest.mark.release),
    ],
    ids=["duplicate", "invalid"],
)
def test_node_does_not_start_without_a_native_task(tmp_path: Path, source: str, error: str) -> None:
    write(
        tmp_path, settings=SETTINGS + BACKEND + 'INSTALLED_APPS += ["other"]', shop__tasks=NATIVE, other__tasks=source
    )
    program = """
import zhero, zhero.django
try:
    import wsgi
    zhero.django.get_hub()
except zhero.TaskError as error:
    print(type(error).__name__, error)
"""
    assert python(tmp_path, "-c", program).stdout.startswith(error)


@pytest.mark.release
def test_backend_leaves_native_tasks_alone_on_request(tmp_path: Path) -> None:
    write(tmp_path, settings=SETTINGS + BACKEND + 'TASKS["default"]["OPTIONS"] = {"native_tasks": False}')
    assert python(tmp_path, "-c", "import wsgi, zhero; print('add' in zhero.get_hub().tasks)").stdout == "False\n"


ON_COMMIT = """
import contextlib, wsgi, zhero
from django.db import transaction
from shop.tasks import add, of_django
from zhero.django import enqueue_on_commit
hub, flow, numbers = zhero.get_hub(), zhero.Flow("sum"), [1]
flow.add(add, flow.add(add, 10))
with transaction.atomic():
    ids = [enqueue_on_commit(add, numbers, b=[2]), enqueue_on_commit(flow), enqueue_on_commit(add.options(id="k"), 5)]
    numbers.clear()
    with contextlib.suppress(LookupError), transaction.atomic():
        enqueue_on_commit(add.options(run_in=600), 0)
        raise LookupError
    for wrong in ([add], [flow, 1], [of_django], [print]):
        try:
            enqueue_on_commit(*wrong)
        except zhero.ZheroError as error:
            print(type(error).__name__)
    print(len(hub.history_sync()), len(hub.all_jobs_sync()))
print([hub.result_sync(id, 30) for id in (*ids, enqueue_on_commit(add, 7))], len(hub.all_jobs_sync("add")))
"""


def test_native_job_is_enqueued_on_commit_and_dropped_on_rollback(tmp_path: Path) -> None:
    write(tmp_path, shop__tasks=NATIVE + DJANGO_TASK)
    done = python(tmp_path, "-c", ON_COMMIT)
    errors = ["ParamsInvalid", "ParamsInvalid", "TaskInvalid", "TaskInvalid"]
    assert done.stdout.splitlines() == [*errors, "0 0", "[[1, 2], 12, 6, 8] 0"]


REFUSED_ON_COMMIT = """
import glob, time, wsgi, zhero
from django.db import transaction
from shop.tasks import add, of_django
from zhero.django import enqueue_on_commit, send_on_commit
hub, hooks = zhero.get_hub(), []
hub.pause_sync(add)
for number in range(2):
    add.enqueue_sync(number)
try:
    with transaction.atomic():
        enqueue_on_commit(add.options(id="k"), 5)
        result = of_django.enqueue()
        transaction.on_commit(lambda: hooks.append("ran"))
except zhero.QueueFull as error:
    print(hooks, result.status, error.__notes__[-1])
    hub.resume_sync(add)
else:
    print(hooks, result.status)
    hub.resume_sync(add)
    while glob.glob("**/inbox/*.job", recursive=True, include_hidden=True):
        time.sleep(0.05)
    print(hub.result_sync("k", 30), hub.result_sync(result.id, 30)["value"])
try:
    with transaction.atomic():
        send_on_commit(zhero.Message("paid", int), "missing", 1)
except zhero.JobNotFound:
    print("JobNotFound")
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("data_dir", "printed"),
    [
        ("auto", ["['ran'] READY", "6 0"]),
        ("none", ["['ran'] FAILED The transaction was committed before this error of task add, job k."]),
    ],
)
def test_job_refused_after_the_commit_is_kept_or_raises_after_the_other_hooks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data_dir: str, printed: list[str]
) -> None:
    options = """\nTASKS["default"]["OPTIONS"] = {"enqueue_on_commit": True}"""
    (tmp_path / "zhero.toml").touch()
    write(
        tmp_path,
        shop__tasks=NATIVE + DJANGO_TASK.replace("Order.objects.count()", "0"),
        settings=SETTINGS + BACKEND + options,
    )
    monkeypatch.setenv("ZHERO_MAX_JOBS", "2")
    monkeypatch.setenv("ZHERO_DATA_DIR", data_dir)
    assert python(tmp_path, "-c", REFUSED_ON_COMMIT).stdout.splitlines() == [*printed, "JobNotFound"]


# --- connections ------------------------------------------------------------------------------------------------------

NATIVE_KINDS = ["in_thread", "on_loop", "in_child", "on_child_loop"]


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize("setup", ["backend", "own node"])
def test_pages_are_served_from_a_pool_after_a_thousand_jobs_of_each_kind(tmp_path: Path, postgres, setup: str) -> None:
    pytest.importorskip("psycopg_pool")
    settings, kinds = on_postgres(postgres, '{"pool": True}'), NATIVE_KINDS
    if setup == "backend":
        write(tmp_path, settings=settings + BACKEND, shop__tasks=NATIVE + DJANGO_TASK)
        kinds = [*kinds, "of_django"]
    else:
        write(tmp_path, settings=settings, wsgi=WSGI + OWN_NODE)
    python(tmp_path, "manage.py", "migrate", "--run-syncdb")
    with served(tmp_path, *GUNICORN) as ask:
        for kind in kinds:
            assert ask(f"jobs/{kind}/1000") == [0] * 1000
            assert ask("page") == 0, kind


CONNECTIONS = """
import wsgi, time, zhero
from django.db import connection
from shop import tasks

def others():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid != pg_backend_pid()"
            " AND backend_type = 'client backend'")
        return cursor.fetchall()

with connection.schema_editor() as editor:
    editor.create_model(tasks.Order)
tasks.Order.objects.bulk_create(tasks.Order() for _ in range(20))
jobs = [task.enqueue_sync() for task in [tasks.iterates, *tasks.KINDS * 3]]
print({job.result_sync(30) for job in jobs}, flush=True)
deadline = time.monotonic() + 20
while others() and time.monotonic() < deadline:
    time.sleep(0.02)
print(others())
"""
ITERATES = """
@zhero.task
async def iterates():
    count = 0
    async for _ in Order.objects.aiterator(chunk_size=2):  # other jobs end while its cursor is open
        count += bool(await (await on_loop.enqueue()).result(30))
    return count
"""


@pytest.mark.release
def test_no_kind_of_job_keeps_a_connection_on_the_projects_own_node(tmp_path: Path, postgres) -> None:
    write(tmp_path, settings=on_postgres(postgres), wsgi=WSGI + OWN_NODE, shop__tasks=NATIVE + ITERATES)
    assert python(tmp_path, "-c", CONNECTIONS).stdout.splitlines() == ["{20}", "[]"]


DISCONNECTS = """
has_queried = threading.Event()

@zhero.task
async def holds():
    await Order.objects.acount()
    has_queried.set()
    await asyncio.Event().wait()
"""
AFTER_DISCONNECT = """
import wsgi
from django.db import connection
from shop import tasks
with connection.schema_editor() as editor:
    editor.create_model(tasks.Order)
holder = tasks.holds.enqueue_sync()
assert tasks.has_queried.wait(30)
with connection.cursor() as cursor:
    cursor.execute("SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE datname = current_database()"
        " AND pid != pg_backend_pid() AND backend_type = 'client backend'")
    print(cursor.fetchall(), tasks.on_loop.enqueue_sync().result_sync(30))
holder.cancel_sync()
"""


@pytest.mark.release
def test_broken_connection_of_one_coroutine_does_not_affect_another(tmp_path: Path, postgres) -> None:
    settings = on_postgres(postgres) + BACKEND + 'DATABASES["default"]["CONN_HEALTH_CHECKS"] = True'
    write(tmp_path, settings=settings, shop__tasks=f"import threading{NATIVE}{DISCONNECTS}")
    assert python(tmp_path, "-c", AFTER_DISCONNECT).stdout == "[(True,)] 0\n"


POOL_CHECK = f"""{ENVIRONMENT}import django
django.setup()
from django.core.checks import run_checks
from django.db import connection
import django.tasks.checks
for pool in (True, {{"min_size": 8}}, {{"max_size": 9}}, False):
    connection.settings_dict["OPTIONS"]["pool"] = pool
    print([(warning.id, '"max_size": 12' in warning.hint) for warning in run_checks()])
"""


@pytest.mark.release
def test_system_check_warns_of_a_pool_that_jobs_can_exhaust(tmp_path: Path) -> None:
    pytest.importorskip("psycopg")
    settings = SETTINGS + BACKEND + 'DATABASES["default"]["ENGINE"] = "django.db.backends.postgresql"'
    write(tmp_path, settings=settings)
    assert python(tmp_path, "-c", POOL_CHECK).stdout.splitlines() == ["[('zhero.W003', True)]"] * 2 + ["[]"] * 2


TIMES_OUT = """
@task(timeout=0.5)
async def sleeps():
    await asyncio.sleep(600)
"""
AFTER_TIMEOUT = """
import time, wsgi
from django.db import transaction
from shop import tasks
with transaction.atomic():
    result = tasks.sleeps.enqueue()
    try:
        result.refresh()
    except Exception as error:
        print(repr(error))
while not result.is_finished:
    time.sleep(0.02)
    result.refresh()
print(result.errors[0].exception_class_path, result.errors[0].traceback)
"""


@pytest.mark.release
def test_timeout_of_an_async_django_task_shows_where_it_waited(tmp_path: Path) -> None:
    settings = SETTINGS + BACKEND + 'TASKS["default"]["OPTIONS"] = {"enqueue_on_commit": True}'
    write(tmp_path, settings=settings, shop__tasks=NATIVE + DJANGO_TASK + TIMES_OUT)
    done = python(tmp_path, "-c", AFTER_TIMEOUT)
    assert "has not committed" in done.stdout
    assert "zhero.JobTimedOut Traceback" in done.stdout
    assert "await asyncio.sleep(600)" in done.stdout
    assert "await asyncio.sleep(600)" in done.stderr
    assert "keeps running" not in done.stderr


# --- the project's tests ----------------------------------------------------------------------------------------------

MORE_TASKS = """
import threading
from asgiref.sync import sync_to_async
from contextlib import suppress
from django.conf import settings
from django.core import mail
from django.db import DatabaseError, IntegrityError, close_old_connections, connection, transaction
opened = []

@zhero.on_child_start
def connect():
    opened.append(1)

@zhero.task(executor="process")
def describe():
    close_old_connections()  # as the manual of 0.3.0 advised
    return [os.getpid(), len(opened)]

@zhero.task
def slow():
    with transaction.atomic():
        time.sleep(0.2)  # longer than a second job waits for the test's thread
        Order.objects.create()
    return Order.objects.count()

@zhero.task(executor="process")
def send():
    mail.send_mail("invoice", "text", None, ["customer@example.com"])
    return [os.getpid(), settings.DEBUG, len(mail.outbox)]

@zhero.task(retries=1, backoff=1)
def collides(taken):
    Order.objects.create()
    if zhero.current().attempt == 1:
        Order.objects.create(id=taken)
    with suppress(DatabaseError), connection.cursor() as cursor:
        cursor.execute("SELECT * FROM missing")
    with suppress(IntegrityError):
        Order.objects.create(id=taken)
    with suppress(IntegrityError):  # a transaction, so its first batch is undone
        Order.objects.bulk_create([Order(id=900), Order(id=taken)], batch_size=1)
    with suppress(IntegrityError), transaction.atomic():
        Order.objects.create()
        Order.objects.create(id=taken)
    return Order.objects.count()

@zhero.task
async def collides_on_loop(taken):
    await Order.objects.acreate(id=taken)

@zhero.task
def writes():
    Order.objects.bulk_create([Order(), Order()], batch_size=1)
    Order.objects.create()

in_transaction, has_looked = threading.Event(), threading.Event()

@zhero.task
def holds_transaction():
    with transaction.atomic():
        in_transaction.set()
        has_looked.wait(30)

@zhero.task
async def looks_for_transaction():
    await asyncio.to_thread(in_transaction.wait, 30)
    try:
        return await sync_to_async(lambda: connection.in_atomic_block)()
    finally:
        has_looked.set()

@zhero.task
async def hangs():
    await asyncio.Event().wait()

@zhero.task(frequency="80000s")
async def nightly():
    await Order.objects.all().adelete()
"""
TEST_CASES = """
import os, zhero, zhero.django
from django.core import mail
from django.db import connection
from django.test import TestCase, TransactionTestCase
from shop import tasks
from shop.models import Order
from zhero.testing import override_node

class Uncommitted(TestCase):
    def setUp(self):
        self.node = self.enterContext(override_node(inline=True))
        Order.objects.create()

    def test_every_kind_sees_the_rows(self):
        assert [task.enqueue_sync().result_sync(30) for task in tasks.KINDS] == [1] * 4
        assert tasks.of_django.enqueue().return_value == 1  # without `refresh`, as with Django's ImmediateBackend
        assert tasks.describe.enqueue_sync().result_sync(30) == [os.getpid(), 1]
        assert Order.objects.count() == 1

    async def test_every_kind_sees_the_rows_of_an_async_test(self):
        await Order.objects.acreate()
        assert [await (await task.enqueue()).result(30) for task in tasks.KINDS] == [2] * 4
        assert (await tasks.of_django.aenqueue()).return_value == 2
        with self.assertRaisesRegex(zhero.ConfigError, "enter it in setUp"):
            self.enterContext(override_node())

    def test_parallel_jobs_see_the_rows(self):
        assert sorted(job.result_sync(30) for job in tasks.slow.enqueue_many_sync([{}] * 3)) == [2, 3, 4]

    def test_schedule_runs_without_an_enqueue(self):
        self.node.advance_sync(86_400)
        assert not Order.objects.exists()

    def test_database_error_undoes_only_its_statement_or_block(self):
        taken = Order.objects.get().id
        job = tasks.collides.enqueue_sync(taken)
        assert Order.objects.count() == 2
        self.node.advance_sync(60)
        assert job.result_sync(30) == 3
        with self.assertRaisesRegex(zhero.JobFailed, "IntegrityError"):
            tasks.collides_on_loop.enqueue_sync(taken).result_sync(30)
        with self.assertNumQueries(3):
            tasks.writes.enqueue_sync()
        assert Order.objects.count() == 6

    def test_slow_job_fails_the_test_after_a_commit(self):
        self.node.inline_timeout = 0.1
        with self.assertRaisesRegex(TimeoutError, "after 0.1 s: hangs .*inline_timeout"):
            with self.captureOnCommitCallbacks(execute=True):
                zhero.django.enqueue_on_commit(tasks.hangs)

    def test_process_task_has_the_outbox_and_settings_of_the_test(self):
        with self.settings(DEFAULT_FROM_EMAIL="test@example.com"):
            tasks.send.enqueue_sync()
        assert [message.from_email for message in mail.outbox] == ["test@example.com"]

class Committed(TransactionTestCase):
    def test_job_does_not_join_the_transaction_of_another_job(self):
        self.enterContext(override_node(inline=True))
        flow = zhero.Flow("parallel")
        flow.add(tasks.holds_transaction)
        flow.add(tasks.looks_for_transaction)
        assert flow.enqueue_sync().result_sync(30) is False  # the result of the last step

    def test_child_without_a_fixture_sends_no_real_mail(self):
        node = zhero.Node([tasks.send], cluster="own", durability="memory")
        node.start()
        self.addCleanup(node.stop)
        pid, debug, sent = node.enqueue_sync("send").result_sync(30)
        assert (pid == os.getpid(), debug, sent, os.path.exists("real_mail")) == (False, False, 1, False)

    def test_connection_stays_open_and_children_are_real(self):
        self.enterContext(override_node())
        Order.objects.create()
        before = connection.connection
        assert [task.enqueue_sync().result_sync(30) for task in tasks.KINDS] == [1] * 4
        assert connection.connection is before
        assert (tasks.describe.enqueue_sync().result_sync(30)[0] == os.getpid()) == (connection.vendor == "sqlite")

class WithoutFixture(TransactionTestCase):
    def test_error_names_the_fixture_even_if_the_backend_has_started_a_node(self):
        with self.assertRaisesRegex(zhero.NotReached, "zhero_inline.*override_node"):
            tasks.add.enqueue_sync(1)
        with self.assertLogs("zhero", "WARNING") as logs:
            node = zhero.django.get_hub()
        assert "override_node" in logs.output[0] and node.state == "running"
        with self.assertRaisesRegex(zhero.TaskNotFound, "zhero_inline.*override_node"):
            tasks.add.enqueue_sync(1)
        with override_node(workers=0) as node:
            assert node.enqueued(tasks.of_django) == []
            tasks.add.enqueue_sync(1)
            assert node.enqueued(tasks.add) == [{"a": 1}]
"""
REAL_MAIL = """
DEBUG, EMAIL_BACKEND, EMAIL_FILE_PATH = True, "django.core.mail.backends.filebased.EmailBackend", "real_mail"
"""
PYTEST_FUNCTIONS = """
import pytest
from shop import tasks

@pytest.mark.parametrize("task", tasks.KINDS)
def test_fixture_before_the_database(zhero_node, db, task):
    tasks.Order.objects.create()
    assert task.enqueue_sync().result_sync(30) == tasks.Order.objects.count() == 1

@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_async_function(transactional_db, zhero_inline, anyio_backend):
    await tasks.Order.objects.acreate()
    assert [await (await task.enqueue()).result(30) for task in tasks.KINDS] == [1] * 4
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("runner", "database"),
    [
        ("manage.py", "postgres"),
        pytest.param("pytest", "sqlite", marks=pytest.mark.release),
        pytest.param("manage.py", "sqlite", marks=pytest.mark.release),
        pytest.param("pytest", "postgres", marks=pytest.mark.release),
    ],
)
def test_tasks_see_the_rows_of_the_projects_tests(tmp_path: Path, request, runner: str, database: str) -> None:
    settings = SETTINGS if database == "sqlite" else on_postgres(request.getfixturevalue("postgres"))
    settings += REAL_MAIL
    write(tmp_path, settings=settings + BACKEND, shop__tasks=NATIVE + DJANGO_TASK + MORE_TASKS, test_cases=TEST_CASES)
    if runner == "manage.py":
        assert "Ran 11 tests" in python(tmp_path, "manage.py", "test", "--noinput").stderr
        return
    pytest.importorskip("pytest_django")
    (tmp_path / "test_functions.py").write_text(PYTEST_FUNCTIONS)
    assert "16 passed" in python(tmp_path, "-m", "pytest", "-q", "--ds=settings", "-p", "zhero.pytest_plugin").stdout


@pytest.mark.release
def test_example_passes_its_own_test(tmp_path: Path) -> None:
    shutil.copytree(Path(__file__).parents[2] / "examples/django_shop/shop", tmp_path / "shop")
    assert "Ran 1 test" in python(tmp_path, "-m", "django", "test", "--settings", "shop.settings").stderr
