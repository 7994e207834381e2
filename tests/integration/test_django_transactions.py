"""Inside Django's `atomic`, every way to enqueue a job follows the commit."""

import pytest

from tests.support.django_project import project, run  # noqa: F401

NATIVE = """
import zhero

ran = []

@zhero.task
def ship(order: int) -> int:
    ran.append(order)
    return order

@zhero.task(unique=True)
def remind(order: int) -> None: ...
"""
SETTINGS = {
    "backend": "",
    "outbox": 'INSTALLED_APPS += ["zhero.django.outbox"]; TASKS["default"]["OPTIONS"]["outbox"] = True',
    "own node": 'INSTALLED_APPS = ["shop"]; TASKS = {"default": TASKS["default"] | {"BACKEND": IMMEDIATE}}',
}
HEADER = """
import asyncio, unittest, zhero, zhero.django
from contextlib import suppress
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from shop.tasks import ran, remind, ship

raises = unittest.TestCase().assertRaisesRegex
call_command("migrate", verbosity=0)
if "zhero.django" in settings.INSTALLED_APPS:
    import zhero.django, wsgi
    zhero.django.wsgi(wsgi.application)
    node = zhero.get_hub()
else:
    node = zhero.Node([ship, remind])
    node.start()

def flow(order, **options):
    flow = zhero.Flow("shipping", **options)
    flow.add(ship, order)
    return flow

async def from_async_code(order):
    return await ship.enqueue(order)

async def soon_from_async_code(order):
    return ship.enqueue_soon(order)

def enqueue_in_every_way(first):
    return [
        ship.enqueue_sync(first),
        ship.enqueue_soon(first + 1),
        *ship.enqueue_many_sync([{"order": first + 2}, {"order": first + 3}]),
        ship.options(id=f"order-{first}").enqueue_sync(first + 4),
        zhero.enqueue_sync("ship", {"order": first + 5}),
        *node.enqueue_many_sync(ship, [{"order": first + 6}]),
        node.task({"name": "ship", "params": {"order": first + 7}}).enqueue_sync(),
        flow(first + 8).enqueue_sync(),
        async_to_sync(from_async_code)(first + 9),
        asyncio.run(from_async_code(first + 10)),
        asyncio.run(soon_from_async_code(first + 11)),
    ]
"""


def write(folder, settings: str) -> None:
    immediate = 'IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"'
    common = (
        f"from importlib.util import find_spec\n{immediate}\n"
        'IMMEDIATE = IMMEDIATE if find_spec("django.tasks") else IMMEDIATE.replace(".", "_", 1)\n'
        'DATABASES["default"]["OPTIONS"]["transaction_mode"] = "IMMEDIATE"\n'
        'DATABASES["other"] = {**DATABASES["default"], "NAME": "other.sqlite3"}\n'
    )
    for name, text in {"settings.py": common + settings, "shop/tasks.py": NATIVE}.items():
        (folder / name).write_text((folder / name).read_text() + text)
    if "IMMEDIATE}" in settings:
        (folder / "shop/tasks.py").write_text(NATIVE)


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETTINGS)
def test_every_enqueue_follows_the_commit(project, setup):  # noqa: F811
    write(project, SETTINGS[setup])
    program = """
(finished := ship.enqueue_sync(53)).result_sync(30)
node.plan_sync("daily", ship, {"order": 400}, frequency="1d")
with suppress(ZeroDivisionError), transaction.atomic():
    dropped = [*enqueue_in_every_way(100), node.run_again_sync(finished.id), node.run_plan_sync("daily")]
    assert ship.options(enqueue_on_commit=False).enqueue_sync(50).result_sync(30) == 50
    assert flow(51, enqueue_on_commit=False).enqueue_sync().result_sync(30) == 51
    1 / 0
with transaction.atomic():
    jobs = enqueue_in_every_way(0)
    ids = [job.id for job in jobs]
    with suppress(ZeroDivisionError), transaction.atomic():
        dropped += enqueue_in_every_way(200)
        1 / 0
    for wait in jobs[0].result_sync, jobs[0].cancel_sync, async_to_sync(jobs[0].result):
        with raises(zhero.JobNotFound, "only when its transaction commits.*enqueue_on_commit=False"):
            wait()
assert [job.result_sync(30) for job in jobs] == [node.result_sync(id, 30) for id in ids] == [*range(12)]
for job in dropped:
    with raises(zhero.JobNotFound, "only when its transaction commits"):
        job.result_sync()

with transaction.atomic():
    first, duplicate = [remind.options(run_in="1h").enqueue_sync(1) for _ in range(2)]
    duplicate_id = duplicate.id
assert duplicate.view_sync().id == node.job_sync(duplicate_id).id == first.id

with suppress(ZeroDivisionError), transaction.atomic("other"):
    ship.enqueue_sync(300)
    1 / 0
with transaction.atomic("other"):
    job = ship.enqueue_sync(52)
job.result_sync(30)
print(sorted(ran))
node.stop()
"""
    assert run(project, HEADER + program).strip() == str([*range(12), 50, 51, 52, 53])


@pytest.mark.release
def test_job_needs_the_commit_of_every_open_database(project):  # noqa: F811
    write(project, "")
    program = """
with suppress(ZeroDivisionError), transaction.atomic():
    with transaction.atomic("other"):
        ship.enqueue_sync(1)
        dropped = tasks.add.enqueue(1)
    1 / 0
with transaction.atomic(), transaction.atomic("other"):
    job, result = ship.enqueue_sync(2), tasks.add.enqueue(2)
with raises(Exception, "has no result"):
    dropped.refresh()
print(job.result_sync(30), ended(result).return_value, ran)
"""
    assert run(project, HEADER + program).strip() == "2 3 [2]"


@pytest.mark.release
@pytest.mark.parametrize("value", [False, "other"])
def test_backend_option_chooses_the_transactions_that_count(project, value):  # noqa: F811
    write(project, f'TASKS["default"]["OPTIONS"]["enqueue_on_commit"] = {value!r}')
    program = """
with suppress(ZeroDivisionError), transaction.atomic():
    print(ship.enqueue_sync(1).result_sync(30), ended(tasks.add.enqueue(1)).return_value)
    with transaction.atomic("other"):
        zhero.django.enqueue_on_commit(ship, 2)
        1 / 0
ship.enqueue_sync(3).result_sync(30)
print(ran)
"""
    assert run(project, HEADER + program).split("\n")[:2] == ["1 2", "[1, 3]"]


@pytest.mark.release
def test_test_node_follows_the_commit(project):  # noqa: F811
    write(project, "")
    program = """
from zhero.testing import override_node
with override_node(inline=True) as node:
    with suppress(ZeroDivisionError), transaction.atomic():
        enqueue_in_every_way(100)
        node.enqueue_sync(ship, {"order": 50}, enqueue_on_commit=False)
        1 / 0
    with transaction.atomic():
        enqueue_in_every_way(0)
        assert ran == [50]
print(ran)
"""
    assert run(project, HEADER + program).strip() == str([50, *range(12)])


@pytest.mark.release
def test_enqueue_in_a_block_of_a_manual_transaction_is_refused(project):  # noqa: F811
    write(project, "")
    program = """
transaction.set_autocommit(False)
with transaction.atomic():
    for enqueue in (ship.enqueue_sync, tasks.add.enqueue):
        with unittest.TestCase().assertRaisesRegex(zhero.ParamsInvalid, "autocommit is off"):
            enqueue(1)
transaction.commit()
print(ship.enqueue_sync(2).result_sync(30), ran)
"""
    assert run(project, HEADER + program).strip() == "2 [2]"


def test_node_on_a_loop_inside_the_block_cannot_follow_the_commit(project):  # noqa: F811
    write(project, SETTINGS["own node"])
    program = """
node.stop()

@zhero.task
async def parent():
    return await (await ship.enqueue(2)).result(30)

async def main():
    async with zhero.Node([ship, parent]), zhero.Client() as client:
        for task in ship, ship.on(client):
            with raises(zhero.ParamsInvalid, "start it before the block"):
                await task.enqueue(1)
        return await (await parent.options(enqueue_on_commit=False).enqueue()).result(30)

with transaction.atomic():
    print(asyncio.run(main()), ran)
"""
    assert run(project, HEADER + program).strip() == "2 [2]"


@pytest.mark.release
def test_django_task_follows_the_commit_from_asyncio_run(project):  # noqa: F811
    write(project, "")
    program = """
from django.tasks.exceptions import TaskResultDoesNotExist
from shop.tasks import add

with suppress(ZeroDivisionError), transaction.atomic():
    dropped = asyncio.run(add.aenqueue(1, 2))
    1 / 0
with transaction.atomic():
    kept = asyncio.run(add.aenqueue(3, 4))
node.result_sync(kept.id, 30)
with raises(TaskResultDoesNotExist, ""):
    dropped.refresh()
node.stop()
"""
    run(project, HEADER + program)


CELERY = """
import zhero.celery
from celery import Celery, chord, group

node.stop()
app = Celery("shop", broker="zhero://", backend="cache+memory://")
app.conf.update(worker_pool="threads", result_chord_retry_interval=0.05)

@app.task
def note(order):
    ran.append(order)
    return order

@app.task(bind=True)
def continued(self, order):
    with transaction.atomic():
        note.delay(999)
        if not self.request.retries:
            raise self.retry(countdown=0, priority=1)
        raise self.replace(note.si(order) | note.si(order + 1))

def send_in_every_way(first):
    return [
        note.delay(first),
        (note.si(first + 1) | note.si(first + 2)).delay(),
        group(note.si(first + 3), note.si(first + 4)).delay(),
        chord([note.si(first + 5)], note.si(first + 6)).delay(),
    ]

def get(result):
    return result.get(30, interval=0.05, disable_sync_subtasks=False)

(node := zhero.celery.node(app)).start()
with suppress(ZeroDivisionError), transaction.atomic():
    send_in_every_way(100)
    assert get(note.apply_async([50], enqueue_on_commit=False)) == 50
    1 / 0
with transaction.atomic():
    results = send_in_every_way(0)
    note.delay_on_commit(7)
    for result in results:
        with raises(zhero.JobNotFound, "only when its transaction commits.*enqueue_on_commit=False"):
            get(result)
assert [*map(get, results)] == [0, 2, [3, 4], 6]
assert get(continued.delay(8)) == 9
node.stop()
print(sorted(ran))
"""


@pytest.mark.slow
def test_celery_message_follows_the_commit(project):  # noqa: F811
    pytest.importorskip("celery")  # The environments for other releases of Django lack it.
    write(project, SETTINGS["own node"])
    assert run(project, HEADER + CELERY).strip() == str([*range(10), 50])
