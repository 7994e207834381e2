"""Every blocking twin returns what its async method returns, with every option.

One scenario runs twice, each time on a new node: first with the async methods, and then with their twins. The test
fails if the source has a twin, or a twin has an option, that the scenario does not use.
"""

from __future__ import annotations

import ast
import asyncio
import dataclasses
import importlib
import inspect
import re
import threading
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Any, Never

import pytest

import zhero
from tests.support.waiting import until
from zhero._api.tasks.job_options import JobKeywords
from zhero._runtime.channel import blocking
from zhero._system.concurrency.blocking import run_without_loop, sleep
from zhero.testing import TestNode

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

HOUR = timedelta(hours=1)
JOB_OPTIONS: list[dict[str, Any]] = [
    {"run_in": HOUR, "priority": 3, "announce": False, "queue": "default", "expires": 2 * HOUR},
    {"run_at": datetime.now(UTC) + 24 * HOUR, "headers": {"tenant": "acme"}, "extra": False},
    {"run_in": HOUR, "enqueue_on_commit": False},
    {"run_in": HOUR, "unique": True, "tags": {"tenant": "acme"}},
]
NOBODY: dict[str, Any] = {"tags": {"tenant": "nobody"}, "params": {"number": 0}}
INTERNAL = re.compile(r"(.*\.waiting|submit|submit_or_defer|each_part|.*\.handle|.*PermitSource\.take)_sync")
"""Twins that an application cannot call."""

api = zhero.Limit("api", rate="1000/s", burst=10)
approval = zhero.Message("approval", bool)
numbers = zhero.Message("numbers", int, queued=True)


def find_twins() -> Iterator[Callable[..., Any]]:
    """Yield each public function of the package whose name is that of a function beside it, followed by `_sync`."""
    root = Path(zhero.__file__).parent
    for path in root.rglob("*.py"):
        if "_sync" not in (source := path.read_text()):
            continue
        tree = ast.parse(source)
        for scope in (tree, *[node for node in tree.body if isinstance(node, ast.ClassDef)]):
            names = {node.name for node in scope.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
            names |= {ast.unparse(node.targets[0]) for node in scope.body if isinstance(node, ast.Assign)}
            for name in [f"{name}_sync" for name in names if f"{name}_sync" in names and not name.startswith("_")]:
                owner = importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
                yield getattr(getattr(owner, scope.name) if isinstance(scope, ast.ClassDef) else owner, name)


def options_of(function: Callable[..., Any]) -> set[str]:
    options: set[str] = set()
    for name, parameter in inspect.signature(function).parameters.items():
        if "JobKeywords" in str(parameter.annotation):
            options |= JobKeywords.__annotations__.keys()
        elif parameter.kind is parameter.VAR_KEYWORD:
            assert parameter.annotation in (Any, "Any", Never, "Never"), (
                f"add the options of {function.__qualname__} here"
            )
        elif parameter.kind is not parameter.VAR_POSITIONAL and name != "self":
            options.add(name)
    return options


def comparable(value: Any) -> Any:
    """Return a value without the ids, times and addresses that differ between two runs."""
    if isinstance(value, zhero.Job):
        return "job", comparable(value.id)
    if isinstance(value, datetime | float):
        return type(value).__name__
    if isinstance(value, zhero.Timeline):  # The number of periods depends on the time of day.
        return value.step, comparable(value.summary), value.silent
    if dataclasses.is_dataclass(value):
        fields = [field.name for field in dataclasses.fields(value) if not field.name.startswith("_")]
        varying = re.compile(r".*_ms|endpoint|number|pid|size_bytes|lagging|slow.*")
        return type(value).__name__, {
            name: comparable(getattr(value, name)) for name in fields if not varying.fullmatch(name)
        }
    if isinstance(value, Mapping):
        return type(value).__name__, sorted(
            [(comparable(key), comparable(item)) for key, item in value.items()], key=repr
        )
    if isinstance(value, list | tuple):
        return type(value).__name__, sorted(map(comparable, value), key=repr)
    return re.sub(r"[0-9a-f]{32}", "ID", value) if isinstance(value, str) else value


class Caller:
    """Calls either async methods or their twins, and records the options and the answers."""

    def __init__(self, is_blocking: bool) -> None:
        self.is_blocking = is_blocking
        self.answers: list[tuple[str, Any]] = []
        self.used: defaultdict[str, set[str]] = defaultdict(set)
        self.required: dict[str, set[str]] = {}

    def choose(self, method: Any, *args: Any, **kwargs: Any) -> Callable[[], Any]:
        owner = getattr(method, "__self__", zhero)
        twin = getattr(owner, f"{method.__name__}_sync")
        positional = list(inspect.signature(method).parameters)[: len(args)]
        self.used[twin.__qualname__] |= {*positional, *kwargs}
        is_generated = twin.__module__ == blocking.__module__  # Such a twin passes on all of its arguments.
        self.required[twin.__qualname__] = options_of(method) | (set() if is_generated else options_of(twin))
        return lambda: (twin if self.is_blocking else method)(*args, **kwargs)

    def record(self, method: Any, answer: Any) -> Any:
        self.answers.append((method.__qualname__, comparable(answer)))
        return answer

    async def __call__(self, method: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any) -> Any:
        return self.record(method, await self.unrecorded(method, *args, **kwargs))

    async def unrecorded(self, method: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any) -> Any:
        """Make a call whose answer or order differs between runs. The scenario has to check that answer itself."""
        call = self.choose(method, *args, **kwargs)
        return await (asyncio.to_thread(call) if self.is_blocking else call())

    async def pages(self, method: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any) -> None:
        """Read a listing in two pages. Only their union is recorded, because random ids decide the order."""
        first = await self.unrecorded(method, *args, **kwargs, limit=1)
        rest = await self.unrecorded(method, *args, **kwargs, after=first.more)
        assert len(first) == 1 <= len(rest)
        self.record(
            method, [view for page in (first, rest) for view in (page if isinstance(page, list) else page.values())]
        )

    async def items(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> list[Any]:
        """Return all items of a method that yields them. They are not recorded."""
        call = self.choose(method, *args, **kwargs)
        return await asyncio.to_thread(lambda: [*call()]) if self.is_blocking else [item async for item in call()]

    async def in_job(self, method: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any) -> None:
        """Make a call in the current thread, which is that of a job."""
        call = self.choose(method, *args, **kwargs)
        answer = method.__qualname__, comparable(call() if self.is_blocking else await call())
        if answer not in self.answers:  # A job that was suspended repeats its calls.
            self.answers.append(answer)


@zhero.task(name="double")
async def double(number: int) -> int:
    return 2 * number


@zhero.task(name="adds")
async def adds(number: int) -> int:
    return number + await numbers.receive()


@zhero.task(name="fail")
async def fail(text: str) -> None:
    raise ValueError(text)


@zhero.task(name="tick", frequency=HOUR)
async def tick() -> None: ...


@zhero.task(name="limited", limits=[api])
async def limited() -> None: ...


@zhero.batch(name="keyed", size=1)
async def keyed(numbers: list[Annotated[int, zhero.Limit(running=1)]]) -> None: ...


async def use_batches_and_overrides(call: Caller, node: zhero.Node) -> None:
    node.set_tasks([*node.tasks.values(), keyed])
    await call(node.set_limit, keyed, key=7, running=2, rate="9/s", burst=2, until=HOUR)
    assert len(await call.unrecorded(node.limit_overrides, keyed, key=7)) == 1
    assert await call(node.reset_limit, keyed, key=7)
    for job in await call(keyed.enqueue_many, [7]):
        await job.result()


async def use_finished_jobs(call: Caller, node: zhero.Node) -> None:
    job = await call(double.enqueue, 1)
    await call(job.result, timeout=30)
    await call(node.result, job.id, timeout=30)
    for method in (job.view, job.cancel, job.wake):
        await call(method)
    await call(double.get_job, job.id)
    call.record(job.follow, await call.items(job.follow))
    for other in await call(double.enqueue_many, [{"number": 2}, {"number": 3}]):
        await other.result()
    flow = zhero.Flow("twice")
    flow.add(double, flow.add(double, 4))
    await (workflow := await call(flow.enqueue)).result()
    await call(node.workflow, workflow.id)
    await call(node.job, job.id)
    await call.pages(node.history, double, status="succeeded", queue="default", since=HOUR, until=timedelta(0))
    await call(node.history, params={"number": 2}, text="double")
    await call(node.history, parent=workflow.id)
    await call(node.history, schedule="tick")
    await call(node.history, **NOBODY)
    await call.pages(node.search, "double")
    await call(node.search, "double", double, queue="default", **NOBODY)
    await call(node.timeline, double, since=HOUR, until=timedelta(0), step="minute")
    await call(node.last_runs)
    for options in (*JOB_OPTIONS, {"run_in": HOUR, "id": "again"}):
        await call(node.run_again, job.id, **options)


async def use_failed_jobs(call: Caller, node: zhero.Node) -> None:
    jobs = []
    for text in "abcd":
        jobs.append(await fail.enqueue(text * 3))
        await asyncio.gather(jobs[-1].result(), return_exceptions=True)
    groups = await call(node.failure_groups, fail, text="aaa")
    await call(node.failure_groups, attempts=True)
    await call(node.failed_jobs, fail, text="aaa", error=groups[0].error)
    await call.pages(node.failed_jobs)
    for method in (node.failure_groups, node.failed_jobs, node.retry_failed, node.discard_failed):
        await call(method, queue="default", **NOBODY)
    await node.pause(fail)
    assert await call(node.retry_failed, fail, text="aaa", error=groups[0].error, until=timedelta(0)) == 1
    (group,) = await node.failure_groups(text="bbb")
    assert await call(node.discard_failed, fail, text="bbb", error=group.error, until=timedelta(0)) == 1
    with pytest.raises(zhero.ParamsInvalid, match="step"):
        await call(node.retry, jobs[2].id, from_step=1)
    await call(node.retry, jobs[2].id)
    await call(node.discard, jobs[3].id)


async def use_waiting_jobs(call: Caller, node: zhero.Node) -> None:
    await call(node.pause, double, {"number": 0}, until=HOUR)
    await call(node.resume, double, {"number": 0})
    for method in (node.pause, node.resume, node.all_jobs, node.cancel_waiting):
        await call(method, double, **NOBODY)
    await call(node.pause, queue="default")
    for number, options in enumerate((*JOB_OPTIONS, {"run_in": HOUR, "id": "one"})):
        job = await call(node.enqueue, double, {"number": 10 + number}, **options)
        renamed = {"id": "many"} if "id" in options else {}
        await call(node.enqueue_many, double, [{"number": 20 + number}], **options | renamed)
    # The counts come before the cancellations, because they can include cancelled jobs for a while.
    await call(node.queue_length, "default")
    await call(node.queue_length, "default", double, **NOBODY)
    await call(node.stats)
    await call(node.status)
    await call(node.reschedule, job.id, run_in=HOUR, priority=5)
    await call(node.reschedule, job.id, run_at=JOB_OPTIONS[1]["run_at"])
    await call(node.wake, job.id)
    await call(node.cancel, job.id)
    await call(node.erase, tags=NOBODY["tags"])
    await call(node.erase, job_id=job.id, timeout=30)
    draft = node.task({"name": "double", "params": {"number": 5}})
    await call(draft.enqueue)
    await call(draft.cancel)
    filters = {"queue": "default", "stage": "scheduled", "text": "21"}
    await call(node.all_jobs, double, **filters)
    await call.pages(node.all_jobs, fail)
    parts: list[tuple[int, int]] = []
    limits = {"until": timedelta(0), "max_count": 1, "progress": lambda *part: parts.append(part)}
    assert await call(node.cancel_waiting, double, **filters, **limits) == len(parts) == 1
    await call(node.export_jobs, "jobs.jsonl", salvage=True)
    await call(node.import_jobs, "jobs.jsonl", paused=True)
    call.record(node.problems, [item for item in await call.unrecorded(node.problems) if "_node" not in item.kind])


async def use_schedules(call: Caller, node: zhero.Node) -> None:
    await call(node.stop_task, "tick")
    await call(node.start_task, "tick")
    options = {"until": 10 * HOUR, "times": 3, "priority": 1, "announce": False, "headers": {"tenant": "acme"}}
    await call(node.plan, "yearly", double, {"number": 6}, cron="0 0 1 1 *", tz="UTC", tags={"tenant": "acme"})
    plan = await call(node.plan, "hourly", double, {"number": 7}, frequency=HOUR, **options)
    for method in (plan.pause, node.plans, plan.resume):
        await call(method)
    for method in (node.pause_plan, node.resume_plan):
        await call(method, "yearly")
    for options in JOB_OPTIONS:
        await call(plan.run_now, **options)
        await call(node.run_plan, "yearly", **options)
    await call(plan.run_now, id="hourly now")
    await call(node.run_plan, "yearly", id="yearly now")
    await call(plan.remove)
    await call(node.remove_plan, "yearly")
    await call(node.plans)
    await call(node.resume, queue="default")


async def run_scenario(call: Caller) -> None:
    has_saved, may_finish = threading.Event(), threading.Event()

    async def calls_of_a_job() -> None:
        await call.in_job(zhero.sleep, 0.001, name="nap")
        await call.in_job(api.take, 2, **({"timeout": 30} if call.is_blocking else {}))  # `take` has no timeout.
        await call.in_job(approval.receive, timeout=30, key="first")
        await call.in_job(double.invoke, 21)
        for word in ("one", "two"):
            zhero.emit(word)

    async def saves() -> None:
        await call.in_job(zhero.current().save, {"page": 1})
        has_saved.set()
        while not may_finish.is_set():
            await sleep(0.01)

    def as_task(function: Callable[[], Any]) -> Any:
        def in_thread() -> None:
            run_without_loop(function())

        return zhero.task(name=function.__name__)(in_thread if call.is_blocking else function)

    tasks = [double, fail, tick, limited, adds, as_task(calls_of_a_job), as_task(saves)]
    async with zhero.Node(tasks, name="web", data_dir="none", drain_timeout=0.1) as node:
        for use in (use_finished_jobs, use_failed_jobs, use_waiting_jobs, use_schedules, use_batches_and_overrides):
            await use(call, node)
        job = await node.enqueue("saves")
        try:
            await until(has_saved.is_set)
            assert "saves" in await call.unrecorded(node.stack, job.id)
        finally:
            may_finish.set()
        await job.result()
        job = await node.enqueue("calls_of_a_job")
        assert await call.unrecorded(approval.send, job.id, True, key="first", hub=node)
        await job.result()
        first, _ = await call.items(job.stream)
        limit = {"timeout": HOUR} if call.is_blocking else {}  # A coroutine uses `asyncio.timeout` instead.
        for parts in (
            await call.items(job.stream, after=first.cursor, **limit),
            await call.items(node.stream, job.id, after=first.cursor, **limit),
        ):
            assert [part.value for part in parts] == ["two"]
        assert await call(numbers.send, "sum", 3, start=adds, params={"number": 4}, hub=node)
        assert await node.result("sum") == 7
    async with TestNode([double]) as test_node:
        await test_node.enqueue(double, {"number": 8}, run_in=60)
        await call(test_node.advance, 60, timeout=30)


async def test_every_twin_returns_what_its_async_method_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    awaiting, blocking = Caller(is_blocking=False), Caller(is_blocking=True)
    for call in (awaiting, blocking):
        (folder := tmp_path / str(call.is_blocking)).mkdir()
        monkeypatch.chdir(folder)
        await run_scenario(call)
    assert [pair for pair in zip(awaiting.answers, blocking.answers, strict=True) if pair[0] != pair[1]] == []
    twins = {twin.__qualname__ for twin in find_twins() if not INTERNAL.fullmatch(twin.__qualname__)}
    assert twins ^ blocking.used.keys() == set()
    unused = {name: options - blocking.used[name] for name, options in blocking.required.items()}
    assert {name: options for name, options in unused.items() if options} == {}
