"""Iterate over an asynchronous generator with a time limit for each item, or in a thread that has no event loop."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractContextManager, closing
from typing import Any


class TimedIterator[T]:
    """An iterator whose waits can end early. Unlike `asyncio.timeout`, that does not cancel the generator."""

    def __init__(self, items: AsyncGenerator[T]) -> None:
        self._items = items
        self._step: asyncio.Future[T] | None = None

    async def next(self, timeout_s: float | None, *interruptions: asyncio.Future[None]) -> T | None:
        """Return the next item, or None if the time passes or one of the futures completes first.

        Raises:
            StopAsyncIteration: The generator has ended.
        """
        step = self._step = self._step or asyncio.ensure_future(anext(self._items))
        futures: list[asyncio.Future[Any]] = [step, *interruptions]
        await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if not step.done():
            return None
        self._step = None
        return step.result()

    async def aclose(self) -> None:
        if self._step is not None:
            self._step.cancel()
            # AnyIO cancels the caller again at each `await`, which must not interrupt the generator's cleanup.
            await asyncio.shield(asyncio.gather(self._step, return_exceptions=True))
        await self._items.aclose()


def iterate[T](items: AsyncGenerator[T], waiting: Callable[[], AbstractContextManager[None]]) -> Generator[T]:
    """Yield the items, none of which may be None. `waiting` returns a context manager for each wait."""
    with closing(asyncio.new_event_loop()) as loop:
        try:
            while True:
                with waiting():
                    item = loop.run_until_complete(anext(items, None))
                if item is None:
                    return
                yield item
        finally:
            # After an interruption such as Ctrl-C, a step of the generator is still in progress.
            for task in (tasks := asyncio.all_tasks(loop)):
                task.cancel()
            if tasks:
                loop.run_until_complete(asyncio.wait(tasks))
            loop.run_until_complete(items.aclose())
