"""Tests of a Django project with the journals of each release, and beside a node of the previous release."""

import subprocess
import sys

import pytest

from tests.support.django_project import ALONE
from tests.support.released import COMMITS, CURRENT, PREVIOUS, by_tier, released_zhero
from tests.support.web_server import environment

pytestmark = pytest.mark.slow

JOURNAL = {"ZHERO_DATA_DIR": "journal", "ZHERO_DURABILITY": "process"}
NODE = f"""{ALONE}
import datetime, django.core.wsgi
from django.tasks import task_backends
node = task_backends["default"]._process.hub()
soon = tasks.add.using(run_after=datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=0.2))
"""


def options(project, version, **variables):
    env = {**environment(project), **released_zhero(version), "ZHERO_CLUSTER": "shop", **variables}
    return {"cwd": project, "env": env, "text": True}


def output(project, version, program, **variables):
    command = [sys.executable, "-c", NODE + program]
    done = subprocess.run(command, capture_output=True, **options(project, version, **variables))
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("release", by_tier(*list(COMMITS)[1:]))  # 0.1.0 has no Django backend
def test_jobs_in_the_journal_of_a_release_run(project, release):
    program = "print([task.enqueue(2, b=3).id for task in (tasks.add, soon)], flush=True)\nos._exit(0)"
    jobs = output(project, release, program, ZHERO_WORKERS="0", **JOURNAL)
    program = f"""
for job in {jobs}:
    node.result_sync(job)
    result = tasks.add.get_result(job)
    print(result.args, result.kwargs, result.return_value)
"""
    assert output(project, CURRENT, program, **JOURNAL).splitlines() == ["[2] {'b': 3} 5"] * 2


@pytest.mark.release
@pytest.mark.parametrize(
    ("worker", "caller"), [pytest.param(PREVIOUS, CURRENT, marks=pytest.mark.release), (CURRENT, PREVIOUS)]
)
def test_jobs_run_on_a_node_of_the_other_release(project, worker, caller):
    command, pipe = [sys.executable, "-c", NODE + "print('started', flush=True)\ninput()"], subprocess.PIPE
    program = """
while len(node.members()) < 2:
    time.sleep(0.02)
results = [task.enqueue(2, b=3) for task in (tasks.add, soon) for _ in range(10)]
print({ended(result).return_value for result in results}, node.status_sync().mixed)
"""
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, **options(project, worker)) as process:
        try:
            assert process.stdout.readline() == "started\n"
            assert output(project, caller, program, ZHERO_WORKERS="0") == "{5} ()"
        finally:
            process.kill()
