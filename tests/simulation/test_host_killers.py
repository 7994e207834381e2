"""A job that kills every host that runs it, in a cluster without disks that has two nodes on each host."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.limits import Limits
from zhero._model.schema.values import TaskSpec

HOG = SimTask(TaskSpec("hog"), run_ms=(600_000, 600_000))
WAITING = SimTask(TaskSpec("waiting"), run_ms=(10, 10))
HOSTS = [("web-1", "web-2"), ("web-3", "web-4"), ("web-5", "web-6")]


def start_hog(hosts, *, worker, primary, **options):
    """Give each node a job that cannot start, and start the hog. Return the script, the hog and the waiting jobs."""
    names = [name for host in hosts for name in host]
    script = Script(*names, tasks=[HOG, WAITING], journals=False, workers=0, per_host=2, **options)
    script.form_cluster(*names)
    waiting = [script.enqueue(name, WAITING) for name in names]
    for name in names:
        script.deploy(name, [HOG.spec])
    script.set_workers(worker, 1)
    hog = script.enqueue(primary, HOG)
    script.wait_until(lambda: script.runs_of(hog))
    for name in names:
        script.set_workers(name, 1)
    script.wait(seconds=2)
    return script, hog, waiting


def kill_host_of(script, job):
    """Kill the host on which the job has started last, and return that host."""
    (host,) = [host for host in HOSTS if script.runs_of(job)[-1].node in host]
    script.kill(*host)
    return host


@pytest.mark.slow
@pytest.mark.parametrize("seed", variants([0, 1], in_ci=[0]))
@pytest.mark.parametrize(
    ("worker", "primary"),
    variants([("web-1", "web-5"), ("web-3", "web-1"), ("web-5", "web-1")], in_ci=[("web-1", "web-5")]),
)
def test_three_hosts_lose_no_job_when_the_first_rerun_kills_its_host_at_once(worker, primary, seed):
    script, hog, waiting = start_hog(HOSTS, worker=worker, primary=primary, seed=seed)
    first = kill_host_of(script, hog)
    script.wait_until(lambda: len(script.runs_of(hog)) == 2)
    second = kill_host_of(script, hog)

    (last,) = set(HOSTS) - {first, second}
    script.deploy(last[0], [HOG.spec, WAITING.spec])
    script.wait(seconds=20)
    for job in waiting:
        script.expect(script.has_succeeded(job), "P1: a job is lost", job)


@pytest.mark.parametrize(
    ("count", "backups"), variants([(2, 1), (3, 0)], in_ci=[(2, 1)]), ids=["one host is left", "no backups"]
)
def test_first_rerun_does_not_wait_for_replicas_that_cannot_be_made(count, backups):
    script, hog, _ = start_hog(HOSTS[:count], worker="web-3", primary="web-1", limits=Limits(backups=backups))
    kill_host_of(script, hog)
    script.wait(seconds=1.5)
    script.expect(len(script.runs_of(hog)) == 2, "P6: the job has not started again", hog)
