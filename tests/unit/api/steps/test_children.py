"""Child jobs on a test node."""

import asyncio
import uuid
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task
from zhero._model.schema.requests import FindJob, ReadMail
from zhero._runtime.channel import channel_of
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


@pytest.mark.parametrize("options", variants([{"replay": True}, {"workers": 1}], in_ci=[{"replay": True}]))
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


async def test_outcome_outlasts_a_long_pause_of_the_parent():
    async def run():
        return (await price.invoke(1, 60)).cents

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


async def test_child_that_an_import_lacks_is_reported_as_lost(monkeypatch, tmp_path):
    async def drop(hub, prepared):
        return []

    async def run():
        with pytest.raises(zhero.JobLost):
            await price.invoke(1)
        return "reported"

    monkeypatch.setattr("zhero._api.steps.children.submit", drop)
    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance()
        await node.export_jobs(tmp_path / "jobs")
    async with node_with(run) as node:
        await node.import_jobs(tmp_path / "jobs")
        await node.advance(60)
        assert await node.result(job.id, timeout=10) == "reported"


async def test_gather_of_many_needs_few_replays_and_lookups(monkeypatch):
    count, calls, runs = 200, [], []

    async def run():
        runs.append(1)
        return [it.cents for it in await asyncio.gather(*[price.invoke(n, 1 + n // 20) for n in range(count)])]

    async with node_with(run) as node:
        job, channel = await node.enqueue("job"), channel_of(node)
        ask_soon = channel.ask_soon
        monkeypatch.setattr(channel, "ask_soon", lambda call: calls.append(type(call)) or ask_soon(call))
        await node.advance(60, timeout=60)
        assert await job.result(10) == [*range(count)]
    assert len(started) == count
    assert len(runs) < count / 8
    assert 0 < calls.count(ReadMail) < count
    assert FindJob not in calls


async def test_advance_includes_the_end_of_a_parent_with_many_children():
    async def run():
        return len(await asyncio.gather(*[price.invoke(n, 60) for n in range(100)]))

    async with node_with(run) as node:
        await node.enqueue("job")
        events = await node.advance(60, timeout=60)
        assert ("job", "succeeded") in [(event.name, event.kind) for event in events]


@pytest.mark.parametrize("result_ttl", variants([0, 60], in_ci=[60]))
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


def flaky_task(broken, **options):
    """Return a task that fails for the arguments in `broken`, and a function that gathers three of its jobs."""

    @zhero.task(**{"retries": 0} | options)
    async def convert(page: int) -> int:
        started.append((page, zhero.current().job_id))
        if page in broken:
            raise OSError(page)
        return page

    async def run():
        return await asyncio.gather(*map(convert.invoke, range(3)))

    return convert, run


@pytest.mark.parametrize("retried", variants(["parent", "children", "all"], in_ci=["parent"]))
async def test_retry_repairs_the_failed_children_and_repeats_no_other(retried):
    convert, run = flaky_task(broken := {1, 2})
    async with TestNode([job_task(run, retries=0), convert]) as node:
        job = await node.enqueue("job")
        await node.advance(60)
        assert sorted(it.name for it in (await node.failed_jobs()).values()) == ["convert", "convert", "job"]
        broken.clear()
        if retried == "children":
            await node.retry_failed("convert")
            await node.advance(60)
        await (node.retry_failed() if retried == "all" else node.retry(job.id))
        await node.advance(60)
        assert await job.result(10) == [0, 1, 2]
        assert not await node.failed_jobs()
    assert sorted(page for page, _ in started) == [0, 1, 1, 2, 2]
    assert len({child for _, child in started}) == 3


async def test_retry_of_the_root_repairs_a_whole_tree():
    convert, run = flaky_task(broken := {1})
    inner = zhero.task(name="inner", retries=0)(run)
    async with TestNode([job_task(lambda: inner.invoke(), retries=0), inner, convert]) as node:
        job = await node.enqueue("job")
        await node.advance(60)
        broken.clear()
        await node.retry(job.id)
        await node.advance(60)
        assert await job.result(10) == [0, 1, 2]
    assert sorted(page for page, _ in started) == [0, 1, 1, 2]


async def test_retry_replaces_a_child_that_was_discarded():
    convert, run = flaky_task(broken := {1})
    async with TestNode([job_task(run, retries=0), convert]) as node:
        job = await node.enqueue("job")
        await node.advance(60)
        await node.discard_failed("convert")
        broken.clear()
        await node.retry(job.id)
        await node.advance(60)
        assert await job.result(10) == [0, 1, 2]
    assert len({child for _, child in started}) == len(started) == 4


@pytest.mark.parametrize(
    ("options", "run_count"), variants([({}, 3), ({"delivery": "at_most_once"}, 1)], in_ci=[({}, 3)])
)
async def test_automatic_retry_repeats_a_failed_child_unless_it_is_at_most_once(options, run_count):
    convert, run = flaky_task({1}, **options)
    async with TestNode([job_task(run, retries=2), convert]) as node:
        job = await node.enqueue("job")
        await node.advance(DAY)
        with pytest.raises(zhero.JobFailed, match="OSError"):
            await job.result(10)
    assert sorted(page for page, _ in started) == [0, *[1] * run_count, 2]


@pytest.mark.parametrize("compensates", variants([False, True], in_ci=[True]))
async def test_error_that_was_kept_while_a_sibling_ran_is_repaired_unless_a_step_has_followed(compensates):
    convert, _ = flaky_task(broken := {0})

    @zhero.step
    async def refund():
        if broken:
            raise OSError

    async def run():
        results = await asyncio.gather(convert.invoke(0), price.invoke(1, DAY), return_exceptions=True)
        if isinstance(results[0], Exception):
            if compensates:
                await refund()
            raise results[0]
        return results[0]

    async with TestNode([job_task(run, retries=0), convert, price]) as node:
        job = await node.enqueue("job")
        await node.advance(2 * DAY)
        broken.clear()
        await node.retry(job.id)
        await node.advance(60)
        assert (await node.job(job.id)).stage == ("failed" if compensates else "succeeded")
    assert len(started) == (2 if compensates else 3)


async def test_error_that_the_parent_has_handled_is_replayed_until_a_retry_from_the_call():
    async def run():
        with suppress(zhero.JobFailed):
            await misbehave.invoke("raise")
        await zhero.sleep(1)
        raise OSError

    async with node_with(run, {"retries": 0}) as node:
        job = await node.enqueue("job")
        for options, count in (({}, 1), ({"from_step": 1}, 2)):
            await node.advance(60)
            await node.retry(job.id, **options)
            await node.advance(60)
            assert len(started) == count


@pytest.mark.parametrize("how", variants(["continue", "rewind"], in_ci=["continue"]))
async def test_child_is_cancelled_when_its_call_is_dropped(how):
    async def run():
        if zhero.current().attempt > 1:
            return await go.receive()
        child = asyncio.create_task(price.invoke(1, 100 * DAY))
        while not started:
            await asyncio.sleep(0.01)
        assert not child.done()
        raise zhero.Continue if how == "continue" else OSError

    async with node_with(run, {"retries": 0}) as node:
        job = await node.enqueue("job")
        await node.advance()
        if how == "rewind":
            assert await unfinished(node) == ["price"]
            await node.retry(job.id, from_step=1)
            await node.advance()
        assert await unfinished(node) == ["job"]


async def test_full_queue_of_parents_drains(monkeypatch):
    monkeypatch.setenv("ZHERO_MAX_JOBS", "100")

    async def run():
        return (await price.invoke(1)).cents

    async with node_with(run) as node:
        await node.pause("job")
        jobs = []
        with suppress(zhero.QueueFull):
            while True:
                jobs.append(await node.enqueue("job"))
        await node.resume("job")
        await node.advance(timeout=60)
        assert [await job.result(10) for job in jobs] == [1] * len(jobs)


async def test_export_has_the_outcome_that_a_paused_parent_has_not_taken(tmp_path):
    async def run():
        return (await price.invoke(7, 60)).cents

    async with node_with(run) as node:
        job = await node.enqueue("job")
        await node.advance()
        await node.pause("job")
        await node.advance(120)
        await node.export_jobs(tmp_path / "jobs")
    async with node_with(run) as node:
        await node.import_jobs(tmp_path / "jobs")
        await node.resume("job")
        await node.advance()
        assert (await node.result(job.id, timeout=10), len(started)) == (7, 1)


@pytest.mark.parametrize("is_plain", variants([False, True], in_ci=[True]))
async def test_short_waits_need_no_replay_and_no_slot(is_plain, monkeypatch):
    monkeypatch.setattr("zhero._api.steps.waits.LINGER_MIN_S", 3.0)

    async def run():
        return [(await price.invoke(n)).cents for n in range(5)], zhero.current().attempt

    def run_sync():
        return [price.invoke_sync(n).cents for n in range(5)], zhero.current().attempt

    async with zhero.Node([zhero.task(name="job")(run_sync if is_plain else run), price], workers=1) as node:
        assert await (await node.enqueue("job")).result(30) == ([*range(5)], 1)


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
        with pytest.raises(zhero.JobFailed, match="The arguments differ"):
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
