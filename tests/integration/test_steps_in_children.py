"""Cancellations and timers of jobs with durable steps that run in child processes."""

import asyncio

import pytest

import zhero
from tests.support import cleanup_app as app
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


async def test_cancelled_job_cleans_up_for_longer_than_its_grace_period(tmp_path):
    async def cancel(task, is_suspended):
        async def has_got_there():
            view = await job.view()
            return view.is_suspended if is_suspended else view.steps

        path = tmp_path / f"{task.name} {is_suspended}"
        job = await task.enqueue(str(path), is_suspended)
        await until(has_got_there)
        assert await job.cancel()
        await until(lambda: path.read_text().split() == ["reserved", "released"])

    async with zhero.Node([app.plain, app.coroutine]):
        await asyncio.gather(*[cancel(task, it) for task in (app.plain, app.coroutine) for it in (False, True)])


@pytest.mark.release
async def test_step_under_an_alarm_signal_is_refused(tmp_path):
    async with zhero.Node([app.with_alarm]):
        job = await app.with_alarm.enqueue(str(tmp_path / "effects"))
        with pytest.raises(zhero.JobFailed, match="the step note is limited by an alarm signal"):
            await job.result(timeout=PATIENCE_S)
    assert not (tmp_path / "effects").exists()
