"""A node with `join` founds a cluster only if every seed is starting too, or after its timeout."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T
from tests.support.seeds import variants
from zhero._core.membership.founding import UNRESOLVED
from zhero._core.membership.joining import ABSENT_SEED_RETRY_MS
from zhero._model.schema.events import Joined, SeedsSilent
from zhero._model.schema.gossip import SyncMembers
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import JOIN_TIMEOUT_MS, SOLO_AFTER_MS, Limits
from zhero._model.schema.members import MemberState, MemberUpdate
from zhero._model.schema.messages import Frame
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, Enqueue

WITH_JOIN = Limits(join_timeout_ms=JOIN_TIMEOUT_MS)


def set_seeds(peer: Peer, *endpoints: str) -> None:
    peer.do(partial(peer.engine.network.set_seeds, endpoints))


def run_jobs_on(*peers: Peer) -> None:
    for peer in peers:
        peer.define(T)
        peer.run_duration_ms = 1


def founders(*peers: Peer) -> list[str]:
    return [peer.name for peer in peers if any(event.join_number == 1 for event in peer.events_of(Joined))]


def have_joined(*peers: Peer) -> bool:
    return all(peer.engine.status.has_joined for peer in peers)


@pytest.mark.parametrize("latency_ms", variants([1, 30, 200], in_ci=[30]))
def test_new_cluster_starts_quickly_with_one_founder_if_all_seeds_answer(latency_ms: int) -> None:
    cluster = Cluster(WITH_JOIN)
    cluster.latency_ms = latency_ms
    names = [f"n{number}" for number in range(10)]
    peers = [cluster.start(name, *names) for name in names]
    cluster.until(lambda: have_joined(*peers), 3_000)
    assert founders(*peers) == ["n0"]


def test_new_nodes_wait_for_a_seed_that_answers_late() -> None:
    cluster = Cluster(WITH_JOIN)
    old = cluster.start("old")
    cluster.cut("old", "a"), cluster.cut("old", "b")
    new = [cluster.start(name, "a", "b", "absent", "old") for name in "ab"]
    cluster.run(JOIN_TIMEOUT_MS - 5_000)
    assert not any(peer.engine.status.has_joined for peer in new)
    cluster.heal()
    cluster.until(lambda: have_joined(*new), 3_000)
    assert founders(*new) == []
    assert sorted(old.member_names) == ["a", "b", "old"]


def test_only_the_oldest_node_founds_a_cluster_after_the_timeout() -> None:
    cluster = Cluster(WITH_JOIN)
    cluster.latency_ms = 30
    peers = [cluster.start(name, "a", "b", "c", "absent") for name in "abc"]
    cluster.run(JOIN_TIMEOUT_MS - 10)
    assert not any(peer.engine.status.has_joined for peer in peers)
    cluster.until(lambda: have_joined(*peers), 300)
    assert founders(*peers) == ["a"]
    silent = ("tcp://absent:1",)
    assert peers[0].events_of(SeedsSilent) == [SeedsSilent(silent, 25_000), SeedsSilent(silent, 0)]


def test_younger_node_founds_the_cluster_if_the_oldest_one_dies() -> None:
    cluster = Cluster(WITH_JOIN)
    _, *others = [cluster.start(name, "a", "b", "c", "absent") for name in "abc"]
    cluster.run(JOIN_TIMEOUT_MS - 100)
    cluster.kill("a")
    cluster.until(lambda: have_joined(*others), 3_000)
    assert founders(*others) == ["b"]


@pytest.mark.parametrize(
    "obstacle", variants([UNRESOLVED + "tcp://jobs:1", "tcp://stale:1"], in_ci=[UNRESOLVED + "tcp://jobs:1"])
)
def test_cluster_starts_as_soon_as_the_name_lists_only_starting_nodes(obstacle: str) -> None:
    cluster = Cluster(WITH_JOIN)
    a, b = cluster.start("a", "stale"), cluster.start("b", "stale")
    set_seeds(a, "tcp://b:1", obstacle), set_seeds(b, "tcp://a:1", obstacle)
    cluster.run(15_000)
    assert not any(peer.engine.status.has_joined for peer in (a, b))
    set_seeds(a, "tcp://a:1", "tcp://b:1")
    cluster.until(lambda: have_joined(a, b), 1_000)
    assert founders(a, b) == ["a"]


@pytest.mark.parametrize(
    ("seed", "answered_seed"),
    variants([("proxy", "tcp://proxy:1"), ("b", "")], in_ci=[("proxy", "tcp://proxy:1")]),
    ids=["proxy", "request"],
)
def test_answer_counts_for_the_address_that_was_asked(seed: str, answered_seed: str) -> None:
    cluster = Cluster(WITH_JOIN)
    a, b = cluster.start("a", seed), cluster.start("b", "absent")
    cluster.cut("a", "b")
    answer = SyncMembers([MemberUpdate(b.engine.status.me, MemberState.ALIVE, 0, 0)], True, answered_seed=answered_seed)
    a.do(partial(a.engine.receive, Frame(b.incarnation, None, [answer])))
    cluster.until(lambda: a.engine.status.has_joined, 1_000)


def test_waiting_call_shortens_the_timeout_if_the_process_would_be_killed() -> None:
    cluster = Cluster(replace(WITH_JOIN, join_call_wait_ms=20_000))
    busy, idle = cluster.start("busy", "absent"), cluster.start("idle", "absent")
    busy.define(T)
    ref = busy.ask(Enqueue("t", [(JobId(7), NO_PARAMS)]))
    cluster.run(19_900)
    assert ref not in busy.replies
    cluster.run(200)
    assert busy.replies[ref] == Accepted([JobId(7)])
    assert not idle.engine.status.has_joined


def stopped_pair() -> tuple[Cluster, list[JobId]]:
    """Return a cluster whose nodes a and b were killed while jobs were waiting."""
    cluster = Cluster(WITH_JOIN)
    a, b = cluster.start("a", has_disk=True, slots=0), cluster.start("b", "a", has_disk=True, slots=0)
    a.define(T), b.define(T)
    cluster.run(2_000)
    jobs = a.put("t", 3)
    cluster.run(1_000)
    a.running = b.running = False
    return cluster, jobs


def test_jobs_run_once_after_a_restart_with_a_name_that_lists_each_node_alone() -> None:
    cluster, jobs = stopped_pair()
    a, b = cluster.restart("a"), cluster.restart("b")
    run_jobs_on(a, b)
    cluster.run(15_000)
    assert not cluster.runs_of(jobs)
    set_seeds(a, "tcp://b:1")
    cluster.run(JOIN_TIMEOUT_MS)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_restarted_node_that_has_met_a_member_waits_only_briefly_for_former_peers() -> None:
    cluster, jobs = stopped_pair()
    cluster.start("new")
    run_jobs_on(cluster.restart("a", "new"))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == len(jobs), SOLO_AFTER_MS + 1_000)


def test_clusters_that_were_founded_apart_keep_all_jobs_when_they_merge() -> None:
    cluster = Cluster(WITH_JOIN)
    peers = [cluster.start(name, "stale") for name in "ab"]
    run_jobs_on(*peers)
    cluster.run(JOIN_TIMEOUT_MS + 1_000)
    assert founders(*peers) == ["a", "b"]
    jobs = [job for peer in peers for job in peer.put("t", 3, delay_ms=10_000)]
    set_seeds(peers[0], "tcp://b:1")
    cluster.run(20_000)
    assert sorted(item.run.job for item in cluster.runs_of(jobs)) == jobs


def test_member_soon_finds_a_seed_that_starts_without_knowing_it() -> None:
    cluster = Cluster(WITH_JOIN)
    web = cluster.start("web", "store")
    cluster.until(lambda: web.engine.status.has_joined, JOIN_TIMEOUT_MS + 1_000)
    store = cluster.start("store")
    cluster.run(ABSENT_SEED_RETRY_MS + 100)
    assert sorted(store.member_names) == sorted(web.member_names) == ["store", "web"]


def test_new_member_soon_contacts_the_seeds_that_it_did_not_need_for_joining() -> None:
    cluster = Cluster()
    for name in "ab":
        cluster.start(name)
    cluster.start("c", "a", "stopped", "b")
    cluster.run(4_000)
    assert [sorted(peer.member_names) for peer in cluster.peers.values()] == [["a", "b", "c"]] * 3
