"""Tests of members that define a task differently, as in a rolling deploy: which definition wins, and the events."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import ALL, ONCE, TICK, Cluster, Peer, T, form_cluster
from zhero._core.membership import member_list
from zhero._model.schema.events import TaskMixed
from zhero._model.schema.gossip import GetTaskTable
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import ClusterStatus, GetStatus, Leave
from zhero._model.schema.values import TaskSpec

SLOW = replace(TICK, frequency_ms=5_000)


def schedule_interval_ms(cluster: Cluster) -> int:
    """Return the interval of the "tick" schedule on the owner."""
    (owner,) = (peer for peer in cluster.peers.values() if peer.running and peer.is_owner)
    log = owner.engine.status.shards.delayed
    assert log is not None
    return log.shard.schedules["tick"].frequency_ms


def mixed_tasks(peer: Peer) -> list[str]:
    """Return the tasks that the peer's status reports as defined differently."""
    status = peer.ask_and_wait(GetStatus())
    assert isinstance(status, ClusterStatus)
    return status.mixed


def redefine(peer: Peer, tick: TaskSpec) -> None:
    peer.define(T, ONCE, ALL, tick)


def test_task_definition_of_the_owner_is_used_when_versions_are_equal() -> None:
    cluster = form_cluster("a", "b", "c", specs=(SLOW,))
    a, b, c = cluster.peers.values()
    assert a.is_owner
    assert (mixed_tasks(a), a.events_of(TaskMixed)) == ([], [])
    redefine(b, TICK)
    cluster.run(2_000)
    redefine(c, TICK)
    cluster.run(2_000)
    assert schedule_interval_ms(cluster) == 5_000
    assert [mixed_tasks(peer) for peer in (a, b, c)] == [["tick"]] * 3
    assert [peer.events_of(TaskMixed) for peer in (a, b, c)] == [
        [TaskMixed("tick", 1)],
        [TaskMixed("tick", 2)],
        [TaskMixed("tick", 1)],
    ]
    redefine(a, TICK)
    cluster.run(2_000)
    assert schedule_interval_ms(cluster) == 1_000
    assert [mixed_tasks(peer) for peer in (a, b, c)] == [[]] * 3


def test_highest_task_version_wins() -> None:
    cluster = form_cluster("a", "b", "c", specs=(SLOW,))
    a, _, c = cluster.peers.values()
    redefine(c, replace(TICK, version=1))
    cluster.run(2_000)
    assert a.is_owner
    assert schedule_interval_ms(cluster) == 1_000
    assert a.events_of(TaskMixed) == [TaskMixed("tick", 2)]  # Its own definition and that of "b" differ.
    cluster.kill("c")
    cluster.run(5_000)
    assert schedule_interval_ms(cluster) == 5_000
    assert mixed_tasks(a) == []


def test_no_scheduled_run_is_skipped_or_repeated_when_nodes_define_a_task_differently() -> None:
    cluster = form_cluster("a", "b", "c", specs=(TICK,))
    for number, name in enumerate(("c", "b", "a"), 1):
        redefine(cluster.peers[name], replace(TICK, scope="all" if number == 2 else "any", priority=number))
        cluster.run(5_000)
    occurrences = [item.run.number for item in cluster.started_runs if item.run.header.task == "tick"]
    assert len(set(occurrences)) == len(occurrences)
    assert max(occurrences) - min(occurrences) + 1 == len(occurrences) >= 20


def test_rolling_deploy_that_changes_the_tasks_loses_no_job() -> None:
    old, new = TaskSpec("old"), TaskSpec("new")
    cluster = form_cluster("a", "b", "c", run_duration_ms=50, specs=(old,))
    jobs: list[JobId] = []
    for name in "abc":
        leaving = cluster.peers[name]
        ref = leaving.ask(Leave(5_000))
        for peer in cluster.peers.values():
            if peer.running and peer is not leaving:
                jobs += peer.put("old", 20)
                jobs += peer.put("new", 20) if name != "a" else []
        cluster.until(lambda peer=leaving, ref=ref: ref in peer.replies)
        peer = cluster.restart(name, *set("abc") - {name})
        peer.run_duration_ms = 50
        peer.define(T, ONCE, ALL, new)
        cluster.run(3_000)
    waiting = len(jobs) - len(cluster.runs_of(jobs))
    assert 0 < waiting <= 40  # Jobs of the old task, which no member has any more.
    cluster.peers["a"].define(T, ONCE, ALL, new, old)
    cluster.run(10_000)
    assert len(cluster.runs_of(jobs)) == len(jobs) == 200
    assert cluster.repeated_jobs(jobs) == set()


def test_task_table_hash_is_unchanged_since_the_first_release() -> None:
    table = (TaskSpec("tick", frequency_ms=1_000, sensitive=("token",)), TaskSpec("h\xe9\ud800", backups=2))
    assert member_list.hash_task_table({spec.name: spec for spec in table}) == 6905661383838786143


def test_node_does_not_repeatedly_request_task_definitions_from_a_newer_release(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = form_cluster("a", "b", "c")
    with monkeypatch.context() as later_version:
        # A newer version hashes options that this one does not decode.
        later_version.setattr(member_list, "hash_task_table", lambda *_: 42)
        redefine(cluster.peers["b"], TICK)
    cluster.run(5_000)
    a = cluster.peers["a"]
    assert "tick" in next(item.tasks for item in a.engine.status.members(a.clock_ms) if item.member.name == "b")
    request_count = len(cluster.sent(GetTaskTable))
    cluster.run(30_000)
    assert len(cluster.sent(GetTaskTable)) == request_count
