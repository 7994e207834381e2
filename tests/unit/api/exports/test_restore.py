"""Tests that an import adds all of an export or nothing, and adds it once."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, form_cluster, owner_of
from tests.support.exports import earlier_cluster, export, load, other_than_owner, stored_count
from tests.support.restarts import crash, restart
from tests.support.seeds import seeds_by_tier, variants
from zhero._api.exports.contents import Contents
from zhero._core.calls.restores import STAGED_TTL_MS
from zhero._model.codec.restores import encode_part
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.exports import CommitRestore, FindRestore, RestorePart, StageRestore
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk
from zhero._model.schema.requests import (
    Call,
    ClusterStatus,
    CountJobs,
    Enqueue,
    GetStats,
    GetStatus,
    JobCounts,
    JobList,
    Leave,
    ListJobs,
    PauseJobs,
    Refusal,
    Refused,
    StopTask,
)
from zhero._model.schema.stored_as_jobs import RESTORE_TASK
from zhero._model.schema.values import TaskSpec
from zhero._system.errors import QueueFull

COUNT = 30
DELAY_MS = 20_000
FORGETFUL = Limits(id_ttl_ms=1_000)
"""Limits with which a cluster forgets a finished job after a minute."""


class Interrupted(Exception):
    """The command was killed."""


@pytest.fixture
def contents() -> Contents:
    """Return an export of `COUNT` ready and delayed jobs."""
    cluster = earlier_cluster("x", "y")
    for peer in cluster.peers.values():
        peer.put("t", COUNT // 3)
    cluster.peers["x"].put("t", COUNT // 3, DELAY_MS)
    cluster.run(100)
    return export(cluster.peers["x"])


def run_counts(cluster: Cluster, contents: Contents) -> Counter[JobId]:
    return Counter(item.run.job for item in cluster.runs_of(contents.jobs))


def test_each_job_runs_once_at_its_time(contents: Contents) -> None:
    cluster = form_cluster("a", "b", "c")
    assert load(other_than_owner(cluster), contents).added.jobs == COUNT
    cluster.run(2 * DELAY_MS)
    assert run_counts(cluster, contents) == Counter(contents.jobs.keys())
    for item in cluster.started_runs:
        due_at_ms = contents.jobs[item.run.job].record.due_at_ms
        assert not due_at_ms or due_at_ms <= item.at_ms <= due_at_ms + 100
    assert stored_count(cluster) == 0


def test_due_times_follow_the_wall_clock(contents: Contents) -> None:
    cluster = form_cluster("a")
    peer = cluster.peers["a"]
    peer.do(lambda now_ms: peer.engine.process.set_wall_clock_offset(-5_000, now_ms))
    load(peer, contents)
    due = {job: item.record.due_at_ms for job, item in contents.jobs.items() if item.record.due_at_ms}
    assert {job: item.record.due_at_ms for job, item in export(peer).jobs.items() if job in due} == due
    cluster.run(2 * DELAY_MS)
    assert min(item.at_ms for item in cluster.runs_of(due)) >= min(due.values()) + 5_000


@pytest.mark.parametrize("change", ["nothing", "owner leaves", "owner dies", "all restart"])
def test_repeated_import_adds_nothing_after_the_jobs_are_forgotten(contents: Contents, change: str) -> None:
    cluster = form_cluster("a", "b", limits=FORGETFUL, disks=True)
    load(owner_of(cluster), contents)
    cluster.run(DELAY_MS + 70_000)
    peer = other_than_owner(cluster)
    if change == "owner leaves":
        owner_of(cluster).ask_and_wait(Leave(5_000))
    elif change == "owner dies":
        cluster.kill(owner_of(cluster).name)
    elif change == "all restart":
        crash(cluster, "a", "b")
        restart(cluster, "a", "b")
        peer = restart(cluster, "b", "a")
    cluster.run(8_000)
    assert load(peer, contents).is_repeated
    cluster.run(1_000)
    assert run_counts(cluster, contents) == Counter(contents.jobs.keys())


@pytest.mark.parametrize("step", seeds_by_tier([3, 7, 1, 2, 4, 5, 6, 8, 9], slow=1))
def test_interrupted_import_has_no_effect_and_can_be_repeated(contents: Contents, step: int) -> None:
    cluster, calls = form_cluster("a", "b"), list[Call]()
    peer = other_than_owner(cluster)

    def interrupt(call: Call) -> None:
        calls.extend([call] if isinstance(call, StageRestore | CommitRestore) else [])
        if len(calls) == step or isinstance(call, CommitRestore):
            raise Interrupted

    with pytest.raises(Interrupted):
        load(peer, contents, interrupt, paused=True)
    cluster.run(1_000)
    counts, status = peer.ask_and_wait(CountJobs()), peer.ask_and_wait(GetStatus())
    assert peer.ask_and_wait(ListJobs()) == JobList([], 0)
    assert isinstance(counts, JobCounts)
    assert isinstance(status, ClusterStatus)
    assert not any([*counts.queues.values(), status.pauses, cluster.started_runs, export(peer).jobs])
    assert RESTORE_TASK not in repr([status, peer.ask_and_wait(GetStats(True))])
    if step % 2:
        cluster.run(STAGED_TTL_MS + 1_000)
        assert stored_count(cluster) == 0
    load(peer, contents, paused=True)
    assert stored_count(cluster) == COUNT


@pytest.mark.parametrize("step", seeds_by_tier([3, 7, 1, 2, 4, 5, 6, 8, 9, 10], slow=1))
@pytest.mark.parametrize("fault", variants(["dies", "leaves"], in_ci=["dies"]))
def test_import_outlasts_the_loss_of_the_owner(contents: Contents, fault: str, step: int) -> None:
    cluster, calls = form_cluster("a", "b", "c"), list[Call]()
    owner, peer = owner_of(cluster), other_than_owner(cluster)

    def lose_owner(call: Call) -> None:
        if isinstance(call, StageRestore | CommitRestore | FindRestore):
            calls.append(call)
            if len(calls) == step and fault == "dies":
                cluster.later(2, lambda: cluster.kill(owner.name), peer)
            elif len(calls) == step:
                owner.ask(Leave(5_000))

    assert load(peer, contents, lose_owner, paused=True).added.jobs == COUNT
    cluster.run(3_000)
    assert owner.name not in peer.member_names
    assert not cluster.started_runs
    peer.ask_and_wait(PauseJobs("t", is_lifted=True))
    cluster.run(2 * DELAY_MS)
    assert run_counts(cluster, contents) == Counter(contents.jobs.keys())


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", variants(range(0, 24, 2), in_ci=[4, 12]))
def test_restart_of_all_nodes_during_the_commit_imports_all_or_nothing(contents: Contents, after_ms: int) -> None:
    cluster = form_cluster("a", "b", disks=True)

    def crash_after_commit(call: Call) -> None:
        if isinstance(call, CommitRestore):
            owner_of(cluster).ask(call)
            cluster.run(after_ms)
            crash(cluster, "a", "b")
            raise Interrupted

    with suppress(Interrupted):
        load(owner_of(cluster), contents, crash_after_commit, paused=True)
    restart(cluster, "a", "b")
    peer = restart(cluster, "b", "a")
    cluster.run(8_000)
    assert not cluster.started_runs
    assert export(peer).jobs.keys() == (contents.jobs.keys() if after_ms else set())


@pytest.mark.parametrize("limits", [Limits(jobs_max=COUNT - 1), Limits(jobs_max_bytes=700)])
def test_cluster_without_capacity_imports_nothing(contents: Contents, limits: Limits) -> None:
    cluster = form_cluster("a", "b", limits=limits)
    with pytest.raises(QueueFull, match="nothing was imported"):
        load(other_than_owner(cluster), contents)
    assert stored_count(cluster) == 0


def test_capacity_is_checked_again_at_the_commit(contents: Contents) -> None:
    cluster = form_cluster("a", limits=Limits(jobs_max=2 * COUNT))
    peer = cluster.peers["a"]

    def fill(call: Call) -> None:
        if isinstance(call, CommitRestore):
            peer.put("t", COUNT + 1, DELAY_MS)

    with pytest.raises(QueueFull):
        load(peer, contents, fill)
    assert stored_count(cluster) == COUNT + 1


def test_import_into_the_source_adds_only_the_jobs_that_were_lost() -> None:
    cluster = form_cluster("a", "b", "c", limits=replace(FORGETFUL, backups=0), specs=(TaskSpec("kept"),))
    owner, lost_peer = owner_of(cluster), other_than_owner(cluster)
    for task in ("t", "kept"):
        owner.ask_and_wait(PauseJobs(task))
    lost = lost_peer.put("t", 5)
    for peer in cluster.peers.values():
        for task in ("t", "kept") if peer is not lost_peer else ():
            peer.put(task, 5)
    cluster.run(100)
    contents = export(owner)
    cluster.kill(lost_peer.name)
    cluster.run(10_000)
    owner.ask_and_wait(PauseJobs("t", is_lifted=True))
    cluster.run(70_000)
    summary = load(owner, contents)
    assert (summary.added.jobs, summary.skipped) == (len(lost), 20)
    owner.ask_and_wait(PauseJobs("kept", is_lifted=True))
    cluster.run(1_000)
    assert run_counts(cluster, contents) == Counter(contents.jobs.keys())


def test_second_export_of_the_same_jobs_does_not_run_them_again(contents: Contents) -> None:
    cluster = form_cluster("a", "b")
    load(cluster.peers["a"], contents)
    cluster.run(DELAY_MS + 70_000)
    assert load(cluster.peers["a"], replace(contents, id=JobId(7))).skipped == COUNT


def test_fifo_order_of_custom_ids_from_one_millisecond_is_kept() -> None:
    ordered = TaskSpec("call", limits=(LimitSpec("call()", running=1, in_order=True),))
    source = earlier_cluster("x", specs=(ordered,)).peers["x"]
    jobs = [keyed_id("call", str(number)) for number in range(12)]
    for number, job in enumerate(jobs):
        source.ask(Enqueue("call", [(job, NO_PARAMS)], keyed=True, key=str(number)))
    cluster = form_cluster("a", "b", specs=(ordered,))
    load(cluster.peers["b"], export(source))
    cluster.run(1_000)
    assert [item.run.job for item in cluster.started_runs] == jobs


def test_periodic_tasks_keep_their_due_time_and_stay_stopped() -> None:
    specs = (TaskSpec("tick", frequency_ms=60_000), TaskSpec("stopped", frequency_ms=60_000))
    source = earlier_cluster("x", specs=specs).peers["x"]
    source.ask_and_wait(StopTask("stopped"))
    contents = export(source)
    cluster = form_cluster("a", "b")
    cluster.run(20_000)
    for peer in cluster.peers.values():
        peer.define(*specs)
    cluster.run(1_000)
    load(cluster.peers["a"], contents)
    cluster.run(70_000)
    (run,) = cluster.started_runs
    assert run.run.header.task == "tick"
    assert 0 <= run.at_ms - contents.schedules["tick"].state.due_at_ms <= 10


def test_unfinished_run_of_a_periodic_task_runs_once() -> None:
    specs = (TaskSpec("tick", frequency_ms=600_000, run_on_start=True),)
    contents = export(earlier_cluster("x", specs=specs, slots=1).peers["x"])
    cluster = form_cluster("a", "b", specs=(replace(specs[0], run_on_start=False),))
    load(cluster.peers["a"], contents)
    cluster.run(60_000)
    assert [item.run.header.task for item in cluster.started_runs] == ["tick"]


def test_part_that_could_break_the_shard_is_refused(contents: Contents) -> None:
    peer = form_cluster("a").peers["a"]
    record = next(iter(contents.jobs.values())).record
    chunks = [Chunk(records=[record, record]), Chunk(dead=[record]), Chunk(known_logs=[(1, 1)])]
    for part in (b"\xc1", *[encode_part(RestorePart([chunk])) for chunk in chunks]):
        answer = peer.ask_and_wait(StageRestore(JobId(1), JobId(2), 0, part, 1))
        assert answer == Refused(Refusal.PARAMS_INVALID, "part 0 of the export is invalid")
