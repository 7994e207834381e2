"""Tests of named queues, expiry, failure handlers and extra jobs on real nodes."""

from __future__ import annotations

import asyncio
import logging
from datetime import UTC, datetime, timedelta

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
TIMEOUT_S = 30


def node_with(*tasks, **settings):
    return zhero.Node(tasks, cluster="queues", data_dir="none", drain_timeout=0.1, **settings)


@zhero.task(queue="video")
async def transcode() -> None:
    await asyncio.Event().wait()


@zhero.task
async def mail(to: str = "") -> dict[str, str]:
    return dict(zhero.current().headers)


async def test_job_starts_although_another_queue_has_a_backlog_of_10000():
    async with node_with(transcode, mail, queues="default:1,video:2") as node:
        await transcode.enqueue_many([{}] * 10_000)
        await (await mail.enqueue()).result(TIMEOUT_S)
        video = (await node.status()).named_queues["video"]
        assert (video.waiting, video.running, video.slots, video.nodes) == (9_998, 2, 2, (node.name,))
        assert (await node.queue_length("video"), await node.queue_length("default")) == (9_998, 0)


async def test_job_that_waits_for_a_job_of_its_queue_frees_the_slot_of_that_queue():
    @zhero.task(queue="video")
    async def outer() -> dict[str, str]:
        return await (await mail.options(queue="video", headers={"tenant": "acme"}).enqueue()).result()

    async with node_with(outer, mail, queues={"default": 1, "video": 1}):
        assert await (await outer.enqueue()).result(TIMEOUT_S) == {"tenant": "acme"}


async def test_unserved_queue_is_named_in_the_log_and_the_status(caplog):
    async with node_with(transcode, queues={"default": 1}) as node:
        job = await transcode.enqueue()

        async def is_logged():
            return "queue not served queue=video task=transcode" in caplog.text

        await until(is_logged)
        assert (await node.status()).named_queues["video"].is_unserved
        assert (await job.view()).queue_name == "video"


async def test_queue_length_knows_a_queue_that_only_a_finished_job_has_used():
    async with node_with(mail) as node:
        await (await node.enqueue("mail", queue="urgent")).result(TIMEOUT_S)
        assert await node.queue_length("urgent") == 0
        with pytest.raises(ValueError, match=r"no queue 'urgnet'.*urgent"):
            await node.queue_length("urgnet")


async def test_test_node_serves_all_queues_whatever_the_project_configures(monkeypatch):
    monkeypatch.setenv("ZHERO_QUEUES", "video:1")
    async with TestNode([mail]):
        assert await (await mail.enqueue()).result(TIMEOUT_S) == {}


async def test_queue_can_have_the_name_of_a_state():
    async with zhero.Node([mail], workers=0, drain_timeout=0) as node:
        job = await mail.options(queue="processing").enqueue()
        assert (await node.queue_length("processing"), [*await node.all_jobs(queue="processing")]) == (1, [job.id])


@pytest.mark.parametrize("queues", ["video", "video:0", "a:1,a:2", {"video": 1.5}, {}, {"": 1}, ["video"]])
def test_invalid_queues_setting_is_refused(queues):
    with pytest.raises(zhero.ConfigError, match="default:8,video:1"):
        node_with(queues=queues)


def test_source_with_the_higher_precedence_chooses_between_workers_and_queues(monkeypatch):
    with pytest.raises(zhero.ConfigError, match="are both set"):
        node_with(workers=2, queues="video:1")
    monkeypatch.setenv("ZHERO_QUEUES", "video:1,*:3")
    assert (node_with().settings.workers, node_with(workers=0).settings.queues) == (4, {})


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ({"queue": "*"}, "name of a queue"),
        ({"expires": 0}, "more than 0"),
        ({"expires": datetime(2030, 1, 1)}, "no time zone"),
        ({"headers": {"a": 1}}, "must be strings"),
        ({"headers": {"zhero-a": "1"}}, "reserved"),
        ({"extra": "yes"}, "True or False"),
    ],
)
def test_invalid_job_option_is_refused(options, hint):
    with pytest.raises(zhero.ParamsInvalid, match=hint):
        mail.options(**options)


async def test_prefetched_job_expires_while_it_waits_on_its_worker():
    release = asyncio.Event()

    @zhero.task
    async def step(blocks: bool = False) -> None:
        if blocks:
            await release.wait()

    async with node_with(step, workers=1) as node:
        for job in await step.enqueue_many([{}] * 200):  # After such short jobs, the node prefetches.
            await job.result(TIMEOUT_S)
        _, late = await step.options(expires=0.2).enqueue_many([{"blocks": True}, {}])
        await asyncio.sleep(0.3)
        release.set()
        with pytest.raises(zhero.JobExpired):
            await late.result(TIMEOUT_S)
        assert (await node.stats()).totals["expired"] >= 1
        assert not await node.failed_jobs()


@pytest.mark.parametrize("primary_runs_jobs", variants([True, False], in_ci=[True]))
async def test_prefetched_jobs_move_to_an_idle_worker_if_a_long_job_is_before_them(primary_runs_jobs):
    release = asyncio.Event()

    @zhero.task
    async def step(blocks: bool = False) -> int:
        if blocks:
            await release.wait()
        return zhero.current().attempt

    async def is_assigned() -> bool:
        return any(view.state == "running" for view in (await primary.all_jobs()).values())

    async with (
        node_with(step, workers=int(primary_runs_jobs)) as primary,
        node_with(step, workers=int(not primary_runs_jobs)),
    ):
        for job in await primary.enqueue_many(step, [{}] * 500):  # After such short jobs, the worker prefetches.
            await job.result(TIMEOUT_S)
        long_job, *others = await primary.enqueue_many(step, [{"blocks": True}] + [{}] * 10)
        await until(is_assigned)
        async with node_with(step, workers=1):
            assert [await job.result(TIMEOUT_S) for job in others] == [1] * 10
        release.set()
        assert await long_job.result(TIMEOUT_S) == 1


async def test_deadline_can_be_a_datetime():
    async with node_with(mail):
        now = datetime.now(UTC)
        await (await mail.options(expires=now + timedelta(hours=1)).enqueue()).result(TIMEOUT_S)
        with pytest.raises(zhero.JobExpired):
            await (await mail.options(expires=now).enqueue()).result(TIMEOUT_S)
        with pytest.raises(zhero.ParamsInvalid, match="could never start"):
            await mail.options(run_in=60, expires=now + timedelta(seconds=30)).enqueue()


async def test_deadline_of_a_workflow_step_counts_from_when_its_inputs_are_ready():
    async with TestNode([mail]) as node:
        flow = zhero.Flow("late")
        first = flow.add(mail.options(run_in=600))
        first.then(flow.add(mail.options(expires=60, headers={"step": "2"})))
        job = await flow.enqueue()
        await node.advance(700)
        assert await job.result(TIMEOUT_S) == {"step": "2"}


async def test_failure_handler_gets_sensitive_values_but_does_not_show_them(caplog):
    received = []

    @zhero.task
    async def notify(task: str, arguments: dict, error: str) -> None:
        received.append((task, arguments, error))
        raise ValueError(f"cannot report {arguments['card']}")

    @zhero.task(sensitive=["card"], timeout=0.05, on_failure=notify)
    async def charge(card: str) -> None:
        await asyncio.Event().wait()

    caplog.set_level(logging.INFO, "zhero")
    async with node_with(charge) as node:
        await charge.enqueue("4111-secret")
        await until(lambda: node.failed_jobs("notify"))
        assert received == [("charge", {"card": "4111-secret"}, "JobTimedOut: timed out after 0.05 s")]
        assert "4111-secret" not in repr(await node.failed_jobs()) + repr(list(await node.history())) + caplog.text


def test_failure_handler_with_an_unknown_parameter_is_refused():
    @zhero.task
    def notify(order: int) -> None: ...

    with pytest.raises(zhero.TaskInvalid, match="needs the argument order"):
        zhero.task(on_failure=notify)(lambda: None)


async def test_extra_job_of_a_scheduled_task_leaves_the_schedule_alone():
    @zhero.task(frequency=timedelta(hours=1))
    async def report(day: str = "today") -> str:
        return day

    async with node_with(report) as node:
        with pytest.raises(zhero.AlreadyQueued, match=r"options\(extra=True\)"):
            await report.enqueue()
        before = await node.all_jobs("report")
        assert await (await report.options(extra=True).enqueue("monday")).result(TIMEOUT_S) == "monday"
        after = await node.all_jobs("report")
        assert [(job.id, job.run_at) for job in after.values()] == [(job.id, job.run_at) for job in before.values()]
