"""An enqueue call that is sent again stores its jobs as promised, and runs them once."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import Peer, T, form_cluster
from tests.support.pods import job_count
from tests.support.seeds import variants
from zhero._model.rules.merged_enqueues import answers_by_job, merge_calls
from zhero._model.schema.ids import NO_JOB, JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import IN_DOUBT, Accepted, Enqueue, NewStep
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.values import TaskSpec, UniqueRule
from zhero._model.schema.workflows import StepSpec

SHORT_LIVED = replace(T, result_ttl_ms=1_000), TaskSpec(WORKFLOW_TASK, result_ttl_ms=1_000)


def test_repetition_waits_for_replication_although_a_deploy_has_changed_its_queue() -> None:
    cluster = form_cluster("a", "b", slots=0)
    owner, backup = cluster.peers.values()
    owner.define(replace(T, version=1, unique=UniqueRule()))
    cluster.run(1_000)
    backup.stopped = True
    call = Enqueue("t", [(cluster.new_id(), NO_PARAMS)])
    owner.ask(call)
    owner.define(replace(T, version=2))
    ref = owner.ask(call)
    cluster.run(500)
    assert ref not in owner.replies
    backup.stopped = False
    cluster.run(2_000)
    assert owner.replies[ref] == Accepted([call.jobs[0][0]])


def delayed_job(job: JobId) -> Enqueue:
    return Enqueue("t", [(job, NO_PARAMS)], delay_ms=1)


def unique_job(job: JobId) -> Enqueue:
    return Enqueue("t", [(job, NO_PARAMS)], unique=UniqueRule())


def workflow(job: JobId) -> Enqueue:
    return Enqueue(WORKFLOW_TASK, [(job, NO_PARAMS)], steps=[NewStep("t", NO_PARAMS, StepSpec(NO_JOB, 1))])


@pytest.mark.parametrize("make_call", variants([delayed_job, unique_job, workflow], in_ci=[delayed_job]))
def test_job_that_was_sent_to_two_owners_does_not_return_with_the_first_journal(make_call) -> None:
    cluster = form_cluster("a", "b", "c", disks=True)
    for peer in cluster.peers.values():
        peer.run_duration_ms = 5
        peer.define(*SHORT_LIVED)
    cluster.run(1_000)
    owner, caller, _ = cluster.peers.values()
    for other in "bc":
        cluster.cut("a", other, both=False)  # The owner journals the job, but can neither replicate it nor answer.
    ref = caller.ask(make_call(cluster.new_id()))
    cluster.run(100)
    owner.running = False
    cluster.run(120_000)  # longer than the ids of ordinary jobs are remembered
    assert isinstance(caller.replies[ref], Accepted)
    assert len(cluster.started_runs) == 1
    cluster.heal()
    owner = cluster.restart("a", "b")
    owner.run_duration_ms = 5
    owner.define(*SHORT_LIVED)
    cluster.run(30_000)
    assert len(cluster.started_runs) == 1
    assert job_count(cluster) == 0


@pytest.mark.parametrize("fault", variants(["partition", "crash"], in_ci=["partition"]))
def test_at_most_once_job_goes_to_a_second_owner_only_if_the_first_has_crashed(fault) -> None:
    cluster = form_cluster("a", "b", "c")
    owner, caller, _ = cluster.peers.values()
    job = cluster.new_id()
    ref = caller.ask(Enqueue("once", [(job, NO_PARAMS)], delay_ms=1))  # The call is on its way to the owner.
    if fault == "crash":
        cluster.kill(owner.name)
    else:
        cluster.cut("a", "b")
        cluster.cut("a", "c")
    cluster.run(60_000)
    assert len(cluster.runs_of([job])) == 1
    assert caller.replies[ref] == (Accepted([job]) if fault == "crash" else IN_DOUBT)


def test_at_most_once_job_in_doubt_is_accepted_once_the_first_owner_is_back():
    cluster = form_cluster("a", "b", "c")
    _, caller, _ = cluster.peers.values()
    job = cluster.new_id()
    call = Enqueue("once", [(job, NO_PARAMS)], is_resent=True)
    caller.ask(call)
    cluster.cut("a", "b")
    cluster.cut("a", "c")
    cluster.run(60_000)
    during = caller.ask(replace(call, is_in_doubt=True))
    cluster.run(1_000)
    cluster.heal()
    cluster.run(60_000)
    after = caller.ask(replace(call, is_in_doubt=True))
    cluster.run(1_000)
    assert (caller.replies[during], caller.replies[after]) == (IN_DOUBT, Accepted([job]))
    assert len(cluster.runs_of([job])) == 1


def custom(key: str) -> Enqueue:
    return Enqueue("t", [(keyed_id("t", key), NO_PARAMS)], keyed=True, key=key)


@pytest.mark.parametrize("slots", variants([0, 4], in_ci=[4]), ids=["waiting", "finished"])
@pytest.mark.parametrize("is_merged", variants([False, True], in_ci=[True]))
def test_call_that_a_failover_repeats_is_no_duplicate_of_itself(slots: int, is_merged: bool) -> None:
    cluster = form_cluster("a", "b", "c", slots=slots, limits=Limits(accept_timeout_ms=60_000))
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    caller = next(peer for peer in cluster.peers.values() if peer is not owner and not backs_up_delayed_shard(peer))
    calls = [custom("one"), custom("two"), custom("one")]
    cluster.cut(owner.name, caller.name, both=False)  # The owner stores and replicates the jobs, but cannot answer.
    refs = [caller.ask(call) for call in ([merge_calls(calls, [])] if is_merged else calls)]
    cluster.run(200)
    owner.running = False
    cluster.until(lambda: all(ref in caller.replies for ref in refs), 60_000)
    answers = [caller.replies[ref] for ref in refs]
    if is_merged:
        answers = answers_by_job([call.jobs[0][0] for call in calls], answers[0])
    assert [answer.existed for answer in answers] == [False, False, True]
    assert caller.ask_and_wait(custom("two")).existed
    assert not cluster.repeated_jobs(call.jobs[0][0] for call in calls)


def backs_up_delayed_shard(peer: Peer) -> bool:
    return any(shard_id.name == "delayed" for shard_id, _ in peer.engine.status.replicas)
