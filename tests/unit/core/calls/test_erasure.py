"""An erasure removes the jobs that precede it from every copy, and no other job."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, T, form_cluster
from tests.support.erasures import ACME, ACME_2, HOUR_MS, erase, put, shards, stored
from tests.support.seeds import variants
from zhero._core.calls.cluster_calls import REMOVAL_MS
from zhero._core.shard import store
from zhero._model.codec.values import encode
from zhero._model.rules.erasures import key_of_job, key_of_tags
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.erasures import REFUSAL_MS, EraseJobs
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import ERASED, Enqueue, Refusal, WakeJob
from zhero._model.schema.tags import tag_headers


def has_tag(cluster: Cluster) -> bool:
    return any(tag_headers(ACME)[0] in it.carried for shard in shards(cluster) for it in shard.jobs.headers.by_number)


def test_waiting_running_and_finished_jobs_leave_every_copy():
    cluster = form_cluster("a", "b", "c", disks=True)
    a, b, c = cluster.peers.values()
    finished, kept = put(b, ACME, 3, 0), put(b, ACME_2, 2, 0) + put(c, ACME_2) + put(c, (("user", "acme"),))
    cluster.run(100)
    for peer in (a, b, c):
        peer.run_duration_ms = HOUR_MS
    unfinished = put(b, ACME, 2, 0) + put(c, (*ACME, ("user", "7")), 300) + put(a, ACME, extra=(("trace", "1"),))
    assert stored(cluster) == {*finished, *unfinished, *kept}
    state = erase(c)
    assert (state.count, state.unreachable) == (len(unfinished), [])
    assert stored(cluster) == {*kept}
    assert not has_tag(cluster)
    assert not any(peer.engine._parts.worker.assignments.in_flight for peer in (a, b, c))


def test_one_job_is_erased_by_its_id():
    cluster = form_cluster("a", "b")
    first, second = put(cluster.peers["b"], (), 2)
    assert erase(cluster.peers["a"], key_of_job(first)).count == 1
    assert stored(cluster) == {second}


def test_outbox_row_adds_no_job_that_was_erased_by_its_id():
    cluster = form_cluster("a", "b")
    a = cluster.peers["a"]
    jobs = [(cluster.new_id(), NO_PARAMS) for _ in range(2)]
    erase(a, key_of_job(jobs[0][0]))
    call = Enqueue("t", jobs, delay_ms=HOUR_MS, called_at_ms=a.clock_ms + HOUR_MS)
    assert a.ask_and_wait(call).jobs == [job for job, _ in jobs]
    assert a.ask_and_wait(replace(call, jobs=jobs[:1])) == ERASED
    assert stored(cluster) == {jobs[1][0]}


def test_outbox_row_waits_while_its_tags_are_refused():
    cluster = form_cluster("a")
    a = cluster.peers["a"]
    state = a.ask_and_wait(EraseJobs())
    a.ask_and_wait(EraseJobs([key_of_tags(ACME)], state.wall_ms + 1, True, state.clocks))
    call = Enqueue("t", [(cluster.new_id(), NO_PARAMS)], carried=tag_headers(ACME), called_at_ms=a.clock_ms - 30_000)
    assert a.ask_and_wait(call).reason is Refusal.QUEUE_FULL  # The caller of the erasure may have returned.


def test_member_that_a_query_does_not_list_is_not_reported_as_finished():
    a = form_cluster("a").peers["a"]
    state = a.ask_and_wait(call := EraseJobs([key_of_tags(ACME)], a.clock_ms))
    assert (state.sweeping, bool(a.engine.status.erasures)) == (["a"], False)
    a.ask_and_wait(call.with_new_members(state))
    assert a.engine.status.erasures


def test_later_job_stays_although_its_node_has_a_slow_clock():
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    b.do(lambda now_ms: b.engine.process.set_wall_clock_offset(HOUR_MS, now_ms))
    put(a, ACME)
    assert erase(a).count == 1
    later = put(a, ACME)
    erase(a, key_of_tags(ACME_2))  # This sweeps again.
    assert stored(cluster) == {*later}


def test_node_that_returns_with_its_journal_runs_no_erased_job():
    cluster = form_cluster("a", "b", "c", disks=True)
    a, b, c = cluster.peers.values()
    cluster.cut("c", "a")
    cluster.cut("c", "b")
    for peer in (a, b, c):
        peer.run_duration_ms = HOUR_MS
    c.ask(Enqueue("t", [(only_there := cluster.new_id(), NO_PARAMS)], carried=tag_headers(ACME)))
    cluster.run(10)
    cluster.kill("c")
    cluster.heal()
    cluster.until(lambda: a.member_names == b.member_names == ["a", "b"], 60_000)
    assert erase(a).unreachable == ["c"]
    cluster.restart("c", "a").define(T)
    cluster.run(10_000)
    assert not cluster.runs_of([only_there])
    assert not stored(cluster)
    assert not has_tag(cluster)


@pytest.mark.release
def test_other_side_of_a_partition_loses_only_its_earlier_jobs():
    cluster = form_cluster("a", "b", disks=True)
    a, b = cluster.peers.values()
    put(b, ACME)
    cluster.cut("a", "b")
    cluster.until(lambda: (a.member_names, b.member_names) == (["a"], ["b"]), 60_000)
    cluster.run(10_000)
    put(b, ACME)
    assert erase(a).unreachable == ["b"]
    later = put(b, ACME)
    cluster.heal()
    cluster.run(60_000)
    assert stored(cluster) == {*later}


@pytest.mark.release
def test_node_that_returns_from_a_partition_stops_its_runs():
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    a.run_duration_ms = b.run_duration_ms = HOUR_MS
    put(b, ACME, 2, 0)
    cluster.run(100)
    assert b.engine._parts.worker.assignments.in_flight
    cluster.cut("a", "b")
    cluster.until(lambda: (a.member_names, b.member_names) == (["a"], ["b"]), 60_000)
    cluster.run(10_000)
    erase(a)
    cluster.heal()
    cluster.run(60_000)
    assert not b.engine._parts.worker.assignments.in_flight


@pytest.mark.release
@pytest.mark.parametrize("owner", variants(["a", "b"], in_ci=["a"]))
@pytest.mark.parametrize("then", variants(["replace", "again"], in_ci=["replace"]))
def test_later_call_that_replaces_an_erased_job_in_a_partition_stays(then, owner):
    cluster = form_cluster(*sorted("ab", key=lambda name: name != owner))
    a, b = cluster.peers["a"], cluster.peers["b"]

    def enqueue(params, tags):
        call = Enqueue("t", [(cluster.new_id(), params)], delay_ms=HOUR_MS, carried=tag_headers(tags))
        assert b.ask_and_wait(replace(call, unique=UniqueRule(("key",), then))).jobs

    enqueue(encode({"key": 1, "text": "old"}, "params"), ACME)
    cluster.cut("a", "b")
    cluster.until(lambda: (a.member_names, b.member_names) == (["a"], ["b"]), 60_000)
    cluster.run(20_000)
    assert erase(a).count == 1
    enqueue(new := encode({"key": 1, "text": "new"}, "params"), ACME)
    cluster.heal()
    cluster.run(60_000)
    assert {it.info(job).params for it in shards(cluster) for job in it.live()} == {new}
    (job,) = stored(cluster)
    assert a.ask_and_wait(WakeJob(job)).done
    cluster.run(1_000)
    erase(a, key_of_tags(ACME_2))
    assert any(job in it.results.with_outcomes() for it in shards(cluster))
    erase(a)
    assert not stored(cluster)


@pytest.mark.parametrize("directory", variants([1, 2], in_ci=[2]))
def test_former_member_is_named_until_its_directory_has_removed_its_journal(directory):
    cluster = form_cluster("a", "b", disks=True)
    a, b = cluster.peers.values()
    a.engine.disk.set_directory_id(1)
    b.engine.disk.set_directory_id(directory)
    cluster.run(5_000)
    cluster.cut("a", "b")
    cluster.until(lambda: a.member_names == ["a"], 60_000)
    assert erase(a).unreachable == ["b"]
    cluster.run(REMOVAL_MS)
    assert erase(a).unreachable == ["b"] * (directory != 1)


def test_jobs_are_refused_only_while_their_erasure_is_in_progress():
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    a.ask_and_wait(EraseJobs([key_of_tags(ACME)], a.clock_ms, refuses_jobs=True))
    refused = b.ask_and_wait(Enqueue("t", [(cluster.new_id(), NO_PARAMS)], carried=tag_headers(ACME)))
    assert refused.reason is Refusal.QUEUE_FULL
    assert put(b, ACME_2)
    cluster.run(REFUSAL_MS)
    assert put(b, ACME)


def test_erasure_is_refused_beside_the_previous_release():
    cluster = form_cluster("a")
    cluster.start("old", "a", version="0.5.0").define(T)
    cluster.until(lambda: "old" in cluster.peers["a"].member_names)
    assert cluster.peers["a"].ask_and_wait(EraseJobs()).reason is Refusal.NOT_UPGRADED


@pytest.mark.parametrize("call", [EraseJobs([b"short"], 1), EraseJobs([key_of_tags(ACME)], -1)], ids=["key", "time"])
def test_invalid_erasure_is_refused(call):
    assert form_cluster("a").peers["a"].ask_and_wait(call).reason is Refusal.PARAMS_INVALID


def test_tagged_jobs_are_packed_until_the_table_of_headers_is_full(monkeypatch):
    monkeypatch.setattr(store, "TAGGED_HEADERS_MAX_COUNT", 2)
    peer = form_cluster("a").peers["a"]
    jobs = [job for name in "xyzx" for job in put(peer, (("tenant", name),))]
    assert [job in peer.engine.status.shards.delayed.shard.jobs.delayed for job in jobs] == [True, True, False, True]
