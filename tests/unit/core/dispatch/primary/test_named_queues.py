"""Tests of named queues, and of limits per host and per node, in a cluster of engines."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import ALL, Cluster, Peer, T
from tests.support.seeds import variants
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.events import QueueUnserved
from zhero._model.schema.messages import AssignJobs, NoWork, ReturnJobs, WindowUpdate
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.queues import QUEUE_PAUSE_PREFIX
from zhero._model.schema.requests import ActionResult, CountJobs, Enqueue, GetStatus, Leave, PauseJobs, Refused
from zhero._model.schema.values import TaskSpec

VIDEO = TaskSpec("transcode", queue="video")
HOUR_MS = 3_600_000


def cluster_of(specs, run_duration_ms=HOUR_MS, **peers):
    cluster = Cluster()
    for name, options in peers.items():
        peer = cluster.start(name, *cluster.peers, **options)
        peer.run_duration_ms = run_duration_ms
        peer.define(*specs)
    cluster.run(8_000)
    return cluster


def running(cluster, task):
    peers = [peer for peer in cluster.peers.values() if peer.running and not peer.stopped]
    return Counter(peer.name for peer in peers for run in peer.executing.values() if run.header.task == task)


@pytest.mark.parametrize("primary", variants(["a", "b"], in_ci=["a"]))
def test_full_queue_does_not_delay_another_queue(primary):
    queues = {"queues": {"default": 2, "video": 1}}
    cluster = cluster_of([T, VIDEO], a=queues, b=queues)
    start_times_ms = []
    for backlog in (0, 10_000):
        if backlog:
            cluster.peers["a"].put("transcode", backlog)
            cluster.run(200)
        enqueued_at_ms, jobs = cluster.now_ms, cluster.peers[primary].put("t")
        cluster.until(lambda jobs=jobs: bool(cluster.runs_of(jobs)))
        start_times_ms.append(cluster.runs_of(jobs)[0].at_ms - enqueued_at_ms)
    assert start_times_ms[1] <= start_times_ms[0] + 1
    assert running(cluster, "transcode") == {"a": 1, "b": 1}


def test_each_queue_uses_exactly_its_own_slots_when_several_primaries_compete():
    cluster = cluster_of([T, VIDEO], 20, a={"slots": 0}, b={"slots": 0}, c={"queues": {"default": 3, "video": 1}})
    jobs = [job for name in "abc" for task in ("t", "transcode") for job in cluster.peers[name].put(task, 20)]
    peaks = Counter()
    while len(cluster.runs_of(jobs)) < len(jobs):
        cluster.run(5)
        peaks |= Counter(run.header.task for run in cluster.peers["c"].executing.values())
    assert peaks == {"t": 3, "transcode": 1}
    assert not cluster.repeated_jobs(jobs)


def test_queue_of_a_job_overrides_that_of_its_task_and_the_wildcard_pool_takes_the_rest():
    cluster = cluster_of([T, VIDEO], a={"queues": {"video": 4}}, b={"queues": {"mail": 1, "": 4}})
    jobs = {}
    for task, queue in (("t", "video"), ("transcode", "mail"), ("t", "other")):
        jobs[queue] = cluster.new_id()
        cluster.peers["a"].ask(Enqueue(task, [(jobs[queue], NO_PARAMS)], queue=queue))
    cluster.run(100)
    places = {queue: [(run.peer, run.run.pool) for run in cluster.runs_of([job])] for queue, job in jobs.items()}
    assert places == {"video": [("a", "video")], "mail": [("b", "mail")], "other": [("b", "")]}


def test_unserved_queue_is_reported_once_and_runs_when_a_node_serves_it():
    cluster = cluster_of([T, VIDEO], 5, a={"queues": {"default": 2}}, b={"slots": 0})
    a = cluster.peers["a"]
    jobs = a.put("transcode", 3)
    cluster.run(5_000)
    assert a.events_of(QueueUnserved) == [QueueUnserved("video", "transcode", 3)]
    status = cluster.peers["b"].ask_and_wait(GetStatus()).named_queues["video"]
    assert (status.ready, status.is_unserved) == (3, True)
    late = cluster.start("c", "a", queues={"video": 1})
    late.run_duration_ms = 5
    late.define(T, VIDEO)
    assert a.outcomes(jobs) == {"succeeded": 3}
    assert cluster.runs_by_peer(jobs) == {"c": 3}


@pytest.mark.parametrize(("slots", "reports_count"), variants([(0, 1), (1, 0)], in_ci=[(0, 1)]))
def test_queue_is_not_reported_until_the_executor_has_offered_its_slots(slots, reports_count):
    cluster = Cluster()
    a = cluster.peers["a"] = Peer(cluster, "a", [], cluster.now_ms)
    a.define(VIDEO)
    cluster.until(lambda: a.is_owner)
    a.put("transcode", 3)
    cluster.run(1_000)
    assert not a.events_of(QueueUnserved)
    a.do(partial(a.engine.executor.set_capacity, slots))
    assert len(a.events_of(QueueUnserved)) == reports_count


def test_waiting_jobs_follow_their_task_into_another_queue():
    cluster = cluster_of([VIDEO], 5, a={"queues": {"media": 1}})
    a = cluster.peers["a"]
    jobs = a.put("transcode", 2) + a.put("transcode", 1, delay_ms=500)
    cluster.run(100)
    assert not cluster.runs_of(jobs)
    a.define(replace(VIDEO, queue="media"))
    assert a.outcomes(jobs) == {"succeeded": 3}


def test_new_primary_counts_the_running_jobs_of_each_pool():
    cluster = cluster_of([T, VIDEO], a={"slots": 0}, b={"slots": 0}, c={"queues": {"default": 2, "video": 1}})
    cluster.peers["a"].put("transcode", 5)
    cluster.run(200)
    cluster.peers["a"].ask_and_wait(Leave(5_000))
    cluster.run(1_000)
    cluster.peers["b"].put("t", 5)
    cluster.run(1_000)
    assert (running(cluster, "transcode"), running(cluster, "t")) == ({"c": 1}, {"c": 2})
    assert len(cluster.sent(ReturnJobs)) <= 1


def test_primary_and_worker_that_disagree_about_a_pool_do_not_exchange_jobs_forever():
    cluster = cluster_of([T, VIDEO], a={"slots": 0}, b={"slots": 0}, c={"queues": {"default": 1, "video": 1}})
    cluster.peers["a"].put("transcode")
    cluster.run(200)
    for peer in cluster.peers.values():
        peer.define(replace(T, queue="video"), replace(VIDEO, queue="default"))
    cluster.peers["a"].put("t", 3)
    cluster.peers["a"].ask_and_wait(Leave(5_000))
    cluster.run(5_000)
    assert not running(cluster, "t")
    assert len(cluster.sent(AssignJobs)) < 10


def test_paused_queue_keeps_its_jobs_until_it_is_resumed():
    cluster = cluster_of([T, VIDEO], 5, a={}, b={})
    a, b = cluster.peers.values()
    assert b.ask_and_wait(PauseJobs(QUEUE_PAUSE_PREFIX + "video")) == ActionResult(True)
    paused, others = a.put("transcode", 3), a.put("t", 3)
    assert a.outcomes(others) == {"succeeded": 3}
    assert b.ask_and_wait(CountJobs()).named_queues == {"default": 0, "video": 3}
    assert b.ask_and_wait(PauseJobs(QUEUE_PAUSE_PREFIX + "video", is_lifted=True)) == ActionResult(True)
    assert a.outcomes(paused) == {"succeeded": 3}


def test_broadcast_runs_on_every_node_whichever_queues_it_serves():
    cluster = cluster_of([ALL], 5, a={}, b={"queues": {"video": 1, "mail": 1}})
    a = cluster.peers["a"]
    assert a.outcomes(a.put(ALL.name)) == {"succeeded": 1}
    assert sorted(run.peer for run in cluster.started_runs) == ["a", "b"]
    assert isinstance(a.ask_and_wait(Enqueue(ALL.name, [(cluster.new_id(), NO_PARAMS)], queue="video")), Refused)


HOSTS = {"a": {"host": "one"}, "b": {"host": "one"}, "c": {"host": "two"}, "d": {"host": "two"}}


def gpu_tasks(per, count):
    limits = (LimitSpec("gpu", count, per=per),)
    return [T, TaskSpec("train", limits=limits), TaskSpec("render", limits=limits)]


def gpu_jobs(cluster):
    return running(cluster, "train") + running(cluster, "render")


@pytest.mark.parametrize("count", variants([1, 3], in_ci=[3]))
def test_limit_per_host_counts_the_nodes_of_a_host_together(count):
    cluster = cluster_of(gpu_tasks("host", count), 30, **HOSTS)
    jobs = cluster.peers["b"].put("train", 30) + cluster.peers["c"].put("render", 30)
    peaks = Counter()
    while len(cluster.runs_of(jobs)) < len(jobs):
        cluster.run(3)
        now = gpu_jobs(cluster)
        peaks |= Counter(one=now["a"] + now["b"], two=now["c"] + now["d"])
    assert peaks == {"one": count, "two": count}


def test_limit_per_node_counts_each_process_and_leaves_the_other_slots_usable():
    cluster = cluster_of(gpu_tasks("node", 1), **HOSTS)
    cluster.peers["b"].put("train", 30)
    cluster.run(100)
    cluster.peers["b"].put("t", 30)
    cluster.run(3_000)
    assert gpu_jobs(cluster) == dict.fromkeys("abcd", 1)
    assert running(cluster, "t") == dict.fromkeys("abcd", 3)
    message_count = len(cluster.sent(WindowUpdate) + cluster.sent(NoWork))
    cluster.run(3_000)
    assert len(cluster.sent(WindowUpdate) + cluster.sent(NoWork)) == message_count


@pytest.mark.parametrize("victim", variants("abcd", in_ci=["a"]))
def test_limit_per_host_holds_after_a_kill(victim):
    cluster = cluster_of(gpu_tasks("host", 1), **HOSTS)
    cluster.peers["b"].put("train", 10)
    cluster.run(500)
    cluster.kill(victim)
    cluster.run(10_000)
    now = gpu_jobs(cluster)
    assert (now["a"] + now["b"], now["c"] + now["d"]) == (1, 1)


@pytest.mark.parametrize("limits", [(), (LimitSpec("database", 1),)])
def test_backlog_of_a_worker_does_not_starve_the_job_of_another_primary(limits):
    specs = [VIDEO, replace(VIDEO, name="urgent", limits=limits), TaskSpec("report", limits=limits)]
    cluster = cluster_of(specs, 100, a={"slots": 0}, b={"queues": {"default": 1, "video": 1}})
    cluster.peers["a"].put("report", 100)
    cluster.run(45)
    backlog = cluster.peers["b"].put("transcode", 100)
    cluster.run(20)
    jobs = cluster.peers["a"].put("urgent")
    cluster.until(lambda: bool(cluster.runs_of(jobs)))
    assert len(cluster.runs_of(backlog)) < 50
