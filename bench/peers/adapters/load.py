"""The ways in which a web worker keeps its own process busy. This module uses only the standard library."""

import asyncio
import json
import threading
import time
from collections.abc import Callable
from functools import partial

DOCUMENT_COUNT = 400_000
"""Number of items in the JSON document. Parsing them holds the GIL for about 0.2 s."""
BLOCKED_S = 0.5


def render() -> None:
    """Compute in Python for a moment, as a template does."""
    "".join(str(number) for number in range(1_000))


class Load:
    """The application's own work in this process, from `start` until `stop`."""

    def __init__(self) -> None:
        self._is_running = False
        self._threads: list[threading.Thread] = []

    def start(self, kind: str) -> None:
        """Begin one kind of work. Call this on the event loop."""
        self._is_running = True
        if kind == "loop":
            asyncio.get_running_loop().call_soon(self._block_loop)
        elif kind == "json":
            document = json.dumps([{"id": number, "name": f"item {number}"} for number in range(DOCUMENT_COUNT)])
            self._start_threads(1, partial(json.loads, document))
        else:
            self._start_threads({"idle": 0, "view": 1, "threads": 4}[kind], render)

    def stop(self) -> None:
        self._is_running = False
        while self._threads:
            self._threads.pop().join()

    def _start_threads(self, count: int, work: Callable[[], object]) -> None:
        def repeat() -> None:
            while self._is_running:
                work()

        self._threads = [threading.Thread(target=repeat, daemon=True) for _ in range(count)]
        for thread in self._threads:
            thread.start()

    def _block_loop(self) -> None:
        if self._is_running:
            time.sleep(BLOCKED_S)
            asyncio.get_running_loop().call_later(BLOCKED_S, self._block_loop)
