"""Tests of middleware around runs and enqueues, and of the headers that jobs carry."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero.testing import TestNode

SEEN: list[str] = []
NAME: ContextVar[str] = ContextVar("name")


@contextmanager
def outer() -> Iterator[None]:
    SEEN.append(f"outer {zhero.current().task}")
    NAME.set("set by the middleware")
    try:
        yield
    except ValueError as error:
        SEEN.append(f"raised {error}")
        raise
    finally:
        SEEN.append("outer ends")


@contextmanager
def inner() -> Iterator[None]:
    SEEN.append("inner")
    yield
    SEEN.append("inner ends")


@zhero.task
async def waits() -> str:
    await asyncio.sleep(0.01)
    SEEN.append("runs")
    return NAME.get()


@zhero.task
def plain() -> str:
    SEEN.append("runs")
    return NAME.get()


@zhero.task
async def fails() -> None:
    await asyncio.sleep(0)
    raise ValueError("so")


async def run(task: Any) -> Any:
    SEEN.clear()
    async with TestNode([waits, plain, fails], middleware=[outer, inner]):
        return await (await task.enqueue()).result(timeout=10)


@pytest.mark.parametrize("task", [waits, plain])
def test_job_is_wrapped_by_all_middleware_in_order(task: Any) -> None:
    assert asyncio.run(run(task)) == "set by the middleware"
    assert [f"outer {task.name}", "inner", "runs", "inner ends", "outer ends"] == SEEN


def test_middleware_sees_the_task_exception() -> None:
    with pytest.raises(zhero.JobFailed, match="so"):
        asyncio.run(run(fails))
    assert SEEN == ["outer fails", "inner", "raised so", "outer ends"]


def test_node_rejects_invalid_middleware() -> None:
    with pytest.raises(zhero.ConfigError, match="context manager"):
        zhero.Node(middleware=[outer()])  # type: ignore[list-item]


# --- enqueue hooks ----------------------------------------------------------------------------------------------------

LANGUAGE: ContextVar[str] = ContextVar("language")
USER: ContextVar[str | None] = ContextVar("user", default=None)


class Traced(zhero.Middleware):
    """Middleware that records its calls and sets a header with its name."""

    def __init__(self, name: str) -> None:
        self._name = name

    @contextmanager
    def run(self) -> Iterator[None]:
        SEEN.append(f"run {self._name} {zhero.current().headers.get(self._name)}")
        yield

    @contextmanager
    def enqueue(self, context: zhero.EnqueueContext) -> Iterator[None]:
        SEEN.append(f"enqueue {self._name} {context.task} {len(context.job_ids)} {context.delayed}")
        context.headers[self._name] = f"sent with {context.task}"
        try:
            yield
        except zhero.ZheroError as error:
            SEEN.append(f"refused {type(error).__name__}")
            raise
        SEEN.append(f"accepted {self._name}")


@zhero.task(middleware=[Traced("own")])
async def traced() -> dict[str, str]:
    return zhero.current().headers


@zhero.task(retries=1, backoff=0, middleware=[zhero.Carry(LANGUAGE, USER)])
def greets() -> list[str | None]:
    if zhero.current().attempt == 1:
        raise ValueError("once more")
    return [LANGUAGE.get(), USER.get()]


HEADERS = {"node": "sent with traced", "own": "sent with traced"}
ENQUEUE_METHODS = {
    "enqueue": lambda node: traced.enqueue(),
    "options": lambda node: traced.options(priority=1).enqueue(),
    "by name": lambda node: node.enqueue("traced"),
    "draft": lambda node: node.task({"name": "traced"}).enqueue(),
    "keyed": lambda node: traced.options(id="order-17").enqueue(),
    "pickled": lambda node: pickle.loads(pickle.dumps(traced.options(priority=1))).enqueue(),
}


@pytest.mark.parametrize("method", variants(ENQUEUE_METHODS, in_ci=["enqueue"]))
def test_headers_set_when_enqueuing_are_available_to_the_running_job(method: str) -> None:
    async def main() -> None:
        async with TestNode([traced], middleware=[outer, Traced("node")]) as node:
            assert await (await ENQUEUE_METHODS[method](node)).result(timeout=10) == HEADERS

    SEEN.clear()
    asyncio.run(main())
    assert SEEN[:2] == ["enqueue node traced 1 False", "enqueue own traced 1 False"]
    accepted = [entry for entry in SEEN if entry.startswith("accepted")]
    assert accepted == ["accepted own", "accepted node"]
    runs = [entry for entry in SEEN if entry.startswith(("outer traced", "run"))]
    assert runs == ["outer traced", "run node sent with traced", "run own sent with traced"]


def test_enqueue_hook_is_called_once_for_a_whole_batch() -> None:
    async def main() -> None:
        async with TestNode([traced]):
            jobs = await traced.options(run_in=0.01).enqueue_many([{}, {}])
            assert [await job.result(timeout=10) for job in jobs] == [{"own": "sent with traced"}] * 2

    SEEN.clear()
    asyncio.run(main())
    assert SEEN[:2] == ["enqueue own traced 2 True", "accepted own"]


def test_enqueue_hook_sees_the_error_when_a_job_is_refused() -> None:
    async def main() -> None:
        async with TestNode([plain], middleware=[Traced("node")]) as node:
            with pytest.raises(zhero.TaskNotFound):
                await node.enqueue("unknown")

    SEEN.clear()
    asyncio.run(main())
    assert SEEN == ["enqueue node unknown 1 False", "refused TaskNotFound"]


def test_retried_job_sees_the_context_variables_of_the_caller() -> None:
    async def main() -> None:
        async with TestNode([greets]):
            LANGUAGE.set("français")
            job = await greets.enqueue()
            LANGUAGE.set("other")
            assert await job.result(timeout=10) == ["français", None]

    asyncio.run(main())


@zhero.task(executor="process", middleware=[zhero.Carry(LANGUAGE)])
def greets_in_child() -> tuple[str, dict[str, str]]:
    return LANGUAGE.get(), zhero.current().headers


@pytest.mark.release
def test_job_in_a_child_process_sees_the_context_variables_of_the_caller() -> None:
    async def main() -> None:
        async with TestNode([greets_in_child]):
            LANGUAGE.set("dansk")
            assert await (await greets_in_child.enqueue()).result(timeout=30) == ("dansk", {"language": "dansk"})

    asyncio.run(main())


def test_job_enqueued_from_synchronous_code_sees_the_context_variables_of_the_caller() -> None:
    node = TestNode([greets])
    node.start()
    try:
        LANGUAGE.set("svenska")
        assert greets.enqueue_soon().result_sync(timeout=10) == ["svenska", None]
    finally:
        node.stop()


@pytest.mark.parametrize(
    ("value", "message"),
    variants(
        [(7, "header 'trace'=7: names and"), ("x" * 4092, "4097 bytes")], in_ci=[(7, "header 'trace'=7: names and")]
    ),
)
def test_invalid_headers_are_rejected_before_enqueueing(value: Any, message: str) -> None:
    class Wrong(zhero.Middleware):
        @contextmanager
        def enqueue(self, context: zhero.EnqueueContext) -> Iterator[None]:
            context.headers["trace"] = value
            yield

    async def main() -> None:
        async with TestNode([plain], workers=0, middleware=[Wrong()]) as node:
            with pytest.raises(zhero.ParamsInvalid, match=message):
                await plain.enqueue()
            assert await node.all_jobs() == {}

    asyncio.run(main())


def test_invalid_middleware_and_duplicate_context_variables_are_rejected() -> None:
    with pytest.raises(zhero.TaskInvalid, match="middleware="):
        zhero.task(middleware=[Traced])(lambda: None)
    with pytest.raises(zhero.ConfigError, match="distinct names"):
        zhero.Carry(LANGUAGE, LANGUAGE)
