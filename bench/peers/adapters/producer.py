"""The producer process. It reads one JSON command per line from stdin and writes one JSON reply for each.

    python producer.py MODULE

The commands and their arguments are `many` (count), `clients` (count, clients), `paced` (count, gap_s), `later` (count,
span_s), `work` (count) and `meet` (count). `meet` waits until `count` processes have formed a cluster, if the system
needs one. Job numbers start at `first`.

A reply has `began` and `ended`, in seconds on the monotonic clock. Its list `at` holds the time of each call for
`paced`, and each due time for `later`.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import json
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

THREADS = 40
"""Size of the thread pool for peers whose enqueue call blocks. Web frameworks use such a pool too."""


async def await_if_needed(result: object) -> None:
    """Await the result of an adapter call if the adapter is asynchronous."""
    if inspect.isawaitable(result):
        await result


async def clients(producer: object, first: int, count: int, clients: int) -> None:
    """Enqueue `count` jobs from concurrent clients that each await one call at a time."""
    numbers = iter(range(first, first + count))  # shared by all
    if inspect.iscoroutinefunction(producer.one):

        async def client() -> None:
            for number in numbers:
                await producer.one(number)

        await asyncio.gather(*(client() for _ in range(clients)))
        return
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(THREADS) as pool:

        async def waiting() -> None:
            for number in numbers:
                await loop.run_in_executor(pool, producer.one, number)

        await asyncio.gather(*(waiting() for _ in range(clients)))


async def handle_command(producer: object, command: dict) -> dict:
    """Run one command and return its reply."""
    first, count = command.get("first", 0), command.get("count", 0)
    at: list[float] = []
    started_at = time.monotonic()
    match command["do"]:
        case "many":
            await await_if_needed(producer.many(range(first, first + count)))
        case "work":
            await await_if_needed(producer.work(range(first, first + count)))
        case "clients":
            await clients(producer, first, count, command["clients"])
        case "paced":
            for number in range(first, first + count):
                at.append(time.monotonic())
                await await_if_needed(producer.one(number))
                await asyncio.sleep(command["gap_s"] * random.uniform(0.5, 1.5))
        case "later":
            for number in range(first, first + count):
                at.append(time.monotonic() + command["span_s"])
                await await_if_needed(producer.later(number, command["span_s"]))
                await asyncio.sleep(0)
        case "meet":
            if meet := getattr(producer, "meet", None):
                await meet(count)
        case what:
            raise ValueError(f"unknown command: {what}")
    return {"began": started_at, "ended": time.monotonic(), "at": at}


async def main(module: str) -> None:
    loop, commands = asyncio.get_running_loop(), asyncio.Queue()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline()))
    producer = importlib.import_module(module).Producer()
    await await_if_needed(producer.open())
    while line := await commands.get():
        print(json.dumps(await handle_command(producer, json.loads(line))), flush=True)
    loop.remove_reader(sys.stdin)
    await await_if_needed(producer.close())


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
