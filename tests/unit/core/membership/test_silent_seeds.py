"""A cluster that was founded without an answer from every seed does not deny that a job exists."""

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T
from zhero._core.membership.founding import UNRESOLVED
from zhero._core.membership.joining import ABSENT_SEED_RETRY_MS
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.limits import LOSS_TTL_MS, Limits
from zhero._model.schema.requests import AwaitResult, FindJob, GetStatus, JobList, Leave, Refusal, Refused
from zhero._model.schema.waits import Blocker

WITH_JOIN = Limits(join_timeout_ms=1_000)
NEVER = JobId(999)
DOUBT = {(Refusal.NOT_PRIMARY, Blocker.SILENT_SEED.value)}
DENIAL = {(Refusal.UNKNOWN_JOB, "")}


def answers(*peers: Peer, job: JobId = NEVER) -> set[tuple[Refusal, str]]:
    replies = [peer.ask_and_wait(call) for peer in peers for call in (FindJob(job), FindJob(NO_JOB, "order-1"))]
    assert all(isinstance(reply, Refused) for reply in replies)
    return {(reply.reason, reply.doubt) for reply in replies}


def start(cluster: Cluster, name: str, *seeds: str, host: str | None = None) -> Peer:
    peer = cluster.start(name, *seeds, host=host)
    cluster.until(lambda: peer.engine.status.has_joined)
    return peer


def stop(cluster: Cluster, peer: Peer) -> None:
    peer.ask_and_wait(Leave(1_000))
    cluster.run(100)
    peer.running = False


@pytest.mark.parametrize("limits", [WITH_JOIN, replace(WITH_JOIN, majority=True)], ids=["available", "majority"])
def test_host_that_first_starts_in_a_partition_doubts_until_the_merge(limits: Limits) -> None:
    cluster = Cluster(limits)
    far = start(cluster, "far")
    far.define(T)
    [job] = far.put("t", delay_ms=3_600_000)
    cluster.cut("far", "near")
    near = start(cluster, "near", "far")
    assert answers(near, job=job) == DOUBT

    cluster.heal()
    cluster.run(ABSENT_SEED_RETRY_MS + 3_000)
    assert isinstance(near.ask_and_wait(FindJob(job)), JobList)
    assert answers(near, far) == DENIAL
    stop(cluster, far)
    assert answers(near) == DENIAL


def test_doubt_outlasts_a_reload() -> None:
    cluster = Cluster(WITH_JOIN)
    old = start(cluster, "old", "far", host="near")
    new = start(cluster, "new", "old", "far", host="near")
    stop(cluster, old)
    assert answers(new) == DOUBT


def test_member_with_other_seeds_gets_the_doubt_with_its_replies() -> None:
    cluster = Cluster(WITH_JOIN)
    start(cluster, "founder", "far")
    assert answers(start(cluster, "other", "founder")) == DOUBT


def test_doubt_lasts_until_the_last_seed_has_answered() -> None:
    cluster = Cluster(WITH_JOIN)
    a = start(cluster, "a", "b", "c")
    b = start(cluster, "b", "a", "c")
    assert answers(a, b) == DOUBT
    assert answers(start(cluster, "c", "a", "b"), a, b) == DENIAL


def test_silent_seed_raises_no_doubt_in_a_cluster_whose_seeds_have_all_answered() -> None:
    cluster = Cluster(WITH_JOIN)
    a = start(cluster, "a", "b")
    stop(cluster, start(cluster, "b", "a"))
    assert answers(start(cluster, "c", "a", "b"), a) == DENIAL


def test_status_lists_the_seeds_of_all_members_whose_hosts_have_no_member() -> None:
    cluster = Cluster(WITH_JOIN)
    a = start(cluster, "a")
    b = start(cluster, "b", "a", "c")
    assert a.ask_and_wait(GetStatus()).silent_seeds == ["tcp://c:1"]
    c = start(cluster, "c", "a")
    cluster.run(100)
    assert a.ask_and_wait(GetStatus()).silent_seeds == []
    stop(cluster, c)
    assert b.ask_and_wait(GetStatus()).silent_seeds == ["tcp://c:1"]


def test_silent_port_on_the_host_of_a_member_raises_no_doubt() -> None:
    cluster = Cluster(WITH_JOIN)
    assert answers(start(cluster, "worker", "shared", host="shared")) == DENIAL


def test_doubt_follows_the_addresses_of_a_name() -> None:
    cluster = Cluster(WITH_JOIN)
    peer = cluster.start("a", "stale")
    for seed, expected in [(UNRESOLVED + "tcp://jobs:1", DOUBT), ("tcp://far:1", DOUBT), (peer.endpoint, DENIAL)]:
        peer.do(partial(peer.engine.network.set_seeds, [seed]))
        cluster.run(2_000)
        assert answers(peer) == expected


@pytest.mark.parametrize("name", ["a", "b"], ids=["own", "member"])
def test_other_address_of_a_member_is_not_silent(name: str) -> None:
    cluster = Cluster(WITH_JOIN)
    a = start(cluster, "a", "far")
    start(cluster, "b", "a")
    a.do(partial(a.engine.network.set_seeds, [f"tcp://alias:{name}"]))
    cluster.run(100)
    assert answers(a) == DENIAL


def test_client_may_repeat_a_call_whose_node_has_stopped() -> None:
    cluster = Cluster(WITH_JOIN)
    a, b = start(cluster, "a", "far"), start(cluster, "b", "a", "far")
    stop(cluster, b)
    assert a.ask_and_wait(AwaitResult(NEVER, sent_to=b.incarnation)).reason is Refusal.UNKNOWN_JOB


def test_seed_that_stays_silent_is_forgotten_after_a_day() -> None:
    cluster = Cluster(WITH_JOIN)
    peer = start(cluster, "a", "far")
    for offset_ms, expected in [(LOSS_TTL_MS - 60_000, DOUBT), (LOSS_TTL_MS, DENIAL)]:
        peer.do(partial(peer.engine.process.set_wall_clock_offset, offset_ms))
        assert answers(peer) == expected
