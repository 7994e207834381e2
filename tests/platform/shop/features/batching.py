"""Load that nodes batch: a stream of single enqueues, some with large arguments, and concurrent calls with ids."""

import asyncio

import zhero

from ..recording import accepting, running
from ..routes import route

STREAM_COUNT = 30
LARGE_EVERY = 10


def attachment_of(key):
    return key.encode() * (70_000 // len(key)) if int(key.rpartition(".")[2]) % LARGE_EVERY == 0 else b""


@zhero.task
async def archive(key: str, attachment: bytes) -> None:
    with running("archive", key):
        assert attachment == attachment_of(key)


@route(every_s=4)
async def send_stream(node, key):
    for number in range(STREAM_COUNT):
        part = f"{key}.{number}"
        with accepting("archive", part):
            await node.enqueue(archive, {"key": part, "attachment": attachment_of(part)})


@route(every_s=4)
async def send_together(node, key):
    async def send(part, delay_s):
        with accepting("archive", part, delay_s=delay_s):
            await node.enqueue(archive, {"key": part, "attachment": b""}, id=f"archive-{part}", run_in=delay_s)

    await asyncio.gather(*[send(f"{key}.together.{number}", 0.1 * number) for number in range(1, 6)])
