"""The backend's option `outbox`. `test_outbox.py` has the rules that do not depend on the framework."""

import subprocess
import sys

import pytest

from tests.support.django_project import project, run  # noqa: F401
from tests.support.web_server import TIMEOUT_S, environment

SETTINGS = """
INSTALLED_APPS += ["zhero.django.outbox"]
DATABASES["default"]["OPTIONS"]["transaction_mode"] = "IMMEDIATE"
DATABASES["other"] = {**DATABASES["default"], "NAME": "other.sqlite3"}
TASKS["default"]["OPTIONS"]["outbox"] = True
TASKS["default"]["OPTIONS"]["TASKS"]["shop.tasks.later"] = {"unique": True}
TASKS["other"] = {"BACKEND": "zhero.django.Backend", "OPTIONS": {"outbox": "other"}}
"""
NATIVE = """
import zhero

@zhero.task
def ship(order: int) -> int:
    return order

chat = zhero.Message("chat", int, queued=True)

@zhero.task
def collect() -> list[int]:
    return [chat.receive_sync() for _ in range(3)]
"""
HEADER = """
import asyncio, unittest, zhero, zhero.django
from datetime import timedelta
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone
from django.tasks.signals import task_enqueued
from zhero.django.outbox.models import Row

raises = unittest.TestCase().assertRaisesRegex

def wait_until_relayed(database="default"):
    while Row.objects.using(database).exists():
        time.sleep(0.02)
"""
MIGRATION = """
from django.db import migrations
import zhero.django
from shop import tasks

def enqueue(apps, editor):
    print(tasks.add.enqueue(20, 22).id, zhero.django.enqueue_on_commit(tasks.ship, 7))

class Migration(migrations.Migration):
    dependencies = [("zhero_outbox", "0001_initial")]
    operations = [migrations.RunPython(enqueue)]
"""
TEST = """
from django.test import TestCase
from zhero.django.outbox.models import Row

class MigrationTest(TestCase):
    def test_jobs_of_a_migration_stay_in_the_table(self):
        assert Row.objects.count() == 2
"""


@pytest.fixture
def shop(project):  # noqa: F811
    for name, text in {"settings.py": SETTINGS, "shop/tasks.py": NATIVE}.items():
        (project / name).write_text((project / name).read_text() + text)
    return project


@pytest.mark.slow
def test_jobs_follow_the_transaction_of_the_chosen_database(shop):
    program = """
with raises(ImproperlyConfigured, "does not exist.*migrate --database other"), transaction.atomic("other"):
    tasks.add.using(backend="other").enqueue(1)
for database in ("default", "other"):
    call_command("migrate", database=database, verbosity=0)
announced = []
def on_enqueued(task_result, **_):
    announced.append(task_result.id)
task_enqueued.connect(on_enqueued)

with raises(ZeroDivisionError, ""), transaction.atomic():
    dropped = tasks.add.enqueue(1)
    1 / 0
with transaction.atomic():
    result, native = tasks.add.enqueue(2), zhero.django.enqueue_on_commit(tasks.ship, 7)
    delayed = tasks.later.using(run_after=timezone.now() + timedelta(hours=1))
    first, duplicate = delayed.enqueue("ann"), delayed.enqueue("ann")
    assert (result.status, Row.objects.count(), announced) == ("READY", 4, [])
assert announced == [result.id, first.id, duplicate.id]
with transaction.atomic("other"):
    other = tasks.add.using(backend="other").enqueue(3)
    assert Row.objects.using("other").get().job == other.id
transaction.set_autocommit(False)
manual = tasks.add.enqueue(4)
transaction.commit()
transaction.set_autocommit(True)
wait_until_relayed(), wait_until_relayed("other")

outside = asyncio.run(tasks.add.aenqueue(5))
assert [ended(item).return_value for item in (result, other, manual, outside)] == [3, 4, 5, 6]
assert zhero.django.get_hub().result_sync(native) == 7
assert tasks.later.get_result(duplicate.id).id == first.id
with raises(Exception, "has no result"):
    dropped.refresh()
assert sorted(view.name for view in zhero.django.get_hub().status_sync().outboxes) == ["default", "other"]
"""
    run(shop, HEADER + program)


@pytest.mark.slow
@pytest.mark.parametrize("has_outbox", [True, pytest.param(False, marks=pytest.mark.release)])
def test_messages_follow_the_transaction(shop, has_outbox):
    program = f"""
for database in ("default", "other"):
    call_command("migrate", database=database, verbosity=0)
with transaction.atomic():
    job = zhero.django.enqueue_on_commit(tasks.collect)
    zhero.django.send_on_commit(tasks.chat, job, 1)
    with raises(ZeroDivisionError, ""), transaction.atomic():
        zhero.django.send_on_commit(tasks.chat, job, 9)
        1 / 0
    zhero.django.send_on_commit(tasks.chat, job, 2)
    assert Row.objects.count() == {3 if has_outbox else 0}
wait_until_relayed()
zhero.django.send_on_commit(tasks.chat, job, 3)
assert zhero.django.get_hub().result_sync(job) == [1, 2, 3]
"""
    with (shop / "settings.py").open("a") as file:
        print(f'TASKS["default"]["OPTIONS"]["outbox"] = {has_outbox}', file=file)
    run(shop, HEADER + program)


@pytest.mark.slow
def test_data_migration_writes_jobs_that_a_later_node_runs(shop):
    (shop / "shop/migrations").mkdir()
    (shop / "shop/migrations/__init__.py").touch()
    (shop / "shop/migrations/0001_backfill.py").write_text(MIGRATION)
    command = [sys.executable, "manage.py", "migrate", "--verbosity=0"]
    done = subprocess.run(command, cwd=shop, env=environment(shop), capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stderr) == (0, "")
    program = f"""
hub = zhero.django.get_hub()
wait_until_relayed()
django_id, native_id = {done.stdout.split()}
assert (ended(tasks.add.get_result(django_id)).return_value, hub.result_sync(native_id)) == (42, 7)
"""
    run(shop, HEADER + program)

    (shop / "shop/tests.py").write_text(TEST)
    command = [sys.executable, "manage.py", "test"]
    done = subprocess.run(command, cwd=shop, env=environment(shop), capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, "! " in done.stderr) == (0, False), done.stderr


def test_wrong_options_are_refused_and_a_test_node_bypasses_the_table(shop):
    program = """
from django.conf import settings
from django.test import override_settings
from zhero.django import Backend
from zhero.testing import override_node

for options, text in [
    ({"outbox": 1}, "must be True or an alias"),
    ({"outbox": True, "enqueue_on_commit": False}, "contradicts"),
    ({"outbox": True, "cluster": "billing"}, "same outbox for another cluster"),
]:
    with raises(ImproperlyConfigured, text):
        Backend("new", {"OPTIONS": options})

with override_node(workers=0) as node:  # No migration has run.
    with transaction.atomic():
        tasks.add.enqueue(1)
        zhero.django.enqueue_on_commit(tasks.ship, 7)
        assert node.enqueued() == []
    assert node.enqueued() == [{"a": 1}, {"order": 7}]

with override_settings(INSTALLED_APPS=["shop"]):
    warnings = Backend("new", {"OPTIONS": {"outbox": "missing"}}).check()
assert [warning.id for warning in warnings] == ["zhero.E002", "zhero.E004"], warnings
"""
    run(shop, HEADER + program)


WRITE_AND_DIE = """
with transaction.atomic():
    transaction.on_commit(lambda: os._exit(0))
    zhero.django.enqueue_on_commit(tasks.ship.options(id="left"), 7)
"""
OWN_NODE = """
import os, time, django, zhero
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
from zhero.django.outbox.models import Row

@zhero.task(name="ship")
def ship(order: int) -> int:
    return order

elsewhere, node = zhero.Node([], cluster="elsewhere"), zhero.Node([ship])
assert "zhero.outbox.default" not in elsewhere.tasks
assert Row.objects.exists()
node.start()
while Row.objects.exists():
    time.sleep(0.02)
assert node.result_sync("left", 30) == 7
"""


@pytest.mark.release
def test_node_of_the_application_relays_the_outbox_of_its_cluster(shop):
    (shop / "zhero.toml").touch()
    run(shop, f'{HEADER}call_command("migrate", verbosity=0){WRITE_AND_DIE}')
    subprocess.run([sys.executable, "-c", OWN_NODE], cwd=shop, env=environment(shop), check=True, timeout=TIMEOUT_S)
