"""Randomized tests of deploys under load: no job is lost or repeated, and the reported losses are correct.

Each seed chooses the number of nodes, their jobs, and the times at which they are asked to leave.
"""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from tests.support.engine_cluster import TICK, WRITE_DURATION_MS, Cluster, Peer, T, form_cluster
from tests.support.seeds import seeds_by_tier
from zhero._core.dispatch.primary.assignment_checks import CHECK_MS
from zhero._core.draining.remaining_jobs import DEADLINE_EXTENSION_MS, Successors
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.requests import AwaitResult, JobResult, Leave, LeaveResult

WITHIN_MS = 8_000


class Deploy:
    """A cluster of old nodes with jobs, and the bookkeeping of their shutdown."""

    def __init__(self, seed: int, *, disks: bool) -> None:
        self.rng = rng = Random(seed)
        self.disks = disks
        self.count = rng.randint(2, 4)
        self.cluster: Cluster = form_cluster(
            *"abcd"[: self.count], run_duration_ms=rng.choice((5, 100, 1_000)), disks=disks, specs=(TICK,)
        )
        self.old = list(self.cluster.peers.values())
        self.lost = 0
        self.leave_refs: dict[Peer, int] = {}
        self.finished = [job for peer in self.old for job in peer.put("t", rng.randint(1, 5))]
        self.cluster.run(2_500)
        self.jobs = [job for peer in self.old for job in peer.put("t", rng.choice((0, 3, 20)))]
        self.delayed = [job for peer in self.old for job in peer.put("t", rng.randint(0, 3), delay_ms=45_000)]
        self.cluster.run(rng.choice((3, 20, 200)))

    def stop(self, peer: Peer, within_ms: int = WITHIN_MS) -> None:
        self.leave_refs[peer] = peer.ask(Leave(within_ms))

    def until_stopped(self) -> None:
        """Advance time until all stopping nodes have left, and end each process when its node has left."""
        until_ms = self.cluster.now_ms + 2 * WITHIN_MS
        while self.leave_refs:
            assert self.cluster.now_ms < until_ms, [peer.name for peer in self.leave_refs]
            self.cluster.run(2)
            for peer, ref in list(self.leave_refs.items()):
                if ref in peer.replies:
                    left = peer.replies[ref]
                    assert isinstance(left, LeaveResult)
                    self.lost += left.lost
                    del self.leave_refs[peer]
                    self.cluster.run(WRITE_DURATION_MS)  # A process closes its journal before it exits.
                    self.cluster.kill(peer.name)

    def results(self, peer: Peer, jobs: list[JobId], within_ms: int) -> Counter[str]:
        refs = [peer.ask(AwaitResult(job)) for job in jobs]
        self.cluster.run(within_ms)
        answers = [peer.replies.get(ref) for ref in refs]
        return Counter(
            answer.outcome.status.value if isinstance(answer, JobResult) else repr(answer) for answer in answers
        )


@pytest.mark.parametrize("disks", [False, True])
@pytest.mark.parametrize("seed", seeds_by_tier(range(30), quick=1, slow=1))
def test_rolling_deploy_runs_every_job_exactly_once(seed: int, disks: bool) -> None:
    deploy = Deploy(seed, disks=disks)
    new_nodes = []
    for number in range(deploy.count):
        new_nodes.append(
            deploy.cluster.start(
                f"new{number}", *[peer.name for peer in deploy.old], has_disk=disks, has_older_local_node=True
            )
        )
        new_nodes[-1].run_duration_ms = deploy.old[0].run_duration_ms
        new_nodes[-1].define(T, TICK)
        deploy.cluster.run(deploy.rng.choice((0, 30, 300)))
    deploy.cluster.run(deploy.rng.choice((50, 1_000)))
    for peer in deploy.old:
        deploy.stop(peer)
        deploy.cluster.run(deploy.rng.choice((0, 1, 30, 300)))
    deploy.until_stopped()
    assert deploy.lost == 0
    assert deploy.results(new_nodes[0], deploy.finished + deploy.jobs, 60_000) == {
        "succeeded": len(deploy.finished + deploy.jobs)
    }
    assert deploy.results(new_nodes[0], deploy.delayed, 60_000) == (
        {"succeeded": len(deploy.delayed)} if deploy.delayed else {}
    )
    assert not deploy.cluster.repeated_jobs(deploy.finished + deploy.jobs + deploy.delayed)


@pytest.mark.parametrize("seed", seeds_by_tier([155, *range(30)], quick=2, slow=4))
def test_simultaneous_shutdown_reports_the_lost_jobs(seed: int) -> None:
    deploy = Deploy(seed, disks=False)
    for peer in deploy.old:
        deploy.stop(peer)
        deploy.cluster.run(deploy.rng.choice((0, 0, 1, 30, 300)))
    deploy.until_stopped()
    jobs = deploy.finished + deploy.jobs + deploy.delayed
    assert not deploy.cluster.repeated_jobs(jobs)
    interrupted = [job for peer in deploy.old for job in peer.interrupted if job in jobs]
    assert deploy.lost == len(jobs) - len(deploy.cluster.runs_of(jobs)) + len(interrupted)


@pytest.mark.parametrize("seed", seeds_by_tier([848, 9, 1041, 75, *range(100, 200)], quick=4, slow=12))
def test_nodes_that_reach_their_deadlines_together_report_each_lost_job_once(seed: int) -> None:
    rng, cluster = Random(seed), Cluster()
    for name in "abcd"[: rng.randint(2, 4)]:
        # The ids decide who refuses a circular handoff, so their order must be independent of the nodes' ages.
        peer = cluster.start(name, *cluster.peers, node=NodeId(rng.randbytes(16)))
        peer.run_duration_ms = 250
        peer.define(T)
        cluster.run(300)
    cluster.run(500)
    peers = list(cluster.peers.values())
    jobs = [job for peer in rng.sample(peers, rng.choice((1, 1, len(peers)))) for job in peer.put("t", 100)]
    cluster.run(rng.randint(30, 280))
    cluster.latency_ms, gap_ms = rng.choice((1, 5, 30)), rng.choice((0, 3, 30, 200))
    for peer in rng.sample(peers, len(peers)):
        peer.ask(Leave(1_000))
        cluster.run(rng.randint(0, gap_ms))
    cluster.until(lambda: all(peer.answer for peer in peers), 1_000 + DEADLINE_EXTENSION_MS // 2)
    finished = len(cluster.runs_of(jobs)) - sum(len(peer.interrupted) for peer in peers)
    assert sum(peer.answer.lost for peer in peers) == len(jobs) - finished > 0


def test_oldest_node_stops_waiting_for_a_stopping_member_that_is_stalled() -> None:
    cluster = form_cluster("a", "b", run_duration_ms=60_000)
    oldest, stalled = cluster.peers.values()
    oldest.put("t", 20)
    cluster.run(100)
    stalled.ask(Leave(WITHIN_MS))
    cluster.run(100)
    stalled.stopped = True
    assert oldest.ask_and_wait(Leave(100), 100 + DEADLINE_EXTENSION_MS) == LeaveResult(20)


@pytest.mark.parametrize("seed", seeds_by_tier(range(10), quick=1, slow=3))
def test_stopping_nodes_wait_for_a_new_node_to_take_over_their_jobs(seed: int) -> None:
    """This is what `kill -HUP` does to gunicorn. There is no journal, so a node with delayed jobs must wait."""
    deploy = Deploy(seed, disks=False)
    deploy.delayed += deploy.old[0].put("t", 1, delay_ms=45_000)
    for peer in deploy.old:
        deploy.stop(peer)
    deploy.cluster.run(deploy.rng.choice((500, 2_000, 5_000)))
    new = deploy.cluster.start("new", *[peer.name for peer in deploy.old], has_older_local_node=True)
    new.run_duration_ms = deploy.old[0].run_duration_ms
    new.define(T, TICK)
    deploy.until_stopped()
    assert deploy.lost == 0
    jobs = deploy.finished + deploy.jobs + deploy.delayed
    assert deploy.results(new, jobs, 60_000) == {"succeeded": len(jobs)}
    assert not deploy.cluster.repeated_jobs(jobs)


@pytest.mark.parametrize("seed", seeds_by_tier([47, *range(30)], quick=2, slow=1))
def test_new_nodes_recover_the_journals_of_a_stopped_cluster(seed: int) -> None:
    deploy = Deploy(seed, disks=True)
    for peer in deploy.old:
        deploy.stop(peer)
        deploy.cluster.run(deploy.rng.choice((0, 0, 1, 30, 300)))
    deploy.until_stopped()
    deploy.cluster.run(deploy.rng.choice((0, 500, 5_000)))
    new_nodes = []
    for number, peer in enumerate(deploy.old):
        new_nodes.append(
            deploy.cluster.start(f"new{number}", *(f"new{other}" for other in range(number)), disk=peer.disk)
        )
        new_nodes[-1].run_duration_ms = peer.run_duration_ms
        new_nodes[-1].define(T, TICK)
        deploy.cluster.run(deploy.rng.choice((0, 30, 300)))
    assert deploy.lost == 0
    assert deploy.results(new_nodes[0], deploy.finished + deploy.jobs, 60_000) == {
        "succeeded": len(deploy.finished + deploy.jobs)
    }
    assert deploy.results(new_nodes[0], deploy.delayed, 60_000) == (
        {"succeeded": len(deploy.delayed)} if deploy.delayed else {}
    )
    assert not deploy.cluster.repeated_jobs(deploy.finished + deploy.jobs + deploy.delayed)


@pytest.mark.parametrize("ring", ["ab", "abc", "acb", "abcd", "adbc"])
def test_circular_handoffs_do_not_deadlock(ring, monkeypatch) -> None:
    cluster = form_cluster(*sorted(ring), run_duration_ms=100)
    peers = [cluster.peers[name] for name in ring]
    jobs = [job for peer in peers for job in peer.put("t", 8)]
    cluster.run(20)
    with monkeypatch.context() as backups:
        next_in_ring = {
            peer.incarnation: other.incarnation for peer, other in zip(peers, peers[1:] + peers[:1], strict=True)
        }
        backups.setattr(Successors, "_caught_up_backup", lambda self, log: next_in_ring[log.primary])
        refs = [peer.ask(Leave(WITHIN_MS)) for peer in peers]
    cluster.run(WITHIN_MS // 2)
    assert [peer.replies.get(ref) for peer, ref in zip(peers, refs, strict=True)] == [LeaveResult(0)] * len(ring)
    assert sorted(deploy.run.job for deploy in cluster.runs_of(jobs)) == jobs


@pytest.mark.parametrize("after_ms", seeds_by_tier(range(16), slow=4))
@pytest.mark.parametrize("disks", [False, True])
def test_no_job_runs_twice_when_all_nodes_shut_down_simultaneously(after_ms, disks) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=5, disks=disks)
    peers = list(cluster.peers.values())
    jobs = [job for peer in peers for job in peer.put("t", 20)]
    cluster.run(after_ms)
    refs = [peer.ask(Leave(WITHIN_MS)) for peer in peers]
    cluster.run(CHECK_MS // 5)
    assert [peer.replies.get(ref) for peer, ref in zip(peers, refs, strict=True)] == [LeaveResult(0)] * 3
    assert not cluster.repeated_jobs(jobs)
