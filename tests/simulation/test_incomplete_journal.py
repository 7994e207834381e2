"""A best-effort journal that found no space for the last changes of a stopping node starts none of its jobs."""

from __future__ import annotations

import pytest

from tests.support.scripts import Script
from zhero.core.limits import Limits
from zhero.core.schema.values import JobState, TaskSpec
from zhero.sim.tasks import SimTask

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))


def cluster_of(*names: str) -> Script:
    script = Script(*names, tasks=[QUICK, ONCE], limits=Limits(journal_wait_ms=500))
    script.form_cluster(*names)
    return script


def fill(script: Script, *names: str, reserve: int = 0) -> None:
    script.wait(seconds=1)
    for name in names:
        script.disk(name).is_full, script.disk(name).reserve = True, reserve


def restart_with_space(script: Script, *names: str) -> None:
    for name in names:
        script.stop(name)
    for name in names:
        script.disk(name).is_full = False
        script.start(name)


def states_of(script: Script, job) -> set[JobState]:
    logs = [log for name in script.owners() for log in script.node(name).engine.status.shards]
    return {log.shard.jobs.state(job) for log in logs if log.shard.jobs.is_live(job)}


@pytest.mark.parametrize("names", ["a", "ab", "ba"])
@pytest.mark.parametrize("restarts_count", [1, 2])
def test_finished_and_cancelled_jobs_do_not_run_after_a_restart(names: str, restarts_count: int) -> None:
    script = cluster_of(*sorted(names))
    finished, cancelled = script.enqueue("a", ONCE, delay_s=5), script.enqueue("a", QUICK, delay_s=20)
    fill(script, *names)
    script.cancel("a", cancelled)
    script.wait_until(lambda: script.has_succeeded(finished))
    for _ in range(restarts_count):
        restart_with_space(script, *names)
        script.wait(seconds=60)
    assert (len(script.runs_of(finished)), script.runs_of(cancelled)) == (1, [])
    assert states_of(script, finished) == states_of(script, cancelled) == {JobState.HELD}


def test_replica_in_an_incomplete_journal_is_held() -> None:
    script = cluster_of("a", "b")
    job = script.enqueue("a", QUICK, delay_s=20)
    fill(script, "b")
    script.cancel("a", job)
    for name in "ba":
        script.stop(name)
    script.disk("b").is_full = False
    script.start("b")
    script.wait(seconds=60)
    assert (script.runs_of(job), states_of(script, job)) == ([], {JobState.HELD})
    script.start("a")
    script.wait_until(lambda: not states_of(script, job))
    assert script.runs_of(job) == []


def test_member_with_the_newest_state_ends_the_hold() -> None:
    script = cluster_of("a", "b")
    finished, waiting = script.enqueue("a", ONCE, delay_s=5), script.enqueue("a", ONCE, delay_s=40)
    fill(script, "a")
    script.wait_until(lambda: script.has_succeeded(finished))
    restart_with_space(script, "a")
    script.wait_until(lambda: script.has_succeeded(waiting))
    assert (len(script.runs_of(finished)), len(script.runs_of(waiting))) == (1, 1)
    assert not states_of(script, finished)


def test_last_changes_are_written_if_they_fit_on_the_full_disk() -> None:
    script = cluster_of("a")
    finished, waiting = script.enqueue("a", ONCE, delay_s=5), script.enqueue("a", ONCE, delay_s=40)
    fill(script, "a", reserve=100)
    script.wait_until(lambda: script.has_succeeded(finished))
    restart_with_space(script, "a")
    script.wait_until(lambda: script.has_succeeded(waiting))
    assert len(script.runs_of(finished)) == 1
