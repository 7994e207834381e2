"""Under steady load, assignments and results share the frames and journal writes of the enqueues."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._core.effects.pacing import BATCH_MS, GAP_MS, INTAKE_MS, INTERVAL_MAX_MS, Pacing
from zhero._model.schema.entries import Put
from zhero._model.schema.messages import AppendEntries, AssignJobs
from zhero._model.schema.requests import Accepted, AwaitResult

COUNT = 200


def two_nodes(slots=32):
    cluster = form_cluster("a", "b", run_duration_ms=0, slots=slots, disks=True)
    for peer in cluster.peers.values():
        peer.write_duration_ms = 0
    return cluster, *cluster.peers.values()


def stream(cluster, peer, count, gap_ms=1):
    """Enqueue jobs one by one, and return the time of each job's enqueue."""
    enqueued = {}
    for _ in range(count):
        (job,) = peer.put("t")
        enqueued[job] = cluster.now_ms
        cluster.run(gap_ms)
    return enqueued


def postpones_work(cluster, peer, count, gap_ms=1):
    """Enqueue jobs one by one, and return whether the peer postponed work after any of them."""
    has_postponed = False
    for _ in range(count):
        peer.put("t")
        has_postponed |= peer.engine.status.pacing.has_postponed
        cluster.run(gap_ms)
    return has_postponed


def messages(cluster, kind):
    return [message for frame in cluster.frames for message in frame.reliable if type(message) is kind]


@pytest.mark.slow
def test_steady_load_needs_no_frames_besides_those_of_the_enqueues():
    cluster, primary, _ = two_nodes()
    stream(cluster, primary, 20)
    cluster.frames.clear()
    stream(cluster, primary, COUNT)
    appends = messages(cluster, AppendEntries)
    maintenance_count = 2  # The engine's periodic maintenance postpones nothing.
    assert sum(any(type(entry) is Put for entry in message.entries) for message in appends) == COUNT
    assert len(appends) <= COUNT + maintenance_count
    assert len(messages(cluster, AssignJobs)) <= COUNT // BATCH_MS + maintenance_count


@pytest.mark.release
def test_every_job_starts_once_and_soon_after_its_enqueue():
    cluster, primary, _ = two_nodes()
    enqueued = stream(cluster, primary, COUNT)
    cluster.run(20)
    assert Counter(started.run.job for started in cluster.started_runs) == Counter(enqueued.keys())
    commit_ms = 4
    assert max(started.at_ms - enqueued[started.run.job] for started in cluster.started_runs) <= (
        commit_ms + BATCH_MS + GAP_MS + 1
    )
    assert len(primary.engine.status.shards.own.shard) == 0


@pytest.mark.release
def test_postponed_entries_reach_the_backup_and_the_journal_when_the_load_ends():
    cluster, primary, backup = two_nodes()
    stream(cluster, primary, COUNT)
    cluster.run(20)
    log = primary.engine.status.shards.own
    assert log.journaled_index == backup.engine.status.replicas.get(log.id).journaled_index == log.last_index


def test_enqueue_is_accepted_as_soon_as_on_an_idle_node():
    cluster, primary, _ = two_nodes()

    def accepted_after_ms():
        started_at_ms = cluster.now_ms
        primary.put("t")
        while not isinstance(primary.answer, Accepted):
            cluster.run(1)
        return cluster.now_ms - started_at_ms

    idle_ms = accepted_after_ms()
    assert [accepted_after_ms() for _ in range(30)] == [idle_ms] * 30
    assert primary.engine.status.pacing.has_postponed


@pytest.mark.parametrize(
    ("count", "gap_ms"), variants([(5, 1), (100, 0), (50, 10)], in_ci=[(5, 1)]), ids=["few", "burst", "sparse"]
)
def test_other_load_is_not_delayed(count, gap_ms):
    cluster, primary, _ = two_nodes(slots=100)
    assert not postpones_work(cluster, primary, count, gap_ms)


@pytest.mark.release
def test_nothing_is_delayed_while_a_caller_waits_for_a_result():
    cluster, primary, worker = two_nodes()
    assert postpones_work(cluster, primary, COUNT)
    primary.run_duration_ms = worker.run_duration_ms = 1_000
    (job,) = primary.put("t")
    primary.ask(AwaitResult(job))
    cluster.run(10)
    primary.run_duration_ms = worker.run_duration_ms = 0
    assert not postpones_work(cluster, primary, COUNT)


def enqueue_in_turn(cluster, peer, count, pause_ms):
    """Make each enqueue `pause_ms` after the previous one was accepted, and return the time of each job's enqueue."""
    enqueued = {}
    for _ in range(count):
        (job,) = peer.put("t")
        enqueued[job] = cluster.now_ms
        while peer.answer is None:
            cluster.run(1)
        cluster.run(pause_ms)
    return enqueued


@pytest.mark.release
@pytest.mark.parametrize("delay_ms", variants([2, 4, 8], in_ci=[4]))
def test_busy_host_still_assigns_jobs_in_batches(delay_ms):
    cluster, primary, _ = two_nodes()
    cluster.latency_ms = delay_ms // 2  # Every process and the caller wait for a processor.
    enqueue_in_turn(cluster, primary, 40, delay_ms + 2)
    cluster.frames.clear()
    enqueued = enqueue_in_turn(cluster, primary, COUNT, delay_ms + 2)
    cluster.run(100)
    assert len(messages(cluster, AppendEntries)) <= 1.1 * COUNT
    assert len(messages(cluster, AssignJobs)) <= COUNT / 2
    waits_ms = [started.at_ms - enqueued[started.run.job] for started in cluster.runs_of(enqueued)]
    assert len(waits_ms) == COUNT
    assert max(waits_ms) <= 2 * INTERVAL_MAX_MS


def test_intervals_shrink_again_when_the_rounds_are_fast():
    pacing, intervals_ms = Pacing(8), []
    for duration_ms in (1_000, 0):
        for _ in range(30):
            pacing.record_round(duration_ms)
        intervals_ms.append(pacing.intake_ms)
    assert intervals_ms == [INTERVAL_MAX_MS, INTAKE_MS]


def read_intake_often(pacing, calls_count, waiting_share=0):
    """Read the intake as the runtime does, and return whether the load was steady after each read."""
    now_ms, were_steady = 1_000, []
    for _ in range(100):
        pacing.record_intake(now_ms, calls_count, round(waiting_share * pacing.intake_ms))
        were_steady.append(pacing.is_steady(now_ms))
        now_ms += pacing.intake_ms if were_steady[-1] else 1
    return were_steady


def test_intake_with_many_calls_is_read_at_intervals():
    assert all(read_intake_often(Pacing(8), 20)[1:])


@pytest.mark.parametrize(("waiting_share", "interval_ms"), [(0.3, INTAKE_MS), (0.8, INTERVAL_MAX_MS)])
def test_intake_is_read_less_often_only_if_its_callers_never_pause(waiting_share, interval_ms):
    read_intake_often(pacing := Pacing(8), 50, waiting_share)
    assert pacing.intake_ms == interval_ms


def test_caller_that_waits_for_each_job_rarely_waits_for_the_next_read():
    assert sum(read_intake_often(Pacing(8), 1)) <= 12
