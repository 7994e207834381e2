"""Tests of the dirty flags: the engine calls only flagged components, with the same result as calling all of them."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._core.effects.buffer import PendingWork
from zhero._core.engine.rounds import Rounds
from zhero._core.failover.placement import Placement
from zhero._model.schema.messages import AppendEntries, AssignJobs, ReplicaAck, RunsFinished
from zhero._model.schema.requests import AwaitResult, CountJobs, JobResult
from zhero._system.errors import Bug


def run_workload(*names: str, disks: bool) -> tuple[list[tuple[str, int]], Counter[str]]:
    """Run a fixed workload. Return which peer ran each job, and the number of messages of each type."""
    cluster = form_cluster(*names, disks=disks)
    cluster.frames.clear()
    jobs = []
    for name in names:
        for pause_ms in (50, 1, 1, 1, 1, 1, 1, 50, 50, 50):
            jobs += cluster.peers[name].put("t")
            cluster.run(pause_ms)
        jobs += cluster.peers[name].put("t", 9)
        cluster.run(50)
        jobs += cluster.peers[name].put("t", 2, delay_ms=20)
        cluster.run(100)
    assert not cluster.repeated_jobs(jobs)
    runs = [(started.peer, started.run.job) for started in cluster.runs_of(jobs)]
    assert len(runs) == len(jobs)
    message_counts = {
        kind.__name__: len(cluster.sent(kind)) for kind in (AppendEntries, AssignJobs, ReplicaAck, RunsFinished)
    }
    return runs, Counter(message_counts)


@pytest.mark.slow
@pytest.mark.parametrize("disks", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("names", variants(["a", "ab", "abc"], in_ci=["abc"]))
def test_engine_gives_the_same_results_with_and_without_its_fast_path(names, disks, monkeypatch):
    fast_path_result = run_workload(*names, disks=disks)
    monkeypatch.setattr(Rounds, "_is_steady", lambda self: False)
    assert run_workload(*names, disks=disks) == fast_path_result


@pytest.mark.parametrize("disks", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("names", variants(["a", "ab", "abc"], in_ci=["abc"]))
def test_failover_code_does_not_run_during_normal_job_processing(names, disks, monkeypatch):
    cluster = form_cluster(*names, disks=disks)
    first, last = cluster.peers["a"], cluster.peers[names[-1]]
    first.put("t")  # The first job sets the requested number of backups.
    cluster.run(50)
    failover_calls = []
    monkeypatch.setattr(Placement, "process_pending", lambda self, now_ms: failover_calls.append(now_ms))
    (job,) = first.put("t")
    assert isinstance(last.ask_and_wait(AwaitResult(job)), JobResult)
    cluster.run(2_000)
    assert not failover_calls
    first.ask_and_wait(CountJobs())
    assert failover_calls


@pytest.mark.parametrize("item", variants(["acks", "assignments", "journal"], in_ci=["acks"]))
def test_consistency_check_detects_a_missing_dirty_flag(item, monkeypatch):
    cluster = form_cluster("a", "b", disks=True)
    monkeypatch.setattr(PendingWork, item, property(lambda self: False, lambda self, value: None))

    def work():
        cluster.peers["a"].put("t", 4)
        cluster.run(50)

    with pytest.raises(Bug, match=r"(acks|assignments)` is not set|not passed to the journal"):
        work()
