"""Tags on real nodes: who inherits them, and which are refused."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from typing import Any

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.anyio

ACME = {"tenant": "acme"}
note = zhero.Message("note", str, queued=True)


@zhero.task
async def own_tags() -> dict[str, str]:
    assert not zhero.current().headers
    return zhero.current().tags


@zhero.task
async def on_loop() -> list[str]:
    return [(await own_tags.options(tags={"user": "8"}).enqueue()).id, own_tags.enqueue_soon().id]


@zhero.task
def in_thread() -> list[str]:
    return [own_tags.options(tags={"user": "8"}).enqueue_sync().id, own_tags.enqueue_sync().id]


@zhero.task(executor="process")
def in_child() -> list[str]:
    return [own_tags.options(tags={"user": "8"}).enqueue_sync().id, own_tags.enqueue_sync().id]


@zhero.task
async def parent(is_first: bool) -> dict[str, str]:
    if is_first:
        raise zhero.Continue(is_first=False)
    return await own_tags.invoke()


async def test_jobs_that_a_job_enqueues_inherit_its_tags():
    tags = {**ACME, "user": "7"}
    async with zhero.Node([own_tags, on_loop, in_thread, in_child, parent]) as node:
        for task in on_loop, in_thread, in_child:
            ids = await (await node.enqueue(task, tags=tags)).result(PATIENCE_S)
            assert [await node.result(job, PATIENCE_S) for job in ids] == [{**ACME, "user": "8"}, tags]
        assert await (await parent.options(tags=ACME).enqueue(True)).result(PATIENCE_S) == ACME
        assert await (await own_tags.enqueue()).result(PATIENCE_S) == {}
        waiting = await own_tags.options(tags=ACME).options(tags={"user": "7"}, run_in="1h").enqueue()
        assert (await waiting.view()).tags == (await node.all_jobs())[waiting.id].tags == tags


async def test_thread_without_the_context_inherits_only_from_the_job_that_it_works_for():
    ids, threads, has_ended = dict[str, str](), list[threading.Thread](), threading.Event()

    def enqueue(name: str) -> None:
        if name == "late":
            has_ended.wait(PATIENCE_S)
        ids[name] = own_tags.enqueue_sync().id

    @zhero.task
    def fan_out() -> None:
        pool.submit(enqueue, "pool").result()
        for name in "thread", "late":
            threads.append(threading.Thread(target=enqueue, args=[name], context=Context()))
            threads[-1].start()
        threads[0].join()

    with ThreadPoolExecutor(1) as pool:
        async with zhero.Node([own_tags, fan_out]) as node:
            await (await fan_out.options(tags=ACME).enqueue()).result(PATIENCE_S)
            has_ended.set()
            await asyncio.to_thread(threads[1].join)
            await asyncio.wrap_future(pool.submit(enqueue, "outside"))
            tags = {name: await node.result(job, PATIENCE_S) for name, job in ids.items()}
    assert tags == {"pool": ACME, "thread": ACME, "late": {}, "outside": {}}


async def test_jobs_that_the_cluster_derives_inherit_tags():
    seen: dict[str, dict[str, str]] = {}

    def record(name: str) -> None:
        seen[name] = zhero.current().tags

    @zhero.task
    async def recorded(name: str = "handler") -> None:
        record(name)

    @zhero.task
    async def elements() -> list[str]:
        return ["element"]

    @zhero.task(on_failure=recorded)
    async def failing() -> None:
        raise ValueError

    @zhero.task(scope="all")
    async def broadcast() -> None:
        record("broadcast")

    @zhero.task
    async def sleeper() -> None:
        try:
            await zhero.sleep("1h")
        except asyncio.CancelledError:
            record("cleanup")
            raise

    async with zhero.Node([recorded, elements, failing, broadcast, sleeper]) as node:
        flow = zhero.Flow("flow", tags=ACME)
        flow.add(recorded, "step")
        flow.map(recorded, flow.add(elements))
        flow.add(recorded.options(tags={"tenant": "other"}), "own")
        await flow.enqueue()
        await failing.options(tags=ACME).enqueue()
        await broadcast.options(tags=ACME).enqueue()
        plan = await node.plan("often", recorded, {"name": "scheduled"}, frequency="100ms", times=1, tags=ACME)
        await node.plan("rarely", recorded, {"name": "extra"}, frequency="1h", tags=ACME)
        await node.run_plan("rarely")
        job = await sleeper.options(tags=ACME).enqueue()
        await until(lambda: _has_stage(job, "suspended"))
        await job.cancel()
        names = ["step", "element", "handler", "broadcast", "scheduled", "extra", "cleanup"]
        await until(lambda: len(seen) > len(names))
        assert seen == {**dict.fromkeys(names, ACME), "own": {"tenant": "other"}}
        assert plan.tags == ACME
        assert (await node.job("rarely")).tags == ACME

        reader = await recorded.options(tags=ACME, run_in="1h").enqueue()
        await note.send(reader.id, "never read")
        await node.wake(reader.id)
        (unread,) = (await until(lambda: node.failed_jobs(text="never read"))).values()
        assert unread.tags == ACME


async def _has_stage(job: zhero.Job[Any], stage: str) -> bool:
    return (await job.view()).stage == stage


async def test_batch_call_passes_on_only_shared_tags():
    @zhero.batch(size=2, wait="1min")
    async def pair(items: list[int]) -> list[str]:
        assert [item.tags["user"] for item in zhero.current().batch] == [*map(str, items)]
        return [(await own_tags.enqueue()).id] * 2

    async with zhero.Node([pair, own_tags]) as node:
        jobs = [await pair.options(tags={**ACME, "user": str(user)}).enqueue(user) for user in (1, 2)]
        assert await node.result(await jobs[0].result(PATIENCE_S), PATIENCE_S) == ACME


async def test_middleware_reads_and_adds_tags():
    class Region(zhero.Middleware):
        @contextmanager
        def enqueue(self, context: zhero.EnqueueContext) -> Iterator[None]:
            assert not context.headers
            context.tags["region"] = context.tags.get("tenant", "") * 2
            yield

    expected = {**ACME, "region": "acmeacme"}
    async with zhero.Node([own_tags], middleware=[Region()]) as node:
        assert await (await node.enqueue(own_tags, tags=ACME)).result(PATIENCE_S) == expected
        assert (await node.plan("hourly", own_tags, frequency="1h", tags=ACME)).tags == expected
        with pytest.raises(zhero.ParamsInvalid, match="the tag region has 200 characters"):
            await node.enqueue(own_tags, tags={"tenant": "x" * 100})


@pytest.mark.parametrize(
    "tags",
    [
        "tenant=acme",
        {"tenant": 7},
        {"tenant": None},
        {"tenant": ""},
        {"tenant": "x" * 129},
        {"tenant": "\ud800"},
        {"a=b": "c"},
        {"x" * 33: "y"},
        {f"tag{number}": "x" for number in range(9)},
    ],
)
def test_invalid_tags_are_refused(tags):
    with pytest.raises(zhero.ParamsInvalid, match=r"^tags: "):
        own_tags.options(tags=tags)
