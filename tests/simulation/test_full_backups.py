"""A replica moves away from a full backup only to a member that has room for it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, Enqueue
from zhero._model.schema.values import TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))


def cluster_without_workers(limits: Limits) -> Script:
    script = Script("a", "b", "c", tasks=[QUICK], limits=limits, workers=0)
    script.form_cluster("a", "b", "c")
    return script


def fill(script: Script, count: int, *, delay_ms: int = 3_600_000) -> None:
    jobs = [(script.new_job("a"), NO_PARAMS) for _ in range(count)]
    reply = script.call("a", Enqueue("quick", jobs, delay_ms=delay_ms))
    script.require(isinstance(reply, Accepted), "the jobs are accepted")


def expect_stable_backups(script: Script) -> None:
    script.wait(seconds=5)
    shards = script.node("a").engine.status.shards
    backups = [set(log.backups) for log in shards]
    for _ in range(50):
        script.wait(seconds=0.1)
        script.expect([set(log.backups) for log in shards] == backups, "P6: a replica keeps moving")


def test_replica_stays_on_one_of_two_nearly_full_backups() -> None:
    script = cluster_without_workers(Limits(jobs_max=100))
    fill(script, 97)
    expect_stable_backups(script)


@pytest.mark.release
def test_replica_stays_if_its_bytes_would_fill_the_other_member() -> None:
    script = cluster_without_workers(Limits(jobs_max_bytes=100 * len(NO_PARAMS)))
    fill(script, 97)
    expect_stable_backups(script)


def test_replicas_that_fill_a_backup_together_are_separated() -> None:
    script = cluster_without_workers(Limits(jobs_max=100))
    engine = script.node("a").engine
    script.require(
        engine.status.backups_of("own") == engine.status.backups_of("delayed"), "both shards have the same backup"
    )
    fill(script, 49)
    fill(script, 49, delay_ms=0)
    expect_stable_backups(script)
    script.expect(engine.status.backups_of("own") != engine.status.backups_of("delayed"), "P6: a backup stays full")


@pytest.mark.release
def test_replica_stays_if_the_backups_have_lower_limits_than_the_primary() -> None:
    script = Script("a", "b", "c", tasks=[QUICK], limits=Limits(jobs_max=1_000), workers=0)
    script.form_cluster("a")
    script.simulation.options = replace(script.simulation.options, limits=Limits(jobs_max=100))
    script.form_cluster("b", "c")
    fill(script, 97)
    expect_stable_backups(script)
