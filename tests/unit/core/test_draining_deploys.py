"""Randomized tests of deploys under load: no job is lost or repeated, and the reported losses are correct.

Each seed chooses the number of nodes, their jobs, and the times at which they are asked to leave.
"""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from tests.unit.cluster import TICK, WRITES_MS, Cluster, Peer, T, formed
from zhero.core.dispatch.dispatcher import CHECK_MS
from zhero.core.draining import Draining
from zhero.core.schema.requests import AwaitResult, JobResult, Leave, LeaveResult
from zhero.core.schema.values import JobId

WITHIN_MS = 8_000


class Deploy:
    """A cluster of old nodes with jobs, and the bookkeeping of their shutdown."""

    def __init__(self, seed: int, *, disks: bool) -> None:
        self.rng = rng = Random(seed)
        self.disks = disks
        self.count = rng.randint(2, 4)
        self.cluster: Cluster = formed(
            *"abcd"[: self.count], works_ms=rng.choice((5, 100, 1_000)), disks=disks, specs=(TICK,)
        )
        self.old = list(self.cluster.peers.values())
        self.lost = 0
        self.asked: dict[Peer, int] = {}
        self.ended = [job for peer in self.old for job in peer.put("t", rng.randint(1, 5))]
        self.cluster.run(2_500)
        self.jobs = [job for peer in self.old for job in peer.put("t", rng.choice((0, 3, 20)))]
        self.later = [job for peer in self.old for job in peer.put("t", rng.randint(0, 3), delay_ms=45_000)]
        self.cluster.run(rng.choice((3, 20, 200)))

    def stop(self, peer: Peer, within_ms: int = WITHIN_MS) -> None:
        self.asked[peer] = peer.ask(Leave(within_ms))

    def until_stopped(self) -> None:
        """Advance time until all stopping nodes have left, and end each process when its node has left."""
        until_ms = self.cluster.now_ms + 2 * WITHIN_MS
        while self.asked:
            assert self.cluster.now_ms < until_ms, [peer.name for peer in self.asked]
            self.cluster.run(2)
            for peer, ref in list(self.asked.items()):
                if ref in peer.replies:
                    left = peer.replies[ref]
                    assert isinstance(left, LeaveResult)
                    self.lost += left.lost
                    del self.asked[peer]
                    self.cluster.run(WRITES_MS)  # A process closes its journal before it exits.
                    self.cluster.kill(peer.name)

    def results(self, peer: Peer, jobs: list[JobId], within_ms: int) -> Counter[str]:
        refs = [peer.ask(AwaitResult(job)) for job in jobs]
        self.cluster.run(within_ms)
        answers = [peer.replies.get(ref) for ref in refs]
        return Counter(it.outcome.status.value if isinstance(it, JobResult) else repr(it) for it in answers)


@pytest.mark.parametrize("disks", [False, True])
@pytest.mark.parametrize("seed", range(30))
def test_rolling_deploy_loses_and_repeats_no_job(seed: int, disks: bool) -> None:
    it = Deploy(seed, disks=disks)
    news = []
    for number in range(it.count):
        news.append(it.cluster.start(f"new{number}", *[peer.name for peer in it.old], has_disk=disks, has_elder=True))
        news[-1].works_ms = it.old[0].works_ms
        news[-1].define(T, TICK)
        it.cluster.run(it.rng.choice((0, 30, 300)))
    it.cluster.run(it.rng.choice((50, 1_000)))
    for peer in it.old:
        it.stop(peer)
        it.cluster.run(it.rng.choice((0, 1, 30, 300)))
    it.until_stopped()
    assert it.lost == 0
    assert it.results(news[0], it.ended + it.jobs, 60_000) == {"succeeded": len(it.ended + it.jobs)}
    assert it.results(news[0], it.later, 60_000) == ({"succeeded": len(it.later)} if it.later else {})
    assert not it.cluster.repeats(it.ended + it.jobs + it.later)


@pytest.mark.parametrize("seed", [*range(30), 155])
def test_simultaneous_shutdown_reports_the_lost_jobs(seed: int) -> None:
    it = Deploy(seed, disks=False)
    for peer in it.old:
        it.stop(peer)
        it.cluster.run(it.rng.choice((0, 0, 1, 30, 300)))
    it.until_stopped()
    jobs = it.ended + it.jobs + it.later
    assert not it.cluster.repeats(jobs)
    cut_off = [job for peer in it.old for job in peer.interrupted if job in jobs]
    assert it.lost == len(jobs) - len(it.cluster.runs_of(jobs)) + len(cut_off)


@pytest.mark.parametrize("seed", range(10))
def test_leaving_nodes_wait_for_a_late_successor(seed: int) -> None:
    """This is what `kill -HUP` does to gunicorn. There is no journal, so a node with delayed jobs must wait."""
    it = Deploy(seed, disks=False)
    it.later += it.old[0].put("t", 1, delay_ms=45_000)
    for peer in it.old:
        it.stop(peer)
    it.cluster.run(it.rng.choice((500, 2_000, 5_000)))
    new = it.cluster.start("new", *[peer.name for peer in it.old], has_elder=True)
    new.works_ms = it.old[0].works_ms
    new.define(T, TICK)
    it.until_stopped()
    assert it.lost == 0
    jobs = it.ended + it.jobs + it.later
    assert it.results(new, jobs, 60_000) == {"succeeded": len(jobs)}
    assert not it.cluster.repeats(jobs)


@pytest.mark.parametrize("seed", [*range(30), 47])
def test_new_nodes_recover_the_journals_of_a_stopped_cluster(seed: int) -> None:
    it = Deploy(seed, disks=True)
    for peer in it.old:
        it.stop(peer)
        it.cluster.run(it.rng.choice((0, 0, 1, 30, 300)))
    it.until_stopped()
    it.cluster.run(it.rng.choice((0, 500, 5_000)))
    news = []
    for number, peer in enumerate(it.old):
        news.append(it.cluster.start(f"new{number}", *(f"new{other}" for other in range(number)), disk=peer.disk))
        news[-1].works_ms = peer.works_ms
        news[-1].define(T, TICK)
        it.cluster.run(it.rng.choice((0, 30, 300)))
    assert it.lost == 0
    assert it.results(news[0], it.ended + it.jobs, 60_000) == {"succeeded": len(it.ended + it.jobs)}
    assert it.results(news[0], it.later, 60_000) == ({"succeeded": len(it.later)} if it.later else {})
    assert not it.cluster.repeats(it.ended + it.jobs + it.later)


@pytest.mark.parametrize("ring", ["ab", "abc", "acb", "abcd", "adbc"])
def test_circular_handoffs_do_not_deadlock(ring, monkeypatch) -> None:
    cluster = formed(*sorted(ring), works_ms=100)
    peers = [cluster.peers[name] for name in ring]
    jobs = [job for peer in peers for job in peer.put("t", 8)]
    cluster.run(20)
    with monkeypatch.context() as backups:
        following = {peer.life: other.life for peer, other in zip(peers, peers[1:] + peers[:1], strict=True)}
        backups.setattr(Draining, "_caught_up_backup", lambda self, log: following[log.primary])
        refs = [peer.ask(Leave(WITHIN_MS)) for peer in peers]
    cluster.run(WITHIN_MS // 2)
    assert [peer.replies.get(ref) for peer, ref in zip(peers, refs, strict=True)] == [LeaveResult(0)] * len(ring)
    assert sorted(it.run.job for it in cluster.runs_of(jobs)) == jobs


@pytest.mark.parametrize("after_ms", range(16))
@pytest.mark.parametrize("disks", [False, True])
def test_refused_handoff_keeps_the_reports_received_meanwhile(after_ms, disks) -> None:
    cluster = formed("a", "b", "c", works_ms=5, disks=disks)
    peers = list(cluster.peers.values())
    jobs = [job for peer in peers for job in peer.put("t", 20)]
    cluster.run(after_ms)
    refs = [peer.ask(Leave(WITHIN_MS)) for peer in peers]
    cluster.run(CHECK_MS // 5)
    assert [peer.replies.get(ref) for peer, ref in zip(peers, refs, strict=True)] == [LeaveResult(0)] * 3
    assert not cluster.repeats(jobs)
