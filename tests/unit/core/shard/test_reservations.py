"""A job that needs several things at once reserves its permits after it has been passed over."""

from dataclasses import replace

import pytest

from tests.support.conversations import Node
from tests.support.engine_cluster import Cluster
from tests.support.seeds import variants
from zhero._core.shard.ready import LOWER_PRIORITY_EVERY
from zhero._core.shard.reservations import PASSES_MAX_COUNT, RESERVATION_MIN_MS
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.requests import CancelJob, PauseJobs
from zhero._model.schema.values import TaskSpec

DATABASE, API = LimitSpec("database", 1), LimitSpec("api", 1)


@pytest.mark.parametrize("priority", variants([-1, 1], in_ci=[-1]))
@pytest.mark.parametrize("is_remote", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("second_need", variants(["slot", "limit"], in_ci=["slot"]))
@pytest.mark.parametrize(
    "limit", variants([DATABASE, replace(DATABASE, per="host")], in_ci=[DATABASE]), ids=["cluster", "host"]
)
def test_job_starts_although_its_needs_are_never_free_together(limit, second_need, is_remote, priority):
    queue, others = ("video", ()) if second_need == "slot" else ("default", (API,))
    specs = (
        TaskSpec("report", limits=(limit,)),
        TaskSpec("convert", queue=queue, limits=others),
        TaskSpec("both", queue=queue, limits=(limit, *others), priority=priority),
    )
    cluster = Cluster()
    if is_remote:
        cluster.start("owner", slots=0).define(*specs)
    worker = cluster.start("worker", *cluster.peers, queues={"default": 4, "video": 1})
    worker.run_duration_ms = 100
    worker.define(*specs)
    cluster.run(2_000)
    for task in ("report", "convert"):
        next(iter(cluster.peers.values())).put(task, 60)
        cluster.run(45)
    jobs = worker.put("both")
    cluster.until(lambda: bool(cluster.runs_of(jobs)))
    assert len(cluster.started_runs) < (80 if priority < 0 else 30)


@pytest.mark.parametrize("ending", ["cancel", "pause", "time"])
def test_reservation_ends_if_its_job_does_not_start(ending):
    limits = {"report": (DATABASE,), "convert": (API,), "both": (DATABASE, API)}
    node = Node(*[TaskSpec(name, limits=own) for name, own in limits.items()], capacity=10)
    others = [job for pair in zip(node.enqueue("report", 20), node.enqueue("convert", 20), strict=True) for job in pair]
    (job,) = node.enqueue("both")
    for other in others[: 2 * PASSES_MAX_COUNT]:
        node.finished(other)
        if not node.started_jobs:
            break
    assert not node.started_jobs
    if ending == "time":
        node.tick(RESERVATION_MIN_MS)
    else:
        node.ask(CancelJob(job) if ending == "cancel" else PauseJobs("both"))
    assert node.started_jobs == [others[others.index(other) + 2]]


@pytest.mark.parametrize("offset_ms", variants([45, 145], in_ci=[145]))
@pytest.mark.parametrize(
    "needs",
    variants(
        [{"queue": "video"}, {"limits": (DATABASE,)}, {"limits": (replace(DATABASE, per="host"),)}],
        in_ci=[{"queue": "video"}],
    ),
    ids=["slot", "limit", "host"],
)
def test_unrelated_jobs_do_not_use_up_the_turn_of_a_lower_priority(needs, offset_ms):
    cluster = Cluster()
    worker = cluster.start("worker", queues={"default": 4, "video": 1, "mail": 1})
    worker.run_duration_ms = 100
    other = TaskSpec("other", limits=(API,)) if "limits" in needs else TaskSpec("other", queue="mail")
    worker.define(TaskSpec("high", priority=5, **needs), TaskSpec("low", **needs), other)
    cluster.run(2_000)
    high = worker.put("high", 40)
    cluster.run(offset_ms)
    worker.put("other", 40)  # From now on, the two tasks start their jobs alternately.
    low = worker.put("low")
    cluster.until(lambda: bool(cluster.runs_of(low)))
    assert len(cluster.runs_of(high)) <= LOWER_PRIORITY_EVERY + 2
