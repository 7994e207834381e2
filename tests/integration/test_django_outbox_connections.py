"""How the Django outbox uses its connection to PostgreSQL. The programs do not run as tests, which would close it."""

import subprocess
import sys

import pytest

from tests.support.pgbouncer import running_pgbouncer
from tests.support.web_server import TIMEOUT_S, environment

pytestmark = pytest.mark.release

SETTINGS = """
INSTALLED_APPS += ["zhero.django.outbox"]
DATABASES["default"] = {database!r}
TASKS["default"]["OPTIONS"]["outbox"] = True
"""
HEADER = """
import os, signal, time, unittest
from datetime import timedelta
from zhero._integrations.outbox import outbox, rows, statement_thread
outbox.SWEEP_INTERVAL, rows.WRITER_HEAD_START_MS = timedelta(milliseconds=100), 0

import django, psycopg, zhero.django
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, transaction
from shop import tasks
from zhero._integrations.django.backend import process_for
from zhero._integrations.django.contract import task_backends
from zhero._integrations.outbox.outbox import TableOutbox

def until(condition):
    deadline = time.monotonic() + 30
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)
    return value

def connect(name=None):
    settings = connection.settings_dict
    return psycopg.connect(host=settings["HOST"], user="postgres", dbname=name or settings["NAME"], autocommit=True)

def column(sql, name=None):
    with connect(name) as other:
        cursor = other.execute(sql)
        return cursor.description and [row[0] for row in cursor]

def order(sql="SELECT 1"):
    with transaction.atomic():
        connection.cursor().execute(sql)
        result = tasks.add.enqueue(1)
    if not connection.settings_dict["AUTOCOMMIT"]:
        connection.commit()
    connection.close()
    return result.id

def until_done(job_id):
    until(lambda: not column("SELECT id FROM zhero_outbox"))
    until(lambda: tasks.add.get_result(job_id).status == "SUCCESSFUL")

OTHERS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
node = process_for(task_backends["default"]).node()
"""
START = "node.start()\nuntil_done(order())\n"


@pytest.fixture
def run(project, postgres):
    def run(program, *, database=postgres, **options):
        """Create the table, run the program with these database settings, and return its warnings."""
        text = (project / "settings.py").read_text()
        settings = {"ENGINE": "django.db.backends.postgresql", "NAME": database.name, "USER": "postgres"}
        for command, more in [
            (["manage.py", "migrate", "--verbosity=0"], {"HOST": postgres.host}),
            (["-c", HEADER + program], {"HOST": database.host, **options}),
        ]:
            (project / "settings.py").write_text(text + SETTINGS.format(database=settings | more))
            arguments = {"cwd": project, "env": environment(project), "timeout": TIMEOUT_S}
            done = subprocess.run([sys.executable, *command], capture_output=True, text=True, **arguments)
            assert done.returncode == 0, done.stderr
        return [line for line in done.stderr.splitlines() if "outbox" in line and "! " in line]

    return run


@pytest.mark.parametrize("max_age_s", [0, 0.2])
def test_writer_follows_the_application_to_another_database(max_age_s, run):
    program = """
name = connection.settings_dict["NAME"]
column(f"CREATE DATABASE {name}_new TEMPLATE {name}", "postgres")
node.set_tasks([task for task in node.tasks.values() if "outbox" not in task.name])
node.start()
until_done(order())
connection.settings_dict["NAME"] += "_new"
time.sleep(connection.settings_dict["CONN_MAX_AGE"])
until_done(order())
"""
    run(program, CONN_MAX_AGE=max_age_s)


def test_health_check_replaces_a_closed_connection(run):
    program = """
node.set_tasks([task for task in node.tasks.values() if "outbox" not in task.name])
node.start()
until_done(order())
assert column(f"SELECT pg_terminate_backend(pid, 30000) {OTHERS}")
until_done(order())
"""
    assert not [line for line in run(program, CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=True) if "error=" in line]


@pytest.mark.parametrize("options", [{"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}, {"AUTOCOMMIT": False}])
def test_connection_keeps_its_settings_and_no_transaction_stays_open(options, run):
    program = """
for _ in range(3):
    until_done(order())
until(lambda: not column(f"SELECT pid {OTHERS} AND state <> 'idle'"))
assert connection.cursor().execute("SHOW lock_timeout").fetchone() == ("0",)
connection.close()
"""
    assert not run(START + program, **options)


def test_jobs_run_behind_pgbouncer(run, postgres):
    with running_pgbouncer(postgres, discards=True) as pooled:
        assert not run(START + "for _ in range(10): until_done(order())", database=pooled, CONN_MAX_AGE=None)


def test_silent_connection_is_reported_and_strands_no_job(run):
    program = """
statement_thread.STATEMENT_TIMEOUT_S = 1.0
TableOutbox.relay_soon = lambda *_: None  # as if each writer were killed
with connect() as other, other.transaction():
    other.execute("LOCK zhero_outbox")  # A server process must not be stopped while it holds a row's lock.
    (pid,) = until(lambda: column(f"SELECT pid {OTHERS} AND wait_event_type = 'Lock'"))
    os.kill(pid, signal.SIGSTOP)
try:
    until_done(order())
finally:
    os.kill(pid, signal.SIGCONT)
"""
    assert any("no reply from the database" in line for line in run(START + program, CONN_MAX_AGE=None))


def test_row_for_the_table_of_another_schema_is_refused(run):
    program = """
column("CREATE SCHEMA acme; CREATE TABLE acme.zhero_outbox (LIKE zhero_outbox)")
with unittest.TestCase().assertRaisesRegex(ImproperlyConfigured, "selects the one in acme"):
    order("SET LOCAL search_path TO acme")
until_done(order("SET LOCAL search_path TO other, public"))
"""
    assert not run(START + program)


def test_row_on_a_connection_whose_settings_were_replaced_is_refused(run):
    program = """
shared = connection.settings_dict
column(f"CREATE DATABASE {shared['NAME']}_tenant")
connection.close()
connection.settings_dict = shared | {"NAME": shared["NAME"] + "_tenant"}
call_command("migrate", verbosity=0)
with unittest.TestCase().assertRaisesRegex(ImproperlyConfigured, "its own alias"):
    order()
connection.close()
connection.settings_dict = shared | {"USER": "postgres"}
until_done(order())
"""
    assert not run(START + program)
