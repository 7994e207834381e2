"""Iterate over an asynchronous generator in a thread that has no event loop."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractContextManager, closing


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
