"""Tests that workflows and unique jobs survive an import that arrives in many parts."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from tests.support.engine_cluster import Cluster, form_cluster, owner_of
from tests.support.exports import earlier_cluster, export, load, other_than_owner, stored_count
from tests.support.flows import FLOW, enqueue_call, result_of, step
from zhero._api.exports.contents import no_progress
from zhero._api.exports.file_format import export_lines, parse_export
from zhero._model.codec.values import decode, encode
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.exports import CommitRestore
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import NO_PRIMARY
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Call,
    CancelJob,
    Enqueue,
    Leave,
    PauseJobs,
    RetryFailedJob,
)
from zhero._model.schema.values import Disposition, JobState, Outcome, Run, Status, TaskSpec
from zhero._model.schema.workflows import StepInput

ELEMENT_COUNT = 40
SPECS = (FLOW, TaskSpec("split"), TaskSpec("sum"))


def work(run: Run) -> tuple[Disposition, Outcome]:
    params = decode(run.params)
    value: Any = params["x"] + 1 if "x" in params else sum(params["xs"]) if "xs" in params else [*range(ELEMENT_COUNT)]
    return Disposition.DONE, Outcome(Status.SUCCEEDED, encode(value, "result"))


@pytest.mark.parametrize("owner_dies_after_ms", [None, 6, 12, 18])
@pytest.mark.parametrize("finished_count", [0, ELEMENT_COUNT // 2])
def test_mapped_step_continues_where_it_was(finished_count: int, owner_dies_after_ms: int | None) -> None:
    source = earlier_cluster("x", slots=1, specs=SPECS)
    peer = source.peers["x"]
    source.work, peer.run_duration_ms = work, 100
    flow, call = enqueue_call(
        source,
        step(1, task="split"),
        step(2, 1, inputs=(StepInput("x", (1,)),), each="x"),
        step(3, 2, task="sum", inputs=(StepInput("xs", (2,)),)),
    )
    peer.ask_and_wait(call)
    source.until(lambda: len(source.started_runs) == finished_count + 2)
    finished = {item.run.job for item in source.started_runs[:-1]}
    contents = export(peer)

    cluster = form_cluster("a", "b", "c", specs=SPECS)
    cluster.work = work
    owner, peer = owner_of(cluster), other_than_owner(cluster)

    def kill_owner(call: Call) -> None:
        if isinstance(call, CommitRestore) and owner_dies_after_ms and owner.running:
            cluster.later(owner_dies_after_ms, lambda: cluster.kill(owner.name), peer)

    load(peer, contents, kill_owner)
    cluster.run(10_000)
    assert decode(result_of(peer, flow).result) == sum(range(ELEMENT_COUNT)) + ELEMENT_COUNT
    runs = Counter(item.run.job for item in cluster.started_runs)
    assert finished.isdisjoint(runs)
    assert len(runs) == ELEMENT_COUNT - finished_count + 1
    assert owner_dies_after_ms or set(runs.values()) == {1}
    assert stored_count(cluster) == 0


@pytest.mark.parametrize("then", ["keep", "replace", "again"])
def test_imported_unique_job_is_found_by_its_key(then: Any) -> None:
    specs = (TaskSpec("sync", unique=UniqueRule(("user",), then)),)
    old, new = (encode({"user": 7, "note": note}, "params") for note in ("old", "new"))
    source = earlier_cluster("x", specs=specs).peers["x"]
    (job,) = source.put("sync", params=old)
    cluster = form_cluster("a", "b", specs=specs)
    peer = other_than_owner(cluster)
    load(peer, export(source), paused=True)
    assert peer.ask_and_wait(Enqueue("sync", [(JobId(7), new)])) == Accepted([job], True)
    peer.ask_and_wait(PauseJobs("sync", is_lifted=True))
    cluster.run(1_000)
    assert [(item.run.job, item.run.params) for item in cluster.started_runs] == [(job, old if then == "keep" else new)]


@pytest.mark.parametrize(("is_newer", "notes"), [(True, ["local"]), (False, ["exported"])])
def test_unique_job_is_skipped_if_the_cluster_has_a_newer_duplicate(is_newer: bool, notes: list[str]) -> None:
    specs = (TaskSpec("sync", unique=UniqueRule(("user",), "replace")),)
    source = earlier_cluster("x", specs=specs)
    cluster = form_cluster("a", "b", specs=specs, slots=1)
    peer = other_than_owner(cluster)
    peer.ask_and_wait(PauseJobs("sync"))
    (cluster if is_newer else source).run(1_000)
    source.peers["x"].put("sync", params=encode({"user": 7, "note": "exported"}, "params"))
    peer.ask_and_wait(Enqueue("sync", [(JobId(7), encode({"user": 7, "note": "local"}, "params"))]))
    cluster.run(2_000)
    assert load(peer, export(source.peers["x"])).skipped == is_newer
    peer.ask_and_wait(PauseJobs("sync", is_lifted=True))
    cluster.run(1_000)
    assert [decode(item.run.params)["note"] for item in cluster.started_runs] == notes


def note(text: str) -> bytes:
    return encode({"user": 7, "note": text}, "params")


@pytest.mark.parametrize("change", ["restart", "kill and restart", "failover", "handoff"])
@pytest.mark.parametrize("has_failed", [False, True], ids=["waiting", "failed"])
def test_import_does_not_run_arguments_from_before_a_finished_call(change: str, has_failed: bool) -> None:
    specs = (TaskSpec("sync", result_ttl_ms=0, unique=UniqueRule(("user",), "replace")),)
    source = earlier_cluster("x", specs=specs, slots=int(has_failed))
    source.work = lambda run: (Disposition.DEAD, Outcome(Status.FAILED))
    source.peers["x"].run_duration_ms = 5
    (old,) = source.peers["x"].put("sync", params=note("old"))
    source.run(100)
    cluster = form_cluster(*("a" if "restart" in change else "abc"), specs=specs, disks=True)
    cluster.run(1_000)
    owner = owner_of(cluster)
    owner.put("sync", params=note("new"))
    cluster.run(100_000)
    if change in ("restart", "handoff"):
        owner.ask_and_wait(Leave(5_000))
    cluster.kill(owner.name)
    if "restart" in change:
        cluster.restart(owner.name).define(*specs)
    cluster.run(10_000)
    peer = owner_of(cluster)
    summary = load(peer, export(source.peers["x"]))
    assert (summary.added.jobs, summary.added.dead_letters, summary.merged) == (0, has_failed, not has_failed)
    if has_failed:
        assert peer.ask_and_wait(RetryFailedJob(old)) == ActionResult(False)
    cluster.run(1_000)
    assert [item.run.params for item in cluster.started_runs] == [note("new")]


@pytest.mark.parametrize("latest", ["exported", "local"])
def test_import_compares_the_latest_calls_of_replaced_jobs(latest: str) -> None:
    specs = (TaskSpec("sync", unique=UniqueRule(("user",), "replace")),)
    source, cluster = earlier_cluster("x", specs=specs), form_cluster("a", specs=specs)
    peers = {"exported": source.peers["x"], "local": cluster.peers["a"]}
    peers["local"].ask_and_wait(PauseJobs("sync"))
    for name in (latest, *peers.keys() - {latest}, latest):
        peers[name].ask_and_wait(Enqueue("sync", [(cluster.new_id(), note(name))]))
        source.run(5_000)
        cluster.run(5_000)
    summary = load(peers["local"], export(peers["exported"]))
    assert (summary.merged, summary.replaced) == (latest == "local", latest == "exported")
    peers["local"].ask_and_wait(PauseJobs("sync", is_lifted=True))
    cluster.run(1_000)
    assert [item.run.params for item in cluster.started_runs] == [note(latest)]


@pytest.mark.parametrize("then", ["keep", "replace", "again"])
def test_expired_job_from_an_export_replaces_no_job(then: Any) -> None:
    specs = (TaskSpec("sync", unique=UniqueRule(("user",), then)),)
    source, cluster = earlier_cluster("x", specs=specs), form_cluster("a", specs=specs)
    peer = cluster.peers["a"]
    peer.put("sync", delay_ms=20_000, params=note("live"))
    source.run(5_000)
    source.peers["x"].ask_and_wait(Enqueue("sync", [(JobId(7), note("expired"))], expires_ms=1_000))
    cluster.run(15_000)
    assert load(peer, export(source.peers["x"])).replaced == 0
    cluster.run(10_000)
    assert [item.run.params for item in cluster.started_runs] == [note("live")]


def hold_unique_job(then: Any, *, once: bool = False) -> tuple[Cluster, JobId]:
    specs = (TaskSpec("sync", once=once, unique=UniqueRule(("user",), then)),)
    source, cluster = earlier_cluster("x", specs=specs).peers["x"], form_cluster("a", specs=specs)
    (held,) = source.put("sync", params=note("old"))
    contents = export(source)
    record = contents.jobs[held].record
    record.state, record.target = JobState.HELD, NO_PRIMARY
    assert load(cluster.peers["a"], contents).added.held == 1
    return cluster, held


def test_held_job_does_not_block_the_call_that_replaces_it() -> None:
    cluster, held = hold_unique_job("again")
    peer = cluster.peers["a"]
    peer.ask_and_wait(Enqueue("sync", [(JobId(7), note("new"))]))
    assert peer.outcomes([held, JobId(7)]) == {"succeeded": 2}
    assert [item.run.params for item in cluster.started_runs] == [note("new")]


@pytest.mark.parametrize("then", ["replace", "again"])
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("steps", ["cancel release", "release cancel", "release wait", "wait release"])
def test_held_job_gives_way_only_to_a_call_that_runs(then: str, once: bool, steps: str) -> None:
    cluster, held = hold_unique_job(then, once=once)
    peer = cluster.peers["a"]
    peer.ask_and_wait(Enqueue("sync", [(JobId(7), note("new"))], delay_ms=500))
    for name in steps.split():
        if name != "wait":
            peer.ask_and_wait(CancelJob(JobId(7)) if name == "cancel" else RetryFailedJob(held))
        cluster.run(1_000 if name == "wait" else 100)
    assert [item.run.params for item in cluster.started_runs] == [note("old" if "cancel" in steps else "new")]


@pytest.mark.parametrize("is_snoozed", [False, True])
def test_job_that_started_in_time_does_not_expire_after_an_import(is_snoozed: bool) -> None:
    specs = (TaskSpec("sync", expires_ms=1_000),)
    source, cluster = earlier_cluster("x", slots=1, specs=specs), form_cluster("a", specs=specs)
    peer = source.peers["x"]
    source.work, peer.run_duration_ms = lambda run: (Disposition.SNOOZE, Outcome(Status.CANCELLED)), 5_000
    (job,) = peer.put("sync")
    source.until(lambda: bool(source.started_runs))
    if is_snoozed:
        peer.ask_and_wait(PauseJobs("sync"))
        source.run(6_000)
    lines = list(export_lines(replace(export(peer), pauses=[]), no_progress))
    cluster.run(20_000)
    load(cluster.peers["a"], parse_export(lines, "jobs.jsonl", no_progress))
    cluster.run(1_000)
    assert [item.run.job for item in cluster.started_runs] == [job]
