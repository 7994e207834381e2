"""Child jobs on a test node."""

import asyncio
import uuid
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass

import pytest

import zhero
from tests.support.steps import DAY, job_task
from zhero.steps import child_links
from zhero.steps.kept_values import Kept, Role
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

go = zhero.Message("go", int)
started = []


@pytest.fixture(autouse=True)
def _forget_starts():
    started.clear()


@dataclass
class Price:
    cents: int


@zhero.task(result_ttl=0)
async def price(cents: int, delay: int = 0) -> Price:
    if zhero.current().attempt == 1:
        started.append(zhero.current().job_id)
    await zhero.sleep(delay)
    return Price(cents)


@zhero.task(retries=0, result_ttl=0)
async def misbehave(how: str) -> bytes:
    started.append(how)
    if how == "large":
        return bytes(300_000)
    raise zhero.Discard("no") if how == "discard" else KeyError(how)


@zhero.task(retries=0, timeout=0.01)
async def hang() -> None:
    await asyncio.Event().wait()


@zhero.task
async def middle() -> Price:
    return await price.invoke(1, 100 * DAY)


def node_with(function, task_options=None, **options):
    return TestNode([job_task(function, **task_options or {}), price, misbehave, hang, middle], **options)


async def unfinished(node):
    return sorted(job.name for job in (await node.all_jobs()).values())


@pytest.mark.parametrize("options", [{"replay": True}, {"workers": 1}])
async def test_child_runs_once_and_returns_its_typed_result(options):
    async def run():
        assert await price.invoke(1) == await price.invoke(cents=1) == Price(1)
        return (await price.invoke(2, DAY)).cents

    async with node_with(run, **options) as node:
        job = await node.enqueue("job")
        await node.advance(2 * DAY)
        assert await job.result(10) == 2
        assert len(started) == len({*started}) == 3
        assert not await node.all_jobs("zhero.message")


async def test_waiting_parent_is_suspended_and_holds_no_permit():
    async def run():
        return (await price.invoke(1, DAY)).cents

    async with node_with(run, {"max_running": 1}) as node:
        jobs = [await node.enqueue("job") for _ in range(2)]
        await node.advance()
        for job, child in zip(jobs, started, strict=True):
            view = await job.view()
            assert (view.state, view.reason.kind) == ("delayed", "child")
            assert [(it.kind, it.name, it.outcome, it.child_id) for it in view.steps] == [
                ("child", "price", "waiting", child)
            ]
        await node.advance(DAY + 60)
        assert [await job.result(10) for job in jobs] == [1, 1]
        assert [(it.outcome, it.child_id) for it in (await jobs[0].view()).steps] == [("succeeded", started[0])]


@pytest.mark.parametrize("has_watch", [True, False])
async def test_outcome_outlasts_a_long_pause_of_the_parent(has_watch, monkeypatch):
    async def run():
        return (await price.invoke(1, 60)).cents

    if not has_watch:
        monkeypatch.setattr(child_links, "WATCHES_MAX_COUNT", 0)
    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance()
        await node.pause("job")
        await node.advance(30 * DAY)
        await node.resume("job")
        await node.advance()
        assert (await job.result(10), len(started)) == (1, 1)


async def test_each_kind_of_failure_reaches_the_parent_and_is_saved():
    async def run():
        calls = [*map(misbehave.invoke, ("raise", "discard", "large")), hang.invoke(), price.invoke(1, 100 * DAY)]
        calls.append(price.options(queue="paused", expires=60).invoke(2))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        await zhero.sleep(DAY)
        assert "KeyError" in errors[0].remote_traceback
        return [(type(error).__name__, error.kind) for error in errors]

    async with node_with(run) as node:
        await node.pause(queue="paused")
        job = await node.enqueue("job")
        await node.advance()
        await node.cancel(next(it.child_id for it in (await job.view()).steps if it.child_id in started))
        await node.advance(3 * DAY)
        result = await job.result(10)
    assert [kind for _, kind in result[:3]] == ["KeyError", "Discard", "ResultTooLarge"]
    assert [name for name, _ in result[3:]] == ["JobTimedOut", "JobCancelled", "JobExpired"]
    assert len(started) == 4


async def test_child_that_has_vanished_is_reported_as_lost(monkeypatch):
    async def drop(hub, prepared):
        return []

    async def run():
        with pytest.raises(zhero.JobLost):
            await price.invoke(1)
        return "reported"

    monkeypatch.setattr("zhero.steps.children.submit", drop)
    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance(3600)
        assert await job.result(10) == "reported"


async def test_gather_of_many_needs_few_replays_and_lookups(monkeypatch):
    count, fetch, lookups, runs = 200, Kept.fetch, [], []

    async def counting_fetch(self, channel):
        lookups.append(self.role is Role.OUTCOME)
        return await fetch(self, channel)

    async def run():
        runs.append(1)
        return [it.cents for it in await asyncio.gather(*[price.invoke(n, 1 + n // 20) for n in range(count)])]

    monkeypatch.setattr(Kept, "fetch", counting_fetch)
    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance(60, timeout=60)
        assert await job.result(10) == [*range(count)]
    assert len(started) == count
    assert len(runs) < count / 8
    assert sum(lookups) < count * 25


async def test_advance_does_not_end_while_outcomes_are_collected():
    async def run():
        return len(await asyncio.gather(*[price.invoke(n, 60) for n in range(100)]))

    async with node_with(run) as node:
        await node.enqueue("job")
        events = await node.advance(60, timeout=60)
        assert ("job", "succeeded") in [(event.name, event.kind) for event in events]


@pytest.mark.parametrize("result_ttl", [0, 60])
async def test_cancelling_a_suspended_parent_cancels_its_descendants(result_ttl):
    async def run():
        await asyncio.gather(middle.invoke(), price.invoke(2, 100 * DAY))

    async with node_with(run, {"result_ttl": result_ttl}) as node:
        job = await node.enqueue("job")
        await node.advance(DAY)
        assert await unfinished(node) == ["job", "middle", "price", "price"]
        await job.cancel()
        await node.advance()
        assert await unfinished(node) == []
        await node.advance(3 * DAY)
        assert not await node.all_jobs("zhero.message")


async def test_child_is_cancelled_when_the_code_gives_up_and_goes_on():
    async def run():
        with suppress(TimeoutError):
            async with asyncio.timeout(DAY):
                await price.invoke(1, 100 * DAY)
        return await go.receive()

    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance(DAY + 1)
        assert await unfinished(node) == ["job"]
        await go.send(job.id, 7)
        await node.advance()
        assert (await job.result(10), len(started)) == (7, 1)


async def test_children_of_a_failed_parent_stay_until_it_is_discarded():
    async def run():
        await asyncio.gather(price.invoke(1, 100 * DAY), misbehave.invoke("raise"))

    async with node_with(run, {"retries": 0}) as node:
        job = await node.enqueue("job")
        await node.advance(DAY)
        assert await unfinished(node) == ["price"]
        await node.discard(job.id)
        await node.advance(3 * DAY)
        assert await unfinished(node) == []


async def test_only_a_retry_from_the_call_runs_a_new_child():
    async def run():
        await misbehave.invoke("raise")

    async with node_with(run, {"retries": 0}) as node:
        job = await node.enqueue("job")
        for options, count in (({}, 1), ({"from_step": 1}, 2)):
            await node.advance(60)
            await node.retry(job.id, **options)
            await node.advance(60)
            assert len(started) == count


async def test_each_generation_has_its_own_child():
    @zhero.task
    async def loop(left: int) -> None:
        await price.invoke(1)
        if left:
            raise zhero.Continue(left=left - 1)

    async with TestNode([loop, price]) as node:
        job = await loop.enqueue(2)
        await node.advance(60)
        await job.result(10)
    assert len({*started}) == 3


async def test_changed_arguments_fail_the_job_and_start_no_second_child():
    async def run():
        await price.invoke(uuid.uuid4().int % 10**12, 60)

    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance(DAY)
        with pytest.raises(zhero.JobFailed, match="other arguments"):
            await job.result(10)
    assert len(started) == 1


async def test_options_and_context_apply_to_the_child():
    tenant = ContextVar("tenant", default="")

    @zhero.task
    def describe(api) -> list[str]:
        return [tenant.get(), zhero.current().headers["a"], api.job_sync(zhero.current().job_id).queue_name]

    @zhero.task
    def parent() -> list[str]:
        tenant.set("acme")
        return describe.options(queue="other", headers={"a": "b"}).invoke_sync()

    async with TestNode([parent, describe], middleware=[zhero.Carry(tenant)]) as node:
        job = await parent.enqueue()
        await node.advance()
        assert await job.result(10) == ["acme", "b", "other"]


async def test_wrong_calls_raise_at_once():
    @zhero.step
    async def inside():
        await price.invoke(1)

    async def nothing():
        pass

    async def run():
        for task, text in (
            (hang.options(id="a"), "`id`"),
            (hang.options(unique=True), "`unique`"),
            (hang.on(zhero.Client()), "`on`"),
            (zhero.task(scope="all")(nothing), "scope"),
            (zhero.task(frequency="1m")(nothing), "periodic"),
            (price, "cents"),
        ):
            with pytest.raises(zhero.ParamsInvalid, match=text):
                await task.invoke()
        with pytest.raises(zhero.TaskInvalid, match="inside a step"):
            await inside()
        with pytest.raises(zhero.TaskNotFound):
            await zhero.task(nothing).invoke()
        return (await price.invoke(3)).cents

    with pytest.raises(zhero.NotRunning, match="outside a job"):
        await price.invoke(1)
    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance()
        assert await job.result(10) == 3


async def test_subclass_keeps_its_own_invoke():
    class Caller:
        def invoke(self):
            return "mixin"

    class Mixed(Caller, zhero.Task):
        name = "mixed"

        def run(self):
            return self.invoke()

    @zhero.task
    def parent():
        return Mixed().invoke_sync()

    async with TestNode([parent, Mixed()]) as node:
        job = await parent.enqueue()
        await node.advance()
        assert await job.result(10) == "mixin"
