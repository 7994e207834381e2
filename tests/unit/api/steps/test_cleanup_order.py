"""Tests that the cleanup of a cancelled job runs before the next job of an `in_order` limit."""

import pytest

import zhero
from tests.support.steps import DAY, recording_step
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


async def test_next_job_waits_for_the_cleanup():
    effects = []
    note = recording_step(effects)

    @zhero.task(name="hold", in_order=True)
    async def hold(name: str) -> None:
        await note(f"lock {name}")
        try:
            await zhero.sleep(DAY)
        finally:
            await note(f"unlock {name}")

    async with TestNode([hold]) as node:
        first = await node.enqueue("hold", {"name": "A"})
        await node.enqueue("hold", {"name": "B"})
        await node.advance(1)
        await first.cancel()
        await node.advance(2 * DAY)
    assert effects == ["lock A", "unlock A", "lock B", "unlock B"]
