"""A long job that takes queued messages, invokes a child job for each, streams its output and starts afresh.

Each step is recorded like a job of its own.
"""

import asyncio
import time

import zhero

from ..recording import record, running
from ..routes import route

LINES = 3


lines = zhero.Message("line", str, queued=True)


@zhero.task
async def translate(key: str) -> str:
    with running("translate", key):
        return key


@zhero.step
async def reply(key: str) -> None:
    with running("reply", key):
        for word in words_of(key):
            zhero.emit(word)
            await asyncio.sleep(0.1)


@zhero.step
async def start_reader(key: str) -> None:
    job = zhero.current()
    await read_chat.options(id=job.step_key, run_in=1).enqueue(job.job_id, key)


@zhero.task(result_ttl=3_600)
async def chat(key: str, number: int = 0) -> None:
    line = await translate.invoke(await lines.receive())
    if line != f"{key}.{number}":
        raise ValueError(f"chat {key} got {line} as its message {number}")
    await reply(line)
    if number + 1 < LINES:
        raise zhero.Continue(key=key, number=number + 1)
    await start_reader(line)


@zhero.task
async def read_chat(job_id: str, key: str) -> None:
    with running("read_chat", key):
        words = []
        async for part in zhero.current().node.stream(job_id):
            words = [] if part.reset else [*words, part.value]
        if words != words_of(key):
            raise ValueError(f"the output of chat {key} is {words}")


def words_of(key):
    return [f"{key} {word}" for word in ("one", "two")]


@route(every_s=3)
async def send_chat(node, key):
    job = await node.enqueue(chat, {"key": key})
    for number in range(LINES):
        try:
            await lines.send(job.id, f"{key}.{number}", key=number, hub=node)
        except zhero.NotReached:  # The member through which a process without a place sends has gone.
            await lines.send(job.id, f"{key}.{number}", key=number, hub=node)
        # Unlike an enqueue, `send` may wait for a failover, so it is not timed.
        for task in ("translate", "reply", *["read_chat"] * (number == LINES - 1)):
            record("accepted", task=task, key=f"{key}.{number}", expect="run", sent=time.monotonic(), due=0)
