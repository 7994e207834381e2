"""A hold ends when its primary returns, even if the node ids of that primary's peers have been retired since (P6)."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import PROFILES, Limits, Profile
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import ClusterStatus, Enqueue, GetStatus
from zhero._model.schema.values import TaskSpec

ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))
QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))


def held_count(script: Script, name: str) -> int:
    status = script.call(name, GetStatus())
    assert isinstance(status, ClusterStatus)
    return status.held


def cluster_with_job(*, backups: int = 1) -> tuple[Script, JobId]:
    """Return the members "a", "b" and "c", and a job in the delayed queue of "a". The node "n" has not started."""
    script = Script(*"abcn", tasks=[ONCE], limits=Limits(backups=backups))
    script.form_cluster(*"abc")
    job = script.enqueue("a", ONCE, delay_s=120)
    script.wait(seconds=1)
    return script, job


def bystander(script: Script) -> str:
    return next(name for name in "bc" if script.node(name).incarnation not in script.delayed_queue("a").backups)


def cut_power(script: Script, names: str) -> None:
    """Kill nodes without closing their connections, so that no member can confirm their deaths."""
    for name in names:
        for other in {*"abcn"} - {*names}:
            script.cut(name, other)
    script.kill(*names)


def retire(script: Script, name: str) -> None:
    script.stop(name)
    script.replace_journal(name)


def expect_release(script: Script, job: JobId, observer: str) -> None:
    script.require(held_count(script, observer) == 1, "the job is held while its primary is absent")
    script.heal_network()
    script.start("a")
    script.wait(seconds=20)
    script.expect(not held_count(script, observer), "P6: a job stays held although its primary has returned", job)
    script.skip(hours=0.04)
    script.wait_until(lambda: script.has_succeeded(job))
    script.expect(len(script.runs_of(job)) == 1, "P2: an at-most-once job started twice", job)


@pytest.mark.parametrize("backups", variants([1, 2], in_ci=[2]))
def test_hold_ends_although_the_other_host_was_reloaded(backups: int) -> None:
    script, job = cluster_with_job(backups=backups)
    cut_power(script, "a")
    script.wait(seconds=15)
    script.start("n")
    script.wait(seconds=5)
    retire(script, "b")
    retire(script, "c")
    expect_release(script, job, "n")


@pytest.mark.release
@pytest.mark.parametrize("suspicion_s", variants([4, 125], in_ci=[125]))
def test_hold_ends_although_a_peer_left_before_the_takeover(monkeypatch: pytest.MonkeyPatch, suspicion_s: int) -> None:
    monkeypatch.setitem(PROFILES, "lan", Profile(suspicion_ms=1000 * suspicion_s))
    script, job = cluster_with_job()
    leaver = bystander(script)
    cut_power(script, "a")
    script.wait(seconds=0.1)
    script.stop(leaver, within_s=0.5)
    script.replace_journal(leaver)
    script.wait(seconds=suspicion_s + 11)
    expect_release(script, job, "bc".replace(leaver, ""))


def test_hold_ends_although_the_journal_of_a_sibling_was_retired_first() -> None:
    script, job = cluster_with_job()
    sibling = bystander(script)
    cut_power(script, "a" + sibling)
    script.wait(seconds=15)
    script.heal_network()
    script.start(sibling)
    script.wait(seconds=15)
    retire(script, sibling)
    expect_release(script, job, "bc".replace(sibling, ""))


def test_hold_continues_while_a_peer_that_has_never_answered_is_absent() -> None:
    script, job = cluster_with_job()
    absent = bystander(script)
    cut_power(script, "a" + absent)
    script.wait(seconds=15)
    script.heal_network()
    script.start("a")
    script.wait(seconds=20)
    script.expect(held_count(script, "a") == 1, "P2: a job was released that an absent peer may have started", job)
    script.start(absent)
    script.wait(seconds=20)
    script.expect(not held_count(script, "a"), "P6: a job stays held although every journal has returned", job)


@pytest.mark.release
def test_answer_does_not_count_if_the_peer_has_since_joined_the_primary() -> None:
    script = Script(*"abcd", tasks=[ONCE])
    script.form_cluster(*"abcd")
    job = script.enqueue("a", ONCE, delay_s=50)
    script.wait(seconds=1)
    for name in "bcd":
        script.cut("a", name)
    script.wait(seconds=12)
    (holder,) = {*script.owners()} - {"a"}
    backups = script.delayed_queue(holder).backups
    peer, backup = sorted("bcd".replace(holder, ""), key=lambda name: script.node(name).incarnation in backups)
    for name in (peer, backup, holder):
        script.stop(name)

    script.heal_network()
    script.start(peer)  # Its new process does not know that "a" was declared dead, and becomes its backup.
    script.wait(seconds=15)
    script.kill("a")
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop(peer)

    script.form_cluster(holder)
    script.start("a")
    script.wait(seconds=12)
    script.expect(len(script.runs_of(job)) == 1, "P2: an at-most-once job started twice", job)
    script.start(peer)
    script.wait(seconds=8)
    script.expect(not held_count(script, "a"), "P6: a job stays held although every journal has returned", job)


@pytest.mark.parametrize("leaves_first", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("delay_s", variants([0, 15], in_ci=[15]), ids=["own shard", "delayed shard"])
def test_hold_ends_without_backups_although_a_deploy_has_replaced_every_peer(delay_s, leaves_first) -> None:
    script = Script(*"abcd", tasks=[ONCE], workers=0, limits=Limits(backups=0))
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", ONCE, delay_s=delay_s)
    script.wait(seconds=1)
    if leaves_first:  # The primary misses the departure.
        script.pause("a", seconds=60)
        script.stop("b")
    script.kill("a")
    script.wait(seconds=3)
    script.start("d")
    script.wait(seconds=3)
    for name in "c" if leaves_first else "bc":
        script.stop(name)

    script.set_workers("a", 1)
    script.start("a")
    script.wait(seconds=30)
    script.expect(len(script.runs_of(job)) == 1, "P6: a job is held, although no peer has continued its shard", job)


@pytest.mark.release
@pytest.mark.parametrize("delay_s", variants([0, 60], in_ci=[60]), ids=["own shard", "delayed shard"])
def test_hold_ends_although_the_retired_successor_never_had_the_job(delay_s: int) -> None:
    script = Script(*"abcn", tasks=[ONCE, QUICK], workers=0)
    script.form_cluster("a", "b")
    script.enqueue("a", QUICK, delay_s=delay_s)
    script.wait(seconds=1)
    script.cut("a", "b")
    job = script.new_job("a")
    script.send("a", Enqueue("once", [(job, NO_PARAMS)], delay_ms=1000 * delay_s))
    script.wait(seconds=0.5)  # Only the journal of "a" stores the job.
    script.kill("a")
    script.wait(seconds=15)
    script.require(script.owners() == ["b"] and not held_count(script, "b"), "the successor holds no job")
    script.heal_network()
    script.start("n")
    script.wait(seconds=5)
    retire(script, "b")

    script.set_workers("a", 1)
    script.start("a")
    script.wait(seconds=20)
    script.expect(not held_count(script, "a"), "P6: a job stays held although its primary has returned", job)
    script.wait_until(lambda: script.has_succeeded(job))
    script.expect(len(script.runs_of(job)) == 1, "P2: an at-most-once job started twice", job)
