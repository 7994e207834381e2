"""The producer process. It reads one JSON command per line from stdin and writes one JSON reply for each.

    python -m producer MODULE [CLASS]

The `do` field of a command names a method of `Commands`, and the other fields are its arguments. Jobs are numbered from
`first`. A command stops after `count` jobs or after `seconds`, whichever comes first.

A reply has the `count` of enqueued jobs and the time `began`, in seconds on the monotonic clock. Its list `at` holds
the time of each call for `paced`, and each due time for `later`. For `timed` and `steady`, its list `calls` holds the
number, kind, duration in milliseconds and failure of each call.
"""

import asyncio
import importlib
import inspect
import itertools
import json
import math
import random
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from load import Load

DELAY_S = 1.0
THREADS = 40
"""Size of the thread pool for blocking enqueue calls. Web frameworks use such a pool too."""

# The threads outlive each command, because the context switches of a thread cannot be read after it has exited.
pool = ThreadPoolExecutor(THREADS)
load = Load()


async def await_if_needed(result: object) -> None:
    """Await the result of an adapter call if the adapter is asynchronous."""
    if inspect.isawaitable(result):
        await result


class Commands:
    """The ways to enqueue the jobs of one command."""

    def __init__(self, producer: object, first: int, count: int, seconds: float) -> None:
        self.at: list[float] = []
        self.calls: list[tuple[int, str, float, bool]] = []
        self.began = time.monotonic()
        self._producer = producer
        self._range = range(first, first + count)
        self._until = self.began + seconds
        self._counter = itertools.count(first)
        self.count = count

    def _next(self) -> int | None:
        """Return the number of the next job, or None at the end. Threads may call this concurrently."""
        if time.monotonic() < self._until and (number := next(self._counter)) < self._range.stop:
            return number
        return None

    def _count_taken(self) -> None:
        self.count = min(self.count, next(self._counter) - self._range.start)

    async def _in_pool(self, function: Callable, *arguments: object) -> None:
        await asyncio.get_running_loop().run_in_executor(pool, function, *arguments)

    async def meet(self) -> None:
        """Wait until `count` processes have formed a cluster, if the system needs one."""
        if meet := getattr(self._producer, "meet", None):
            await meet(self.count)

    async def many(self) -> None:
        await await_if_needed(self._producer.many(self._range))

    async def work(self) -> None:
        await await_if_needed(self._producer.work(self._range))

    async def compute(self) -> None:
        await await_if_needed(self._producer.compute(self._range))

    async def wait(self) -> None:
        await self._producer.wait(self._range)

    async def threads(self, threads: int, arguments: tuple = ()) -> None:
        """Enqueue from threads that each make one blocking call at a time, like the views of a WSGI server."""

        def view() -> None:
            while (number := self._next()) is not None:
                self._producer.one(number, *arguments)

        await asyncio.gather(*(self._in_pool(view) for _ in range(threads)))
        self._count_taken()

    async def callers(self, callers: int, size_bytes: int = 0, feature: str = "") -> None:
        """Enqueue from coroutines that each await one call at a time."""
        one = self._producer.with_feature(feature) if feature else self._producer.one
        arguments = (random.randbytes(size_bytes // 2).hex(),) if size_bytes else ()
        is_async = bool(feature) or inspect.iscoroutinefunction(one)
        if callers == 1 and not is_async:
            await self.threads(1, arguments)  # This spares the peer a thread switch for each job.
            return

        async def caller() -> None:
            while (number := self._next()) is not None:
                if is_async:
                    await one(number, *arguments)
                else:
                    await self._in_pool(one, number, *arguments)

        await asyncio.gather(*(caller() for _ in range(callers)))
        self._count_taken()

    async def paced(self, gap_s: float) -> None:
        """Enqueue single jobs with random pauses, so that each finds the system idle."""
        for number in self._range:
            self.at.append(time.monotonic())
            await await_if_needed(self._producer.one(number))
            await asyncio.sleep(gap_s * random.uniform(0.5, 1.5))

    async def steady(self, gap_s: float) -> None:
        """Time the blocking calls of one thread, which makes them on a fixed schedule."""

        def view() -> None:
            for index, number in enumerate(self._range):
                time.sleep(max(0.0, self.began + index * gap_s - time.monotonic()))
                started_at = time.monotonic()
                self._producer.one(number)
                self.calls.append((number, "plain", (time.monotonic() - started_at) * 1e3, False))

        await self._in_pool(view)

    async def requests(self, gap_s: float) -> None:
        """Start a task for each job on a fixed schedule, as an ASGI server does for each request."""
        async with asyncio.TaskGroup() as group:
            for index, number in enumerate(self._range):
                if (remaining_s := self.began + index * gap_s - time.monotonic()) > 0:
                    await asyncio.sleep(remaining_s)
                group.create_task(self._producer.one(number))

    async def later(self, span_s: float) -> None:
        for number in self._range:
            self.at.append(time.monotonic() + span_s)
            await await_if_needed(self._producer.later(number, span_s))
            await asyncio.sleep(0)

    async def timed(self, gap_s: float, kinds: list[str]) -> None:
        """Time blocking calls on a fixed schedule, each in its own thread. The kinds of job take turns."""
        enqueue = {
            "plain": self._producer.one,
            "delayed": lambda number: self._producer.later(number, DELAY_S),
            "unique": getattr(self._producer, "unique", self._producer.one),
        }

        def call(number: int, kind: str) -> None:
            started_at, has_failed = time.monotonic(), False
            try:
                enqueue[kind](number)
            except Exception:
                has_failed = True
            self.calls.append((number, kind, (time.monotonic() - started_at) * 1e3, has_failed))

        threads: list[threading.Thread] = []
        for number, kind in zip(self._range, itertools.cycle(kinds)):
            if len(threads) >= len(kinds) and time.monotonic() >= self._until:
                break
            threads.append(threading.Thread(target=call, args=(number, kind)))
            threads[-1].start()
            await asyncio.sleep(self.began + len(threads) * gap_s - time.monotonic())
        for thread in threads:
            thread.join()
        self.count = len(threads)

    async def start_load(self, kind: str) -> None:
        load.start(kind)

    async def stop_load(self) -> None:
        load.stop()


async def handle_command(
    producer: object, do: str, first: int = 0, count: int = 10**9, seconds: float = math.inf, **arguments: object
) -> dict:
    """Run one command and return its reply."""
    commands = Commands(producer, first, count, seconds)
    if not hasattr(commands, do):
        raise ValueError(f"unknown command: {do}")
    await getattr(commands, do)(**arguments)
    return {"began": commands.began, "count": commands.count, "at": commands.at, "calls": commands.calls}


async def main(producer: object) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.Queue()
    loop.add_reader(sys.stdin, lambda: lines.put_nowait(sys.stdin.readline()))
    await await_if_needed(producer.open())
    while line := await lines.get():
        print(json.dumps(await handle_command(producer, **json.loads(line))), flush=True)
    loop.remove_reader(sys.stdin)
    await await_if_needed(producer.close())


if __name__ == "__main__":
    asyncio.run(main(getattr(importlib.import_module(sys.argv[1]), sys.argv[2] if sys.argv[2:] else "Producer")()))
