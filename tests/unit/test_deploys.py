"""Processes are stopped and replaced while there is work: nothing is lost, repeated or forgotten, and no word is false.

Each number is a deploy of its own: how many nodes, what they have to do, and when they are told to leave, by chance.
"""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from tests.unit.cluster import TICK, WRITES_MS, Cluster, Peer, T, formed
from zhero.core.dispatch.dispatcher import CHECK_MS
from zhero.core.draining import Draining
from zhero.core.schema.requests import AwaitResult, Ended, Leave, Left
from zhero.core.schema.values import JobId

WITHIN_MS = 8_000


class Deploy:
    """Old nodes with work, and what became of it."""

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
        """Each process ends when its node has left."""
        until_ms = self.cluster.now_ms + 2 * WITHIN_MS
        while self.asked:
            assert self.cluster.now_ms < until_ms, [peer.name for peer in self.asked]
            self.cluster.run(2)
            for peer, ref in list(self.asked.items()):
                if ref in peer.replies:
                    left = peer.replies[ref]
                    assert isinstance(left, Left)
                    self.lost += left.lost
                    del self.asked[peer]
                    self.cluster.run(WRITES_MS)  # a process closes its journal before it ends
                    self.cluster.kill(peer.name)

    def results(self, peer: Peer, jobs: list[JobId], within_ms: int) -> Counter[str]:
        refs = [peer.ask(AwaitResult(job)) for job in jobs]
        self.cluster.run(within_ms)
        answers = [peer.replies.get(ref) for ref in refs]
        return Counter(it.outcome.status.value if isinstance(it, Ended) else repr(it) for it in answers)


@pytest.mark.parametrize("disks", [False, True])
@pytest.mark.parametrize("seed", range(30))
def test_new_nodes_start_while_the_old_ones_leave(seed: int, disks: bool) -> None:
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
def test_all_nodes_leave_at_once_and_say_what_is_lost(seed: int) -> None:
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
def test_new_nodes_start_some_seconds_after_all_old_ones_were_told_to_leave(seed: int) -> None:
    """As after `kill -HUP` of gunicorn. Nobody has a journal, so whoever has a job for later waits for them."""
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
def test_all_nodes_leave_at_once_and_others_find_their_journals(seed: int) -> None:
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
def test_nodes_that_leave_at_once_and_give_in_a_ring_do_not_wait_for_one_another(ring, monkeypatch) -> None:
    cluster = formed(*sorted(ring), works_ms=100)
    peers = [cluster.peers[name] for name in ring]
    jobs = [job for peer in peers for job in peer.put("t", 8)]
    cluster.run(20)
    with monkeypatch.context() as backups:
        following = {peer.life: other.life for peer, other in zip(peers, peers[1:] + peers[:1], strict=True)}
        backups.setattr(Draining, "_backup", lambda self, log: following[log.home])
        refs = [peer.ask(Leave(WITHIN_MS)) for peer in peers]
    cluster.run(WITHIN_MS // 2)
    assert [peer.replies.get(ref) for peer, ref in zip(peers, refs, strict=True)] == [Left(0)] * len(ring)
    assert sorted(it.run.job for it in cluster.runs_of(jobs)) == jobs


@pytest.mark.parametrize("after_ms", range(16))
@pytest.mark.parametrize("disks", [False, True])
def test_a_home_whose_shard_was_refused_has_heard_what_ended_or_was_given_back_meanwhile(after_ms, disks) -> None:
    cluster = formed("a", "b", "c", works_ms=5, disks=disks)
    peers = list(cluster.peers.values())
    jobs = [job for peer in peers for job in peer.put("t", 20)]
    cluster.run(after_ms)
    refs = [peer.ask(Leave(WITHIN_MS)) for peer in peers]
    cluster.run(CHECK_MS // 5)
    assert [peer.replies.get(ref) for peer, ref in zip(peers, refs, strict=True)] == [Left(0)] * 3
    assert not cluster.repeats(jobs)
