"""Tests of the warning for a replay that takes another path."""

import pytest

import zhero
from tests.support.steps import DAY, recording_step, run_job

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(("later", "warns"), [(["ship"], True), (["ship", "refund"], False), ([], False)])
async def test_new_step_in_place_of_a_saved_one_is_reported(caplog, later, warns):
    async def job():
        for name in later if has_slept else ["refund"]:
            await recording_step([], name)("")
        has_slept.append(True)
        await zhero.sleep(DAY)

    has_slept = []
    await run_job(job)
    assert ("has run the step ship, and has not reached its saved step refund" in caplog.text) is warns
