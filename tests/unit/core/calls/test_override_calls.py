"""Tests of overrides on one node: their effect on jobs, the refusals, the listing and the events."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import Node
from tests.support.limits import all_started, params_for
from tests.support.overrides import CHARGE, CUSTOMERS, SYNC, key, listing
from zhero._core.calls import override_calls
from zhero._core.membership.renames import under_all_names
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import ALL_TASKS, LimitSpec
from zhero._model.schema.events import LimitOverridden
from zhero._model.schema.overrides import ListOverrides, SetLimit
from zhero._model.schema.requests import ActionResult, Refusal, Refused
from zhero._model.schema.values import TaskSpec
from zhero._model.views.event_table import format_event

DONE = ActionResult(True)
MAIL = TaskSpec("mail")


def node_with(*specs: TaskSpec) -> Node:
    return Node(*specs, capacity=50)


def test_higher_limit_starts_waiting_jobs_at_once() -> None:
    node = node_with(CHARGE)
    jobs = node.enqueue("charge", 10)
    assert node.ask(SetLimit("stripe", running=5)) == DONE
    assert node.started_jobs == jobs[2:5]


def test_lower_limit_stops_no_running_job() -> None:
    node = node_with(CHARGE)
    jobs = node.enqueue("charge", 4)
    node.ask(SetLimit("stripe", running=1))
    assert node.stops == []
    node.finished(jobs[0])
    assert node.starts == []
    node.finished(jobs[1])
    assert node.started_jobs == [jobs[2]]


@pytest.mark.parametrize("customer", [7, "a long key, which the limiter stores as a hash"])
@pytest.mark.parametrize("is_set_first", [True, False])
def test_override_of_a_key_changes_only_that_key(customer: object, is_set_first: bool) -> None:
    node = node_with(SYNC)
    call = SetLimit("customers", key(customer), running=3)
    if is_set_first:
        node.ask(call)
    chosen = node.enqueue("sync", 5, params=encode({"customer": customer}, "params"))
    others = node.enqueue("sync", 5, params=params_for(8))
    node.ask(call)
    assert {*all_started(node)} == {*chosen[:3], others[0]}
    (usage,) = listing(node).overrides
    assert (usage.override.key, usage.running, usage.waiting) == (key(customer), 3, 2)


def test_values_are_layered_field_by_field() -> None:
    node = node_with(SYNC)
    node.ask(SetLimit("customers", running=4, starts=10, per_ms=1_000))
    node.ask(SetLimit("customers", key(7), burst=3))
    whole, of_key = listing(node).overrides
    assert whole.declared == of_key.declared == CUSTOMERS
    assert of_key.effective == replace(CUSTOMERS, running=4, starts=10, per_ms=1_000, burst=3)
    node.enqueue("sync", 9, params=params_for(7))
    assert len(node.starts) == 3
    node.ask(SetLimit("customers", running=2))  # This replaces the rate too.
    assert listing(node).overrides[1].effective == replace(CUSTOMERS, running=2)


def test_key_keeps_its_override_when_the_whole_limit_changes() -> None:
    node = node_with(SYNC)
    node.ask(SetLimit("customers", key(7), running=2))
    seven, eight = (node.enqueue("sync", 9, params=params_for(customer)) for customer in (7, 8))
    node.ask(SetLimit("customers", running=4))
    assert {*all_started(node)} == {*seven[:2], *eight[:4]}
    node.ask(SetLimit("customers", key(7), is_reset=True))
    assert node.started_jobs == seven[2:4]


def test_higher_rate_shortens_the_current_wait() -> None:
    node = node_with(TaskSpec("poll", limits=(LimitSpec("poll()", starts=1, per_ms=3_600_000),)))
    jobs = node.enqueue("poll", 3)
    node.ask(SetLimit("poll()", starts=1, per_ms=1_000))
    node.tick(900)
    assert all_started(node) == jobs[:1]
    node.tick(200)
    assert all_started(node) == jobs[:2]


def test_reset_returns_whether_there_was_an_override() -> None:
    node = node_with(CHARGE)
    node.ask(SetLimit("stripe", running=1))
    jobs = node.enqueue("charge", 4)
    assert node.ask(SetLimit("stripe", is_reset=True)) == DONE
    assert node.started_jobs == [jobs[1]]
    assert node.ask(SetLimit("stripe", is_reset=True)) == ActionResult(False)


def test_override_expires_unless_it_was_replaced() -> None:
    node = node_with(CHARGE)
    node.ask(SetLimit("stripe", running=1, for_ms=1_000))
    node.ask(SetLimit("stripe", running=1, for_ms=5_000))
    jobs = node.enqueue("charge", 4)
    node.tick(4_999)
    assert node.starts == []
    assert node.engine.deadline_ms() == node.now_ms + 1
    node.tick(1)
    assert node.started_jobs == [jobs[1]]
    assert [event.has_expired for event in node.events if isinstance(event, LimitOverridden)] == [True]
    assert listing(node).total == 0


@pytest.mark.parametrize("ending", ["reset", "expiry"])
def test_task_without_a_limit_gains_one_and_loses_it(ending: str) -> None:
    node = Node(MAIL)
    jobs = node.enqueue("mail", 5)
    assert node.ask(SetLimit("mail()", running=2, for_ms=1_000)) == DONE
    node.capacity(50)
    node.tick(100)
    assert all_started(node) == jobs[:2]
    (usage,) = node.status().limits
    assert (usage.limit, usage.declared, usage.running) == (LimitSpec("mail()", 2), LimitSpec("mail()"), 2)
    if ending == "reset":
        node.ask(SetLimit("mail()", is_reset=True))
    else:
        node.tick(900)
    assert all_started(node) == jobs
    assert node.status().limits == []


def test_override_changes_a_limit_per_host() -> None:
    node = node_with(TaskSpec("infer", limits=(LimitSpec("gpu", running=1, per="host"),)))
    jobs = node.enqueue("infer", 5)
    node.ask(SetLimit("gpu", running=3))
    assert all_started(node) == jobs[:3]


def test_override_outlasts_a_deploy_that_changes_the_limit() -> None:
    node = node_with(CHARGE)
    node.ask(SetLimit("stripe", running=1))
    node.define(replace(CHARGE, limits=(LimitSpec("stripe", running=9),)))
    node.enqueue("charge", 5)
    assert len(node.starts) == 1
    (usage,) = node.status().limits
    assert (usage.limit.running, usage.declared) == (1, LimitSpec("stripe", running=9))


def test_deploy_that_adds_in_order_keeps_the_order() -> None:
    node = node_with(CHARGE)
    node.ask(SetLimit("stripe", running=5))
    node.define(replace(CHARGE, limits=(LimitSpec("stripe", running=1, in_order=True),)))
    node.enqueue("charge", 5)
    assert len(node.starts) == 1
    assert node.status().limits[0].limit.running == 1


def test_overrides_follow_a_renamed_task() -> None:
    def spec(name: str) -> TaskSpec:
        return TaskSpec(name, limits=(LimitSpec(f"{name}(customer)", 1, "customer"),))

    node = node_with(spec("old"))
    node.ask(SetLimit("old(customer)", key(7), running=9))
    node.ask(SetLimit("old()", running=3))
    node.define(*under_all_names(spec("new"), ["old"]))
    assert [item.override.name for item in listing(node).overrides] == ["new()", "new(customer)"]
    jobs = [job for task in ("old", "new") for job in node.enqueue(task, 2, params=params_for(7))]
    assert all_started(node) == jobs[:3]
    node.define(spec("new"))
    node.ask(SetLimit("new()", is_reset=True))
    jobs += node.enqueue("new", 2, params=params_for(7))
    assert all_started(node) == jobs


@pytest.mark.parametrize(
    ("call", "reason", "text"),
    [
        (SetLimit("strip", running=1), Refusal.UNKNOWN_LIMIT, "no task has a limit named 'strip'"),
        (SetLimit("strip", is_reset=True), Refusal.UNKNOWN_LIMIT, "'strip'"),
        (SetLimit("mail(to)", running=1), Refusal.UNKNOWN_LIMIT, "'mail(to)'"),
        (SetLimit("x" * 1_000, running=1), Refusal.PARAMS_INVALID, "characters"),
        (SetLimit("stripe", key(7), running=1), Refusal.PARAMS_INVALID, "leave out the key"),
        (SetLimit("customers", bytes(300), running=1), Refusal.PARAMS_INVALID, "at most 256 bytes"),
        (SetLimit("stripe"), Refusal.PARAMS_INVALID, "needs running="),
        (SetLimit("stripe", running=-1), Refusal.PARAMS_INVALID, "out of range"),
        (SetLimit("stripe", starts=5), Refusal.PARAMS_INVALID, "out of range"),
        (SetLimit("stripe", running=1, for_ms=-1), Refusal.PARAMS_INVALID, "out of range"),
        (SetLimit("stripe", burst=5), Refusal.PARAMS_INVALID, "`burst` requires `rate`"),
        (SetLimit("serial()", running=2), Refusal.PARAMS_INVALID, "`running` must be 1"),
        (SetLimit("gpu", starts=1, per_ms=1_000), Refusal.PARAMS_INVALID, "per host supports only `running`"),
        (SetLimit(ALL_TASKS, starts=1, per_ms=1_000), Refusal.PARAMS_INVALID, "max_running supports only"),
        (SetLimit("flush()", running=1), Refusal.PARAMS_INVALID, "a broadcast task"),
    ],
)
def test_unsuitable_call_is_refused(call: SetLimit, reason: Refusal, text: str) -> None:
    limits = LimitSpec("serial()", 1, in_order=True), LimitSpec("gpu", 1, per="host"), LimitSpec(ALL_TASKS, 9)
    node = node_with(MAIL, SYNC, CHARGE, TaskSpec("serial", limits=limits), TaskSpec("flush", scope="all"))
    answer = node.ask(call)
    assert isinstance(answer, Refused)
    assert (answer.reason, text in answer.detail) == (reason, True), answer
    assert listing(node).total == 0


def test_full_table_refuses_only_further_overrides(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(override_calls, "OVERRIDES_MAX_COUNT", 2)
    node = node_with(SYNC)
    answers = [node.ask(SetLimit("customers", key(customer), running=2)) for customer in (1, 2, 2, 3)]
    assert answers[:3] == [DONE] * 3
    assert isinstance(answers[3], Refused)
    assert answers[3].reason is Refusal.OVERRIDE_REFUSED
    node.ask(SetLimit("customers", key(1), is_reset=True))
    assert node.ask(SetLimit("customers", key(3), running=2)) == DONE


def test_listing_has_pages_and_filters() -> None:
    node = node_with(SYNC, CHARGE)
    node.enqueue("charge", 5)
    for call in [SetLimit("stripe", running=3), *[SetLimit("customers", key(n), running=2) for n in (3, 1, 2)]]:
        node.ask(call)

    def found(call: ListOverrides) -> tuple[int, list[bytes]]:
        page = listing(node, call)
        return page.total, [item.override.key for item in page.overrides]

    assert found(ListOverrides(count=2)) == (4, [key(1), key(2)])
    assert found(ListOverrides(offset=2)) == (4, [key(3), b""])
    assert found(ListOverrides("customers", offset=1)) == (3, [key(2), key(3)])
    assert found(ListOverrides("customers", key=key(2))) == (1, [key(2)])
    (stripe,) = listing(node, ListOverrides("stripe")).overrides
    assert (stripe.running, stripe.waiting) == (3, 2)
    status = node.status()
    assert (status.override_count, [item.key_override_count for item in status.limits]) == (4, [3, 0])


def test_override_of_a_removed_limit_is_listed_and_can_be_reset() -> None:
    node = node_with(SYNC)
    node.ask(SetLimit("customers", key(7), running=2))
    node.define(TaskSpec("sync"))
    (usage,) = listing(node).overrides
    assert (usage.declared, usage.effective, usage.is_key_hidden) == (None, None, True)
    assert node.ask(SetLimit("customers", key(7), is_reset=True)) == DONE


@pytest.mark.parametrize(("sensitive", "shown"), [((), "'s3cret'"), (("customer",), "'(hidden)'")])
def test_log_and_listing_hide_a_sensitive_key(sensitive: tuple[str, ...], shown: str) -> None:
    node = node_with(replace(SYNC, sensitive=sensitive))
    node.ask(SetLimit("customers", key("s3cret"), running=2, starts=10, per_ms=1_000, for_ms=60_000))
    (event,) = node.events
    assert f"limit override set limit='customers' key={shown} running=2 rate=10/s ends_in=" in str(format_event(event))
    assert ("s3cret" in repr(listing(node))) == (not sensitive)
