"""A web server replaces all its workers at once, under load. That is not a fault, so every guarantee holds.

The old workers stop while the new ones start, so a new worker may get an old journal, and may join a node that is about
to leave. Each seed is another timing of these steps.
"""

from random import Random

import pytest

from tests.support.local_server import LocalServer
from tests.support.seeds import seeds_by_tier
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.events import PeerDied
from zhero._model.schema.requests import AwaitResult, JobResult, Refused
from zhero._model.schema.values import TaskSpec

WORKER_COUNT = 3
TTL_MS = 3_600_000
SPECS = (
    TaskSpec("plain", result_ttl_ms=TTL_MS),
    TaskSpec("delayed", result_ttl_ms=TTL_MS),
    TaskSpec("once", once=True, result_ttl_ms=TTL_MS),
    TaskSpec("ordered", limits=(LimitSpec("ordered", running=1, in_order=True),), result_ttl_ms=TTL_MS),
)


class Requests:
    """Enqueues the jobs of each task one after another, and asks a random worker for each result."""

    def __init__(self, server, rng, max_gap_ms):
        self.accepted = {spec.name: [] for spec in SPECS}
        self.results = []
        self.is_active = True
        self._server = server
        self._rng = rng
        self._max_gap_ms = max_gap_ms
        for task in self.accepted:
            server.spawn(self._enqueue(task))

    def _worker(self):
        while not (workers := [peer for peer in self._server.workers if peer.is_responsive]):
            yield 10
        return self._rng.choice(workers)

    def _enqueue(self, task):
        while self.is_active:
            peer = yield from self._worker()
            (job,) = peer.put(task, delay_ms=3_000 if task == "delayed" else 0)
            answer = yield from _answer(peer, peer.last_ref)
            if answer is not None and not isinstance(answer, Refused):
                self.accepted[task].append(job)
                self._server.spawn(self._read_result(job), self._rng.randrange(2_000))
            yield self._rng.randrange(self._max_gap_ms)

    def _read_result(self, job):
        peer = yield from self._worker()
        answer = yield from _answer(peer, peer.ask(AwaitResult(job)))
        if isinstance(answer, JobResult):  # The runtime repeats other lookups while journals are being recovered.
            self.results.append(answer.outcome.status_name)


def _answer(peer, ref):
    while peer.running and ref not in peer.replies:
        yield 5
    return peer.replies.get(ref)


def reload_under_load(seed, max_gap_ms):
    rng = Random(seed)
    server = LocalServer(rng, SPECS)
    for _ in range(WORKER_COUNT):
        server.spawn(server.start_worker(), rng.randrange(300))
    server.run(3_000)
    requests = Requests(server, rng, max_gap_ms)
    server.spawn(server.stall_workers(7_000))
    server.run(2_000)
    boot_ms, spread_ms = rng.randrange(1_500), rng.choice([20, 200, 1_000])
    for peer in server.workers:
        server.spawn(server.stop_worker(peer), rng.randrange(1_000))
        server.spawn(server.start_worker(), boot_ms + rng.randrange(spread_ms))
    server.run(5_000)
    requests.is_active = False
    for peer in server.workers:
        peer.run_duration_ms = 1  # Finish the backlog quickly.
    server.run(10_000)
    return server, requests


@pytest.mark.parametrize(
    ("seed", "max_gap_ms"),
    # With the shorter gap, jobs are still waiting when the last old worker stops.
    [
        *seeds_by_tier((0, 1, 2, 23, 42, 51, 71, 90, 97, 98), 500, quick=1),
        *seeds_by_tier((1009, 1039, 1051), 120, slow=1),
    ],
)
def test_reload_keeps_all_guarantees(seed, max_gap_ms):
    server, requests = reload_under_load(seed, max_gap_ms)
    cluster, accepted = server.cluster, requests.accepted
    jobs = [job for task_jobs in accepted.values() for job in task_jobs]
    assert all(accepted.values())
    assert [len(peer.member_names) for peer in server.workers] == [WORKER_COUNT] * WORKER_COUNT, "split cluster"
    assert not cluster.repeated_jobs(jobs), "repeated jobs"
    assert len(cluster.runs_of(jobs)) == len(jobs), "lost jobs"
    assert [item.run.job for item in cluster.runs_of(accepted["ordered"])] == accepted["ordered"], "wrong order"
    assert {item.run.attempt for item in cluster.runs_of(jobs)} == {1}, "extra attempts"
    assert set(requests.results) == {"succeeded"}, "wrong results"
    assert server.workers[0].outcomes(jobs) == {"succeeded": len(jobs)}, "missing results"
    assert not [event for peer in cluster.peers.values() for event in peer.events_of(PeerDied)], "false death"
