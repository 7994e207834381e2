"""Event loops: the one that the application owns and can close at any time, and that of a node with its own thread."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from ..os.libraries import load_keeping_gil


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


# --- node loop --------------------------------------------------------------------------------------------------------
# The event loop of a node that has its own thread.
#
# Another thread wakes an event loop by writing to a socket pair. asyncio releases the GIL for that write, and twice
# more while the loop empties the socket. If a thread of the application is computing, each release costs 5 ms or more,
# so a loop iteration takes three times as long as its one necessary release in `select`. Neither call can block, so
# this loop makes both through `ctypes.PyDLL`, which keeps the GIL.

if TYPE_CHECKING:
    import ctypes
else:
    with contextlib.suppress(ImportError):  # Python can be built without it.
        import ctypes

_READ_BYTES = 4_096


class NodeLoop(asyncio.SelectorEventLoop):
    """A selector event loop that is woken without releasing the GIL.

    It overrides two private methods. If a later Python no longer calls them, it is an ordinary event loop.

    Args:
        library: The C library.
    """

    _ssock: socket.socket
    _csock: socket.socket | None
    _process_self_data: Callable[[object], None]

    def __init__(self, library: ctypes.PyDLL) -> None:
        self._library = library
        self._wakeups = ctypes.create_string_buffer(_READ_BYTES)
        super().__init__()

    def _write_to_self(self) -> None:
        if (writer := self._csock) is not None:
            # A failure means that the socket is full of wake-ups, or that the loop has been closed.
            self._library.write(writer.fileno(), b"\0", ctypes.c_size_t(1))

    def _read_from_self(self) -> None:
        size = self._library.read(self._ssock.fileno(), self._wakeups, ctypes.c_size_t(_READ_BYTES))
        if size > 0:  # Any further bytes keep the socket readable.
            self._process_self_data(self._wakeups[:size])


def new_node_loop() -> asyncio.AbstractEventLoop:
    """Return a `NodeLoop`, unless the application has chosen another kind of event loop, such as uvloop."""
    loop = asyncio.new_event_loop()
    if type(loop) is asyncio.SelectorEventLoop and (library := load_keeping_gil(None)) is not None:
        loop.close()
        return NodeLoop(library)
    return loop
