"""Every way in which a job ends, against its status, the failed jobs, `on_failure`, the history and its workflow."""

import asyncio
from typing import NamedTuple

import pytest

import zhero
from tests.integration.rule_tasks import (
    END,
    END_ONCE,
    EXECUTORS,
    FORMS,
    Receipt,
    arguments,
    collect_process,
    collect_thread,
    report,
)
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


class Ending(NamedTuple):
    status: str
    error: type | None
    is_failure: bool = False
    fails_workflow: bool = True


ENDINGS = {
    "succeed": Ending("succeeded", None, fails_workflow=False),
    "skip": Ending("skipped", zhero.JobFailed, fails_workflow=False),
    "skip as expired": Ending("expired", zhero.JobExpired, fails_workflow=False),
    "cancel": Ending("cancelled", zhero.JobCancelled),
    "expire": Ending("expired", zhero.JobExpired),
    "fail": Ending("failed", zhero.JobFailed, is_failure=True),
    "discard": Ending("discarded", zhero.JobDiscarded, is_failure=True),
    "retry late": Ending("failed", zhero.JobExpired, is_failure=True),
    "time out": Ending("timed_out", zhero.JobTimedOut, is_failure=True),
    "crash": Ending("crashed", zhero.JobCrashed, is_failure=True),
}
LOST = Ending("lost", zhero.JobLost, is_failure=True)


async def enqueue(node, task, key, action, is_step):
    """Enqueue a job of a paused task. Return its id, and the handle of its workflow if it is a step."""
    if not is_step:
        return (await task.on(node).enqueue(**arguments(task, key, action))).id, None
    flow = zhero.Flow("ending")
    flow.add(task, **arguments(task, key, action))
    handle = await flow.on(node).enqueue()
    (job_id,) = await node.all_jobs(task, text=key)
    return job_id, handle


async def error_of(awaitable):
    (result,) = await asyncio.gather(awaitable, return_exceptions=True)
    return type(result) if isinstance(result, Exception) else None


async def check(node, job_id, flow, ending):
    assert await error_of(node.result(job_id, PATIENCE_S)) is ending.error, ending
    if flow is not None:
        assert await error_of(flow.result(PATIENCE_S)) is (zhero.JobFailed if ending.fails_workflow else None), ending
        (step,) = (await node.workflow(flow.id)).steps
        assert step.is_expired == (ending.status == "expired"), ending
        assert (step.state in ("failed", "cancelled")) == ending.fails_workflow, ending
    is_kept = ending.is_failure or (flow is not None and ending.status == "expired" and ending.fails_workflow)
    assert (job_id in await node.failed_jobs()) == is_kept, ending
    assert len(await node.all_jobs(report, text=job_id)) == ending.is_failure, ending
    assert [job.status for job in await node.history() if job.id == job_id] == [ending.status]


@pytest.mark.parametrize("form", variants(FORMS, in_ci=["async"]))
async def test_every_ending_has_its_effects(form):
    task = END[form].options(expires=600)
    async with TestNode([task]) as node:
        await node.pause(report)
        for action, ending in ENDINGS.items():
            for is_step in (False, True) if action != "crash" or "process" in form else ():
                await node.pause(task)
                job_id, flow = await enqueue(node, task, "key", action, is_step)
                if action == "cancel":
                    await node.cancel(job_id)
                elif action != "expire":
                    await node.resume(task)
                await node.advance(700)
                await check(node, job_id, flow, ending)
                if action == "expire" and is_step:
                    assert "JobExpired" in (await flow.view()).error
                    await node.resume(task)
                    assert await node.retry(flow.id)
                    assert await flow.result(PATIENCE_S) == "key"
                    with pytest.raises(zhero.JobNotFound, match="its status is succeeded"):
                        await node.retry(flow.id)


@pytest.mark.parametrize("executor", variants(EXECUTORS, in_ci=["async"]))
async def test_lost_job_is_a_failed_job_that_is_retried_only_on_request(executor, tmp_path):
    task, files = END_ONCE[executor], [tmp_path / "job", tmp_path / "step"]

    async def run_until(file):
        async with zhero.Node([task], durability="memory", drain_timeout=0):
            await until(file.exists)

    async with zhero.Node([task], workers=0, durability="memory", drain_timeout=0) as node:
        await node.pause(report)
        for file in files:
            job_id, flow = await enqueue(node, task, str(file), "hang", file.name == "step")
            await asyncio.to_thread(asyncio.run, run_until(file))  # A thread is given up only with its event loop.
            file.unlink()
            await check(node, job_id, flow, LOST)
            assert (await node.failed_jobs(text="JobLost"))[job_id].error.startswith("JobLost: ")
        assert await node.retry_failed() == 0
        assert await node.retry_failed(error="lost") == 2


async def test_at_most_once_job_whose_child_dies_is_lost():
    task = END_ONCE["process"]
    async with zhero.Node([task], durability="memory", drain_timeout=0) as node:
        await node.pause(report)
        for is_step in (False, True):
            await node.pause(task)
            job_id, flow = await enqueue(node, task, "key", "crash", is_step)
            await node.resume(task)
            await check(node, job_id, flow, LOST._replace(error=zhero.JobCrashed))
        await node.pause(task)
        assert await node.retry_failed() == 0
        assert await node.retry_failed(error="lost") == 2


@zhero.task
async def names():
    return ["bob", "ann"]


@zhero.task
async def send(name: str) -> Receipt:
    if name == "bob":
        raise zhero.Skip("unsubscribed")
    return Receipt(name)


async def test_skipped_element_has_the_result_none():
    async with TestNode([names, send]):
        flow = zhero.Flow("newsletter")
        flow.map(send, flow.add(names))
        assert await (await flow.enqueue()).result(PATIENCE_S) == [None, Receipt("ann")]


async def test_map_over_a_skipped_step_has_no_elements():
    async with TestNode([send]) as node:
        flow = zhero.Flow("newsletter")
        flow.map(send, flow.add(send, "bob"))
        assert await (await flow.enqueue()).result(PATIENCE_S) == []
        assert not await node.failed_jobs()


@pytest.mark.parametrize("collect", variants([collect_thread, collect_process], in_ci=[collect_thread]))
async def test_annotated_step_accepts_the_results_of_skipped_steps(collect):
    async with zhero.Node([names, send, collect], durability="memory"):
        flow = zhero.Flow("newsletter")
        flow.add(collect, flow.add(send, "bob"), flow.map(send, flow.add(names)))
        assert await (await flow.enqueue()).result(PATIENCE_S) == [None, None, "ann"]


async def test_each_job_with_a_reused_id_gets_a_failure_handler():
    async with TestNode([zhero.task(name="end", result_ttl=0, on_failure=report)(lambda: 1 / 0)]) as node:
        await node.pause(report)
        for count in (1, 2):
            await node.enqueue("end", id="order-7")
            await node.advance()
            assert len(await node.all_jobs(report)) == count
            await node.discard("order-7")
            await node.advance(2 * 86_400)
