"""Tests of limits declared as task options, in parameter annotations, and as shared objects."""

from __future__ import annotations

from enum import Enum
from typing import Annotated, Any

import pytest

import zhero
from zhero._api.tasks.limits import Limit, with_cluster_limit
from zhero._api.tasks.template import definition_of
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitSpec as CoreLimit
from zhero._system.errors import TaskInvalid

STRIPE = Limit("stripe", running=10, rate="60/min", burst=5)


class Plan(Enum):
    FREE = "free"
    PAID = "paid"


def test_task_lists_its_own_limit_before_the_limits_shared_with_other_tasks() -> None:
    @zhero.task(max_running=3, rate="100/min", limits=[STRIPE])
    def charge() -> None: ...

    assert definition_of(charge).spec.limits == (
        CoreLimit("charge()", 3, starts=100, per_ms=60_000),
        CoreLimit("stripe", 10, starts=60, per_ms=60_000, burst=5),
    )


def test_max_running_setting_limits_all_tasks_together() -> None:
    @zhero.task(max_running=3)
    def charge() -> None: ...

    @zhero.task(scope="all")
    def sweep() -> None: ...

    assert with_cluster_limit(definition_of(charge).spec, 0) == definition_of(charge).spec
    assert with_cluster_limit(definition_of(charge).spec, 5).limits == (
        CoreLimit("charge()", 3),
        CoreLimit("all tasks ()", 5),
    )
    assert with_cluster_limit(definition_of(sweep).spec, 5).limits == ()


def test_in_order_option_implies_a_concurrency_limit_of_one() -> None:
    @zhero.task(in_order=True)
    def deploy() -> None: ...

    assert definition_of(deploy).spec.limits == (CoreLimit("deploy()", 1, in_order=True),)
    with pytest.raises(TaskInvalid, match=r"^task deploy: `in_order` runs one job at a time"):
        zhero.task(in_order=True, max_running=2, name="deploy")(print)


def test_parameter_annotation_can_define_a_concurrency_limit_per_argument_value() -> None:
    @zhero.task
    def sync(
        customer: Annotated[int, Limit(running=1)], plan: Annotated[Plan, Limit("plan", running=5)] = Plan.FREE
    ) -> None:
        """The enum default is encoded as its value."""

    assert definition_of(sync).spec.limits == (
        CoreLimit("sync(customer)", 1, "customer"),
        CoreLimit("plan", 5, "plan", encode("free", "plan")),
    )


def test_class_and_method_tasks_support_limits() -> None:
    class Sync(zhero.Task):
        name = "sync"
        max_running = 2

        def run(self, customer: Annotated[int, Limit(running=1)]) -> None: ...

    class Mailer:
        @zhero.task(rate="5/s")
        def send(self, to: Annotated[str, Limit(in_order=True)]) -> None: ...

    assert [limit.name for limit in definition_of(Sync()).spec.limits] == ["sync()", "sync(customer)"]
    assert [limit.name for limit in definition_of(Mailer().send).spec.limits] == ["send()", "send(to)"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"running": 0}, "at least 1"),
        ({"rate": "fast"}, "'100/min'"),
        ({"rate": "0/s"}, "from 1 to"),
        ({"running": 1, "burst": 3}, "requires rate"),
        ({"rate": "5/s", "burst": 0}, "at least 1"),
        ({"running": 2, "in_order": True}, "one job at a time"),
        ({}, "a limit needs"),
        ({"name": "sync()", "running": 1}, "without parentheses"),
        ({"name": " ", "running": 1}, "without parentheses"),
    ],
)
def test_invalid_limit_is_rejected_on_creation(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(TaskInvalid, match=message):
        Limit(**arguments)


def test_broadcast_task_cannot_have_a_limit() -> None:
    with pytest.raises(
        TaskInvalid, match=r"^task sweep: the limit on folder: a limit cannot be combined with scope='all'"
    ):

        @zhero.task(scope="all")
        def sweep(folder: Annotated[str, Limit(running=1)]) -> None: ...


def test_limit_in_a_type_annotation_with_an_undefined_name_is_rejected() -> None:
    def sync(customer: Annotated[Unknown, Limit(running=1)]) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    sync_task = zhero.task(sync)  # no error yet: the name could be defined later in the module
    with pytest.raises(TaskInvalid, match=r"^task sync: the annotation of customer cannot be evaluated"):
        zhero.Node([sync_task])


def test_limits_with_the_same_name_must_be_equal() -> None:
    @zhero.task(limits=[STRIPE])
    def charge() -> None: ...

    @zhero.task(limits=[Limit("stripe", running=5)])
    def refund() -> None: ...

    with pytest.raises(TaskInvalid, match=r"^task refund: the limit 'stripe' has different settings in task charge"):
        zhero.Node([charge, refund])
    zhero.Node([charge, zhero.task(limits=[STRIPE], name="refund")(print)])
