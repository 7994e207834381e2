"""Local calls on their way to a fake engine: batching, ordering and calls from other threads."""

from __future__ import annotations

import asyncio

import pytest

from zhero._model.rules.merged_enqueues import merge_calls
from zhero._model.schema.effects import Reply
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import STOPPED_IN_DOUBT, Accepted, ActionResult, AwaitResult, Call, Enqueue
from zhero._runtime.driver.callers import CALLS_PER_ITERATION, Callers
from zhero._system.errors import Bug, NotRunning


class FakeEngine:
    """A fake engine that records the calls it receives. Create it on a running loop."""

    def __init__(self) -> None:
        self.calls: dict[int, Call] = {}
        self.abandoned: list[int] = []
        self.callers = Callers(self._put, lambda: None, self.abandoned.append, lambda: NotRunning("stopped"), int)
        self.callers.open()
        self.submit_threadsafe = self.callers.mailbox.put

    def _put(self, ref: int, call: Call) -> None:
        if isinstance(call, Enqueue) and call.task == "bug":
            raise Bug("in the engine")
        self.calls[ref] = call


def enqueue(*jobs: int, task: str = "t") -> Enqueue:
    return Enqueue(task, [(JobId(job), NO_PARAMS) for job in jobs])


def merged(*jobs: int) -> Enqueue:
    return merge_calls([*map(enqueue, jobs)], [])


async def yield_to_loop(count: int = 3) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


def test_consecutive_enqueue_calls_from_threads_are_batched() -> None:
    async def main() -> None:
        engine = FakeEngine()
        others: list[Call] = [enqueue(3, task="u"), enqueue(4), AwaitResult(JobId(4)), enqueue(5)]
        first, second, *_ = map(engine.submit_threadsafe, [enqueue(1), enqueue(2), *others])
        await yield_to_loop()
        assert [*engine.calls.values()] == [merged(1, 2), *others]
        first.cancel()
        engine.callers.on_reply(Reply(1, Accepted([JobId(1), JobId(2)])))
        assert second.result(0) == Accepted([JobId(2)])

    asyncio.run(main())


def test_call_from_a_thread_runs_after_callbacks_that_were_scheduled_earlier() -> None:
    async def main() -> None:
        engine, seen = FakeEngine(), list[Call]()
        engine.submit_threadsafe(enqueue(1))
        asyncio.get_running_loop().call_soon_threadsafe(lambda: seen.extend(engine.calls.values()))
        engine.submit_threadsafe(enqueue(2, task="new"))
        await yield_to_loop()
        assert enqueue(2, task="new") not in seen

    asyncio.run(main())


@pytest.mark.parametrize("after", range(3))
def test_engine_is_notified_when_a_caller_cancels_a_request(after: int) -> None:
    async def main() -> None:
        engine = FakeEngine()
        future = engine.submit_threadsafe(AwaitResult(JobId(1)))
        await yield_to_loop(after)
        future.cancel()
        future.set_result(ActionResult(True))  # the answer may race with the cancellation
        await yield_to_loop()
        assert engine.abandoned == [1]

    asyncio.run(main())


@pytest.mark.parametrize("after", range(3))
def test_pending_calls_fail_after_the_loop_is_closed(after: int) -> None:
    async def opened() -> FakeEngine:
        return FakeEngine()

    loop = asyncio.new_event_loop()
    engine = loop.run_until_complete(opened())
    futures = [engine.submit_threadsafe(call) for call in (enqueue(1), enqueue(2), AwaitResult(JobId(1)))]
    for _ in range(after):
        loop.stop()
        loop.run_forever()  # one iteration
    loop.close()
    engine.callers.close()
    engine.callers.fail_pending()
    if engine.calls:
        assert [futures.pop(0).result(0) for _ in range(2)] == [STOPPED_IN_DOUBT] * 2
    assert {type(future.exception(0)) for future in (*futures, engine.submit_threadsafe(enqueue(3)))} == {NotRunning}


def test_engine_exception_reaches_only_its_caller() -> None:
    async def main() -> None:
        engine = FakeEngine()
        failing_call = engine.submit_threadsafe(enqueue(1, task="bug"))
        engine.submit_threadsafe(enqueue(2))
        await yield_to_loop()
        assert isinstance(failing_call.exception(0), Bug)
        assert [*engine.calls.values()] == [enqueue(2)]

    asyncio.run(main())


def test_many_concurrent_callers_are_batched_in_order() -> None:
    async def main() -> None:
        loop, calls = asyncio.get_running_loop(), list[Enqueue]()

        def put(ref: int, call: Call) -> None:
            assert isinstance(call, Enqueue)
            calls.append(call)
            callers.on_reply(Reply(ref, Accepted([job for job, _ in call.jobs])))

        def wake() -> None:
            loop.call_soon(callers.on_loop_iteration)

        callers = Callers(put, wake, lambda ref: None, lambda: NotRunning("stopped"), int)
        callers.open()
        alone = [enqueue(9)] * (CALLS_PER_ITERATION + 1)
        await asyncio.gather(*map(callers.ask, [*alone, enqueue(1), enqueue(2), enqueue(3, task="u"), enqueue(4)]))
        assert calls == [*alone, merged(1, 2), enqueue(3, task="u"), enqueue(4)]
        with pytest.raises(StopIteration):  # a single caller is answered without suspending
            callers.ask(enqueue(5)).send(None)

    asyncio.run(main())


def test_callers_of_one_batch_share_the_next_batch_too() -> None:
    async def main() -> None:
        engine = FakeEngine()

        async def caller(*jobs: int) -> None:
            for job in jobs:
                await engine.callers.ask(enqueue(job))

        running = asyncio.gather(caller(1), caller(2, 4), caller(3, 5))
        for ref, jobs in enumerate(([1], [2, 3], [4, 5]), 1):
            await yield_to_loop()
            engine.callers.on_loop_iteration()
            engine.callers.on_reply(Reply(ref, Accepted([*map(JobId, jobs)])))
        await running
        assert [*engine.calls.values()] == [enqueue(1), merged(2, 3), merged(4, 5)]

    asyncio.run(main())


def test_unanswered_enqueue_is_in_doubt_only_if_the_engine_has_received_it() -> None:
    async def main() -> None:
        engine = FakeEngine()
        *received, lookup = map(engine.submit_threadsafe, [enqueue(1), enqueue(2), AwaitResult(JobId(1))])
        awaited = asyncio.ensure_future(engine.callers.ask(enqueue(3, 4)))
        await yield_to_loop()
        unseen = engine.submit_threadsafe(enqueue(5))
        engine.callers.close()
        engine.callers.fail_pending()
        assert [*[future.result(0) for future in received], await awaited] == [STOPPED_IN_DOUBT] * 3
        assert [type(future.exception(0)) for future in (lookup, unseen)] == [NotRunning] * 2

    asyncio.run(main())
