"""Tests of overrides in a cluster: how they spread, and how they survive failovers, restarts and partitions."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster, owner_of
from tests.support.exports import other_than_owner
from tests.support.limits import WORKS_MS, max_concurrency, params_for
from tests.support.overrides import CHARGE, SYNC, key, listing, running_values, set_for_customers, stored
from tests.support.seeds import variants
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.limits import OVERRIDES_PAGE_COUNT
from zhero._model.schema.messages import Frame
from zhero._model.schema.overrides import GetOverrides, LimitOverride, OverrideUpdates, SetLimit
from zhero._model.schema.requests import ActionResult, Leave

SPECS = (T, SYNC, CHARGE)
DONE = ActionResult(True)


def cluster_of(names: str, *, disks: bool = False) -> Cluster:
    return form_cluster(*names, specs=SPECS, run_duration_ms=WORKS_MS, disks=disks)


def with_tasks(peer: Peer) -> Peer:
    peer.run_duration_ms = WORKS_MS
    peer.define(*SPECS)
    return peer


def concurrency(peer: Peer, task: str = "charge") -> int:
    """Run jobs of a task, and return how many ran at once."""
    jobs = peer.put(task, 24, params=params_for(7))
    peer.cluster.until(lambda: len(peer.cluster.runs_of(jobs)) >= 24, 30_000)
    return max_concurrency(peer.cluster.runs_of(jobs))


def test_call_returns_when_every_member_has_the_override() -> None:
    cluster = cluster_of("abc")
    peer = other_than_owner(cluster)
    assert peer.ask_and_wait(SetLimit("customers", key(7), running=3)) == DONE
    assert [running_values(item) for item in cluster.peers.values()] == [[3]] * 3
    assert concurrency(peer, "sync") == 3
    peer.put("sync", 20, params=params_for(7))
    cluster.run(5)
    assert listing(peer).overrides[0].running == 3  # Only the owner knows this number.


def test_call_and_listing_name_a_silent_owner() -> None:
    cluster = cluster_of("abc")
    owner, peer = owner_of(cluster), other_than_owner(cluster)
    owner.blocked_since_ms = cluster.now_ms
    assert peer.ask_and_wait(SetLimit("stripe", running=3)) == ActionResult(True, [owner.name])
    page = listing(peer)
    assert (page.total, page.unreachable) == (1, [owner.name])


def test_added_limit_applies_to_the_waiting_jobs_of_all_members() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=WORKS_MS, slots=0)
    jobs = [job for peer in cluster.peers.values() for job in peer.put("t", 10)]
    other_than_owner(cluster).ask_and_wait(SetLimit("t()", running=2))
    for peer in cluster.peers.values():
        peer.do(partial(peer.engine.executor.set_capacity, 4))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 30)
    assert max_concurrency(cluster.runs_of(jobs)) == 2


def test_new_member_gets_an_added_limit_without_the_owner() -> None:
    cluster = cluster_of("ab")
    owner, peer = owner_of(cluster), other_than_owner(cluster)
    peer.ask_and_wait(SetLimit("t()", running=2))
    owner.blocked_since_ms = cluster.now_ms
    new = with_tasks(cluster.start("c", peer.name))
    cluster.until(lambda: len(new.member_names) == 3)
    cluster.run(10)
    assert running_values(new) == [2]


def test_next_owner_keeps_the_slow_rate_of_a_key() -> None:
    cluster = cluster_of("abc")
    peer = other_than_owner(cluster)
    peer.ask_and_wait(SetLimit("customers", key(7), starts=1, per_ms=20_000))
    jobs = peer.put("sync", 2, params=params_for(7))
    cluster.run(500)
    cluster.kill(owner_of(cluster).name)
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 2, 30_000)
    first, second = cluster.runs_of(jobs)
    assert second.at_ms - first.at_ms >= 20_000


def test_next_owner_enforces_the_override() -> None:
    cluster = cluster_of("abc")
    peer = other_than_owner(cluster)
    peer.ask_and_wait(SetLimit("customers", key(7), running=3))
    cluster.kill(owner_of(cluster).name)
    assert concurrency(peer, "sync") == 3


@pytest.mark.parametrize("ending", variants(["stop", "kill"], in_ci=["stop"]))
def test_overrides_outlast_the_last_node_that_a_deploy_replaces(ending: str) -> None:
    cluster = cluster_of("a")
    set_for_customers(cluster.peers["a"], 600)
    new = with_tasks(cluster.start("b", "a"))
    cluster.until(lambda: len(new.member_names) == 2)
    if ending == "stop":
        cluster.peers["a"].ask_and_wait(Leave(5_000))
    cluster.run(10)
    cluster.kill("a")
    assert len(stored(new)) == 600


def test_leaving_member_passes_on_what_only_it_has() -> None:
    cluster = cluster_of("ab")
    owner, peer = owner_of(cluster), other_than_owner(cluster)
    records = [LimitOverride("customers", key(7), running=2, at_ms=1)]
    peer.do(partial(peer.engine.receive, Frame(owner.incarnation, peer.incarnation, [OverrideUpdates(records)])))
    peer.ask_and_wait(Leave(5_000))
    cluster.run(10)
    assert stored(owner) == records


def test_recovery_node_passes_on_the_overrides_in_its_journal() -> None:
    cluster = cluster_of("ab", disks=True)
    owner, peer = owner_of(cluster), other_than_owner(cluster)
    cluster.kill(owner.name)
    peer.ask_and_wait(SetLimit("customers", key(7), running=1))
    cluster.run(10)
    cluster.kill(peer.name)
    owner = with_tasks(cluster.restart(owner.name))
    cluster.run(10_000)
    assert stored(owner) == []
    recovery = cluster.start("recovery", owner.name, disk=peer.disk, is_recovery_node=True)
    cluster.until(lambda: len(recovery.member_names) == 2)
    cluster.run(10)
    assert running_values(owner) == [1]


def test_restarted_cluster_has_its_overrides_and_resets() -> None:
    cluster = cluster_of("a", disks=True)
    calls = [SetLimit("stripe", running=1), SetLimit("customers", running=4), SetLimit("customers", is_reset=True)]
    for call in calls:
        cluster.peers["a"].ask_and_wait(call)
    cluster.run(10)
    peer = with_tasks(cluster.restart("a"))
    assert (concurrency(peer), concurrency(peer, "sync")) == (1, 1)


def test_owner_with_an_old_journal_starts_no_job_before_it_has_the_newer_override() -> None:
    cluster = form_cluster("a", "b", specs=SPECS, disks=True, slots=0)
    owner, peer = owner_of(cluster), other_than_owner(cluster)
    owner.ask_and_wait(SetLimit("customers", key(7), running=4))
    jobs = owner.put("sync", 20, params=params_for(7))
    cluster.run(100)
    owner.can_write = False
    peer.ask_and_wait(SetLimit("customers", key(7), running=1))
    cluster.run(10)
    owner.running = peer.running = False
    for name, seed in ((owner.name, peer.name), (peer.name, owner.name)):
        with_tasks(cluster.restart(name, seed))
    cluster.until(lambda: len(cluster.runs_of(jobs)) == 20, 30_000)
    assert max_concurrency(cluster.runs_of(jobs)) == 1


def test_members_get_the_overrides_of_a_returning_node_when_it_joins() -> None:
    cluster = cluster_of("ab", disks=True)
    owner, peer = owner_of(cluster), other_than_owner(cluster)
    # Only this node has the record, as after a time in which all other members ran the previous release.
    record = LimitOverride("customers", key(7), running=1, at_ms=1)
    peer.do(partial(peer.engine.receive, Frame(owner.incarnation, peer.incarnation, [OverrideUpdates([record])])))
    cluster.run(10)
    cluster.kill(peer.name)
    cluster.run(5_000)
    assert stored(owner) == []
    with_tasks(cluster.restart(peer.name, owner.name))
    cluster.run(200)
    assert running_values(owner) == [1]


def test_returning_node_does_not_undo_a_reset() -> None:
    cluster = cluster_of("abc", disks=True)
    cluster.peers["a"].ask_and_wait(SetLimit("stripe", running=9))
    cluster.run(10)
    cluster.kill("c")
    cluster.peers["a"].ask_and_wait(SetLimit("stripe", is_reset=True))
    with_tasks(cluster.start("d", "a"))
    cluster.run(5_000)
    for name in "ab":
        cluster.kill(name)
    returned = with_tasks(cluster.restart("c", "d"))
    assert running_values(returned) == [9]
    cluster.run(20_000)
    assert stored(returned) == stored(cluster.peers["d"]) == []


def test_healed_partition_keeps_the_newer_change_of_each_side() -> None:
    cluster = cluster_of("abcd")
    a, c = cluster.peers["a"], cluster.peers["c"]
    for left in "ab":
        for right in "cd":
            cluster.cut(left, right)
    cluster.until(lambda: len(a.member_names) == len(c.member_names) == 2, 60_000)
    for peer, name, running in ((a, "stripe", 3), (c, "customers", 4), (c, "stripe", 5), (a, "customers", 6)):
        peer.ask_and_wait(SetLimit(name, running=running))
    cluster.heal()
    cluster.until(lambda: all(running_values(peer) == [6, 5] for peer in cluster.peers.values()), 90_000)


def test_member_requests_missed_overrides_in_parts_and_then_stops() -> None:
    cluster = cluster_of("abc")
    source = other_than_owner(cluster)
    # The sender of these records has died before it reached the other members.
    records = [LimitOverride("customers", key(customer), running=2, at_ms=1) for customer in range(2_000)]
    frame = Frame(owner_of(cluster).incarnation, source.incarnation, [OverrideUpdates(records)])
    source.do(partial(source.engine.receive, frame))
    cluster.until(lambda: all(len(stored(peer)) == 2_000 for peer in cluster.peers.values()))
    sizes = [len(item.overrides) for item in cluster.sent(OverrideUpdates) if isinstance(item, OverrideUpdates)]
    assert max(sizes) <= OVERRIDES_PAGE_COUNT
    assert sum(sizes) <= 3 * 2_000
    cluster.frames.clear()
    cluster.run(20_000)
    assert cluster.sent(GetOverrides) == cluster.sent(OverrideUpdates) == []


def test_invalid_messages_are_reported_and_change_nothing() -> None:
    cluster = cluster_of("ab")
    cluster.faulty.add("a")
    sender, peer = cluster.peers.values()
    invalid = [LimitOverride("stripe", running=-1), LimitOverride("stripe", starts=1), LimitOverride("", running=1)]
    frame = Frame(sender.incarnation, peer.incarnation, [OverrideUpdates(invalid), GetOverrides([1], 0)])
    peer.do(partial(peer.engine.receive, frame))
    assert (len(peer.events_of(PeerMisbehaved)), stored(peer)) == (2, [])
