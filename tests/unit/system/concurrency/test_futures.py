"""The future that blocking callers share with an event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import sys
import threading
from contextlib import suppress

import pytest

from tests.support.waiting import PATIENCE_S
from zhero._system.concurrency.futures import SignalSafeFuture, run_for


class Interruption(BaseException):
    pass


def interrupt_at(count, function, future) -> bool:
    """Raise in `function` at its event number `count`, as a signal handler can. Return whether it got that far."""
    events = itertools.count()

    def on_event(frame, event, argument):
        if frame.f_code is not interrupt_at.__code__ and next(events) == count:
            raise Interruption

    sys.setprofile(on_event)
    try:
        function(future)
    except Interruption:
        return True
    finally:
        sys.setprofile(None)
    return False


def poll(future):
    with suppress(TimeoutError):
        future.result(0)


def is_completable(future) -> bool:
    def complete():
        if not future.done():
            future.set_result(1)

    thread = threading.Thread(target=complete, daemon=True)
    thread.start()
    thread.join(PATIENCE_S)
    return not thread.is_alive()


@pytest.mark.parametrize(
    "use", [poll, lambda future: future.done(), lambda future: future.cancel(), lambda f: f.add_done_callback(id)]
)
def test_interrupted_caller_does_not_block_the_loop(use):
    for count in itertools.count():
        future = SignalSafeFuture()
        if not interrupt_at(count, use, future):
            break
        assert is_completable(future), count
    assert count > 0


def test_first_outcome_wins():
    future, seen = SignalSafeFuture(), []
    future.add_done_callback(lambda done: seen.append(done.result(0)))
    future.set_result(1)
    future.set_result(2)
    future.set_exception(KeyError())
    future.add_done_callback(lambda done: seen.append(done.result(0)))
    assert (future.cancel(), future.cancelled(), future.exception(), seen) == (False, False, None, [1, 1])


def test_cancelled_future_drops_its_result():
    future = SignalSafeFuture()
    assert future.cancel()
    assert future.cancel()
    assert not future.set_running_or_notify_cancel()
    future.set_result(1)
    assert concurrent.futures.wait([future], 0).done == {future}
    with pytest.raises(concurrent.futures.CancelledError):
        future.result()


def test_running_future_cannot_be_cancelled():
    future = SignalSafeFuture()
    assert future.set_running_or_notify_cancel()
    assert not future.cancel()
    future.set_exception(KeyError("key"))
    with pytest.raises(KeyError):
        future.result()


def test_every_waiting_thread_gets_the_result():
    future = SignalSafeFuture()
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        waits = [pool.submit(future.result, PATIENCE_S) for _ in range(4)]
        with pytest.raises(TimeoutError):
            future.result(0.01)
        future.set_result(7)
    assert [wait.result() for wait in waits] == [7] * 4


def test_failed_callback_is_logged_and_the_next_one_runs(caplog):
    future, seen = SignalSafeFuture(), []
    future.add_done_callback(lambda _: 1 / 0)
    future.add_done_callback(seen.append)
    future.set_result(1)
    assert seen == [future]
    assert "ZeroDivisionError" in caplog.text


def test_coroutine_completes_its_future_and_is_cancelled_with_it():
    async def main():
        loop, has_started, has_ended = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

        async def wait_for_ever():
            has_started.set()
            try:
                await asyncio.Event().wait()
            finally:
                has_ended.set()

        run_for(future := SignalSafeFuture(), loop, asyncio.sleep(0, "done"))
        assert await asyncio.wrap_future(future) == "done"
        run_for(future := SignalSafeFuture(), loop, wait_for_ever())
        await has_started.wait()
        future.cancel()
        await asyncio.wait_for(has_ended.wait(), PATIENCE_S)

    asyncio.run(main())
