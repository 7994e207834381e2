"""Each job runs in an asyncio task that has no state from an earlier job."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from zhero.core.schema.values import Disposition, format_job_id
from zhero.runtime.execution import executor as executor_module
from zhero.runtime.execution.worker_task import WorkerTask

from ...test_executor import Stage, nothing, task, until

Current = "asyncio.Task[Any]"

by_key: dict[Current, str] = {}
by_weak_key: weakref.WeakKeyDictionary[Current, str] = weakref.WeakKeyDictionary()
references: list[weakref.ref[Current]] = []
ended: list[str] = []


def here() -> Current:
    current = asyncio.current_task()
    assert current is not None
    return current


def leave_attribute() -> None:
    here().user = "ann"  # type: ignore[attr-defined]


TRACES: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
    "key": (lambda: by_key.setdefault(here(), "ann"), lambda: by_key.get(here())),
    "weak key": (lambda: by_weak_key.setdefault(here(), "ann"), lambda: by_weak_key.get(here())),
    "weak reference": (
        lambda: references.append(weakref.ref(here())),
        lambda: any(it() is here() for it in references) or None,
    ),
    "attribute": (leave_attribute, lambda: getattr(here(), "user", None)),
    "name": (lambda: here().set_name("ann"), lambda: "ann" if here().get_name() == "ann" else None),
}


@pytest.mark.parametrize("waits", [False, True], ids=["ends at once", "waits"])
@pytest.mark.parametrize("trace", TRACES)
def test_state_attached_to_task_is_hidden_from_next_job(trace: str, waits: bool) -> None:
    leave, find = TRACES[trace]
    found: list[object] = []

    async def leaves(params: dict[str, Any]) -> None:
        leave()
        if waits:
            await asyncio.sleep(0)
        found.append(find())

    async def looks(params: dict[str, Any]) -> None:
        found.append(find())

    async def scenario() -> None:
        async with Stage(task("leaves", leaves), task("looks", looks), workers=1) as stage:
            stage.submit("leaves")
            assert (await stage.run("looks")).disposition is Disposition.DONE

    asyncio.run(scenario())
    mine, others = found
    assert mine is not None
    assert others is None


def test_task_done_callback_runs_when_the_job_finishes() -> None:
    async def calls(params: dict[str, Any]) -> None:
        here().add_done_callback(lambda _: ended.append("closed"))

    async def scenario() -> None:
        async with Stage(task("calls", calls), workers=1) as stage:
            await stage.run("calls")
            await until(lambda: ended == ["closed"])

    asyncio.run(scenario())


def test_asyncio_task_name_identifies_the_job() -> None:
    names: list[str] = []

    async def tells(params: dict[str, Any]) -> None:
        names.append(here().get_name())

    async def scenario() -> None:
        async with Stage(task("tells", tells), workers=1) as stage:
            jobs = [(await stage.run("tells")).job for _ in range(2)]
            assert names == [f"tells {format_job_id(job)}" for job in jobs]

    asyncio.run(scenario())


def test_jobs_that_attach_nothing_share_one_task(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[str] = []

    class Counted(WorkerTask):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            made.append("one")
            super().__init__(*args, **kwargs)

    monkeypatch.setattr(executor_module, "WorkerTask", Counted)

    async def waits(params: dict[str, Any]) -> None:
        async with asyncio.timeout(5):
            await asyncio.sleep(0)

    async def scenario() -> None:
        async with Stage(task("it", nothing), task("waits", waits), workers=1) as stage:
            for name in ["it", "waits"] * 50:
                await stage.run(name)

    asyncio.run(scenario())
    assert len(made) == 1
