"""What a child process has from its start to its end: an index, an event loop and exit functions."""

import asyncio
import atexit
import concurrent.futures
import logging
import os
from typing import NoReturn

from . import hooks
from .link import Link
from .logs import flush_streams

ANSWER_TIMEOUT_S = 2.0
"""How long an exiting child waits for the answers to its `enqueue_soon` calls, so that it can log a refusal."""
CANCEL_TIMEOUT_S = 1.0
"""How long an exiting child waits for the asyncio tasks that jobs have left behind."""


class LifeCycle:
    """The setup and the shutdown of this child process."""

    def __init__(self, link: Link, index: int) -> None:
        self._link = link
        hooks.index = index
        # The loop exists before the imports and the start hooks, so that they can open connections on it.
        self._loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self._loop)

    def event_loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop for all coroutines of this child, and make it the current one."""
        if self._loop.is_closed():  # by a synchronous job
            self._loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self._loop)  # `asyncio.run` in a synchronous job unsets it
        return self._loop

    def shut_down(self) -> NoReturn:
        """Run the exit functions, write what is buffered, and exit. A normal exit would wait for the jobs' threads."""
        try:
            loop = self.event_loop()
            concurrent.futures.wait(self._link.unanswered_calls(), ANSWER_TIMEOUT_S)
            atexit.unregister(logging.shutdown)  # it must come last, and a forked child has not registered it
            atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]
            if not loop.is_closed():
                loop.run_until_complete(_cancel_other_tasks())
        finally:
            logging.shutdown()
            flush_streams()
            os._exit(0)


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    generators = asyncio.create_task(asyncio.get_running_loop().shutdown_asyncgens())
    await asyncio.wait([*tasks, generators], timeout=CANCEL_TIMEOUT_S)
