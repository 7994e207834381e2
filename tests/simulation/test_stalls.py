"""After a stall, a node starts no job until the members have confirmed its membership (P3, P9)."""

from __future__ import annotations

import pytest

from tests.sim.processes.callers import SimLocalCaller
from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import AwaitResult, FindJob, JobList, WakeJob
from zhero._model.schema.values import Status, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
SLOW = SimTask(TaskSpec("slow"), run_ms=(4_000, 4_000))


def cluster(names: str, *, workers: str) -> Script:
    script = Script(*names, tasks=[QUICK, SLOW], workers=0)
    script.form_cluster(*names)
    for name in workers:
        script.set_workers(name, 1)
    script.wait(seconds=1)
    return script


def freeze(script: Script, names: str) -> None:
    for name in names:
        script.node(name).loop.pause(3_600_000)


def wait_until_declared_dead(script: Script, names: str, *, observer: str) -> None:
    node = script.node(observer)
    script.wait_until(
        lambda: {*names}.isdisjoint(it.member.name for it in node.engine.status.members(node.clock.now_ms()))
    )


def resume(script: Script, names: str) -> None:
    for name in names:
        script.node(name).loop.wake_up()


@pytest.mark.slow
@pytest.mark.parametrize("frozen", variants(["c", "cd"], in_ci=["c"]), ids=["alone", "with a sibling"])
def test_frozen_worker_does_not_start_an_assignment_that_was_cancelled(frozen: str) -> None:
    script = cluster("abcd", workers="c")
    job = script.enqueue("a", QUICK, delay_s=3_600)
    script.wait(seconds=1)
    freeze(script, frozen)
    script.call("a", WakeJob(job))
    script.wait_until(lambda: script.delayed_queue("a").shard.jobs.is_assigned(job))
    wait_until_declared_dead(script, frozen, observer="a")
    script.cancel("a", job)

    if len(frozen) > 1:  # The sibling replies long before the members that know better.
        for name in "ab":
            script.cut(name, "c", one_way=True)
    resume(script, frozen)
    script.wait(seconds=0.5)
    script.heal_network()
    script.wait_until_healthy()
    script.expect(not script.runs_of(job), "P3: a cancelled job started", job)
    script.finish()


@pytest.mark.release
@pytest.mark.parametrize("primary", variants(["a", "c"], in_ci=["a"]), ids=["of another node", "of its own shard"])
def test_frozen_worker_does_not_start_a_prefetched_job_that_was_cancelled(primary: str) -> None:
    script = cluster("abc", workers="c")
    executor = script.node("c").executor
    executor.window = 1
    script.set_workers("c", 1)
    script.wait(seconds=1)
    running, prefetched = script.enqueue(primary, SLOW), script.enqueue(primary, SLOW)
    script.wait_until(lambda: script.node("c").engine.status.shard_of_run(prefetched))
    script.wait(seconds=0.1)
    script.require(script.runs_of(running) and not script.runs_of(prefetched), "the second job waits for the slot")
    freeze(script, "c")
    wait_until_declared_dead(script, "c", observer="a")
    script.cancel("a", prefetched)

    resume(script, "c")
    script.wait(seconds=10)
    script.expect(not script.runs_of(prefetched), "P3: a cancelled job started", prefetched)
    script.finish()


def test_job_shows_the_stall_as_its_reason_and_starts_when_the_members_have_replied() -> None:
    script = cluster("abc", workers="c")
    job = script.enqueue("c", QUICK)
    script.wait_until(lambda: script.has_succeeded(job))
    script.set_workers("c", 0)
    job = script.enqueue("c", QUICK)
    script.block_loop("c", seconds=3)
    script.wait(seconds=2.9)
    script.cut("b", "c", one_way=True)
    script.wait(seconds=0.2)
    script.set_workers("c", 1)
    script.wait(seconds=0.3)

    found = script.call("a", FindJob(job))
    assert isinstance(found, JobList)
    assert [info.wait and info.wait.cause for info in found.jobs] == ["stall"]
    assert not script.runs_of(job)
    script.heal_network()
    script.wait_until(lambda: script.has_succeeded(job))
    script.finish()


def test_run_that_succeeds_on_a_resumed_primary_outranks_its_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimLocalCaller, "_abandon", lambda self, ref: None)
    script = cluster("ab", workers="b")
    job = script.enqueue("b", SLOW)
    script.wait(seconds=1)
    freeze(script, "b")
    wait_until_declared_dead(script, "b", observer="a")
    script.cancel("a", job)

    resume(script, "b")
    script.wait_until_healthy()
    script.require(script.has_succeeded(job), "the run has ended before the node learned of the cancellation")
    assert len(script.runs_of(job)) == 1
    assert script.call("a", AwaitResult(job)).outcome.status is Status.SUCCEEDED


@pytest.mark.release
def test_frozen_siblings_wait_for_a_peer_that_has_restarted_meanwhile() -> None:
    script = Script(*"abc", tasks=[QUICK], limits=Limits(backups=2))
    script.form_cluster(*"abc")
    job = script.enqueue("a", QUICK, delay_s=20)
    script.wait(seconds=1)
    for name in "ab":
        script.cut("c", name, one_way=True)  # They never receive the reports of their deaths.
    freeze(script, "ab")
    wait_until_declared_dead(script, "ab", observer="c")
    script.wait_until(lambda: "c" in script.owners())
    script.cancel("c", job)
    script.stop("c")
    script.wait(seconds=20)

    script.heal_network()
    resume(script, "ab")
    script.wait(seconds=2)
    script.start("c")
    script.wait_until_healthy()
    script.expect(not script.runs_of(job), "P3: a cancelled job started", job)
    script.finish()


def test_cluster_that_was_frozen_as_a_whole_continues_without_a_wait() -> None:
    script = cluster("abc", workers="abc")
    job = script.enqueue("a", QUICK, delay_s=10)
    freeze(script, "abc")
    script.wait(seconds=20)
    resume(script, "abc")
    script.wait(seconds=1)
    assert script.has_succeeded(job)
    script.finish()
