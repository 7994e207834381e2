"""An application that streams from each executor. Run it as a program to start a node.

A job emits "start", a saved step and an unfinished step. That step goes on when the file `go` exists, which a node
creates as it begins to stop.
"""

import asyncio
import os
import signal
import time
from pathlib import Path

import zhero
from zhero._runtime.channel import channel_of

approval = zhero.Message("approval", int)
GO = Path("go")


def emit_node(word):
    zhero.emit(f"{word} {os.environ['ZHERO_NAME']}")


@zhero.step
async def work(word, waits):
    emit_node(word)
    while waits and not GO.exists():
        await asyncio.sleep(0.01)


@zhero.step
def work_sync(word, waits):
    emit_node(word)
    while waits and not GO.exists():
        time.sleep(0.01)


@zhero.task(name="on_loop")
async def on_loop():
    zhero.emit("start")
    await work("saved", False)
    await work("open", True)
    await work("last", False)
    return await approval.receive()


def plain():
    zhero.emit("start")
    work_sync("saved", False)
    work_sync("open", True)
    work_sync("last", False)
    return approval.receive_sync()


@zhero.task(name="in_thread")
def in_thread():
    return plain()


@zhero.task(name="in_child", executor="process")
def in_child():
    return plain()


@zhero.step(retries=1, backoff=0.001)
def flaky():
    zhero.emit("good" if GO.exists() else "bad")
    if not GO.exists():
        while not GO.exists():
            time.sleep(0.01)
        raise OSError


@zhero.task(name="flaky_child", executor="process", sensitive=["token"])
def flaky_child(token, rounds):
    zhero.emit(f"using {token}")
    flaky()
    if rounds:
        raise zhero.Continue(token=token, rounds=rounds - 1)
    for number in range(5_000):
        zhero.emit(number)


TASKS = [on_loop, in_thread, in_child, flaky_child]


async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with zhero.Node(TASKS if os.environ["ZHERO_NAME"].startswith("worker") else []) as node:
        channel_of(node).running().before_leaving.append(GO.touch)
        await stop.wait()


if __name__ == "__main__":
    asyncio.run(main())
