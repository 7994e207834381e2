"""Jobs run exactly once and obey the final limits, whatever limits a series of rolling deploys has set before."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.engine_cluster import T, form_cluster
from tests.support.examples import search_settings
from tests.support.limits import max_concurrency, params_for
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Accepted, ActionResult, CancelJob, Leave, PauseJobs
from zhero._model.schema.values import TaskSpec

TASKS = ("left", "right")
RUN_MS = 30
SHARED = LimitSpec("shared", running=2)
LIMITS = (
    SHARED,
    LimitSpec("line", running=1, in_order=True),
    LimitSpec("account", running=1, by="customer", in_order=True),
    LimitSpec("api", starts=50, per_ms=1_000, burst=2),
)

specs = st.builds(
    TaskSpec,
    name=st.sampled_from(TASKS),
    priority=st.integers(0, 1),
    version=st.integers(0, 1),
    limits=st.lists(st.sampled_from(LIMITS), max_size=2, unique=True).map(tuple),
)
steps = st.lists(
    st.tuples(
        st.sampled_from(["enqueue", "enqueue", "deploy", "deploy", "cancel", "pause", "leave"]),
        st.integers(0, 11),
        specs,
        st.sampled_from([0, 0, 1, 3, 40]),
    ),
    min_size=5,
    max_size=25,
)


@pytest.mark.slow
@given(steps)
@search_settings(15)
def test_jobs_run_once_and_follow_the_last_deploy(steps: list[tuple[str, int, TaskSpec, int]]) -> None:
    initial = tuple(TaskSpec(name) for name in TASKS)
    cluster = form_cluster("a", "b", "c", "d", specs=initial, run_duration_ms=RUN_MS)
    peers = list(cluster.peers.values())
    tables = {peer.name: {spec.name: spec for spec in initial} for peer in peers}
    jobs: list[JobId] = []
    cancelled_at_ms: dict[JobId, int] = {}
    for kind, number, spec, wait_ms in steps:
        peer = peers[number % len(peers)]
        if kind == "enqueue":
            jobs += peer.put(spec.name, 4 * number + 1, params=params_for(number % 2))
            cluster.until(lambda peer=peer: isinstance(peer.answer, Accepted))
        elif kind == "deploy":
            tables[peer.name][spec.name] = spec
            peer.define(T, *tables[peer.name].values())
        elif kind == "cancel" and jobs:
            job = jobs[-1 - number % len(jobs)]
            if peer.ask_and_wait(CancelJob(job)) == ActionResult(True):
                cancelled_at_ms[job] = cluster.now_ms
        elif kind == "pause":
            peer.ask_and_wait(PauseJobs(spec.name, params_for(number % 2), for_ms=100))
        elif kind == "leave" and len(peers) > 2:
            peers.remove(peer)
            peer.ask(Leave(5_000))
        cluster.run(wait_ms)
    for peer in peers:
        peer.define(T, *[TaskSpec(name, limits=(SHARED,), version=2) for name in TASKS])
    cluster.run(3 * RUN_MS)  # the jobs that were assigned without a limit finish
    settled_at_ms = cluster.now_ms
    assert peers[0].outcomes(jobs, 60_000).keys() <= {"succeeded", "cancelled"}
    runs = cluster.runs_of(jobs)
    assert not cluster.repeated_jobs(jobs)
    assert {item.run.job for item in runs} >= {*jobs} - cancelled_at_ms.keys()
    assert all(item.at_ms <= cancelled_at_ms.get(item.run.job, item.at_ms) for item in runs)
    assert max_concurrency([item for item in runs if item.at_ms > settled_at_ms], RUN_MS) <= SHARED.running
