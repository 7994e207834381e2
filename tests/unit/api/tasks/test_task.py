"""Tests of task definitions in every form, inline runs, and the choice of a node."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.fake_hub import FakeHub, handler_of
from zhero._api.tasks.decorator import task, task_from
from zhero._api.tasks.running_nodes import running_nodes
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import definition_of
from zhero._model.codec.values import decode
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import PAYLOAD_MAX_BYTES
from zhero._model.schema.values import Header, Run, TaskSpec
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.children.imports import find_function
from zhero._runtime.executor.context import RUNNING, RunningJob
from zhero._system.errors import NotBound, ParamsInvalid, TaskInvalid


@pytest.fixture
def hub() -> Iterator[FakeHub]:
    """A fake node, registered as the only running node."""
    fake = FakeHub()
    running_nodes.append(fake)
    yield fake
    running_nodes.remove(fake)


@task(description="send one email", timeout=30, retries=5, priority=3)
async def send_email(to: str, subject: str = "hi") -> str:
    """Overridden by the description option."""
    return f"{to}: {subject}"


@task
def add(a: int, b: int) -> int:
    """Add two numbers.

    This line is not part of the description.
    """
    return a + b


class Clean(Task):
    """Delete what is old."""

    name = "clean"
    scope = "all"
    frequency = 60_000
    result_ttl = timedelta(minutes=5)

    async def run(self, max_bytes: int = 10) -> list[Any]:
        return [type(self).__name__, max_bytes]


def say_hi(api: Any, params: dict[str, Any]) -> str:
    api.log("hi", "green")
    return f"hi {params}"


DICT_FORM: dict[str, Any] = {
    "name": "sayHi",
    "description": "I say hi",
    "scope": "any",
    "frequency": 1000,
    "run": say_hi,
}

# --- forms of definition ----------------------------------------------------------------------------------------------


def test_decorated_function_is_a_task_with_its_options() -> None:
    assert isinstance(send_email, Task)
    assert replace(definition_of(send_email).spec, shape=b"") == TaskSpec("send_email", priority=3)
    assert send_email.description == "send one email"
    definition = definition_of(send_email).options
    assert (definition.timeout_ms, definition.retries, definition.backoff) == (30_000, 5, Backoff())


def test_decorated_function_still_behaves_like_the_function() -> None:
    assert asyncio.run(send_email("ann", subject="x")) == "ann: x"
    assert add(1, b=2) == 3
    assert add.__name__ == "add"
    assert add.__module__ == __name__
    assert (add.__doc__ or "").startswith("Add two numbers.")
    assert str(inspect.signature(add)) == "(a: 'int', b: 'int') -> 'int'"


def test_description_defaults_to_first_docstring_line() -> None:
    assert add.description == "Add two numbers."
    assert Clean().description == "Delete what is old."


def test_attributes_of_a_task_subclass_become_task_options() -> None:
    clean = Clean()
    assert replace(definition_of(clean).spec, shape=b"") == TaskSpec("clean", "all", 60_000, result_ttl_ms=300_000)
    assert clean.name == "clean"


def test_subclass_inherits_options() -> None:
    class Cleaner(Clean):
        name = "cleaner"
        retries = 2

    assert replace(definition_of(Cleaner()).spec, shape=b"") == TaskSpec(
        "cleaner", "all", 60_000, result_ttl_ms=300_000
    )
    assert definition_of(Cleaner()).options.retries == 2


def test_class_and_decorator_have_the_same_defaults() -> None:
    class Plain(Task):
        name = "plain"

        def run(self) -> None: ...

    @task(name="plain")
    def plain() -> None: ...

    assert definition_of(Plain()).options == definition_of(plain).options


@pytest.mark.parametrize("shape", [dict, lambda fields: SimpleNamespace(**fields)])
def test_dict_or_object_defines_a_task(shape: Callable[[dict[str, Any]], object]) -> None:
    defined_task = task_from(shape({**DICT_FORM, "toAnnounce": False}))
    assert replace(definition_of(defined_task).spec, shape=b"") == TaskSpec("sayHi", "any", 1000, announce=False)
    assert defined_task.description == "I say hi"


def test_object_that_defines_a_task_may_have_extra_attributes() -> None:
    class SayHi:
        name = "sayHi"
        description = "I say hi"
        scope = "any"
        frequency = 0

        def __init__(self) -> None:
            self.greeting = "hello"

        async def run(self, api: object, params: dict[str, Any]) -> str:
            return self.greeting

    defined_task = task_from(SayHi())
    assert handler_of(defined_task).mode == "async"
    assert asyncio.run(definition_of(defined_task).call({}, None)) == "hello"


def test_task_can_be_given_as_an_instance_or_as_a_class() -> None:
    assert task_from(add) is add
    assert isinstance(task_from(Clean), Clean)


# --- bad definitions ---


@pytest.mark.parametrize("missing", sorted(DICT_FORM))
def test_dict_definition_requires_every_field(missing: str) -> None:
    with pytest.raises(TaskInvalid, match=f"{missing} is missing"):
        task_from({field: value for field, value in DICT_FORM.items() if field != missing})


@pytest.mark.parametrize(
    ("field", "wrong"),
    [("name", 5), ("description", None), ("scope", "some"), ("frequency", "1000"), ("run", "no function")],
)
def test_dict_definition_rejects_invalid_values(field: str, wrong: object) -> None:
    with pytest.raises(TaskInvalid, match=f"^task .*: {field}="):
        task_from({**DICT_FORM, field: wrong})


def test_unknown_option_error_suggests_the_closest_name() -> None:
    with pytest.raises(TaskInvalid, match=r"task add: unknown option 'retry'; did you mean retries\?"):
        task(retry=3)(add.__wrapped__)  # type: ignore[call-overload,attr-defined]
    with pytest.raises(TaskInvalid, match=r"task sayHi: unknown option 'frequncy'; did you mean frequency\?"):
        task_from({**DICT_FORM, "frequncy": 5})
    with pytest.raises(TaskInvalid, match=r"unknown option frequncy; did you mean frequency\?"):
        task_from(SimpleNamespace(**DICT_FORM, frequncy=5))


def test_error_for_a_too_short_interval_names_the_task_and_the_option() -> None:
    with pytest.raises(TaskInvalid, match=r"task tick: frequency=5: .*no unit"):

        @task(frequency=5)
        def tick() -> None: ...


def test_class_with_invalid_option_fails_at_definition() -> None:
    with pytest.raises(TaskInvalid, match=r"class .*Wrong: frequency=5: .*milliseconds"):

        class Wrong(Task):
            frequency = 5


def test_class_with_misspelled_option_fails_at_definition() -> None:
    with pytest.raises(TaskInvalid, match=r"class .*Wrong: unknown option frequncy; did you mean frequency\?"):

        class Wrong(Task):
            frequncy = 1000


def test_class_without_name_or_run_fails_at_instantiation() -> None:
    class Nameless(Task):
        def run(self) -> None: ...

    class Idle(Task):
        name = "idle"

    with pytest.raises(TaskInvalid, match=r"class .*Nameless: name is missing"):
        Nameless()
    with pytest.raises(TaskInvalid, match=r"class .*Idle: the method `run` is missing"):
        Idle()


@pytest.mark.parametrize("wrong", [5, "sayHi", None, len, lambda: None])
def test_objects_that_do_not_define_a_task_are_rejected(wrong: object) -> None:
    with pytest.raises(TaskInvalid):
        task_from(wrong)


class NotATask:
    def run(self) -> None: ...


@pytest.mark.parametrize("wrong", [5, NotATask, add, "name"])
def test_decorator_accepts_only_functions(wrong: Any) -> None:
    with pytest.raises(TaskInvalid):
        task(wrong)


def test_lambda_requires_the_name_option() -> None:
    with pytest.raises(TaskInvalid, match="name is missing"):
        task(lambda: None)
    assert task(name="quick")(lambda: None).name == "quick"


def test_generator_function_is_rejected() -> None:
    with pytest.raises(TaskInvalid, match="task numbers: run: a generator cannot be a task"):

        @task
        def numbers() -> Iterator[int]:
            yield 1


def test_task_function_that_expects_a_callback_is_rejected() -> None:
    def run(api: object, params: dict[str, Any], next: Any) -> None: ...

    with pytest.raises(TaskInvalid, match=r"task sayHi: run: .*instead of using a callback"):
        task_from({**DICT_FORM, "run": run})


# --- executors --------------------------------------------------------------------------------------------------------


async def async_function() -> None: ...
def plain_function() -> None: ...
def with_api(api: object) -> None: ...


@pytest.mark.parametrize(
    ("function", "executor", "mode"),
    [
        (async_function, "auto", "async"),
        (async_function, "async", "async"),
        (async_function, "process", "process"),
        (plain_function, "auto", "thread"),
        (plain_function, "thread", "thread"),
        (plain_function, "process", "process"),
        (with_api, "auto", "thread"),
    ],
)
def test_executor_is_chosen_by_the_option_and_by_whether_the_function_is_async(
    function: Callable[..., Any], executor: Any, mode: str
) -> None:
    assert handler_of(task(name="it", executor=executor)(function)).mode == mode


@pytest.mark.parametrize(
    ("function", "executor", "message"),
    [
        (plain_function, "async", "would block the event loop"),
        (async_function, "thread", "cannot run in a thread"),
        (with_api, "process", "cannot take the parameter `api`"),
        (lambda: None, "process", "top level of a module"),
    ],
)
def test_executor_that_cannot_run_the_task_function_is_rejected(
    function: Callable[..., Any], executor: Any, message: str
) -> None:
    with pytest.raises(TaskInvalid, match=f"task it: executor='{executor}': .*{message}"):
        task(name="it", executor=executor)(function)


def test_local_class_cannot_run_in_a_process() -> None:
    class Local(Task):
        name = "local"
        executor = "process"

        def run(self) -> None: ...

    with pytest.raises(TaskInvalid, match=r"executor='process': .*top level"):
        Local()


class Sized(Task):
    name = "sized"
    executor = "process"

    def __init__(self, size: int = 1) -> None:
        self.size = size

    def run(self) -> int:
        return self.size


@task(executor="process")
def in_a_child(n: int) -> int:
    return n


larger = Sized(7)


@pytest.mark.parametrize(
    ("defined_task", "attribute"), [(in_a_child, "in_a_child"), (Sized(), "Sized"), (larger, "larger")], ids=str
)
def test_handler_records_the_import_path_for_child_processes(defined_task: Task, attribute: str) -> None:
    source = handler_of(defined_task).source
    assert source is not None
    assert (source.module, source.path) == (__name__, __file__)
    assert (source.attribute, source.name) == (attribute, defined_task.name)


def takes_n(n: int) -> int:
    return n


@pytest.mark.parametrize(
    ("defined_task", "params", "result"),
    [
        (in_a_child, {"n": 3}, 3),
        (Sized(), {}, 1),
        (larger, {}, 7),
        (task_from({**DICT_FORM, "run": takes_n, "frequency": 0, "executor": "process"}), {"n": 3}, 3),
    ],
    ids=str,
)
def test_child_process_finds_the_task_by_import_path(defined_task: Task, params: dict[str, Any], result: int) -> None:
    source = handler_of(defined_task).source
    assert source is not None
    assert find_function(source)(params) == result


def test_task_defined_by_a_dict_cannot_run_in_a_child_process() -> None:
    defined_task = task_from({**DICT_FORM, "run": takes_params, "executor": "process"})
    with pytest.raises(TaskInvalid, match="decorate the function with"):
        handler_of(defined_task)


def takes_params(params: dict[str, Any]) -> int:
    return len(params)


def test_handler_has_the_execution_mode_timeout_and_retries_of_its_task() -> None:
    handler = handler_of(send_email)
    assert (handler.name, handler.mode, handler.timeout_ms, handler.retries) == ("send_email", "async", 30_000, 5)
    assert handler.source is None
    assert asyncio.run(handler.call({"to": "ann"})) == "ann: hi"


def test_task_function_receives_the_node_in_the_parameter_named_api(hub: FakeHub) -> None:
    assert handler_of(task_from(DICT_FORM), hub).call({"a": 1}) == "hi {'a': 1}"
    assert hub.logged == [("hi", "green")]


# --- inline ---


def test_inline_run_returns_the_result_without_a_node() -> None:
    assert asyncio.run(send_email.run("ann", subject="x")) == "ann: x"
    assert add.run(1, b=2) == 3
    assert asyncio.run(Clean().run(3)) == ["Clean", 3]


def test_inline_run_copies_its_arguments() -> None:
    given: list[Any] = [1, (2, {3})]

    @task
    def change(values: list[Any]) -> list[Any]:
        values.append("changed")
        return values

    assert change.run(given) == [1, (2, {3}), "changed"]
    assert given == [1, (2, {3})]


def test_calling_a_task_class_directly_does_not_modify_the_arguments_of_the_caller() -> None:
    class Change(Task):
        name = "change"

        def run(self, values: list[int]) -> list[int]:
            values.append(5)
            return values

    given = [1]
    assert Change().run(given) == [1, 5]
    assert given == [1]


def test_subclass_may_call_super_run() -> None:
    class Cleaner(Clean):
        name = "cleaner"

        async def run(self, max_bytes: int = 10) -> list[Any]:
            return [*await super().run(max_bytes * 2), "cleaner"]

    assert asyncio.run(Cleaner().run(3)) == ["Cleaner", 6, "cleaner"]


@pytest.mark.parametrize("run", [add.run, add.enqueue_soon, lambda **given: asyncio.run(add.enqueue(**given))])
def test_inline_and_queued_calls_reject_the_same_arguments(run: Callable[..., Any], hub: FakeHub) -> None:
    with pytest.raises(ParamsInvalid, match="task add: argument 'b' is missing"):
        run(a=1)
    with pytest.raises(ParamsInvalid, match="task add: unexpected argument 'c'"):
        run(a=1, b=2, c=3)
    with pytest.raises(ParamsInvalid, match=r"task add: params\['b'\]"):
        run(a=1, b=object())
    assert hub.calls == []


def test_inline_run_propagates_exceptions() -> None:
    @task
    async def fail() -> None:
        raise LookupError("nothing here")

    with pytest.raises(LookupError, match="nothing here"):
        asyncio.run(fail.run())


def test_running_a_task_inline_passes_the_node_as_the_api_argument(hub: FakeHub) -> None:
    defined_task = task_from(DICT_FORM)
    assert defined_task.run(a=1) == "hi {'a': 1}"
    assert defined_task.run({"a": 1}) == "hi {'a': 1}"
    other = FakeHub()
    assert defined_task.on(other).run(a=1) == "hi {'a': 1}"
    assert defined_task.run(other, {"a": 1}) == "hi {'a': 1}"
    assert (len(hub.logged), len(other.logged)) == (2, 2)


def test_node_argument_is_optional_when_calling_the_run_method_of_a_task(hub: FakeHub) -> None:
    class Hi(Task):
        name = "hi"

        def run(self, api: FakeHub, params: dict[str, Any]) -> Any:
            return (api, params)

    other = FakeHub()
    assert Hi().run(other, {"a": 1}) == (other, {"a": 1})
    assert Hi().run({"a": 1}) == (hub, {"a": 1})  # type: ignore[call-arg,arg-type]
    assert Hi().on(other).run(a=1) == (other, {"a": 1})  # type: ignore[call-arg]


# --- choice of a node -------------------------------------------------------------------------------------------------


def test_task_uses_the_only_running_node(hub: FakeHub) -> None:
    job = asyncio.run(send_email.enqueue("ann"))
    (call,) = hub.enqueued
    assert call.task == "send_email"
    assert [(f"{job_id:032x}", decode(data)) for job_id, data in call.jobs] == [(job.id, {"to": "ann"})]


def test_task_uses_the_node_passed_to_its_on_method(hub: FakeHub) -> None:
    other = FakeHub()
    asyncio.run(send_email.on(other).enqueue("ann"))
    assert (len(hub.calls), len(other.calls)) == (0, 1)


def test_task_uses_the_node_of_the_current_job(hub: FakeHub) -> None:
    other = FakeHub()
    run = Run(JobId(1), Header("outer"), b"", 1, 1, 0, 0)

    async def job() -> None:
        RUNNING.set(RunningJob(run, other))
        await send_email.enqueue("ann")

    asyncio.run(job())
    assert (len(hub.calls), len(other.calls)) == (0, 1)


def test_enqueuing_without_a_running_node_raises_notbound() -> None:
    with pytest.raises(NotBound, match="task send_email: no node is running in this process; start one"):
        asyncio.run(send_email.enqueue("ann"))


def test_enqueuing_while_several_nodes_are_running_raises_notbound(hub: FakeHub) -> None:
    other = FakeHub()
    running_nodes.append(other)
    try:
        with pytest.raises(NotBound, match=r"2 nodes are running in this process; choose one: .*\.on\(node\)"):
            asyncio.run(send_email.enqueue("ann"))
        with pytest.raises(NotBound):
            send_email.enqueue_soon("ann")
    finally:
        running_nodes.remove(other)


def test_invalid_arguments_are_reported_before_a_missing_node() -> None:
    with pytest.raises(ParamsInvalid):
        asyncio.run(send_email.enqueue(topic="x"))  # type: ignore[call-arg]


# --- options of a job ---


def test_options_apply_only_to_the_returned_copy(hub: FakeHub) -> None:
    async def main() -> None:
        await send_email.options(run_in=30, priority=5, announce=False).enqueue("ann")
        await send_email.options(id="one").on(hub).enqueue("ann")
        await send_email.enqueue("ann")

    asyncio.run(main())
    later, keyed, plain = hub.enqueued
    assert (later.delay_ms, later.priority, later.announce, later.keyed) == (30_000, 5, False, False)
    assert (keyed.jobs[0][0], keyed.keyed) == (keyed_id("send_email", "one"), True)
    assert (plain.delay_ms, plain.priority, plain.announce, plain.keyed) == (0, None, None, False)


def test_chained_options_are_merged(hub: FakeHub) -> None:
    asyncio.run(send_email.options(run_in=30, priority=5).options(run_in=1).enqueue("ann"))
    assert (hub.enqueued[0].delay_ms, hub.enqueued[0].priority) == (1000, 5)


def test_invalid_job_option_is_rejected_immediately() -> None:
    with pytest.raises(ParamsInvalid, match="run_in=-1"):
        send_email.options(run_in=-1)


def test_copy_with_options_behaves_like_the_task() -> None:
    class Sum(Task):
        name = "sum"

        def __init__(self, start: int) -> None:
            self.start = start

        def run(self, n: int) -> int:
            return self.start + n

    defined_task = Sum(40)
    clone = defined_task.options(priority=1)
    assert isinstance(clone, Sum)
    assert (clone.start, clone.run(2), clone.name, definition_of(clone).options) == (
        40,
        42,
        "sum",
        definition_of(defined_task).options,
    )
    assert definition_of(send_email.options(priority=1)).options is definition_of(send_email).options
    assert add.options(priority=1)(1, 2) == 3


@pytest.mark.release
def test_inline_run_accepts_arguments_above_the_payload_limit() -> None:
    @task
    def measure(data: bytes) -> int:
        return len(data)

    assert measure.run(bytes(PAYLOAD_MAX_BYTES + 1)) == PAYLOAD_MAX_BYTES + 1
