"""Tests of `TimedIterator`."""

import asyncio
from contextlib import aclosing

import pytest

from zhero._system.concurrency.iteration import TimedIterator

pytestmark = pytest.mark.anyio


async def test_wait_that_ends_early_leaves_the_generator_running_until_it_is_closed():
    gate, interruption, cleanups = asyncio.Event(), asyncio.get_running_loop().create_future(), []

    async def items():
        try:
            await gate.wait()
            yield "item"
            await asyncio.Future()
        finally:
            await asyncio.sleep(0)
            cleanups.append("done")

    async with aclosing(TimedIterator(items())) as iterator:
        assert await iterator.next(0.001) is None
        interruption.set_result(None)
        assert await iterator.next(None, interruption) is None
        gate.set()
        assert await iterator.next(None) == "item"
        assert (await iterator.next(0.001), cleanups) == (None, [])
    assert cleanups == ["done"]
