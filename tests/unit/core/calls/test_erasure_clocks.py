"""An erasure separates earlier from later jobs in the same way, however the clocks of the hosts differ."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.erasures import ACME, ACME_2, HOUR_MS, erase, put, shards, stored
from tests.support.seeds import variants
from zhero._core.membership.overrides import Overrides
from zhero._core.shard.schedule_rules import new_record
from zhero._model.codec.dynamic_schedules import request_call
from zhero._model.codec.values import encode
from zhero._model.rules.erasures import key_of_job, key_of_tags
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.erasures import ERASURE_NAME
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.overrides import LimitOverride
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue, WakeJob
from zhero._model.schema.schedule_records import TAG_OPTION, ScheduleDefinition, ScheduleRequest, Timing
from zhero._model.schema.tags import tag_headers
from zhero._runtime.storage.inbox.erasure import erase_from_inbox
from zhero._runtime.storage.inbox.files import Inbox

with_any_clock = pytest.mark.parametrize("offset_ms", [-30_000, -5_000, 30_000])


def pair(offset_ms: int, owner: str = "a") -> tuple[Cluster, Peer, Peer]:
    """Return a cluster in which the clock of b is wrong."""
    names = sorted("ab", key=lambda name: name != owner)
    cluster = form_cluster(*names, disks=True, clock_offset_ms={"b": offset_ms})
    return cluster, cluster.peers["a"], cluster.peers["b"]


def split(cluster: Cluster) -> None:
    cluster.cut("a", "b")
    cluster.until(lambda: [cluster.peers[name].member_names for name in "ab"] == [["a"], ["b"]], 60_000)
    cluster.run(20_000)


def heal(cluster: Cluster) -> None:
    cluster.heal()
    cluster.run(30_000)


def change(peer: Peer, action, name: str) -> None:
    definition = ScheduleDefinition(0, Timing(every_ms=HOUR_MS), "t", options=((f"{TAG_OPTION}tenant=acme", 0),))
    record = new_record(name, definition, peer.clock_ms, lambda cron, after_ms: 0)
    assert peer.ask_and_wait(request_call(ScheduleRequest(action, record), peer.cluster.new_id())).jobs


@pytest.mark.slow
@with_any_clock
@pytest.mark.parametrize("owner", variants(["a", "b"], in_ci=["a"]))
def test_cut_off_node_loses_only_its_earlier_jobs(offset_ms, owner):
    cluster, a, b = pair(offset_ms, owner)
    split(cluster)
    put(b, ACME)
    cluster.run(20)
    assert erase(a).unreachable == ["b"]
    later = put(b, ACME)
    heal(cluster)
    assert stored(cluster) == {*later}


@pytest.mark.release
@with_any_clock
def test_answering_members_lose_every_earlier_job(offset_ms):
    cluster, a, b = pair(offset_ms)
    a.run_duration_ms = b.run_duration_ms = HOUR_MS
    earlier = [job for peer in (a, b) for delay_ms in (HOUR_MS, 0) for job in put(peer, ACME, 1, delay_ms)]
    assert erase(a).count == len(earlier)
    later = put(a, ACME, 1, 0) + put(b, ACME, 1, 0)
    erase(a, key_of_tags(ACME_2))  # Each erasure examines all jobs again.
    assert stored(cluster) == {*later}


@pytest.mark.parametrize("outage_ms", variants([500, 4_000], in_ci=[4_000]))
def test_delayed_messages_do_not_move_the_erasure(outage_ms):
    cluster, a, b = pair(0)
    b.run_duration_ms = a.run_duration_ms = HOUR_MS
    cluster.cut("a", "b")
    erase(a)
    b.ask(Enqueue("t", [(later := cluster.new_id(), NO_PARAMS)], carried=tag_headers(ACME)))
    cluster.run(outage_ms)
    heal(cluster)
    assert b.engine.status.erasures
    assert stored(cluster) == {later}


@with_any_clock
@pytest.mark.parametrize("has_journal", variants([True, False], in_ci=[True]))
def test_inbox_of_an_absent_host_loses_only_its_earlier_jobs(tmp_path, offset_ms, has_journal):
    cluster, a, b = pair(offset_ms)
    inbox = Inbox(tmp_path)

    def write():
        call = Enqueue("t", [(cluster.new_id(), NO_PARAMS)], carried=tag_headers(ACME))
        return inbox.write(call, b.clock_ms * 1_000_000)

    cluster.kill("b")
    cluster.run(10_000)
    write()
    cluster.run(20)
    erase(a)
    later = write()
    cluster.run(10_000)
    cluster.peers["b of before"] = cluster.peers.pop("b")
    b = cluster.start("b", "a", disk=b.disk if has_journal else None, clock_offset_ms=offset_ms)
    b.define(T)
    cluster.until(lambda: not b.engine.disk.may_lack_erasures)
    assert erase_from_inbox(inbox, b.engine.status.erasures) == []
    assert inbox.entries() == [later]


@pytest.mark.release
@with_any_clock
def test_restart_keeps_the_time_of_an_erasure(offset_ms):
    cluster, a, b = pair(offset_ms)
    erase(a)
    erasures = b.engine.status.erasures
    cluster.kill("a")
    cluster.kill("b")
    assert cluster.start("b2", disk=b.disk, clock_offset_ms=offset_ms).engine.status.erasures == erasures


def test_stored_erasure_without_a_moment_uses_its_version():
    table = Overrides()
    table.merge([LimitOverride(ERASURE_NAME, key_of_tags(ACME), at_ms=1_000, is_reset=True)], 0)
    assert [table.erasures.removes(NO_JOB, tag_headers(ACME), at_ms) for at_ms in (1_000, 1_001)] == [True, False]


def test_erasure_applies_after_one_that_a_fast_clock_has_numbered():
    cluster, a, _ = pair(HOUR_MS)
    erase(a)
    cluster.kill("b")
    cluster.until(lambda: a.member_names == ["a"], 60_000)
    put(a, ACME)
    assert erase(a).count == 1


@pytest.mark.parametrize("behind_ms", variants([5_000, 120_000, 48 * HOUR_MS], in_ci=[5_000]))
def test_later_outbox_row_stays_although_its_writer_has_a_slow_clock(behind_ms):
    cluster = form_cluster("a")
    erase(a := cluster.peers["a"])
    call = Enqueue("t", [(job := cluster.new_id(), NO_PARAMS)], delay_ms=HOUR_MS, carried=tag_headers(ACME))
    a.ask_and_wait(replace(call, called_at_ms=a.clock_ms - behind_ms))
    erase(a, key_of_tags(ACME_2))
    assert stored(cluster) == {job}


@pytest.mark.release
@with_any_clock
@pytest.mark.parametrize("owner", variants(["a", "b"], in_ci=["a"]))
@pytest.mark.parametrize("by_id", variants([True, False], in_ci=[True]))
def test_later_arguments_of_a_unique_job_stay(offset_ms, owner, by_id):
    cluster, a, b = pair(offset_ms, owner)

    def enqueue(text):
        params = encode({"key": 1, "text": text}, "params")
        call = Enqueue("t", [(cluster.new_id(), params)], delay_ms=HOUR_MS, carried=() if by_id else tag_headers(ACME))
        return b.ask_and_wait(replace(call, unique=UniqueRule(("key",), "replace"))).jobs[0], params

    split(cluster)
    job, _ = enqueue("old")
    cluster.run(100)
    erase(a, key := key_of_job(job) if by_id else key_of_tags(ACME))
    _, new = enqueue("new")
    heal(cluster)
    assert {it.info(job).params for it in shards(cluster) for job in it.live()} == {new}
    if not by_id:
        assert a.ask_and_wait(WakeJob(job)).done
        cluster.run(1_000)
        erase(a, key_of_tags(ACME_2))
        assert stored(cluster) == {job}
    erase(a, key)
    assert not stored(cluster)


@pytest.mark.release
@with_any_clock
@pytest.mark.parametrize("owner", variants(["a", "b"], in_ci=["a"]))
def test_cut_off_node_loses_only_its_earlier_schedules(offset_ms, owner):
    cluster, a, b = pair(offset_ms, owner)
    split(cluster)
    change(b, "set", "earlier")
    cluster.run(20)
    erase(a)
    change(b, "set", "later")
    change(b, "pause", "earlier")  # This replaces the row, as each run does.
    heal(cluster)
    assert {it.jobs.header_of(job).key for it in shards(cluster) for job in it.live()} == {"later"}
