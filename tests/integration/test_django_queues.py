"""Tests of `queue_name`, `expires` and `on_failure` in the Django backend."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.django_project import IMPORT_TASK, run

PRELUDE = f"""
import logging, queue, sys, zhero, zhero.django
{IMPORT_TASK}
logging.getLogger("zhero").addHandler(logging.StreamHandler(sys.stdout))
logging.getLogger("zhero").setLevel(logging.WARNING)
"""


@pytest.mark.slow
def test_queue_name_chooses_the_queue(project: Path) -> None:
    with (project / "settings.py").open("a") as settings:
        settings.write('TASKS["default"]["OPTIONS"]["queues"] = {"default": 1}\ndel TASKS["after"]\n')
    program = """
waiting = [tasks.later.enqueue("ann"), tasks.add.using(queue_name="video").enqueue(1)]
print("moved", ended(tasks.later.using(queue_name="default").enqueue("ann")).status)
print("waiting", [zhero.django.get_hub().job_sync(result.id).queue_name for result in waiting])
"""
    output = run(project, PRELUDE + program)
    assert "moved SUCCESSFUL" in output
    assert "waiting ['mail', 'video']" in output


@pytest.mark.release
def test_option_that_cannot_apply_is_refused(project: Path) -> None:
    program = """
def work(**kwargs): ...

for options in (
    {"queue_name": "*"},
    {"queue_name": "mail", "scope": "all"},
    {"executor": "async"},
    {"frequency": 300},
    {"sensitive": ["kwargs"]},
):
    try:
        task(**options)(work)
    except Exception as error:
        print(type(error).__name__[:11], end=" ")
try:
    tasks.add.using(queue_name=" ").enqueue(1)
except zhero.ParamsInvalid:
    print("refused")
"""
    assert "InvalidTask " * 5 + "refused" in run(project, PRELUDE + program)


@pytest.mark.release
def test_on_failure_takes_a_django_task_or_its_path(project: Path) -> None:
    program = """
reported = queue.Queue()

@task
def report(task, arguments):
    reported.put((task, arguments))

@task(on_failure=report, expires=600)
def first(order):
    raise ValueError

@task(on_failure="__main__.report")
def second(order):
    raise ValueError

first.enqueue(1), second.enqueue(2)
print(sorted(reported.get(timeout=30) for _ in range(2)))
"""
    assert "[('__main__.first', {'order': 1}), ('__main__.second', {'order': 2})]" in run(project, PRELUDE + program)


def test_expired_task_has_a_failed_result(project: Path) -> None:
    program = """
@task(expires=0.05, queue_name="mail")
def late():
    pass

zhero.django.get_hub().pause_sync(queue="mail")
result = ended(late.enqueue())
print(result.status, result.errors[0].exception_class_path)
try:
    late.get_backend().get_result(result.id).task.enqueue()
except Exception as error:
    print(error)
"""
    output = run(project, PRELUDE + program)
    assert "FAILED zhero.JobExpired" in output
    assert "it is only a placeholder" in output
    assert "queue paused queue=mail " in output


@pytest.mark.release
def test_moved_task_runs_the_jobs_of_its_old_path(project: Path) -> None:
    program = """
@task(renamed_from="shop.old.double")
def double(number):
    return 2 * number

hub = zhero.django.get_hub()
with zhero.Client(cluster=hub.settings.cluster) as client:
    job = client.enqueue_sync("shop.old.double", {"number": 4}, run_in=3600)
result = double.get_result(job.id)
print(hub.job_sync(job.id).name, hub.wake_sync(job.id), ended(result).return_value)
"""
    assert "shop.old.double True 8" in run(project, PRELUDE + program)
