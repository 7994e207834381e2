"""Tests of what middleware can read about a run: the arguments, the result and whether it is the last attempt."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero.testing import TestNode

TIMEOUT_S = 30


@contextmanager
def record_run() -> Iterator[None]:
    job = zhero.current()
    job.params.clear()  # changes only a copy
    try:
        yield
    finally:
        try:
            result = job.result
        except zhero.NotRunning:
            result = "no result"
        with open(job.params["log"], "a", encoding="utf-8") as log:
            print(json.dumps([job.params["failures"], job.is_last_attempt, result]), file=log)


def _fail_first(failures: int) -> str:
    if zhero.current().attempt <= failures:
        raise ValueError("not yet")
    return "done"


@zhero.task(retries=1, backoff=0.001, middleware=[record_run])
async def on_loop(log: str, failures: int) -> str:
    return _fail_first(failures)


@zhero.task(retries=1, backoff=0.001, middleware=[record_run])
def in_thread(log: str, failures: int) -> str:
    return _fail_first(failures)


@zhero.task(retries=1, backoff=0.001, middleware=[record_run], executor="process")
def in_child(log: str, failures: int) -> str:
    return _fail_first(failures)


def _runs(log: Path) -> list[Any]:
    return [json.loads(line) for line in log.read_text(encoding="utf-8").splitlines()]


@pytest.mark.parametrize("task", variants([on_loop, in_thread, in_child], in_ci=[on_loop]), ids=lambda task: task.name)
def test_middleware_reads_arguments_result_and_last_attempt(task: Any, tmp_path: Path) -> None:
    log = tmp_path / "log"

    async def main() -> None:
        async with zhero.Node([task], workers=1):
            assert await (await task.enqueue(str(log), 0)).result(TIMEOUT_S) == "done"
            with pytest.raises(zhero.JobFailed):
                await (await task.enqueue(str(log), 2)).result(TIMEOUT_S)

    asyncio.run(main())
    assert _runs(log) == [[0, False, "done"], [2, False, "no result"], [2, True, "no result"]]


def test_snooze_does_not_use_up_an_attempt() -> None:
    seen: list[bool] = []

    @zhero.task(retries=1)
    async def snoozes() -> None:
        seen.append(zhero.current().is_last_attempt)
        if len(seen) == 1:
            raise zhero.Snooze(run_in=1)

    async def main() -> None:
        async with TestNode([snoozes]) as node:
            await snoozes.enqueue()
            await node.advance(2)

    asyncio.run(main())
    assert seen == [False, False]


@pytest.mark.anyio
@pytest.mark.parametrize("executor", variants(["async", "thread"], in_ci=["async"]))
async def test_job_inherits_only_variables_that_are_not_carried(executor: Any) -> None:
    variables = [ContextVar[str](name) for name in ("of_node", "of_task", "other")]
    for variable in variables:
        variable.set("starter")

    def read() -> list[str | None]:
        return [variable.get(None) for variable in variables]

    async def read_on_loop() -> list[str | None]:
        return read()

    decorate = zhero.task(name="read", executor=executor, middleware=[zhero.Carry(variables[1])])
    task = decorate(read if executor == "thread" else read_on_loop)
    async with zhero.Node([task], durability="memory", middleware=[zhero.Carry(variables[0])]):
        assert await Context().run(task.enqueue_soon).result(TIMEOUT_S) == [None, None, "starter"]
        assert await (await task.enqueue()).result(TIMEOUT_S) == ["starter"] * 3


TENANT: ContextVar[str] = ContextVar("tenant", default="public")


def read_tenant() -> tuple[str, dict[str, str]]:
    return TENANT.get(), zhero.current().headers


tenant_in_thread = zhero.task(name="tenant_in_thread")(read_tenant)
tenant_in_child = zhero.task(name="tenant_in_child", executor="process")(read_tenant)


@pytest.mark.anyio
@pytest.mark.parametrize("task", [tenant_in_thread, pytest.param(tenant_in_child, marks=pytest.mark.release)])
async def test_job_waits_for_a_node_that_sets_its_variables(task: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._api.tasks.job_context.MISSING_CARRY_RETRY_S", 0.05)
    carry = [zhero.Carry(TENANT)]
    async with zhero.Node([task]) as old, zhero.Client(middleware=carry) as client:
        assert await (await client.enqueue(task)).result(TIMEOUT_S) == ("public", {})
        token = TENANT.set("acme")
        job = await client.enqueue(task)
        TENANT.reset(token)

        async def is_waiting() -> bool:
            return "add its zhero.Carry" in ((await job.view()).error or "")

        await until(is_waiting)
        async with zhero.Node([task], middleware=carry) as new:
            await until(lambda: len(new.members()) == 2)
            await old.aclose()
            assert await new.result(job.id, TIMEOUT_S) == ("acme", {"tenant": "acme"})
