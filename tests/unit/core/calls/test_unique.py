"""Tests of deduplication: which jobs are duplicates, what happens to them, and that this survives failures."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import FAILURE, Node
from tests.support.engine_cluster import Cluster, Peer, form_cluster
from tests.support.seeds import variants
from tests.support.unique_jobs import enqueue_one, params
from zhero._model.codec.matching import matches, unique_key
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.events import JobMerged
from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.messages import AppendEntries
from zhero._model.schema.requests import (
    Accepted,
    CancelJob,
    Enqueue,
    Leave,
    LeaveResult,
    PauseJobs,
    Refusal,
    Refused,
    RetryFailedJob,
)
from zhero._model.schema.values import EXPIRED, JOB_EXPIRED, SUCCEEDED, Disposition, Failure, TaskSpec

KEEP = TaskSpec("keep", result_ttl_ms=3_600_000, unique=UniqueRule(("customer",)))
RAISE = TaskSpec("raise", unique=UniqueRule(("customer",), "raise"))
PER = TaskSpec("per", result_ttl_ms=0, unique=UniqueRule(("customer",), per_ms=60_000))


def params_of(node: Node, job: JobId) -> bytes:
    """Return the arguments with which the job last started."""
    return node.runs[job].params


# --- deduplication keys -----------------------------------------------------------------------------------------------

ALL, CUSTOMER = UniqueRule(defaults=params(day="today", customer=1)), UniqueRule(("customer",))


@pytest.mark.parametrize(
    ("rule", "one", "other"),
    [
        (ALL, params(customer=7), params(day="today", customer=7)),
        (ALL, params(), params(day="today", customer=1)),
        (ALL, params(customer={"a": 1, "b": [{"c": 1, "d": 2}]}), params(customer={"b": [{"d": 2, "c": 1}], "a": 1.0})),
        (CUSTOMER, params(customer=7, day="today"), params(day="tomorrow", customer=7)),
    ],
)
def test_equivalent_arguments_have_the_same_deduplication_key(rule: UniqueRule, one: bytes, other: bytes) -> None:
    assert unique_key("t", one, rule) == unique_key("t", other, rule)


@pytest.mark.parametrize(
    ("rule", "one", "other"),
    [
        (ALL, params(customer=7), params(customer=8)),
        (ALL, params(customer=7), params(customer="7")),
        (ALL, params(customer=1), params(customer=True)),
        (ALL, params(customer=[1, 2]), params(customer=(1, 2))),
        (ALL, b"no table", b"another"),
    ],
)
def test_different_arguments_have_different_deduplication_keys(rule: UniqueRule, one: bytes, other: bytes) -> None:
    assert unique_key("t", one, rule) != unique_key("t", other, rule)


def test_deduplication_key_can_be_computed_for_deeply_nested_arguments() -> None:
    deep: list[object] = []
    for _ in range(1_000):
        deep = [deep]
    assert unique_key("t", params(deep=deep), ALL) == unique_key("t", params(deep=deep), ALL)
    assert unique_key("t", params(deep=deep), ALL) != unique_key("t", params(deep=deep[0]), ALL)


def test_deduplication_key_depends_on_the_task_name_and_the_parameter_names() -> None:
    seven = params(customer=7, day=7)
    assert unique_key("t", seven, CUSTOMER) != unique_key("u", seven, CUSTOMER)
    assert unique_key("t", seven, CUSTOMER) != unique_key("t", seven, UniqueRule(("day",)))


# --- keep and raise ---------------------------------------------------------------------------------------------------


def test_keep_policy_returns_the_existing_unfinished_job_instead_of_creating_a_duplicate() -> None:
    node = Node(KEEP, capacity=10)
    first, existed = enqueue_one(node, "keep", customer=7, text="a")
    assert not existed
    assert enqueue_one(node, "keep", customer=7, text="b") == (first, True)
    assert enqueue_one(node, "keep", customer=8) != (first, True)
    node.finished(first, Disposition.RETRY, FAILURE, delay_ms=100)
    assert enqueue_one(node, "keep", customer=7) == (first, True)
    node.tick(1_000)
    assert params_of(node, first) == params(customer=7, text="a")
    node.finished(first)
    assert enqueue_one(node, "keep", customer=7)[1] is False


def test_duplicate_emits_an_event() -> None:
    node = Node(KEEP)
    first, _ = enqueue_one(node, "keep", customer=7)
    enqueue_one(node, "keep", customer=7)
    assert node.events == [JobMerged(first, "keep", announce=True, replaced=False, dropped=params(customer=7))]


def test_resent_enqueue_call_is_not_treated_as_a_duplicate() -> None:
    node = Node(KEEP, RAISE, capacity=10)
    for task in ("keep", "raise"):
        job = node.new_id()
        call = Enqueue(task, [(job, params(customer=7))])
        assert node.ask(call) == node.ask(call) == Accepted([job])
        node.finished(job)
        assert node.ask(call) == Accepted([job])


def test_job_being_cancelled_does_not_block_duplicates() -> None:
    node = Node(KEEP, capacity=10)
    first, _ = enqueue_one(node, "keep", customer=7)
    node.ask(CancelJob(first))
    assert enqueue_one(node, "keep", customer=7)[1] is False


def test_policy_named_raise_refuses_a_duplicate_and_reports_the_existing_job_id() -> None:
    node = Node(RAISE, capacity=10)
    first, _ = enqueue_one(node, "raise", customer=7)
    second = Enqueue("raise", [(node.new_id(), params(customer=7))])
    assert node.ask(second) == Refused(Refusal.ALREADY_QUEUED, format_job_id(first))
    node.finished(first)
    assert node.ask(second) == Accepted([second.jobs[0][0]])


def test_duplicate_policy_also_applies_to_jobs_enqueued_in_a_batch() -> None:
    node = Node(KEEP, RAISE)
    for task in ("keep", "raise"):
        enqueue_one(node, task, customer=7)
    three = [(node.new_id(), params(customer=number)) for number in (6, 7, 6)]
    answer = node.ask(Enqueue("keep", three))
    assert isinstance(answer, Accepted)
    assert answer.jobs == [three[0][0], JobId(1), three[0][0]]
    assert answer.existed
    refused = node.ask(Enqueue("raise", [(node.new_id(), params(customer=number)) for number in (5, 7)]))
    assert isinstance(refused, Refused)
    assert len(node.engine.status.shards.own.shard) == 0
    delayed = node.engine.status.shards.delayed
    assert delayed is not None
    assert len(delayed.shard) == 3


def test_finished_job_blocks_duplicates_until_its_uniqueness_period_ends() -> None:
    node = Node(PER, capacity=10)
    first, _ = enqueue_one(node, "per", customer=7)
    node.tick(10_000)
    node.finished(first)
    node.tick(49_000)
    assert enqueue_one(node, "per", customer=7) == (first, True)
    node.tick(1_001)
    second, existed = enqueue_one(node, "per", customer=7)
    assert not existed
    node.tick(70_000)
    assert enqueue_one(node, "per", customer=7) == (second, True)


@pytest.mark.parametrize("disposition", [Disposition.DEAD, Disposition.CANCELLED])
def test_failed_or_cancelled_job_does_not_block_duplicates(disposition: Disposition) -> None:
    node = Node(PER, capacity=10)
    first, _ = enqueue_one(node, "per", customer=7)
    node.finished(first, disposition, FAILURE)
    assert enqueue_one(node, "per", customer=7)[1] is False


def test_enqueue_call_can_set_its_own_uniqueness_rule_or_a_custom_id() -> None:
    """A rule given in the call applies only to that call, and a custom id bypasses deduplication."""
    node = Node(KEEP, TaskSpec("t"), capacity=10)
    arguments = params(customer=7)
    rule = UniqueRule()
    first, second = node.new_id(), node.new_id()
    assert node.ask(Enqueue("t", [(first, arguments)], unique=rule)) == Accepted([first])
    assert node.ask(Enqueue("t", [(second, arguments)], unique=rule)) == Accepted([first], existed=True)
    assert node.ask(Enqueue("t", [(second, arguments)])) == Accepted([second])
    enqueue_one(node, "keep", customer=7)
    keyed = node.new_id()
    assert node.ask(Enqueue("keep", [(keyed, arguments)], keyed=True, key="mine")) == Accepted([keyed])


# --- replace ----------------------------------------------------------------------------------------------------------

REPLACE = TaskSpec("replace", unique=UniqueRule(("customer",), "replace", max_wait_ms=60_000))
AGAIN = TaskSpec("again", result_ttl_ms=3_600_000, unique=UniqueRule(("customer",), "again"))


def test_replace_policy_uses_the_newest_arguments_and_delay() -> None:
    node = Node(REPLACE, capacity=10)
    first, _ = enqueue_one(node, "replace", 5_000, customer=7, text="a")
    node.tick(4_000)
    assert enqueue_one(node, "replace", 5_000, customer=7, text="b") == (first, True)
    assert node.events == [
        JobMerged(first, "replace", announce=True, replaced=True, dropped=params(customer=7, text="a"))
    ]
    node.tick(4_999)
    assert node.starts == []
    node.tick(2)
    assert params_of(node, first) == params(customer=7, text="b")


def test_debouncing_cannot_delay_a_job_beyond_the_maximum_wait_time() -> None:
    node = Node(REPLACE, capacity=10)
    first, _ = enqueue_one(node, "replace", 5_000, customer=7, number=0)
    for number in range(1, 15):
        node.tick(4_000)
        assert enqueue_one(node, "replace", 5_000, customer=7, number=number) == (first, True)
    assert node.runs == {}
    node.tick(4_001)
    assert params_of(node, first) == params(customer=7, number=14)
    assert enqueue_one(node, "replace", 5_000, customer=7, number=15)[1] is False


def test_replace_policy_can_add_or_remove_the_delay_of_a_waiting_job() -> None:
    node = Node(REPLACE, capacity=1)
    busy, _ = enqueue_one(node, "replace", customer=1)
    first, _ = enqueue_one(node, "replace", 5_000, customer=7, text="a")
    assert enqueue_one(node, "replace", customer=7, text="b") == (first, True)
    assert enqueue_one(node, "replace", 1_000, customer=7, text="c") == (first, True)
    node.finished(busy)
    assert node.starts == []
    node.tick(1_001)
    assert params_of(node, first) == params(customer=7, text="c")


def test_replace_policy_creates_a_new_job_if_the_first_is_running() -> None:
    node = Node(REPLACE, capacity=10)
    first, _ = enqueue_one(node, "replace", customer=7)
    second, existed = enqueue_one(node, "replace", customer=7)
    assert not existed
    assert node.runs.keys() == {first, second}


def test_replace_policy_keeps_the_retry_delay() -> None:
    node = Node(REPLACE, capacity=10)
    first, _ = enqueue_one(node, "replace", customer=7, text="a")
    node.finished(first, Disposition.RETRY, FAILURE, delay_ms=10_000)
    assert enqueue_one(node, "replace", customer=7, text="b") == (first, True)
    node.tick(9_999)
    assert node.starts == []
    node.tick(2)
    assert (params_of(node, first), node.runs[first].attempt) == (params(customer=7, text="b"), 2)


def test_replace_policy_uses_the_arguments_of_the_last_duplicate_in_a_batch() -> None:
    node = Node(REPLACE, capacity=10)
    first, _ = enqueue_one(node, "replace", 5_000, customer=7, number=0)
    three = [(node.new_id(), params(customer=customer, number=2)) for customer in (7, 8, 8)]
    three[2] = (three[2][0], params(customer=8, number=3))
    answer = node.ask(Enqueue("replace", three))
    assert isinstance(answer, Accepted)
    assert answer.jobs == [first, three[1][0], three[1][0]]
    assert {params_of(node, job) for job in answer.jobs} == {params(customer=7, number=2), params(customer=8, number=3)}


# --- again ------------------------------------------------------------------------------------------------------------


def test_duplicates_of_a_running_job_can_be_combined_into_one_later_job() -> None:
    node = Node(AGAIN, capacity=10)
    first, _ = enqueue_one(node, "again", customer=7, number=0)
    second, existed = enqueue_one(node, "again", customer=7, number=1)
    assert not existed
    for number in (2, 3):
        assert enqueue_one(node, "again", customer=7, number=number) == (second, True)
    assert node.runs.keys() == {first}
    enqueue_one(node, "again", customer=8)  # Jobs with other keys are not blocked.
    assert len(node.runs) == 2
    node.finished(first)
    assert params_of(node, second) == params(customer=7, number=3)
    node.finished(second)
    assert len(node.runs) == 3


@pytest.mark.parametrize("disposition", [Disposition.RETRY, Disposition.SNOOZE])
def test_queued_duplicate_takes_the_place_of_the_first_jobs_next_run(disposition: Disposition) -> None:
    node = Node(AGAIN, capacity=10)
    first, _ = enqueue_one(node, "again", customer=7, number=0)
    second, _ = enqueue_one(node, "again", customer=7, number=1)
    node.finished(first, disposition, FAILURE, delay_ms=100)
    assert params_of(node, second) == params(customer=7, number=1)
    node.finished(second)
    node.tick(101)
    assert node.runs[first].attempt == 1


def test_queued_duplicate_of_a_broadcast_waits_for_all_child_jobs() -> None:
    node = Node(replace(AGAIN, scope="all"), capacity=10)
    enqueue_one(node, "again", customer=7, number=0)
    second, existed = enqueue_one(node, "again", customer=7, number=1)
    assert not existed
    assert enqueue_one(node, "again", customer=7, number=2) == (second, True)
    (part,) = node.runs
    node.finished(part)
    assert [run.params for run in node.runs.values()] == [params(customer=7, number=number) for number in (0, 2)]


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_duplicate_job_starts_only_when_its_delay_ends_and_the_original_job_finishes(is_cancelled: bool) -> None:
    node = Node(AGAIN, capacity=10)
    first, _ = enqueue_one(node, "again", customer=7)
    second, _ = enqueue_one(node, "again", 1_000, customer=7)
    if is_cancelled:
        node.ask(CancelJob(second))
    node.tick(1_001)
    assert node.runs.keys() == {first}
    node.finished(first)
    assert node.runs.keys() == ({first} if is_cancelled else {first, second})


def test_queued_duplicate_job_does_not_start_while_its_task_is_paused() -> None:
    node = Node(AGAIN, capacity=10, matches=matches)
    first, _ = enqueue_one(node, "again", customer=7)
    second, _ = enqueue_one(node, "again", customer=7)
    node.ask(PauseJobs("again", params(customer=7)))
    node.finished(first)
    assert node.runs.keys() == {first}
    node.ask(PauseJobs("again", params(customer=7), is_lifted=True))
    assert node.runs.keys() == {first, second}


# --- with limits ------------------------------------------------------------------------------------------------------

PER_DAY = (LimitSpec("day", 1, "day"),)


def test_concurrency_limit_uses_the_new_arguments_when_job_arguments_are_replaced() -> None:
    node = Node(replace(REPLACE, limits=PER_DAY), capacity=10)
    busy = [enqueue_one(node, "replace", customer=day, day=day)[0] for day in (1, 2)]
    first, _ = enqueue_one(node, "replace", customer=7, day=1)
    assert enqueue_one(node, "replace", customer=7, day=2) == (first, True)
    node.finished(busy[0])
    assert first not in node.runs
    node.finished(busy[1])
    assert params_of(node, first) == params(customer=7, day=2)
    third, _ = enqueue_one(node, "replace", customer=3, day=1)
    assert third in node.runs


def test_waiting_duplicate_does_not_count_against_the_concurrency_limit() -> None:
    node = Node(replace(AGAIN, limits=(LimitSpec("all", 2),)), capacity=10)
    first, _ = enqueue_one(node, "again", customer=7)
    second, _ = enqueue_one(node, "again", customer=7)
    other, _ = enqueue_one(node, "again", customer=8)
    last, _ = enqueue_one(node, "again", customer=9)
    assert node.runs.keys() == {first, other}
    node.finished(first)
    assert len(node.runs) == 3
    node.finished(other)
    assert node.runs.keys() == {first, second, other, last}


# --- in a cluster -----------------------------------------------------------------------------------------------------


def enqueue(peer: Peer, task: str, **arguments: object) -> int:
    return peer.ask(Enqueue(task, [(peer.cluster.new_id(), params(**arguments))]))


def resulting_job(peer: Peer, ref: int) -> JobId:
    """Wait for the answer to an enqueue, and return the id of the resulting job."""
    peer.cluster.until(lambda: ref in peer.replies)
    answer = peer.replies[ref]
    assert isinstance(answer, Accepted), answer
    return answer.jobs[0]


def owner_of(cluster: Cluster) -> Peer:
    (owner,) = (peer for peer in cluster.peers.values() if peer.running and peer.is_owner)
    return owner


def test_concurrent_duplicates_from_two_nodes_become_one_job() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=500, specs=(KEEP, RAISE))
    b, c = cluster.peers["b"], cluster.peers["c"]
    refs = [enqueue(peer, "keep", customer=7) for peer in (b, c)]
    jobs = {resulting_job(b, refs[0]), resulting_job(c, refs[1])}
    assert len(jobs) == 1
    assert c.outcomes(jobs) == {"succeeded": 1}
    assert len(cluster.runs_of(jobs)) == 1
    refs = [enqueue(peer, "raise", customer=7) for peer in (b, c)]
    cluster.until(lambda: refs[0] in b.replies and refs[1] in c.replies)
    assert {type(b.replies[refs[0]]), type(c.replies[refs[1]])} == {Accepted, Refused}


@pytest.mark.parametrize("task", variants(["keep", "per"], in_ci=["keep"]))
def test_duplicates_are_still_detected_after_the_owner_dies(task: str) -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=8_000 if task == "keep" else 5, specs=(KEEP, PER))
    owner = owner_of(cluster)
    one, other = (peer for peer in cluster.peers.values() if peer is not owner)
    first = resulting_job(one, enqueue(one, task, customer=7))
    cluster.run(500)
    cluster.kill(owner.name)
    cluster.until(lambda: one.is_owner or other.is_owner)
    cluster.run(1_000)
    assert resulting_job(other, enqueue(other, task, customer=7)) == first


def test_duplicates_are_still_detected_after_the_owner_leaves_the_cluster() -> None:
    cluster = form_cluster("a", "b", "c", specs=(PER,))
    owner = owner_of(cluster)
    one, other = (peer for peer in cluster.peers.values() if peer is not owner)
    first = resulting_job(one, enqueue(one, "per", customer=7))
    cluster.run(500)
    assert isinstance(owner.ask_and_wait(Leave(10_000)), LeaveResult)
    cluster.until(lambda: one.is_owner or other.is_owner)
    cluster.run(1_000)
    assert resulting_job(other, enqueue(other, "per", customer=7)) == first


@pytest.mark.parametrize("task", variants(["keep", "per"], in_ci=["keep"]))
@pytest.mark.parametrize("later_ms", variants([100, 20_000], in_ci=[20_000]))
def test_deduplication_survives_a_restart(task: str, later_ms: int) -> None:
    cluster = Cluster()
    node = cluster.start("a", has_disk=True)
    node.run_duration_ms = None if task == "keep" else 5
    node.define(KEEP, PER)
    first = resulting_job(node, enqueue(node, task, customer=7))
    cluster.run(later_ms)
    cluster.kill("a")
    again = cluster.restart("a")
    again.define(KEEP, PER)
    assert resulting_job(again, enqueue(again, task, customer=7)) == first


def last_params(cluster: Cluster, job: JobId) -> bytes:
    """Return the arguments of the job's last run."""
    return cluster.runs_of([job])[-1].run.params


def test_updated_job_arguments_are_kept_after_the_owner_dies() -> None:
    cluster = form_cluster("a", "b", "c", specs=(REPLACE,))
    owner = owner_of(cluster)
    one, _ = (peer for peer in cluster.peers.values() if peer is not owner)
    call = Enqueue("replace", [(cluster.new_id(), params(customer=7, text="a"))], delay_ms=30_000)
    first = resulting_job(one, one.ask(call))
    call = Enqueue("replace", [(cluster.new_id(), params(customer=7, text="b"))], delay_ms=15_000)
    assert resulting_job(one, one.ask(call)) == first
    cluster.kill(owner.name)
    cluster.until(lambda: bool(cluster.runs_of([first])), 25_000)
    assert last_params(cluster, first) == params(customer=7, text="b")


def test_queued_duplicate_still_waits_for_the_first_job_after_the_owner_dies() -> None:
    cluster = form_cluster("a", "b", "c", run_duration_ms=20_000, specs=(AGAIN,))
    owner = owner_of(cluster)
    owner.do(lambda now_ms: owner.engine.executor.set_capacity(0, now_ms))  # Make the job run on another member.
    cluster.run(1_000)
    one, other = (peer for peer in cluster.peers.values() if peer is not owner)
    first = resulting_job(one, enqueue(one, "again", customer=7, number=0))
    cluster.until(lambda: bool(cluster.runs_of([first])))
    second = resulting_job(other, enqueue(other, "again", customer=7, number=1))
    assert second != first
    cluster.kill(owner.name)
    cluster.until(lambda: one.is_owner or other.is_owner)
    cluster.run(2_000)
    assert resulting_job(one, enqueue(one, "again", customer=7, number=2)) == second
    assert cluster.runs_of([second]) == []
    assert one.outcomes([first, second], 60_000) == {"succeeded": 2}
    (before,), (after,) = cluster.runs_of([first]), cluster.runs_of([second])
    assert after.at_ms >= before.at_ms + 20_000
    assert last_params(cluster, second) == params(customer=7, number=2)


def test_queued_duplicate_takes_the_place_of_the_interrupted_job_after_a_restart() -> None:
    cluster = Cluster()
    node = cluster.start("a", has_disk=True)
    node.run_duration_ms = 600_000
    node.define(AGAIN)
    first = resulting_job(node, enqueue(node, "again", customer=7, number=0))
    second = resulting_job(node, enqueue(node, "again", customer=7, number=1))
    assert resulting_job(node, enqueue(node, "again", customer=7, number=2)) == second
    cluster.run(100)
    cluster.kill("a")
    again = cluster.restart("a")
    again.run_duration_ms = 500
    again.define(AGAIN)
    assert again.outcomes([first, second]) == {"succeeded": 2}
    runs = cluster.runs_of([first, second])[1:]
    assert [item.run.job for item in runs] == [second]
    assert last_params(cluster, second) == params(customer=7, number=2)


def sent_entry_types(cluster: Cluster) -> set[type[object]]:
    """Return the types of the entries that were sent to backups."""
    return {
        type(entry) for item in cluster.sent(AppendEntries) if isinstance(item, AppendEntries) for entry in item.entries
    }


# --- the order of calls -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("then", ["replace", "again"])
@pytest.mark.parametrize("ending", ["cancelled", "expired"])
def test_job_keeps_its_retries_if_its_successor_never_runs(then: str, ending: str) -> None:
    node = Node(TaskSpec("sync", unique=UniqueRule(("customer",), then)), capacity=1)
    first, _ = enqueue_one(node, "sync", customer=7)
    node.tick(10)
    second = node.new_id()
    node.ask(Enqueue("sync", [(second, params(customer=7))], expires_ms=100))
    if ending == "cancelled":
        node.ask(CancelJob(second))
    node.tick(200)
    node.finished(first, Disposition.RETRY, FAILURE, delay_ms=100)
    node.tick(200)
    assert node.runs[first].attempt == 2


@pytest.mark.parametrize("then", ["replace", "again"])
@pytest.mark.parametrize("ending", ["cancelled", "expired", "started"])
@pytest.mark.parametrize("limit", [(), (LimitSpec("sync", 1, in_order=True),)], ids=["free", "in order"])
@pytest.mark.parametrize("is_callers_rule", [False, True])
def test_failed_job_gives_up_its_retries_only_when_its_successor_starts(
    then: str, ending: str, limit: tuple[LimitSpec, ...], is_callers_rule: bool
) -> None:
    rule = UniqueRule(("customer",), then)
    node = Node(TaskSpec("sync", limits=limit, unique=None if is_callers_rule else rule), capacity=1)
    first, second = node.new_id(), node.new_id()

    def enqueue_as(job: JobId, **options: int) -> None:
        call = Enqueue("sync", [(job, params(customer=7))], unique=rule if is_callers_rule else None)
        node.ask(replace(call, **options))
        node.tick(10)

    enqueue_as(first)
    enqueue_as(second, delay_ms=500)
    node.finished(first, Disposition.RETRY, FAILURE, delay_ms=100)
    enqueue_as(node.new_id(), delay_ms=500, expires_ms=100 * (ending == "expired"))
    node.tick(200)
    assert node.runs[first].attempt == 1
    if ending == "cancelled":
        node.ask(CancelJob(second))
    node.capacity(0 if ending == "expired" else 1)
    node.tick(350)
    node.tick(100)
    node.capacity(1)
    if ending == "started":
        node.started(second)
    assert node.runs[first].attempt == (1 if ending == "started" else 2)
    assert [info.job for info in node.jobs()] == [second if ending == "started" else first]


@pytest.mark.parametrize("is_cancelled", variants([False, True], in_ci=[True]))
def test_job_keeps_its_retries_behind_a_waiting_successor_after_a_restart(is_cancelled: bool) -> None:
    cluster, spec = Cluster(), replace(AGAIN, limits=(LimitSpec("again", 1, in_order=True),))
    node = cluster.start("a", has_disk=True)
    node.run_duration_ms = 600_000
    node.define(spec)
    first = resulting_job(node, enqueue(node, "again", customer=7, number=0))
    cluster.run(100)
    (second,) = node.put("again", delay_ms=30_000, params=params(customer=7, number=1))
    cluster.run(100)
    cluster.kill("a")
    node = cluster.restart("a")
    node.run_duration_ms = 5
    node.define(spec)
    cluster.run(20_000)
    if is_cancelled:
        node.ask_and_wait(CancelJob(second))
    assert node.outcomes([first], 30_000) == {"succeeded": 1}
    assert [item.run.job for item in cluster.started_runs] == [first, first if is_cancelled else second]


@pytest.mark.parametrize("gap_ms", [0, 10])
@pytest.mark.parametrize("older", [Disposition.RETRY, Disposition.DEAD])
@pytest.mark.parametrize("ending", ["cancelled", "expired", "started", "finished", "skipped as expired"])
def test_assignment_of_the_newer_job_does_not_end_the_older_one(gap_ms: int, older: Disposition, ending: str) -> None:
    node = Node(REPLACE, capacity=10)
    node.tick(10)
    first, _ = enqueue_one(node, "replace", customer=7)
    node.tick(gap_ms)
    second, _ = enqueue_one(node, "replace", customer=7)
    node.finished(first, older, FAILURE, delay_ms=100)
    if ending == "started":
        node.started(second)
    if ending in ("started", "cancelled"):
        node.ask(CancelJob(second))
        node.finished(second, Disposition.CANCELLED)
    else:
        skipped = replace(EXPIRED, failure=Failure(JOB_EXPIRED, "too late"))
        node.finished(second, Disposition.DONE, {"expired": EXPIRED, "finished": SUCCEEDED}.get(ending, skipped))
    node.ask(RetryFailedJob(first))
    node.tick(200)
    assert node.runs[first].attempt == (2 if ending in ("cancelled", "expired") else 1)


@pytest.mark.parametrize("task", ["keep", "raise"])
def test_retry_that_will_expire_absorbs_no_call(task: str) -> None:
    node = Node(KEEP, RAISE, capacity=10)
    first = node.new_id()
    node.ask(Enqueue(task, [(first, params(customer=7))], expires_ms=100))
    node.finished(first, Disposition.RETRY, FAILURE, delay_ms=500)
    assert enqueue_one(node, task, customer=7)[0] in node.runs.keys() - {first}


def test_superseded_job_fails_visibly_if_its_successor_is_cancelled() -> None:
    node, rule = Node(TaskSpec("sync"), capacity=1), UniqueRule(then="replace")
    first, second = node.new_id(), node.new_id()
    for job in (first, second):
        node.ask(Enqueue("sync", [(job, params())], unique=rule))
    node.capacity(2)
    node.started(second)
    node.ask(CancelJob(second))
    node.finished(second, Disposition.CANCELLED)
    node.finished(first, Disposition.RETRY, FAILURE, delay_ms=100)
    assert [info.job for info in node.jobs(dead=True)] == [first]


@pytest.mark.parametrize("state", ["waiting", "running", "finished"])
def test_call_from_the_inbox_does_not_replace_a_later_call(state: str) -> None:
    node = Node(TaskSpec("sync", unique=UniqueRule(("customer",), "replace")), capacity=10)
    node.tick(1_000)
    newer, _ = enqueue_one(node, "sync", 100 * (state == "waiting"), customer=7, text="new")
    if state == "finished":
        node.finished(newer)
    late = Enqueue("sync", [(node.new_id(), params(customer=7, text="old"))], called_at_ms=1)
    assert node.ask(late) == Accepted([newer], True)
    node.tick(200)
    assert [run.params for run in node.runs.values()] == [params(customer=7, text="new")]


@pytest.mark.parametrize("sides", variants(["ab", "ba"], in_ci=["ab"]))
@pytest.mark.parametrize("delay_ms", variants([0, 70_000], in_ci=[70_000]), ids=["finished", "waiting"])
def test_later_call_wins_when_two_delayed_shards_merge(sides: str, delay_ms: int) -> None:
    cluster = form_cluster("a", "b", specs=(REPLACE,))
    cluster.cut("a", "b")
    cluster.until(lambda: all(peer.is_owner for peer in cluster.peers.values()), 60_000)
    for side, text, delay in zip(sides, ("old", "new"), (60_000, delay_ms), strict=True):
        cluster.peers[side].put("replace", delay_ms=delay, params=params(customer=7, text=text))
        cluster.run(1_000)
    cluster.heal()
    cluster.run(80_000)
    assert [item.run.params for item in cluster.started_runs] == [params(customer=7, text="new")]


def test_call_wins_over_one_from_a_clock_that_was_ahead() -> None:
    node = Node(REPLACE, capacity=10)
    node.set_wall_clock_offset(3_600_000)
    node.finished(enqueue_one(node, "replace", customer=7)[0])
    node.set_wall_clock_offset(0)
    for called_at_ms in (1, 0):
        job = node.new_id()
        node.ask(Enqueue("replace", [(job, params(customer=7))], called_at_ms=called_at_ms))
        node.finished(job)
        assert job in node.runs


def test_max_wait_limits_the_delay_of_the_first_call() -> None:
    node = Node(TaskSpec("sync", unique=UniqueRule(then="replace", max_wait_ms=100)), capacity=1)
    job, _ = enqueue_one(node, "sync", 60_000)
    node.tick(110)
    assert job in node.runs


def test_inbox_call_outlasts_a_cancelled_successor_from_the_same_millisecond() -> None:
    node = Node(REPLACE, capacity=10)
    first, second = node.new_id(), node.new_id()
    for job, delay_ms in ((first, 0), (second, 500)):
        node.ask(Enqueue("replace", [(job, params(customer=7))], delay_ms=delay_ms, called_at_ms=1))
    node.finished(first, Disposition.RETRY, FAILURE, delay_ms=100)
    node.ask(CancelJob(second))
    node.tick(200)
    assert node.runs[first].attempt == 2
