"""Tests of every combination of callable, decorator and executor, both queued and inline.

Each combination must either return what a direct call returns, or be rejected with advice when the task is defined.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

from tests.support.executor import Harness
from tests.support.fake_hub import handler_of
from zhero._api.tasks.decorator import task
from zhero._model.codec.values import decode
from zhero._runtime.executor.children.imports import find_function
from zhero._system.errors import TaskInvalid

Function = Callable[..., Any]

EXECUTORS = ("auto", "async", "thread", "process")


def plain(n: int, more: int = 1) -> int:
    return n + more


async def coroutine(n: int, more: int = 1) -> int:
    await asyncio.sleep(0)
    return n + more


class Adder:
    def __call__(self, n: int, more: int = 1) -> int:
        return n + more

    def method(self, n: int, more: int = 1) -> int:
        return n + more

    @classmethod
    async def of_class(cls, n: int, more: int = 1) -> int:
        return n + more


class AsyncAdder:
    async def __call__(self, n: int, more: int = 1) -> int:
        return n + more


def nested() -> Function:
    def inner(n: int, more: int = 1) -> int:
        return n + more

    return inner


def generator(n: int, more: int = 1) -> Iterator[int]:
    yield n + more


async def async_generator(n: int, more: int = 1) -> AsyncIterator[int]:
    yield n + more


BLOCKS, NOT_IN_THREAD = "would block the event loop", "cannot run in a thread"
NOT_IMPORTABLE, YIELDS = "at the top level of a module", "a generator cannot be a task"

FORMS: dict[str, tuple[Function, dict[str, str]]] = {
    "function": (plain, {"async": BLOCKS}),
    "coroutine function": (coroutine, {"thread": NOT_IN_THREAD}),
    "lambda": (lambda n, more=1: n + more, {"async": BLOCKS, "process": NOT_IMPORTABLE}),
    "nested function": (nested(), {"async": BLOCKS, "process": NOT_IMPORTABLE}),
    "partial": (functools.partial(plain, more=1), {"async": BLOCKS, "process": NOT_IMPORTABLE}),
    "partial of a coroutine function": (
        functools.partial(coroutine, more=1),
        {"thread": NOT_IN_THREAD, "process": NOT_IMPORTABLE},
    ),
    "object that is called": (Adder(), {"async": BLOCKS, "process": NOT_IMPORTABLE}),
    "object that is awaited": (AsyncAdder(), {"thread": NOT_IN_THREAD, "process": NOT_IMPORTABLE}),
    "method of an object": (Adder().method, {"async": BLOCKS, "process": NOT_IMPORTABLE}),
    "method of a class": (Adder.of_class, {"thread": NOT_IN_THREAD, "process": NOT_IMPORTABLE}),
    "generator": (generator, dict.fromkeys(EXECUTORS, YIELDS)),
    "async generator": (async_generator, dict.fromkeys(EXECUTORS, YIELDS)),
}
"""For each kind of callable: a function that adds one, and the error of each executor that rejects it."""


def no_decorator(function: Function) -> Function:
    return function


def plain_decorator(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return inner


def async_decorator(function: Function) -> Function:
    @functools.wraps(function)
    async def inner(*args: Any, **kwargs: Any) -> Any:
        subject = function(*args, **kwargs)
        return await subject if inspect.isawaitable(subject) else subject

    return inner


def injecting_decorator(function: Function) -> Function:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, more=1, **kwargs)

    return inner


DECORATORS = (no_decorator, plain_decorator, async_decorator, injecting_decorator)


def expected_error(form: str, decorator: Function, executor: str) -> str | None:
    """Return the expected error for a combination, or None if it should run."""
    error = FORMS[form][1].get(executor)
    if decorator is no_decorator or (error == NOT_IMPORTABLE and not form.startswith("method")):
        return error  # a decorated method is a plain function, which a child process can import by name
    if decorator is async_decorator:
        return NOT_IN_THREAD if executor == "thread" else None
    # A plain decorator may return an awaitable. That is known only after the call, so every executor awaits it.
    return BLOCKS if executor == "async" and error == BLOCKS else None


async def resolve(subject: Any) -> Any:
    return await subject if inspect.isawaitable(subject) else subject


@pytest.mark.slow
@pytest.mark.parametrize("executor", EXECUTORS)
@pytest.mark.parametrize("decorator", DECORATORS, ids=lambda item: item.__name__)
@pytest.mark.parametrize("form", [item for item in FORMS if "generator" not in item])
def test_task_returns_the_same_result_as_a_direct_call_on_every_supported_executor(
    form: str, decorator: Function, executor: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = decorator(FORMS[form][0])
    error = expected_error(form, decorator, executor)
    define = task(name="it", executor=executor)
    if error is not None:
        with pytest.raises(TaskInvalid, match=f"^task it: executor='{executor}': .*{error}"):
            define(function)
        return
    subject = define(function)
    monkeypatch.setitem(globals(), "it", subject)  # bind it in the module, as a decorator would
    handler = handler_of(subject)

    async def scenario() -> tuple[Any, Any, Any]:
        called, inline = await resolve(subject(6)), await resolve(subject.run(6))
        if handler.source is not None:
            return called, inline, await resolve(find_function(handler.source)({"n": 6}))
        async with Harness(handler) as stage:
            return called, inline, decode((await stage.run("it", n=6)).outcome.result)

    assert asyncio.run(scenario()) == (7, 7, 7)


@pytest.mark.parametrize("executor", EXECUTORS)
@pytest.mark.parametrize("form", [item for item in FORMS if "generator" in item])
def test_every_executor_rejects_generators(form: str, executor: Any) -> None:
    function, refused = FORMS[form]
    with pytest.raises(TaskInvalid, match=refused[executor]):
        task(name="it", executor=executor)(function)
