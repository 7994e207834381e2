"""Tests of the export of a running cluster, while jobs run, move and fail over."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.engine_cluster import Cluster, T, form_cluster, owner_of
from tests.support.exports import asking, export, load, other_than_owner, stored_count
from tests.support.flows import FLOW, enqueue_call, step
from tests.support.seeds import variants
from zhero._api.exports.contents import no_progress
from zhero._api.exports.from_cluster import contents_of_cluster
from zhero._core.calls import exports
from zhero._core.shard import copy_on_write
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.exports import BeginExport, CheckExport, ExportState, ReadExport
from zhero._model.schema.ids import JobId, step_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Call, Leave, PauseJobs
from zhero._model.schema.values import JobState, TaskSpec
from zhero._system.errors import NotReached

CALL = TaskSpec("call")


def cluster_with_jobs() -> tuple[Cluster, set[JobId]]:
    """Return a cluster in which every shard has paused jobs, and the ids of these jobs."""
    cluster = form_cluster("a", "b", "c", specs=(CALL,))
    cluster.peers["a"].ask_and_wait(PauseJobs("call"))
    jobs = {
        job for peer in cluster.peers.values() for delay_ms in (0, 900_000) for job in peer.put("call", 20, delay_ms)
    }
    cluster.run(100)
    return cluster, jobs


def test_export_has_the_jobs_of_all_shards_and_the_pauses() -> None:
    cluster, jobs = cluster_with_jobs()
    contents = export(other_than_owner(cluster))
    assert contents.jobs.keys() == jobs
    assert [pause.task for pause in contents.pauses] == ["call"]


def test_export_shows_the_jobs_as_they_were_when_it_began() -> None:
    cluster, jobs = cluster_with_jobs()
    peer = cluster.peers["a"]

    def resume(call: Call) -> None:
        if isinstance(call, ReadExport) and call.number == 1:
            peer.ask_and_wait(PauseJobs("call", is_lifted=True))
            cluster.run(500)

    contents = export(peer, resume)
    assert len(cluster.runs_of(jobs)) == len(jobs) // 2
    assert contents.jobs.keys() == jobs
    assert all(job.origin is not None for job in contents.jobs.values())


def test_jobs_enqueued_between_the_snapshots_and_their_check_are_exported_as_they_were_enqueued() -> None:
    # Any of them may be the child of a job that finished on a member which had not taken its snapshot yet.
    cluster = form_cluster("a", "b", specs=(FLOW,))
    peer, jobs = other_than_owner(cluster), set[JobId]()

    def enqueue(call: Call) -> None:
        if isinstance(call, CheckExport):
            flow, flow_call = enqueue_call(cluster, step(1), step(2, 1))
            peer.ask(flow_call)
            jobs.update(peer.put("t", 20), peer.put("t", 1, 100), (flow, step_id(flow, 1), step_id(flow, 2)))
            cluster.run(1_000)
            assert stored_count(cluster) == 0
            jobs.update(peer.put("t", 1, 60_000))
            cluster.run(100)
        elif isinstance(call, ReadExport):
            peer.put("t", 1, 60_000)

    contents = export(peer, enqueue)
    assert contents.jobs.keys() == jobs
    assert all(job.origin is not None for job in contents.jobs.values())
    target = form_cluster("x", specs=(FLOW,))
    load(target.peers["x"], contents)
    target.run(70_000)
    assert len(target.started_runs) == len(jobs) - 1  # The job that represents the workflow has no run.
    assert stored_count(target) == 0


def test_export_starts_again_if_too_many_jobs_are_enqueued_before_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy_on_write, "CHUNKS_MAX_COUNT", 2)
    cluster, jobs = cluster_with_jobs()
    peer, checks = cluster.peers["a"], list[Call]()

    def enqueue(call: Call) -> None:
        if isinstance(call, CheckExport):
            checks.append(call)
            for _ in range(5 if len(checks) == 1 else 0):
                jobs.update(peer.put("call", 20))

    assert export(peer, enqueue).jobs.keys() == jobs
    assert len(checks) == 2


@pytest.mark.slow
@pytest.mark.parametrize("call_number", variants(range(1, 12), in_ci=[5]))
@pytest.mark.parametrize("leaver", variants(["owner", "member"], in_ci=["owner"]))
def test_member_that_leaves_during_the_export_costs_no_job(leaver: str, call_number: int) -> None:
    cluster, jobs = cluster_with_jobs()
    asked = other_than_owner(cluster)
    (member,) = [peer for peer in cluster.peers.values() if peer is not asked and not peer.is_owner]
    leaving, calls = owner_of(cluster) if leaver == "owner" else member, list[Call]()

    def leave(call: Call) -> None:
        calls.append(call)
        if len(calls) == call_number:
            leaving.ask(Leave(5_000))

    assert export(asked, leave).jobs.keys() == jobs


def test_job_that_moves_between_two_snapshots_makes_them_unusable() -> None:
    cluster, jobs = cluster_with_jobs()
    owner = owner_of(cluster)
    owner.ask_and_wait(BeginExport(JobId(1)))
    for peer in cluster.peers.values():  # A new limit moves the ready jobs to the owner.
        peer.define(T, TaskSpec("call", limits=(LimitSpec("call()", running=1),)))
    cluster.run(1_000)
    state = owner.ask_and_wait(CheckExport(JobId(1)))
    assert isinstance(state, ExportState)
    assert [snapshot.name for snapshot in state.snapshots if not snapshot.is_usable] == [owner.name]
    assert export(owner).jobs.keys() == jobs


@pytest.mark.parametrize("failing_at", [BeginExport, CheckExport, ReadExport])
@pytest.mark.parametrize("fault", ["blocked", "vanished"])
def test_export_fails_if_a_member_does_not_answer(failing_at: type[Call], fault: str) -> None:
    cluster, _ = cluster_with_jobs()
    silent = other_than_owner(cluster)

    def fail(call: Call) -> None:
        if isinstance(call, failing_at) and fault == "vanished":
            silent.running = False
        elif isinstance(call, failing_at):
            silent.blocked_since_ms = silent.blocked_since_ms or cluster.now_ms

    with pytest.raises(NotReached, match=f"no reply from {silent.name}"):
        export(owner_of(cluster), fail)


def test_export_after_a_death_waits_for_the_takeover() -> None:
    cluster, jobs = cluster_with_jobs()
    asked = other_than_owner(cluster)
    cluster.kill(owner_of(cluster).name)
    cluster.until(lambda: len(asked.member_names) == 2)
    assert export(asked).jobs.keys() == jobs


def test_running_job_is_exported_as_ready_and_an_at_most_once_job_as_doubtful() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=60_000)
    peer = cluster.peers["a"]
    (plain,), (once,), (broadcast,) = peer.put("t"), peer.put("once"), peer.put("all")
    cluster.run(100)
    assert len(cluster.started_runs) == 4
    states = {job: item.record.state for job, item in export(peer).jobs.items()}
    assert states == {plain: JobState.READY, once: JobState.HELD, broadcast: JobState.READY}


def test_abandoned_snapshot_is_dropped() -> None:
    cluster, _ = cluster_with_jobs()
    peer = cluster.peers["a"]
    peer.ask_and_wait(BeginExport(JobId(1)))
    assert peer.engine.status.shards.own.export_snapshots
    cluster.run(exports.IDLE_MS + 1)
    assert not any(log.export_snapshots for item in cluster.peers.values() for log in item.engine.status.shards)


def test_export_includes_a_member_whose_first_heartbeat_has_not_arrived() -> None:
    cluster = form_cluster("a")
    peer = cluster.peers["a"]
    cluster.start("b", "a").next_heartbeat_ms += 5_000
    cluster.until(lambda: len(peer.member_names) == 2)
    state = peer.ask_and_wait(BeginExport(JobId(1)))
    assert isinstance(state, ExportState)
    assert {snapshot.member for snapshot in state.snapshots} == {item.incarnation for item in cluster.peers.values()}


@pytest.mark.parametrize("has_disks", [True, False])
def test_export_does_not_pass_over_the_jobs_of_dead_nodes_in_silence(has_disks: bool) -> None:
    cluster = form_cluster("a", "b", slots=0, limits=Limits(backups=0), disks=has_disks)
    cluster.peers["a"].put("t", 3, 3_600_000)
    cluster.run(1_000)
    cluster.kill("a")
    cluster.run(20_000)
    ask = asking(cluster.peers["b"], lambda call: None)
    if has_disks:
        with pytest.raises(NotReached, match=r"the jobs of a are missing.*--salvage"):
            asyncio.run(contents_of_cluster(ask, no_progress))
    contents = asyncio.run(contents_of_cluster(ask, no_progress, salvage=has_disks))
    assert contents.summary().warnings == ("the export lacks the jobs that were lost with a",)
