"""Each job runs in an asyncio task that has no state from an earlier job."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.executor import Harness, nothing, task
from tests.support.waiting import until
from zhero._model.schema.ids import format_job_id
from zhero._model.schema.values import Disposition
from zhero._runtime.executor import worker
from zhero._runtime.executor.worker_task import WorkerTask

Current = "asyncio.Task[Any]"

by_key: dict[Current, str] = {}
by_weak_key: weakref.WeakKeyDictionary[Current, str] = weakref.WeakKeyDictionary()
references: list[weakref.ref[Current]] = []
finished: list[str] = []


def current_task() -> Current:
    current = asyncio.current_task()
    assert current is not None
    return current


def leave_attribute() -> None:
    current_task().user = "ann"  # type: ignore[attr-defined]


TRACES: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
    "key": (lambda: by_key.setdefault(current_task(), "ann"), lambda: by_key.get(current_task())),
    "weak key": (lambda: by_weak_key.setdefault(current_task(), "ann"), lambda: by_weak_key.get(current_task())),
    "weak reference": (
        lambda: references.append(weakref.ref(current_task())),
        lambda: any(reference() is current_task() for reference in references) or None,
    ),
    "attribute": (leave_attribute, lambda: getattr(current_task(), "user", None)),
    "name": (lambda: current_task().set_name("ann"), lambda: "ann" if current_task().get_name() == "ann" else None),
}


@pytest.mark.parametrize("waits", [False, True], ids=["ends at once", "waits"])
@pytest.mark.parametrize("trace", TRACES)
def test_state_attached_to_the_asyncio_task_is_hidden_from_the_next_job(trace: str, waits: bool) -> None:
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
        async with Harness(task("leaves", leaves), task("looks", looks), workers=1) as harness:
            harness.submit("leaves")
            assert (await harness.run("looks")).disposition is Disposition.DONE

    asyncio.run(scenario())
    seen_by_same_job, seen_by_next_job = found
    assert seen_by_same_job is not None
    assert seen_by_next_job is None


def test_callback_added_to_the_asyncio_task_runs_when_the_job_finishes() -> None:
    async def calls(params: dict[str, Any]) -> None:
        current_task().add_done_callback(lambda _: finished.append("closed"))

    async def scenario() -> None:
        async with Harness(task("calls", calls), workers=1) as harness:
            await harness.run("calls")
            await until(lambda: finished == ["closed"])

    asyncio.run(scenario())


def test_asyncio_task_name_identifies_the_job() -> None:
    names: list[str] = []

    async def tells(params: dict[str, Any]) -> None:
        names.append(current_task().get_name())

    async def scenario() -> None:
        async with Harness(task("tells", tells), workers=1) as harness:
            jobs = [(await harness.run("tells")).job for _ in range(2)]
            assert names == [f"tells {format_job_id(job)}" for job in jobs]

    asyncio.run(scenario())


def test_asyncio_task_is_reused_if_jobs_do_not_modify_it(monkeypatch: pytest.MonkeyPatch) -> None:
    created: list[str] = []

    class Counted(WorkerTask):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            created.append("one")
            super().__init__(*args, **kwargs)

    monkeypatch.setattr(worker, "WorkerTask", Counted)

    async def waits(params: dict[str, Any]) -> None:
        async with asyncio.timeout(5):
            await asyncio.sleep(0)

    async def scenario() -> None:
        async with Harness(task("it", nothing), task("waits", waits), workers=1) as harness:
            for name in ["it", "waits"] * 50:
                await harness.run(name)

    asyncio.run(scenario())
    assert len(created) == 1
