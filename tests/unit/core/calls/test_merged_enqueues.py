"""Each job of a merged enqueue call gets the answer and the due time that it would get in a call of its own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from tests.support.seeds import seeds_by_tier, variants
from tests.support.unique_jobs import params
from zhero._model.rules.merged_enqueues import answers_by_job, merge_calls, not_accepted
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.events import JobFinished, JobMerged, JobQueued
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import context_headers
from zhero._model.schema.requests import (
    Accepted,
    Answer,
    Enqueue,
    EnqueueResults,
    FindJob,
    JobList,
    JobOverrides,
    Leave,
    PeerResponse,
    Refusal,
    Refused,
)
from zhero._model.schema.values import TaskSpec

TASKS = (
    *(TaskSpec(then, unique=UniqueRule(then=then)) for then in ("keep", "raise", "again")),
    TaskSpec("debounced", unique=UniqueRule(then="replace", max_wait_ms=150)),
    TaskSpec("periodic", frequency_ms=3_600_000),
)


def call(job: int, task: str = "t", *, params: int = 0, delay_ms: int = 0, keyed: bool = False) -> Enqueue:
    key = f"key-{job}" if keyed else ""
    return Enqueue(task, [(JobId(job), bytes([0x80 + params]))], delay_ms=delay_ms, keyed=keyed, key=key)


def ask_merged(peer: Peer, calls: Sequence[Enqueue]) -> int:
    return peer.ask(merge_calls(calls, [single.delay_ms for single in calls if single.delay_ms]))


def answers_of(cluster: Cluster, peer: Peer, ref: int, calls: Sequence[Enqueue]) -> list[Answer] | None:
    cluster.until(lambda: ref in peer.replies, 30_000)
    return answers_by_job([single.jobs[0][0] for single in calls], peer.replies[ref])


def run_groups(groups: Sequence[Sequence[Enqueue]], caller_name: str, *, merged: bool) -> tuple[object, ...]:
    """Enqueue the calls in a cluster that runs no jobs. Return all answers and the stored jobs."""
    cluster = form_cluster("a", "b", slots=0, specs=TASKS, limits=Limits(jobs_max=25))
    caller, answers = cluster.peers[caller_name], list[Answer]()
    for calls in groups:
        refs = [ask_merged(caller, calls)] if merged else [caller.ask(single) for single in calls]
        cluster.run(20)
        if merged:
            found = answers_of(cluster, caller, refs[0], calls)
            assert found is not None
            answers += found
        else:
            answers += [caller.replies[ref] for ref in refs]
    stored = [caller.ask_and_wait(FindJob(single.jobs[0][0])) for calls in groups for single in calls]
    infos = [info for listed in stored if isinstance(listed, JobList) for info in listed.jobs]
    return answers, [
        (info.job, info.key, info.state, info.params, info.run_at_ms, context_headers(info.carried)) for info in infos
    ]


@pytest.mark.parametrize("seed", seeds_by_tier(range(30), quick=1))
def test_merged_calls_have_the_same_results_as_separate_calls(seed: int) -> None:
    rng, groups, new_ids = Random(seed), list[list[Enqueue]](), iter(range(100, 1_000))
    for _ in range(4):
        task, keyed = rng.choice(("t", "t", *(spec.name for spec in TASKS))), rng.random() < 0.4
        delays_ms = (100, 100, 5_000) if rng.random() < 0.5 or (task == "t" and not keyed) else (0,)
        ids = [rng.randint(1, 20) if keyed else next(new_ids) for _ in range(rng.randint(2, 6))]
        params = [0 if task == "periodic" else rng.randint(0, 5) for _ in ids]
        groups.append(
            [
                call(job, task, params=number, delay_ms=rng.choice(delays_ms), keyed=keyed)
                for job, number in zip(ids, params, strict=True)
            ]
        )
        for single in groups[-1] if rng.random() < 0.5 else ():
            single.carried = (("trace", str(rng.randrange(3))),)
    caller = rng.choice("ab")
    assert run_groups(groups, caller, merged=True) == run_groups(groups, caller, merged=False)


def test_debounced_calls_share_an_entry_and_report_the_arguments_that_each_drops() -> None:
    cluster = form_cluster("a", slots=0, specs=(TaskSpec("last", unique=UniqueRule(("key",), "replace")),))
    peer, texts = cluster.peers["a"], [params(key=key, number=number) for number, key in enumerate("abaa")]
    calls = [Enqueue("last", [(JobId(number), text)]) for number, text in enumerate(texts, 1)]
    log = next(log for log in peer.engine.status.shards if log.name == "delayed")
    index = log.last_index
    answers = answers_of(cluster, peer, ask_merged(peer, calls), calls)
    assert answers == [Accepted([JobId(1)]), Accepted([JobId(2)]), *[Accepted([JobId(1)], True)] * 2]
    assert log.last_index == index + 1
    assert log.shard.record_of(JobId(1)).params == texts[3]
    assert [event.dropped for event in peer.events_of(JobMerged)] == [texts[0], texts[2]]


def test_full_owner_refuses_only_the_jobs_that_do_not_fit() -> None:
    cluster = form_cluster("a", "b", slots=0, limits=Limits(jobs_max=3))
    caller, calls = cluster.peers["b"], [call(job, keyed=True) for job in (1, 2, 3, 4, 1)]
    answers = answers_of(cluster, caller, ask_merged(caller, calls), calls)
    full = Refused(Refusal.QUEUE_FULL, "the limit is 3 jobs (max_jobs)")
    assert answers == [*(Accepted([JobId(job)]) for job in (1, 2, 3)), full, Accepted([JobId(1)], True)]


def test_timeout_names_the_job_that_each_call_resulted_in() -> None:
    cluster = form_cluster("a", "b", slots=0, specs=TASKS, limits=Limits(accept_timeout_ms=300))
    owner, backup = cluster.peers.values()
    backup.stopped = True
    kept = [call(1, "keep"), call(2, "keep"), call(3, "keep", params=1)]
    raised = [call(4, "raise"), call(5, "raise")]
    refs = ask_merged(owner, kept), ask_merged(owner, raised)
    assert answers_of(cluster, owner, refs[0], kept) == [not_accepted(JobId(job)) for job in (1, 1, 3)]
    duplicate = Refused(Refusal.ALREADY_QUEUED, f"{4:032x}")
    assert answers_of(cluster, owner, refs[1], raised) == [not_accepted(JobId(4)), duplicate]


def test_jobs_keep_their_due_times_when_the_owner_dies() -> None:
    cluster = form_cluster("a", "b", "c")
    caller, calls = cluster.peers["c"], [call(1, delay_ms=20_000, keyed=True), call(2, delay_ms=40_000, keyed=True)]
    cluster.peers["a"].stopped = True
    called_at_ms, ref = cluster.now_ms, ask_merged(caller, calls)
    cluster.run(1_000)
    cluster.kill("a")
    assert answers_of(cluster, caller, ref, calls) == [Accepted([JobId(1)]), Accepted([JobId(2)])]
    for count, single in enumerate(calls):
        cluster.run(called_at_ms + single.delay_ms - 1 - cluster.now_ms)
        assert len(cluster.started_runs) == count
        cluster.run(100)
        assert len(cluster.started_runs) == count + 1


def test_refusal_by_a_second_owner_is_reported_as_uncertain_for_that_job_only() -> None:
    cluster = form_cluster("a", "b", "c", slots=0, specs=TASKS)
    caller, calls = cluster.peers["c"], [call(1, "raise"), call(2, "raise")]
    cluster.peers["a"].stopped = True
    ref = ask_merged(caller, calls)
    cluster.kill("a")
    assert answers_of(cluster, caller, ref, calls) == [Accepted([JobId(1)]), not_accepted(JobId(2))]


@pytest.mark.parametrize("after_ms", variants(range(4), in_ci=[0]))
def test_merged_call_reaches_the_successor_of_a_leaving_owner(after_ms: int) -> None:
    cluster = form_cluster("a", "b", "c")
    cluster.peers["a"].ask(Leave(5_000))
    cluster.run(after_ms)
    caller, calls = cluster.peers["c"], [call(1, keyed=True), call(2, keyed=True)]
    assert answers_of(cluster, caller, ask_merged(caller, calls), calls) == [Accepted([JobId(1)]), Accepted([JobId(2)])]
    cluster.run(5_000)
    assert len(cluster.started_runs) == 2


@pytest.mark.parametrize(
    "overrides", [JobOverrides(["a"], [5, 5]), JobOverrides(["a", "b"], []), JobOverrides(["a", "b" * 201], [5, 5])]
)
def test_malformed_merged_call_is_refused(overrides: JobOverrides) -> None:
    cluster = form_cluster("a")
    merged = merge_calls([call(1, keyed=True), call(2, keyed=True)], [5, 5])
    answer = cluster.peers["a"].ask_and_wait(replace(merged, merged=overrides))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.PARAMS_INVALID


def test_many_jobs_cost_one_request_and_one_response() -> None:
    cluster = form_cluster("a", "b", slots=0)
    caller, calls = cluster.peers["b"], [call(job, keyed=True) for job in range(1, 51)]
    before = len(cluster.sent(PeerResponse))
    answers_of(cluster, caller, ask_merged(caller, calls), calls)
    (response,) = cluster.sent(PeerResponse)[before:]
    assert isinstance(response, PeerResponse)
    assert response.answer == EnqueueResults([JobId(job) for job in range(1, 51)], [], [])


def test_events_name_the_custom_id_of_each_job() -> None:
    cluster = form_cluster("a", "b")
    owner, calls = cluster.peers["a"], [call(job, keyed=True) for job in range(1, 9)]
    ask_merged(owner, calls)
    cluster.run(1_000)
    expected = [(job, f"key-{job}") for job in range(1, 9)]
    assert [(event.job, event.key) for event in owner.events_of(JobQueued)] == expected
    assert sorted((event.job, event.key) for event in owner.events_of(JobFinished)) == expected
