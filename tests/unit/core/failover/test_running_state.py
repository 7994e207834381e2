"""A job that keeps running while its shard moves is still listed as running, with its start time and progress."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._model.schema.events import JobStarted
from zhero._model.schema.requests import Leave, ListJobs
from zhero._model.schema.values import JobState, ProgressReport


@pytest.mark.parametrize("ending", variants(["crash", "leave", "restart"], in_ci=["crash"]))
def test_job_stays_running_when_its_primary_goes_away(ending):
    offsets = {"a": 0, "b": 70_000, "c": -40_000}
    cluster = form_cluster("a", "b", "c", run_duration_ms=600_000, slots=2, clock_offset_ms=offsets, disks=True)
    a, b, c = cluster.peers.values()
    a.do(partial(a.engine.executor.set_capacity, 0))
    cluster.run(1_000)
    jobs, started_at_ms = a.put("t", 4), cluster.now_ms
    cluster.run(5_000)
    assert cluster.runs_by_peer(jobs) == {"b": 2, "c": 2}  # One of them becomes the primary of its own jobs.
    progress = {run.job: ProgressReport(1, 4, "one") for run in (b.runs[-1], c.runs[-1])}
    for peer in (b, c):
        peer.do(partial(peer.engine.executor.handle_progress, progress))
    cluster.run(100)
    if ending == "crash":
        cluster.kill("a")
    elif ending == "restart":  # The new process has had no heartbeat from the workers when it resumes the shard.
        cluster.restart("a", "b", "c").do(lambda now_ms: cluster.peers["a"].engine.executor.set_capacity(0, now_ms))
    else:
        a.ask(Leave(10_000))
    cluster.run(5_000)
    listed = b.ask_and_wait(ListJobs()).jobs
    assert {info.job: info.state for info in listed} == dict.fromkeys(jobs, JobState.RUNNING)
    assert all(info.primary != a.incarnation for info in listed)
    assert {info.job: info.progress for info in listed if info.progress is not None} == progress
    assert [info.started_at_ms - offsets["b"] for info in listed] == pytest.approx([started_at_ms] * 4, abs=100)
    assert cluster.repeated_jobs(jobs) == set()
    assert [event for peer in (b, c) for event in peer.events if isinstance(event, JobStarted)] == []
