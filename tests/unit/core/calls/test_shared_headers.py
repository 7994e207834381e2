"""Jobs that are enqueued together share one entry and one assignment, and each keeps its own key and its turn."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster, owner_of
from tests.support.exports import earlier_cluster, export, load
from tests.support.seeds import variants
from tests.support.unique_jobs import params
from zhero._model.rules.merged_enqueues import answers_by_job, merge_calls
from zhero._model.schema.columns import Columns
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.entries import Put
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.ids import keyed_id
from zhero._model.schema.limits import CARRIED_MAX_BYTES
from zhero._model.schema.messages import AppendEntries, AssignJobs, AssignmentBatch
from zhero._model.schema.payloads import CarriedHeaders
from zhero._model.schema.requests import Accepted, Enqueue, JobOverrides, PeerRequest, Refused
from zhero._model.schema.values import TaskSpec

KEYS = [f"order-{number}" for number in range(12)]
UNIQUE = TaskSpec("unique", unique=UniqueRule())
ORDERED = TaskSpec("ordered", limits=(LimitSpec("ordered()", running=1, in_order=True),))


def with_custom_ids(task: str, keys: list[str] = KEYS) -> Enqueue:
    calls = [Enqueue(task, [(keyed_id(task, key), params(key=key))], keyed=True, key=key) for key in keys]
    return merge_calls(calls, [])


def unique_jobs(cluster: Cluster, delay_ms: int = 0) -> Enqueue:
    return Enqueue("unique", [(cluster.new_id(), params(key=key)) for key in KEYS], delay_ms=delay_ms)


def sent_puts(cluster: Cluster) -> list[Put]:
    messages = [message for message in cluster.sent(AppendEntries) if isinstance(message, AppendEntries)]
    return [entry for message in messages for entry in message.entries if isinstance(entry, Put)]


def sent_batches(cluster: Cluster) -> list[AssignmentBatch]:
    return [batch for it in cluster.sent(AssignJobs) if isinstance(it, AssignJobs) for batch in it.batches]


def owner_and_worker(version: str) -> tuple[Cluster, Peer, Peer]:
    """Return a cluster whose owner runs no jobs, so that all of them go to the other member."""
    cluster = Cluster()
    owner = cluster.start("a", slots=0)
    cluster.run(8_000)
    worker = cluster.start("b", "a", slots=len(KEYS), version=version)
    worker.run_duration_ms = 5
    for peer in (owner, worker):
        peer.define(T, UNIQUE)
    cluster.run(8_000)
    return cluster, owner, worker


def started_keys(cluster: Cluster) -> list[str]:
    cluster.until(lambda: len(cluster.started_runs) >= len(KEYS), 60_000)
    assert all(it.run.params == params(key=it.run.header.key) for it in cluster.started_runs)
    return [it.run.header.key for it in cluster.started_runs]


def test_jobs_with_custom_ids_share_an_entry_and_an_assignment() -> None:
    cluster, owner, _ = owner_and_worker("0.6.0")
    owner.ask_and_wait(with_custom_ids("t"))
    assert started_keys(cluster) == KEYS
    assert [put.columns for put in sent_puts(cluster)] == [Columns(key=KEYS)]
    assert [batch.columns for batch in sent_batches(cluster)] == [Columns(key=KEYS)]


def test_previous_release_gets_no_columns() -> None:
    cluster, owner, _ = owner_and_worker("0.5.0")
    owner.ask_and_wait(with_custom_ids("t"))
    assert started_keys(cluster) == KEYS
    owner.ask_and_wait(unique_jobs(cluster))
    cluster.until(lambda: len(cluster.started_runs) == 2 * len(KEYS))
    for sent in (sent_puts(cluster), sent_batches(cluster)):
        assert len({item.header for item in sent}) == 2 * len(KEYS)
        assert all(item.columns is None and len(item.jobs) == 1 for item in sent)


@pytest.mark.parametrize("fault", variants(["kill", "restart"], in_ci=["kill"]))
def test_unique_jobs_of_one_entry_keep_their_keys_after_a_fault(fault: str) -> None:
    cluster = form_cluster("a", "b", slots=0, specs=(UNIQUE,), disks=True)
    owner, first = owner_of(cluster), unique_jobs(cluster, 3_600_000)
    owner.ask_and_wait(first)
    assert len(sent_puts(cluster)) == 1
    for name in [owner.name] if fault == "kill" else "ab":
        cluster.kill(name)
    for name in () if fault == "kill" else "ab":
        cluster.restart(name, "a", "b").define(UNIQUE)
    cluster.run(30_000)
    assert owner_of(cluster).ask_and_wait(unique_jobs(cluster)) == Accepted([job for job, _ in first.jobs], True)


def test_custom_ids_of_one_entry_keep_their_order_after_a_takeover() -> None:
    cluster = form_cluster("a", "b", slots=0, specs=(ORDERED,))
    owner_of(cluster).ask_and_wait(with_custom_ids("ordered"))
    cluster.kill(owner_of(cluster).name)
    cluster.run(10_000)
    worker = cluster.start("c", "a", "b")
    worker.run_duration_ms = 5
    worker.define(ORDERED)
    assert started_keys(cluster) == KEYS


def test_custom_ids_of_one_entry_keep_their_order_in_an_export() -> None:
    source = earlier_cluster("x", specs=(ORDERED,)).peers["x"]
    source.ask_and_wait(with_custom_ids("ordered"))
    target = form_cluster("a", specs=(ORDERED,))
    load(target.peers["a"], export(source))
    assert started_keys(target) == KEYS


def test_custom_id_that_is_too_long_to_be_stored_can_share_a_call() -> None:
    cluster, owner, _ = owner_and_worker("0.6.0")
    call = with_custom_ids("t")
    assert call.merged is not None
    call.merged.keys[3] = ""
    owner.ask_and_wait(call)
    cluster.until(lambda: len(cluster.started_runs) == len(KEYS))
    assert [it.run.header.key for it in cluster.started_runs] == [*KEYS[:3], "", *KEYS[4:]]


def test_backup_refuses_bad_columns_under_a_header_that_it_has_validated() -> None:
    cluster, owner, worker = owner_and_worker("0.6.0")
    cluster.faulty.add("a")
    log = next(log for log in owner.engine.status.shards if log.name == "delayed")
    owner.ask_and_wait(unique_jobs(cluster, 60_000))
    (put,) = sent_puts(cluster)
    jobs = [(cluster.new_id(), b"\x80"), (cluster.new_id(), b"\x80")]
    log.append(Put(put.header, jobs, put.at_ms, put.due_at_ms, columns=Columns(unique=[b"a", bytes(1_000)])))
    owner.put("t")
    cluster.until(lambda: bool(worker.events_of(PeerMisbehaved)))
    assert "invalid Put" in repr(worker.events_of(PeerMisbehaved)[0])


def traced(cluster: Cluster, task: str) -> list[Enqueue]:
    """Return calls for one job each, whose only carried header equals their argument."""
    return [Enqueue(task, [(cluster.new_id(), params(key=key))], carried=(("key", key),)) for key in KEYS]


def assert_own_headers(cluster: Cluster) -> None:
    cluster.until(lambda: len(cluster.started_runs) == len(KEYS))
    runs = [(it.run.params, it.run.header.carried) for it in cluster.started_runs]
    assert runs == [(params(key=key), (("key", key),)) for key in KEYS]


@pytest.mark.parametrize("task", variants(["t", "unique"], in_ci=["t"]))
def test_jobs_with_different_carried_headers_share_an_entry(task: str) -> None:
    cluster, owner, _ = owner_and_worker("0.6.0")
    owner.ask_and_wait(merge_calls(traced(cluster, task), []))
    assert_own_headers(cluster)
    assert [len(put.jobs) for put in sent_puts(cluster)] == [len(KEYS)]


def test_repeated_call_gives_its_new_jobs_their_own_carried_headers() -> None:
    cluster, owner, _ = owner_and_worker("0.6.0")
    calls = traced(cluster, "t")
    owner.ask_and_wait(merge_calls(calls[:3], []))
    owner.ask_and_wait(merge_calls(calls, []))
    assert_own_headers(cluster)


def test_previous_release_gets_no_call_with_different_carried_headers() -> None:
    cluster = Cluster()
    cluster.start("a", version="0.5.0").define(T, UNIQUE)
    cluster.run(8_000)
    caller = cluster.start("b", "a")
    caller.define(T, UNIQUE)
    cluster.run(8_000)
    calls = traced(cluster, "unique")
    answer = caller.ask_and_wait(merge_calls(calls, []))
    assert answers_by_job([call.jobs[0][0] for call in calls], answer) is None  # Each job is submitted again.
    assert not [it for it in cluster.sent(PeerRequest) if isinstance(it, PeerRequest) and isinstance(it.call, Enqueue)]


@pytest.mark.parametrize(
    "carried",
    variants([[()], [(), (("zhero-depth", "1"),)], [(), (("name", "x" * CARRIED_MAX_BYTES),)]], in_ci=[[()]]),
    ids=["too few", "internal", "too large"],
)
def test_merged_call_with_bad_carried_headers_is_refused(carried: list[CarriedHeaders]) -> None:
    cluster = form_cluster("a")
    jobs = [(cluster.new_id(), b"\x80"), (cluster.new_id(), b"\x80")]
    answer = cluster.peers["a"].ask_and_wait(Enqueue("t", jobs, merged=JobOverrides([], [], carried)))
    assert isinstance(answer, Refused)
