"""An application's own tests, under pytest and under Django's test runner."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.release

PYTEST_TESTS = """
import pathlib, subprocess, sys
from datetime import timedelta

import zhero

pytest_plugins = ["zhero.pytest_plugin"]
calls = []

@zhero.task
def note(text: str) -> str:
    calls.append(text)
    return text

def test_node(zhero_node):
    job = note.options(run_in=timedelta(days=1)).enqueue_sync("later")
    zhero_node.advance_sync(timedelta(days=1))
    assert job.result_sync(30) == "later"

def test_inline(zhero_inline):
    note.enqueue_sync("now")
    assert calls[-1] == "now"

def test_enqueued(zhero_enqueued):
    note.enqueue_sync("never")
    assert zhero_enqueued(note) == [{"text": "never"}]

def test_cron(zhero_inline):
    zhero_inline.plan_sync("morning", note, {"text": "cron"}, cron="0 9 * * *", tz="Europe/Berlin")
    zhero_inline.advance_sync(timedelta(hours=25))
    assert "cron" in calls

def test_subprocess_shares_the_cluster():
    cluster = zhero.Node([]).settings.cluster
    program = "import zhero; print(zhero.Node([]).settings.cluster)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == cluster
    with open("clusters", "a") as file:
        print(cluster, file=file)
"""

WITHOUT_IMPORT = """
import subprocess, sys

def test_two_programs():
    program = "import zhero; print(zhero.Node([]).settings.cluster, file=open('clusters', 'a'), flush=True)"
    for _ in range(2):
        subprocess.check_call([sys.executable, "-c", program])
"""

DJANGO_FILES = {
    "manage.py": """
import os
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
if __name__ == "__main__":
    execute_from_command_line()
""",
    "settings.py": """
import django
SECRET_KEY, USE_TZ = "test", True
INSTALLED_APPS = ["orders", "zhero.django.outbox"]
# In a worker that it does not fork, Django finds the clones of a SQLite file only under this name.
DATABASES = {"default": {
    "ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "TEST": {"NAME": "default.sqlite3"},
    "OPTIONS": {"transaction_mode": "IMMEDIATE"},
}}
TASKS = {"default": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"outbox": True}}}
""",
    "orders/__init__.py": "",
    "orders/tasks.py": """
import queue
from django.tasks import task

sent = queue.SimpleQueue()

@task
def send_receipt(order):
    sent.put(order)
""",
    "orders/tests.py": """
from django.db import transaction
from django.test import TestCase, TransactionTestCase
from zhero.testing import override_node
from orders.tasks import send_receipt, sent

class Inline(TestCase):
    def test_job_runs_at_once(self):
        self.enterContext(override_node(inline=True))
        with self.captureOnCommitCallbacks(execute=True):
            send_receipt.enqueue(1)
        self.assertEqual(sent.get_nowait(), 1)

class Outbox(TransactionTestCase):
    def test_only_a_committed_job_runs(self):
        with transaction.atomic():
            send_receipt.enqueue(2)
            transaction.set_rollback(True)
        with transaction.atomic():
            send_receipt.enqueue(3)
        self.assertEqual(sent.get(timeout=30), 3)
""",
}


def run(*arguments: str) -> str:
    """Run Python as if from a terminal, and return its output."""
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "_ZHERO_"))}
    result = subprocess.run(
        [sys.executable, *arguments], env=env, input="", capture_output=True, text=True, timeout=120
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


def test_fixtures_work_and_each_run_has_its_own_cluster() -> None:
    Path("test_shop.py").write_text(PYTEST_TESTS)
    for _ in range(2):
        assert "5 passed" in run("-m", "pytest", "--disable-plugin-autoload", "test_shop.py")
    assert len(set(Path("clusters").read_text().split())) == 2


@pytest.mark.parametrize("processes", [1, 2])
def test_django_runs_its_tests_and_removes_its_sqlite_database(processes: int) -> None:
    Path("orders").mkdir()
    for name, text in DJANGO_FILES.items():
        Path(name).write_text(text)
    assert "Ran 2 tests" in run("manage.py", "test", f"--parallel={processes}")
    assert [*Path().glob("default*")] == []


def test_subprocesses_share_a_cluster_if_pytest_has_not_imported_zhero() -> None:
    if sys.platform == "win32" and sys.prefix != sys.base_prefix:
        pytest.skip("in a virtual environment, each process has a launcher as its parent")
    Path("test_shop.py").write_text(WITHOUT_IMPORT)
    for _ in range(2):
        run("-m", "pytest", "--disable-plugin-autoload", "test_shop.py")
    first, second, third, fourth = Path("clusters").read_text().split()
    assert first == second != third == fourth
