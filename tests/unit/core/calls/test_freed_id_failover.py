"""After a failover, the owner tells a call that has followed a cancellation from the call of the cancelled job."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster, owner_of
from tests.support.seeds import variants
from zhero._model.rules.merged_enqueues import not_accepted
from zhero._model.schema.ids import keyed_id, next_keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    CancelJob,
    DiscardFailedJob,
    Enqueue,
    EnqueueResults,
    JobOverrides,
)
from zhero._model.schema.values import SUCCEEDED, Disposition, Failure, Outcome, Status

FIRST = keyed_id("t", "visit")
NOW = Enqueue("t", [(FIRST, NO_PARAMS)], keyed=True, key="visit")
LATER = replace(NOW, delay_ms=600_000)
MERGED = replace(NOW, key="", merged=JobOverrides(["visit"], []))


def form() -> tuple[Cluster, Peer, Peer, Peer]:
    """Return a cluster, its owner and two other members."""
    cluster = form_cluster("a", "b", "c")
    owner = owner_of(cluster)
    caller, other = (peer for peer in cluster.peers.values() if peer is not owner)
    # The members' estimate of the owner's clock is 30 ms off, as it is if heartbeats are slow.
    owner.clock_offset_ms, owner.next_heartbeat_ms = 30, cluster.now_ms + 500
    return cluster, owner, caller, other


def kill_owner(cluster: Cluster, owner: Peer, caller: Peer, call: Enqueue | None = None) -> Answer | None:
    """Kill the owner while it has the caller's last call, and return the answer after the failover."""
    if call is not None:
        caller.ask(call)
    cluster.kill(owner.name)
    cluster.until(lambda: caller.answer is not None, 30_000)
    cluster.run(1_000)
    return caller.answer


def run_count(cluster: Cluster) -> int:
    return len(cluster.runs_of([FIRST, next_keyed_id(FIRST)]))


@pytest.mark.parametrize("kind", variants(["single", "merged", "stored"], in_ci=["single"]))
def test_call_after_a_cancellation_creates_its_job(kind: str):
    cluster, owner, caller, _ = form()
    caller.ask_and_wait(LATER)
    assert caller.ask_and_wait(CancelJob(FIRST)) == ActionResult(True)
    call = {"single": NOW, "merged": MERGED, "stored": replace(NOW, is_resent=True, called_at_ms=caller.clock_ms)}[kind]
    expected = EnqueueResults([FIRST], [], []) if kind == "merged" else Accepted([FIRST])
    assert (kill_owner(cluster, owner, caller, call), run_count(cluster)) == (expected, 1)


@pytest.mark.parametrize(("gap_ms", "answer", "runs"), [(0, not_accepted(FIRST), 0), (100, Accepted([FIRST]), 1)])
def test_call_just_after_a_cancellation_elsewhere_has_an_unknown_outcome(gap_ms: int, answer: Answer, runs: int):
    cluster, owner, caller, other = form()
    caller.ask_and_wait(LATER)
    assert other.ask_and_wait(CancelJob(FIRST)) == ActionResult(True)
    cluster.run(gap_ms)
    assert (kill_owner(cluster, owner, caller, NOW), run_count(cluster)) == (answer, runs)
    assert caller.ask_and_wait(NOW) == Accepted([FIRST], bool(runs))


def test_call_that_a_client_repeats_on_another_member_does_not_revive_its_cancelled_job():
    cluster, owner, caller, other = form()
    sent_at_ms = owner.clock_ms
    caller.ask_and_wait(LATER)
    cluster.run(100)
    assert other.ask_and_wait(CancelJob(FIRST)) == ActionResult(True)
    assert other.ask_and_wait(replace(LATER, first_sent_at_ms=sent_at_ms)) == not_accepted(FIRST)


@pytest.mark.parametrize("result_ttl_ms", variants([0, 60_000], in_ci=[60_000]))
@pytest.mark.parametrize("cancel_count", variants([1, 2], in_ci=[2]))
def test_id_is_free_while_the_results_of_a_large_shard_are_still_merged(result_ttl_ms: int, cancel_count: int):
    spec = replace(T, name="u", result_ttl_ms=result_ttl_ms)
    cluster = form_cluster("a", "b", specs=(spec,), limits=Limits(at_once_count=2, chunk_bytes=100))
    owner = owner_of(cluster)
    (caller,) = (peer for peer in cluster.peers.values() if peer is not owner)
    job = first = keyed_id("u", "visit")
    call = replace(NOW, task="u", jobs=[(first, NO_PARAMS)])
    owner.put("t", 100, 600_000)
    for _ in range(cancel_count):
        caller.ask_and_wait(replace(call, delay_ms=600_000))
        assert caller.ask_and_wait(CancelJob(job)) == ActionResult(True)
        job = next_keyed_id(job)
    cluster.run(1_000)
    assert kill_owner(cluster, owner, caller, call) == Accepted([first])
    assert len(cluster.runs_of([job])) == 1


def test_resent_call_does_not_revive_its_cancelled_job():
    cluster, owner, caller, other = form()
    cluster.cut(owner.name, caller.name, both=False)
    caller.ask(LATER)
    cluster.run(2)
    assert other.ask_and_wait(CancelJob(FIRST), 30_000) == ActionResult(True)
    assert caller.answer is None
    assert kill_owner(cluster, owner, caller) == not_accepted(FIRST)
    assert other.outcomes([FIRST]) == {"cancelled": 1}


def test_stored_call_is_recognized_by_its_identity_and_not_by_a_clock():
    cluster, owner, caller, other = form()
    first = replace(LATER, is_resent=True, called_at_ms=caller.clock_ms)
    assert caller.ask_and_wait(first) == Accepted([FIRST])
    cluster.run(100)
    assert other.ask_and_wait(CancelJob(FIRST)) == ActionResult(True)
    second = replace(NOW, is_resent=True, called_at_ms=caller.clock_ms - 50)
    assert kill_owner(cluster, owner, caller, first) == Accepted([FIRST], True)
    assert caller.ask_and_wait(second) == Accepted([FIRST])
    cluster.run(1_000)
    assert run_count(cluster) == 1


def test_late_copy_of_a_cancellation_spares_the_next_job():
    cluster, _, caller, other = form()
    cancellation = CancelJob(FIRST, is_exact=True)
    caller.ask_and_wait(LATER)
    assert caller.ask_and_wait(cancellation) == ActionResult(True)
    cluster.run(100)
    assert caller.ask_and_wait(replace(NOW, delay_ms=1_000)) == Accepted([FIRST])
    assert other.ask_and_wait(cancellation) == ActionResult(False, successor=next_keyed_id(FIRST))
    cluster.run(2_000)
    assert run_count(cluster) == 1


def replace_frozen_owner(cluster: Cluster, owner: Peer) -> None:
    owner.stopped = True
    cluster.until(lambda: any(peer.is_owner for peer in cluster.peers.values() if peer is not owner), 60_000)
    cluster.run(1_000)


def resume(owner: Peer) -> None:
    """Let a frozen peer continue. It notices the stall, and has not read the frames of its peers yet."""
    owner.stopped = False
    owner.do(owner.engine.tick)


def test_copy_of_a_discarded_job_does_not_end_the_next_job_after_a_merge_in_parts():
    cluster = form_cluster("a", "b", "c", limits=Limits(at_once_count=2, chunk_bytes=100))
    owner = owner_of(cluster)
    caller, _ = (peer for peer in cluster.peers.values() if peer is not owner)
    failure = Disposition.DEAD, Outcome(Status.FAILED, failure=Failure("ValueError", "", ""))
    cluster.work = lambda run: failure if run.job == FIRST else (Disposition.DONE, SUCCEEDED)
    owner.put("t", 20, 600_000)
    caller.ask_and_wait(NOW)
    cluster.run(300)
    replace_frozen_owner(cluster, owner)
    assert caller.ask_and_wait(DiscardFailedJob(FIRST)) == ActionResult(True)
    assert caller.ask_and_wait(replace(NOW, delay_ms=3_000)) == Accepted([FIRST])
    resume(owner)
    cluster.run(5_000)
    assert len(cluster.runs_of([next_keyed_id(FIRST)])) == 1


@pytest.mark.release
def test_id_refers_to_its_third_job_after_a_merge_in_parts_has_brought_the_second():
    cluster = form_cluster("a", "b", "c", limits=Limits(at_once_count=2, chunk_bytes=100))
    owner = owner_of(cluster)
    caller, _ = (peer for peer in cluster.peers.values() if peer is not owner)
    owner.put("t", 400, 600_000)
    for _ in range(2):
        caller.ask_and_wait(LATER)
        assert caller.ask_and_wait(CancelJob(FIRST)) == ActionResult(True)
    caller.ask_and_wait(replace(NOW, delay_ms=1_000))
    cluster.run(100)
    replace_frozen_owner(cluster, owner)
    resume(owner)
    cluster.run(5_000)
    assert caller.ask_and_wait(AwaitResult(FIRST)).outcome.status is Status.SUCCEEDED


def test_resumed_owner_does_not_report_the_end_of_an_earlier_job():
    cluster, owner, caller, _ = form()
    caller.ask_and_wait(replace(LATER, result_ttl_ms=600_000))
    assert caller.ask_and_wait(CancelJob(FIRST)) == ActionResult(True)
    replace_frozen_owner(cluster, owner)
    assert caller.ask_and_wait(NOW) == Accepted([FIRST])
    resume(owner)
    assert owner.ask_and_wait(AwaitResult(FIRST), 30_000).outcome.status is Status.SUCCEEDED
