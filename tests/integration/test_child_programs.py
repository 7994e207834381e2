"""Whole programs with child processes: what the fork server imports, start hooks, Django and Flask."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.django_project import IMPORT_TASK
from tests.support.processes import is_gone
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment, served

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="children are forked only on Linux")]

MAIN = """
import logging, zhero, jobs
if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="node %(message)s")
    node = getattr(jobs, "node", None) or zhero.Node([jobs], data_dir="none")
    node.start()
    for _ in range(2):
        try:
            print(jobs.work.enqueue_soon().result_sync(50), flush=True)
        except zhero.JobFailed as error:
            print(error.kind, flush=True)
"""
IMPORTS = "import atexit, logging, os, socket, subprocess, threading, time, zhero\nIMPORTED_BY = os.getpid()\n"
WORK = '\n@zhero.task(executor="process", jobs_per_child=1, announce=False)\ndef work():\n'


def write(folder: Path, **modules: str) -> None:
    for name, source in modules.items():
        (folder / f"{name}.py").write_text(source)


def run(folder: Path, **modules: str) -> tuple[list[str], str]:
    """Run `main.py`, and return its lines of output and its log."""
    write(folder, **{"main": MAIN, **modules})
    command = [sys.executable, "main.py"]
    ran = subprocess.run(command, cwd=folder, env=environment(folder), capture_output=True, text=True, timeout=120)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.splitlines(), ran.stderr


@pytest.mark.parametrize(
    ("at_import", "reason"),
    [
        ("log = logging.FileHandler('log')", ""),
        pytest.param(
            "threading.Thread(target=time.sleep, args=[100], name='poller', daemon=True).start()",
            "the thread 'poller'",
            marks=pytest.mark.release,
        ),
        pytest.param("connection, other = socket.socketpair()", "opens socket:", marks=pytest.mark.release),
        pytest.param(
            "if os.getpgrp() == os.getpid() and os.getppid() == int(os.environ['NODE']): os._exit(1)",
            "ends the process",
            marks=pytest.mark.release,
        ),
    ],
    ids=["log file", "thread", "socket", "exit"],
)
def test_each_child_imports_a_program_that_cannot_be_forked(tmp_path: Path, at_import: str, reason: str) -> None:
    jobs = f"{IMPORTS}os.environ.setdefault('NODE', str(os.getpid()))\n{at_import}{WORK}"
    output, log = run(tmp_path, jobs=f"{jobs}    return IMPORTED_BY == os.getpid()")
    assert output == [str(bool(reason))] * 2
    assert log.count("each child process imports the program itself") == bool(reason)
    assert reason in log


@pytest.mark.release
def test_start_hook_runs_in_each_child_even_if_no_task_imports_it(tmp_path: Path) -> None:
    hook = """
import atexit, os, zhero
@zhero.on_child_start
def connect():
    os.environ["CONNECTED"] = os.environ.get("CONNECTED", "") + str(os.getpid())
    atexit.register(lambda: open("closed", "a").close())
"""
    jobs = f"{IMPORTS}{WORK}    return os.environ['CONNECTED'] == str(os.getpid()), os.path.exists('closed')"
    main = MAIN.replace('data_dir="none"', 'data_dir="none", workers=1')
    assert run(tmp_path, jobs=jobs, main=hook + main)[0] == ["(True, False)", "(True, True)"]


@pytest.mark.release
def test_failing_start_hook_fails_the_job(tmp_path: Path) -> None:
    jobs = f"{IMPORTS}@zhero.on_child_start\ndef connect():\n    raise ConnectionError{WORK}    pass"
    assert run(tmp_path, jobs=jobs)[0] == ["ConnectionError"] * 2


@pytest.mark.release
def test_node_of_a_module_forwards_calls_and_is_not_started_again(tmp_path: Path) -> None:
    jobs = f"""{IMPORTS}
@zhero.task
def other(): return os.getpid()
{WORK}
    other.on(node).enqueue_soon().result_sync()
    job = node.enqueue_sync(other)
    return job.id, job.result_sync() != os.getpid(), len(node.status_sync().members)
node = zhero.Node([work, other], data_dir="none")
node.start()
"""
    first, second = run(tmp_path, jobs=jobs)[0]
    assert first != second
    assert first.endswith("True, 1)")


@pytest.mark.release
def test_job_can_start_a_node_of_its_own(tmp_path: Path) -> None:
    jobs = f"""{IMPORTS}
@zhero.task
def other(): return os.getpid()
{WORK}
    zhero.Node([other], cluster="own", data_dir="none").start()
    return other.enqueue_soon().result_sync() == os.getpid()
"""
    assert run(tmp_path, jobs=jobs, main=MAIN.replace("range(2)", "range(1)"))[0] == ["True"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("at_import", "line"),
    [("", "node hello"), ("logging.basicConfig(level='INFO', format='own %(msg)s')", "own hello")],
)
def test_log_line_appears_once(tmp_path: Path, at_import: str, line: str) -> None:
    _, log = run(tmp_path, jobs=f"{IMPORTS}{at_import}{WORK}    logging.info('hello')")
    assert [text for text in log.splitlines() if "hello" in text] == [line] * 2


@pytest.mark.parametrize("kill", variants([os.kill, os.killpg], in_ci=[os.kill]), ids=["process", "group"])
def test_subprocesses_end_when_the_node_is_killed(tmp_path: Path, kill: object) -> None:
    body = """
    print(os.getppid(), os.getpid(), subprocess.Popen(["sleep", "1000"]).pid, flush=True)
    __import__("re").match("(a+)+$", "a" * 100 + "b")
"""
    write(tmp_path, main=MAIN, jobs=f"{IMPORTS}{WORK}{body}")
    command, env = [sys.executable, "main.py"], environment(tmp_path)
    with subprocess.Popen(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, process_group=0) as node:
        try:
            assert node.stdout is not None
            pids = [int(word) for word in node.stdout.readline().split()]
            assert len(pids) == 3
        finally:
            assert callable(kill)
            kill(node.pid, signal.SIGKILL)
        node.wait(TIMEOUT_S)
        until_sync(lambda: all(map(is_gone, pids)))


# --- frameworks -------------------------------------------------------------------------------------------------------

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.db"}}
"""
DJANGO_MAIN = """
import django, os
from django.conf import settings
from django.core.management import call_command
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
settings.DATABASES["default"]["NAME"] = "test.db"  # as the test runner does
django.setup()
call_command("migrate", verbosity=0)
"""


@pytest.mark.release
def test_django_is_set_up_with_the_nodes_database_and_fresh_connections(tmp_path: Path) -> None:
    pytest.importorskip("django")
    jobs = f"""{IMPORTS}
from django.contrib.contenttypes.models import ContentType
from django.db import connection
ContentType.objects.count()
@zhero.task(executor="process")
def work():
    return connection.connection is None, ContentType.objects.count(), IMPORTED_BY == os.getppid()
"""
    output, _ = run(tmp_path, settings=SETTINGS, jobs=jobs, main=DJANGO_MAIN + MAIN)
    assert output == ["(True, 1, True)"] * 2


BACKEND_JOBS = f"""
import asyncio, os, pathlib
from django.contrib.contenttypes.models import ContentType
{IMPORT_TASK}
@task()
def other(): return "other"
@task(executor="process", jobs_per_child=1, takes_context=True)
def work(context, number):
    return [os.getpid(), ContentType.objects.count() + number, context.attempt, other.enqueue().id]
@task(executor="process", grace=600)
async def waits():
    try:
        pathlib.Path("began").touch()
        await asyncio.sleep(1000)
    finally:
        await asyncio.sleep(0.05)
        pathlib.Path("cleaned").touch()
"""
BACKEND_MAIN = """
import time, django.core.wsgi, jobs, zhero.django
def finished(result):
    while not result.is_finished:
        time.sleep(0.02)
        result.refresh()
    return result
pid, count, attempt, other = finished(jobs.work.enqueue(10)).return_value
print(pid != os.getpid(), count, attempt, finished(jobs.other.get_result(other)).return_value)
waiting = jobs.waits.enqueue()
while not os.path.exists("began"):
    time.sleep(0.02)
zhero.django.get_hub().cancel_sync(waiting.id)
while not os.path.exists("cleaned"):
    time.sleep(0.02)
"""


def test_task_of_the_django_backend_runs_in_a_child(tmp_path: Path) -> None:
    backend = 'TASKS = {"default": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"data_dir": "none"}}}'
    output, _ = run(tmp_path, settings=SETTINGS + backend, jobs=BACKEND_JOBS, main=DJANGO_MAIN + BACKEND_MAIN)
    assert output == ["True 11 1 other"]


@pytest.mark.release
def test_timeout_of_a_django_task_is_logged_with_a_redacted_traceback(tmp_path: Path) -> None:
    backend = 'TASKS = {"default": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"data_dir": "none"}}}'
    jobs = f"""
import logging, time, django.tasks.signals
{IMPORT_TASK}
logging.basicConfig()
@task(executor="process", timeout=1, sensitive=("token",))
def hangs(token):
    try:
        time.sleep(1000)
    finally:
        raise ValueError(token)
"""
    main = """
import time, django.core.wsgi, jobs
result = jobs.hangs.enqueue(token="s3cret-token")
while not result.is_finished:
    time.sleep(0.02)
    result.refresh()
"""
    _, log = run(tmp_path, settings=SETTINGS + backend, jobs=jobs, main=DJANGO_MAIN + main)
    assert "state=FAILED\nTraceback" in log
    assert "in hangs" in log.partition("RedactedError: ")[2].partition("JobTimedOut")[0]
    assert "s3cret-token" not in log


FLASK_JOBS = """
import flask, zhero
@zhero.task
def other(): return "other"
@zhero.task(executor="process")
def work():
    node = flask.current_app.extensions["zhero"].node
    return [flask.current_app.config["STAGE"], node.enqueue_sync(other).result_sync()]
"""
FLASK_FACTORY = """
import flask, jobs, zhero.flask
def add_extensions(app):
    zhero.flask.Zhero(app, tasks=[jobs], data_dir="none")
def create_app(stage):
    app = flask.Flask(__name__)
    app.config["STAGE"] = str(stage)
    add_extensions(app)
    app.get("/")(lambda: jobs.work.enqueue_soon().result_sync(50))
    return app
"""


@pytest.mark.parametrize(
    "target", variants(["factory:create_app('live')", "wsgi:app"], in_ci=["factory:create_app('live')"])
)
def test_flask_job_has_an_application_context(tmp_path: Path, target: str) -> None:
    pytest.importorskip("flask")
    pytest.importorskip("gunicorn")
    wsgi = "import factory, pathlib\napp = factory.create_app(pathlib.Path('live'))"
    write(tmp_path, jobs=FLASK_JOBS, factory=FLASK_FACTORY, wsgi=wsgi)
    with served(tmp_path, "gunicorn", "--bind", "127.0.0.1:0", target) as ask:
        assert ask("") == ["live", "other"]


@pytest.mark.release
def test_flask_script_has_an_application_context(tmp_path: Path) -> None:
    pytest.importorskip("flask")
    main = f"""{FLASK_FACTORY}
if __name__ == "__main__":
    print(create_app("script").test_client().get("/").json)
"""
    assert run(tmp_path, jobs=FLASK_JOBS, main=main)[0] == ["['script', 'other']"]


FLASK_SHOP = """
import flask, zhero, zhero.flask
@zhero.task(executor="process")
def stage(): return flask.current_app.config["STAGE"]
extension = zhero.flask.Zhero(tasks=[stage], data_dir="none")
def create_app(name):
    app = flask.Flask(__name__)
    app.config["STAGE"] = name
    extension.init_app(app)
    app.get("/")(lambda: stage.enqueue_sync().result_sync(50))
    return app
app = create_app("live")
"""
FLASK_TESTS = """
import pytest, shop
@pytest.mark.parametrize("fixture", [None, "zhero_node"])
def test_stage(request, fixture):
    if fixture:
        request.getfixturevalue(fixture)
    assert shop.create_app("one").test_client().get("/").text == "one"
    shop.create_app("two")
    assert shop.stage.enqueue_sync().result_sync(50) == "two"
"""


@pytest.mark.release
def test_flask_job_gets_the_latest_application_of_a_test(tmp_path: Path) -> None:
    pytest.importorskip("flask")
    write(tmp_path, shop=FLASK_SHOP, test_shop=FLASK_TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "zhero.pytest_plugin"]
    ran = subprocess.run(command, cwd=tmp_path, env=environment(tmp_path), capture_output=True, text=True, timeout=120)
    assert "2 passed" in ran.stdout, ran.stdout


@pytest.mark.release
def test_job_fails_if_its_flask_application_cannot_be_recreated(tmp_path: Path) -> None:
    pytest.importorskip("flask")
    main = """
import flask, jobs, zhero.flask
def main():
    app = flask.Flask(__name__)
    zhero.flask.Zhero(app, tasks=[jobs], data_dir="none").node.start()
    print("main has run")
if __name__ == "__main__":
    main()
    for _ in range(2):
        try:
            jobs.work.enqueue_soon().result_sync(50)
        except zhero.JobFailed as error:
            print("cannot set up Flask in child processes" in str(error))
"""
    output, _ = run(tmp_path, jobs=f"import flask\n{IMPORTS}{WORK}    return flask.has_app_context()", main=main)
    assert output == ["main has run", "True", "True"]


@pytest.mark.release
def test_each_job_fails_if_its_child_cannot_import_a_carried_variable(tmp_path: Path) -> None:
    context = """
import contextvars, os
assert os.environ.setdefault("NODE_PID", str(os.getpid())) == str(os.getpid())
tenant = contextvars.ContextVar("tenant")
"""
    main = MAIN.replace('data_dir="none"', 'data_dir="none", middleware=[zhero.Carry(__import__("context").tenant)]')
    jobs = 'import zhero\n@zhero.task(executor="process")\ndef work(): ...'
    assert run(tmp_path, context=context, jobs=jobs, main=main)[0] == ["ConfigError"] * 2
