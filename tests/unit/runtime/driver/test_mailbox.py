"""The queue for calls from other threads."""

from __future__ import annotations

import asyncio

import pytest

from zhero._model.schema.requests import ActionResult, GetStats
from zhero._runtime.driver.mailbox import Mailbox
from zhero._system.errors import NotRunning


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError, RuntimeError])
def test_exception_from_a_signal_handler_does_not_block_later_calls(error):
    def answer(thread_calls):
        for thread_call in thread_calls:
            thread_call.set_result(ActionResult(True))

    async def scenario():
        loop, mailbox = asyncio.get_running_loop(), Mailbox(answer, NotRunning)
        mailbox.open()

        def interrupted(*arguments):
            del loop.call_soon_threadsafe
            raise error

        loop.call_soon_threadsafe = interrupted
        with pytest.raises(error):
            mailbox.put(GetStats())
        async with asyncio.timeout(30):
            assert await asyncio.wrap_future(mailbox.put(GetStats())) == ActionResult(True)

    asyncio.run(scenario())


def test_call_is_delivered_after_the_callbacks_that_were_scheduled_before_it():
    events = []

    async def scenario():
        loop, mailbox = asyncio.get_running_loop(), Mailbox(lambda calls: events.append(len(calls)), NotRunning)
        mailbox.open()
        mailbox.put(GetStats())
        for number in range(3):  # Each loop iteration has one more call.
            loop.call_soon(events.append, f"before call {number}")
            mailbox.put(GetStats())
            await asyncio.sleep(0)
        for _ in range(3):
            await asyncio.sleep(0)

    asyncio.run(scenario())
    assert events == ["before call 0", 2, "before call 1", 1, "before call 2", 1]
