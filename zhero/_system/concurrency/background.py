"""Schedule work on an event loop that the application owns, and can close at any time."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any


def call_on_loop[*Ts](loop: asyncio.AbstractEventLoop, callback: Callable[[*Ts], object], *args: *Ts) -> None:
    """Schedule a callback from any thread. Do nothing if the loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(callback, *args)


class BackgroundTasks:
    """The unfinished asyncio tasks of one component. The event loop itself holds only weak references to them."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        # Avoid `create_task`: an eager task factory would run the coroutine inside the caller, which may be the engine.
        return self.add(asyncio.Task(coroutine, name=self._name))

    def add(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def cancel(self) -> list[asyncio.Task[None]]:
        """Cancel and return the tasks, unless their loop is closed. They would then never resume."""
        tasks = [task for task in self._tasks if not task.get_loop().is_closed()]
        for task in tasks:
            task.cancel()
        return tasks

    async def cancel_and_wait(self, timeout_s: float | None = None) -> None:
        if tasks := self.cancel():
            await asyncio.wait(tasks, timeout=timeout_s)
