"""Upgrade a Django project from the real code of release 0.2.0."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.django_project import ALONE
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment

pytestmark = pytest.mark.slow

RELEASE = "5a53405"
JOURNAL = {"ZHERO_DATA_DIR": "journal", "ZHERO_DURABILITY": "process"}
NODE = f"""{ALONE}
import datetime, django.core.wsgi
from zhero.django.contract import task_backends
node = task_backends["default"].process.hub()
soon = tasks.add.using(run_after=datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=1))
"""


@pytest.fixture
def old_environment(project, tmp_path_factory):
    (project / "zhero.toml").write_text('cluster = "shop"\n')
    source = tmp_path_factory.mktemp("release")
    archive = subprocess.run(["git", "archive", RELEASE, "zhero"], cwd=Path(__file__).parents[2], capture_output=True)
    if archive.returncode != 0:
        pytest.skip(f"commit {RELEASE} is not in this checkout")
    subprocess.run(["tar", "x", "-C", source], input=archive.stdout, check=True)
    return {**environment(project), "PYTHONPATH": str(source)}


def output(project, env, program):
    command = [sys.executable, "-c", NODE + program]
    done = subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_job_journaled_by_an_earlier_release_runs_after_the_upgrade(project, old_environment):
    job = output(
        project,
        {**old_environment, **JOURNAL, "ZHERO_WORKERS": "0"},
        "job = tasks.add.enqueue(2, b=3)\nassert 'asked' in node.job_sync(job.id).params\nprint(job.id)",
    )
    program = (
        f"node.result_sync({job!r}, 30)\nresult = tasks.add.get_result({job!r})\n"
        "print(result.args, result.return_value)"
    )
    assert output(project, {**environment(project), **JOURNAL}, program) == "[2] 5"


@pytest.mark.parametrize("new_workers", ["8", "0"])
def test_new_jobs_succeed_in_a_cluster_that_has_an_old_node(project, old_environment, new_workers):
    command = [sys.executable, "-c", NODE + "open('up', 'w').close()\ntime.sleep(120)"]
    old = subprocess.Popen(command, cwd=project, env=old_environment)
    try:
        until_sync((project / "up").exists)
        program = """
while len(node.members()) < 2:
    time.sleep(0.05)
results = [task.enqueue(2, b=3) for task in (tasks.add, soon) for _ in range(10)]
print({ended(result).return_value for result in results})
"""
        assert output(project, {**environment(project), "ZHERO_WORKERS": new_workers}, program) == "{5}"
    finally:
        old.kill()
        old.wait()
