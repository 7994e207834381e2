"""Tests that a decorated function still behaves like a function, and that a method task binds to its object."""

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
import math
import pickle
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest

from tests.support.fake_hub import FakeHub, handler_of
from zhero._api.tasks.decorator import task, task_from
from zhero._api.tasks.loader import load
from zhero._api.tasks.running_nodes import running_nodes
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import definition_of
from zhero._model.codec.values import decode
from zhero._system.errors import ParamsInvalid, TaskDuplicate, TaskInvalid


@pytest.fixture
def hub() -> Iterator[FakeHub]:
    """A fake node, registered as the only running node."""
    fake = FakeHub()
    running_nodes.append(fake)
    yield fake
    running_nodes.remove(fake)


@task
async def send_email(to: str, subject: str = "hi") -> str:
    """Send one."""
    return f"{to}: {subject}"


@task
def add(a: int, b: int = 1) -> int:
    return a + b


def forwarding(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return inner


decorated = forwarding(send_email)


class Mailer:
    def __init__(self, sender: str) -> None:
        self.sender = sender

    @task(description="of an object")
    async def send(self, to: str = "all") -> str:
        return f"{self.sender} -> {to}"

    @task
    @classmethod
    def kind(cls, length: int) -> str:
        return cls.__name__[:length]

    @task
    @staticmethod
    async def later(to: str) -> str:
        return to

    @staticmethod
    @task
    def now(to: str) -> str:
        return to

    @task
    def in_a_namespace(to: str) -> str:  # type: ignore[misc]
        return to

    @task(executor="process")
    def elsewhere(self) -> str:
        return self.sender


mailer = Mailer("shop")
elsewhere = mailer.elsewhere


def test_inspect_module_sees_the_wrapped_function() -> None:
    assert inspect.iscoroutinefunction(send_email)
    assert not inspect.iscoroutinefunction(add)
    assert inspect.iscoroutinefunction(task(name="part")(functools.partial(send_email.__wrapped__, "ann")))
    assert inspect.iscoroutinefunction(send_email.options(priority=1))
    assert inspect.iscoroutinefunction(mailer.send)
    assert add.__defaults__ == (1,)
    assert add.__code__ is add.__wrapped__.__code__
    assert str(inspect.signature(mailer.send)) == "(to: 'str' = 'all') -> 'str'"


def test_task_made_from_a_partial_uses_the_description_of_its_function() -> None:
    assert task(name="part")(functools.partial(send_email, "ann")).description == "Send one."


def test_task_has_no_code_attribute_if_the_wrapped_callable_has_none() -> None:
    partial_task = task(name="length")(functools.partial(math.gcd, 8))
    assert not hasattr(partial_task, "__code__")
    assert not inspect.iscoroutinefunction(partial_task)


@pytest.mark.parametrize("defined_task", [send_email, add], ids=str)
def test_task_is_pickled_and_copied_by_name(defined_task: Task) -> None:
    assert pickle.loads(pickle.dumps(defined_task)) is defined_task
    assert copy.deepcopy(defined_task) is defined_task


def test_pickled_copy_keeps_its_job_options(hub: FakeHub) -> None:
    clone = pickle.loads(pickle.dumps(add.options(priority=3).on(hub).options(run_in=2)))
    assert (clone.__zhero__.options.priority, clone.__zhero__.options.run_in_ms, definition_of(clone).options) == (
        3,
        2000,
        definition_of(add).options,
    )
    assert clone(1, 2) == 3


def test_method_task_is_pickled_with_its_object() -> None:
    restored = pickle.loads(pickle.dumps(Mailer("bob").send))
    assert asyncio.run(restored("ann")) == "bob -> ann"


class Sized(Task):
    name = "sized"

    def __init__(self, size: int) -> None:
        self.size = size

    def run(self, n: int) -> int:
        return self.size * n


def test_class_task_is_pickled_with_its_attributes() -> None:
    restored = pickle.loads(pickle.dumps(Sized(7).options(priority=2)))
    assert (restored.run(3), restored.__zhero__.options.priority, definition_of(restored).spec) == (
        21,
        2,
        definition_of(Sized(1)).spec,
    )


def test_task_can_be_mocked_like_a_function() -> None:
    with mock.patch(f"{__name__}.send_email", autospec=True) as fake:
        fake.return_value = "faked"
        assert asyncio.run(send_email("ann")) == "faked"
    with mock.patch.object(send_email, "enqueue") as enqueue:
        asyncio.run(send_email.enqueue("ann"))
    enqueue.assert_awaited_once_with("ann")
    assert asyncio.run(send_email("ann")) == "ann: hi"


def test_task_can_be_wrapped_by_another_decorator() -> None:
    assert asyncio.run(decorated("ann")) == "ann: hi"
    assert decorated.__name__ == "send_email"


def test_enqueue_many_method_sends_all_jobs_in_one_request(hub: FakeHub) -> None:
    jobs = asyncio.run(add.options(priority=2).enqueue_many([{"a": 1}, {"a": 2, "b": 3}]))
    (call,) = hub.enqueued
    assert [decode(data) for _, data in call.jobs] == [{"a": 1}, {"a": 2, "b": 3}]
    assert (call.priority, len(jobs)) == (2, 2)
    for wrong in ([{"a": 1}, {"b": 1}], [{"a": 1}, 2]):
        with pytest.raises(ParamsInvalid, match="task add: "):
            asyncio.run(add.enqueue_many(wrong))  # type: ignore[arg-type]
    assert len(hub.enqueued) == 1


# --- methods ---


@pytest.mark.parametrize(
    ("method", "params", "result"),
    [
        (mailer.send, {"to": "ann"}, "shop -> ann"),
        (mailer.kind, {"length": 4}, "Mail"),
        (Mailer.kind, {"length": 4}, "Mail"),
        (mailer.later, {"to": "ann"}, "ann"),
        (Mailer.later, {"to": "ann"}, "ann"),
        (mailer.now, {"to": "ann"}, "ann"),
        (Mailer.in_a_namespace, {"to": "ann"}, "ann"),
        (mailer.in_a_namespace, {"to": "ann"}, "ann"),
    ],
)
def test_method_task_is_enqueued_without_the_self_argument(method: Any, params: Any, result: str, hub: FakeHub) -> None:
    asyncio.run(method.enqueue(*params.values()))
    assert [decode(data) for _, data in hub.enqueued[0].jobs] == [params]
    made = handler_of(method, hub).call(params)
    assert (asyncio.run(made) if inspect.isawaitable(made) else made) == result
    ran = method.run(**params)
    assert (asyncio.run(ran) if inspect.isawaitable(ran) else ran) == result


def test_bound_method_keeps_its_options() -> None:
    assert (mailer.send.name, mailer.send.description) == ("send", "of an object")
    assert mailer.send.options(priority=2).__zhero__.options.priority == 2


@pytest.mark.parametrize(
    "use",
    [
        lambda: asyncio.run(Mailer.send.enqueue(mailer, "ann")),
        lambda: Mailer.send.enqueue_soon("ann"),
        lambda: Mailer.send.run("ann"),
        lambda: handler_of(Mailer.send),
    ],
)
def test_unbound_method_task_is_rejected_with_advice(use: Callable[[], object], hub: FakeHub) -> None:
    with pytest.raises(TaskInvalid, match=r"task send: Mailer\.send is a method and needs an object\. .*`obj\.send`"):
        use()
    assert hub.calls == []


def test_loading_the_same_method_from_two_objects_raises_a_duplicate_task_error() -> None:
    assert [restored.name for restored in load([mailer.send, mailer.send, mailer.send.options(priority=3)])] == ["send"]
    with pytest.raises(TaskDuplicate):
        load([mailer.send, Mailer("bob").send])


def test_task_wrapped_in_classmethod_is_bound_to_the_class() -> None:
    class Report:
        @classmethod
        @task
        def title(cls, end: str) -> str:
            return cls.__name__ + end

    assert handler_of(task_from(Report.title)).call({"end": "!"}) == "Report!"


def test_method_must_be_assigned_to_a_global_variable_to_run_in_a_subprocess() -> None:
    source = handler_of(elsewhere).source
    assert source is not None
    assert source.attribute == "elsewhere"
    with pytest.raises(
        TaskInvalid, match=r"cannot import a bound method: .*top level of .*`elsewhere = obj\.elsewhere`"
    ):
        handler_of(Mailer("bob").elsewhere)
