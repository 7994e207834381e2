"""Tests of the reason that each waiting job reports, and of the use of limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._model.views.reasons import WaitReason
from zhero._system.errors import ParamsInvalid

CLUSTER = "wait-reasons"
OPTIONS: dict[str, Any] = {"cluster": CLUSTER, "profile": "fast", "data_dir": "none", "drain_timeout": 0.1}

pytestmark = pytest.mark.anyio


async def hang() -> None:
    await asyncio.Event().wait()


@zhero.task
async def plain(number: int = 0) -> None:
    await hang()


@zhero.task(limits=[zhero.Limit("stripe", rate="1/h")])
async def charge() -> None: ...


@zhero.task
async def sync(customer: Annotated[int, zhero.Limit("crm", running=1)]) -> None:
    await hang()


@zhero.task(limits=[zhero.Limit("ledger", in_order=True)], retries=1, backoff=3600)
async def book() -> None:
    raise ValueError("closed")


@zhero.task(limits=[zhero.Limit("api", running=5)])
async def call_api() -> None:
    raise zhero.TooMany(run_in=3600)


@zhero.task(unique=zhero.Unique(then="again"))
async def rebuild() -> None:
    await hang()


@pytest.fixture
async def node() -> AsyncIterator[zhero.Node]:
    async with zhero.Node([plain, charge, sync, book, call_api, rebuild], workers=3, **OPTIONS) as node:
        yield node


@pytest.fixture
async def client(node: zhero.Node) -> AsyncIterator[zhero.Client]:
    async with zhero.Client(CLUSTER) as client:
        yield client


async def reason(hub: zhero.Node | zhero.Client, job: zhero.Job[Any], kind: str) -> WaitReason:
    """Wait until a job reports a reason of this kind, and check that listings report it too."""

    async def has_kind() -> bool:
        found = (await hub.job(job.id)).reason
        return found is not None and found.kind == kind

    await until(has_kind)
    found = (await hub.job(job.id)).reason
    assert found is not None
    for limit in (None, 100):
        listed = (await hub.all_jobs(limit=limit))[job.id].reason
        assert listed is not None
        assert (listed.kind, listed.text, listed.job) == (kind, found.text, found.job)
    return found


async def started(job: zhero.Job[Any]) -> zhero.Job[Any]:
    async def is_running() -> bool:
        return (await job.view()).state == "running"

    await until(is_running)
    return job


def is_in_an_hour(at: datetime | None) -> bool:
    return at is not None and timedelta(minutes=25) < at - datetime.now(UTC) < timedelta(minutes=95)


async def test_delayed_job_reports_its_due_time(client: zhero.Client) -> None:
    job = await plain.options(run_in=3600).enqueue()
    assert (await reason(client, job, "due")).until == (await client.job(job.id)).run_at


async def test_pause_is_reported_only_for_the_jobs_that_it_matches(client: zhero.Client) -> None:
    await client.pause("plain", {"number": 7}, until=timedelta(hours=1))
    seven, eight = await plain.enqueue(7), await started(await plain.enqueue(8))
    assert is_in_an_hour((await reason(client, seven, "paused")).until)
    assert (await client.job(eight.id)).reason is None
    await client.pause("plain")
    assert await reason(client, seven, "paused") == WaitReason("paused", "the task plain is paused")


async def test_rate_limit_is_named_with_the_time_of_the_next_start(client: zhero.Client) -> None:
    await (await charge.enqueue()).result(10)
    found = await reason(client, await charge.enqueue(), "limit")
    assert (found.limit, found.text) == ("stripe", "the limit stripe is reached: 1/h")
    assert is_in_an_hour(found.until)
    stripe = next(limit for limit in (await client.status()).limits if limit.name == "stripe")
    assert (stripe.rate, stripe.tasks, stripe.waiting, stripe.opens_at) == ("1/h", ("charge",), 1, found.until)


async def test_start_time_behind_a_rate_limit_counts_the_jobs_ahead(client: zhero.Client) -> None:
    await (await charge.enqueue()).result(10)
    first, cancelled, second = [await charge.enqueue() for _ in range(3)]
    urgent = await charge.options(priority=5).enqueue()
    await cancelled.cancel()
    times = [(await reason(client, job, "limit")).until for job in (urgent, first, second)]
    assert [round((at - times[0]) / timedelta(hours=1)) for at in times] == [0, 1, 2]


async def test_concurrency_limit_is_named_and_its_use_is_counted(client: zhero.Client) -> None:
    for customer in (7, 8):
        await started(await sync.enqueue(customer))
    found = await reason(client, await sync.enqueue(7), "limit")
    assert found == WaitReason("limit", "the limit crm is reached: 1 at once for each customer", limit="crm")
    limits = {limit.name: (limit.max_running, limit.running, limit.waiting) for limit in (await client.status()).limits}
    assert (limits["crm"], limits["api"]) == ((1, 2, 1), (5, 0, 0))


async def test_limit_that_a_job_has_paused_is_named(client: zhero.Client) -> None:
    assert "postponed" in (await reason(client, await call_api.enqueue(), "due")).text
    found = await reason(client, await call_api.enqueue(), "limit")
    assert found.text == "a job has paused the limit api with TooMany"
    assert is_in_an_hour(found.until)


async def test_job_in_order_names_the_retrying_job_ahead_of_it(client: zhero.Client) -> None:
    first, second = await book.enqueue(), await book.enqueue()
    assert (await reason(client, first, "retry")).text == "attempt 1 has failed, and the retry is not due yet"
    found = await reason(client, second, "earlier_job")
    assert (found.limit, found.job) == ("ledger", first.id)


async def test_unique_job_names_its_running_duplicate(client: zhero.Client) -> None:
    first = await started(await rebuild.enqueue())
    assert (await reason(client, await rebuild.enqueue(), "earlier_job")).job == first.id


async def test_step_names_the_step_that_it_waits_for(client: zhero.Client) -> None:
    flow = zhero.Flow("site")
    flow.add(sync, flow.add(plain))
    workflow = await flow.enqueue()
    (step,), (awaited,) = (await client.all_jobs("sync")).values(), await client.all_jobs("plain")
    assert step.reason == WaitReason("step", "it waits for plain in its workflow", job=awaited)
    assert (await client.job(workflow.id)).reason is None


async def test_job_waits_for_a_free_slot(client: zhero.Client) -> None:
    for number in range(3):
        await started(await plain.enqueue(number))
    await reason(client, await plain.enqueue(), "no_slot")


async def test_job_without_a_worker_or_a_task_says_so_on_every_node() -> None:
    async with zhero.Node([plain], workers=0, **OPTIONS) as first, zhero.Node([], **OPTIONS) as second:

        async def has_joined() -> bool:
            return len((await second.status()).members) == 2

        await until(has_joined)
        job = await first.enqueue(plain)
        assert (await reason(second, job, "no_node")).text == "no node that has the task plain runs jobs"
        first.set_tasks([])
        assert (await reason(second, job, "no_node")).text == "no node has the task plain"


@pytest.mark.parametrize("limit", variants([None, 10], in_ci=[10]))
async def test_stages_separate_retries_from_scheduled_jobs(client: zhero.Client, limit: int | None) -> None:
    jobs: dict[Any, zhero.Job[Any]] = {
        "running": await started(await plain.enqueue()),
        "scheduled": await plain.options(run_in=3600).enqueue(),
        "retrying": await book.enqueue(),
        "waiting": await book.enqueue(),
    }
    await client.plan("hourly", "plain", frequency="1h")
    await reason(client, jobs["retrying"], "retry")
    for stage, job in jobs.items():
        page = await client.all_jobs(stage=stage, limit=limit)
        assert (list(page), page.total) == ([job.id], 1)
    with pytest.raises(ParamsInvalid, match="expected one of waiting, scheduled"):
        await client.all_jobs(stage="late")  # type: ignore[arg-type]


async def test_reasons_and_listings_follow_named_queues() -> None:
    async with zhero.Node([plain], queues={"default": 1, "video": 1}, **OPTIONS) as node:
        await node.pause(queue="video")
        video, audio = [await plain.options(queue=name).enqueue() for name in ("video", "audio")]
        assert (await reason(node, video, "paused")).text == "the queue video is paused"
        assert (await reason(node, audio, "no_node")).text == "no node that has the task plain serves the queue audio"
        later = await plain.options(queue="video", run_in=3600).enqueue()
        assert list(await node.all_jobs(queue="video", limit=10)) == [video.id, later.id]
        assert list(await node.all_jobs(queue="video", stage="waiting")) == [video.id]
        assert not await node.all_jobs(queue="default")


async def test_limit_per_host_is_named() -> None:
    @zhero.task(limits=[zhero.Limit("gpu", running=1, per="host")])
    async def render() -> None:
        await hang()

    async with zhero.Node([render], **OPTIONS) as node:
        await started(await render.enqueue())
        found = await reason(node, await render.enqueue(), "limit")
        assert found.text == "the limit gpu is reached: 1 at once per host"

        async def is_counted() -> bool:
            (gpu,) = (await node.status()).limits
            return (gpu.per, gpu.running, gpu.waiting) == ("host", 1, 1)

        await until(is_counted)
