"""Calls from other threads and of many callers, on their way to an engine that the test plays."""

from __future__ import annotations

import asyncio

import pytest

from zhero.core.schema.effects import Reply
from zhero.core.schema.requests import Accepted, AwaitResult, Call, Did, Enqueue
from zhero.core.schema.values import NO_PARAMS, JobId
from zhero.errors import Bug, NotRunning
from zhero.runtime.callers import CALLS_PER_TURN, Callers


class Desk:
    """Remembers what the engine would be told; made on a running loop."""

    def __init__(self) -> None:
        self.calls: dict[int, Call] = {}
        self.given_up: list[int] = []
        self.callers = Callers(self._put, lambda: None, self.given_up.append, lambda: NotRunning("stopped"))
        self.callers.open()
        self.soon = self.callers.mailbox.put

    def _put(self, ref: int, call: Call) -> None:
        if isinstance(call, Enqueue) and call.task == "bug":
            raise Bug("in the engine")
        self.calls[ref] = call


def enqueue(*jobs: int, task: str = "t") -> Enqueue:
    return Enqueue(task, [(JobId(job), NO_PARAMS) for job in jobs])


async def turns(count: int = 3) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


def test_enqueues_that_follow_one_another_are_one_call() -> None:
    async def main() -> None:
        desk = Desk()
        others: list[Call] = [enqueue(3, task="u"), enqueue(4), AwaitResult(JobId(4)), enqueue(5)]
        first, second, *_ = map(desk.soon, [enqueue(1), enqueue(2), *others])
        await turns()
        assert [*desk.calls.values()] == [enqueue(1, 2), *others]
        first.cancel()
        desk.callers.on_reply(Reply(1, Accepted([JobId(1), JobId(2)])))
        assert second.result(0) == Accepted([JobId(2)])

    asyncio.run(main())


def test_a_call_comes_after_what_was_asked_of_the_loop_before_it() -> None:
    async def main() -> None:
        desk, seen = Desk(), list[Call]()
        desk.soon(enqueue(1))
        asyncio.get_running_loop().call_soon_threadsafe(lambda: seen.extend(desk.calls.values()))
        desk.soon(enqueue(2, task="new"))
        await turns()
        assert enqueue(2, task="new") not in seen

    asyncio.run(main())


@pytest.mark.parametrize("after", range(3))
def test_the_engine_hears_of_who_gives_up(after: int) -> None:
    async def main() -> None:
        desk = Desk()
        future = desk.soon(AwaitResult(JobId(1)))
        await turns(after)
        future.cancel()
        future.set_result(Did(True))  # an answer may cross it
        await turns()
        assert desk.given_up == [1]

    asyncio.run(main())


@pytest.mark.parametrize("after", range(3))
def test_wherever_a_call_is_it_is_refused_at_the_end_even_of_the_loop(after: int) -> None:
    async def opened() -> Desk:
        return Desk()

    loop = asyncio.new_event_loop()
    desk = loop.run_until_complete(opened())
    futures = [desk.soon(call) for call in (enqueue(1), enqueue(2), AwaitResult(JobId(1)))]
    for _ in range(after):
        loop.stop()
        loop.run_forever()  # one turn
    loop.close()
    desk.callers.close()
    desk.callers.refuse_all()
    assert [type(it.exception(0)) for it in (*futures, desk.soon(enqueue(3)))] == [NotRunning] * 4


def test_what_the_engine_raises_reaches_its_caller_alone() -> None:
    async def main() -> None:
        desk = Desk()
        wrong = desk.soon(enqueue(1, task="bug"))
        desk.soon(enqueue(2))
        await turns()
        assert isinstance(wrong.exception(0), Bug)
        assert [*desk.calls.values()] == [enqueue(2)]

    asyncio.run(main())


def test_a_crowd_that_is_answered_at_once_becomes_batches_in_its_order_and_a_lone_caller_does_not() -> None:
    async def main() -> None:
        loop, calls = asyncio.get_running_loop(), list[Enqueue]()

        def put(ref: int, call: Call) -> None:
            assert isinstance(call, Enqueue)
            calls.append(call)
            callers.on_reply(Reply(ref, Accepted([job for job, _ in call.jobs])))

        def wake() -> None:
            loop.call_soon(callers.on_turn)

        callers = Callers(put, wake, lambda ref: None, lambda: NotRunning("stopped"))
        callers.open()
        alone = [enqueue(9)] * (CALLS_PER_TURN + 1)
        await asyncio.gather(*map(callers.ask, [*alone, enqueue(1), enqueue(2), enqueue(3, task="u"), enqueue(4)]))
        assert calls == [*alone, enqueue(1, 2), enqueue(3, task="u"), enqueue(4)]
        with pytest.raises(StopIteration):  # it has its answer without a turn
            callers.ask(enqueue(5)).send(None)

    asyncio.run(main())
