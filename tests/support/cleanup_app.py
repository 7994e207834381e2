"""Tasks in child processes that clean up in a step. Each writes its effects to the file that it is given."""

import asyncio
import signal
import time
from pathlib import Path

import zhero

GRACE_S = 1


@zhero.step
def note(path: str, text: str, seconds: float = 0) -> None:
    time.sleep(seconds)
    with Path(path).open("a") as file:
        print(text, file=file)


@zhero.task(executor="process", grace=GRACE_S)
def plain(path: str, is_suspended: bool) -> None:
    try:
        note(path, "reserved")
        zhero.sleep_sync("1h") if is_suspended else time.sleep(3_600)
    finally:
        note(path, "released", 1.5 * GRACE_S)


@zhero.task(executor="process", grace=GRACE_S)
async def coroutine(path: str, is_suspended: bool) -> None:
    try:
        await asyncio.to_thread(note, path, "reserved")
        await (zhero.sleep("1h") if is_suspended else asyncio.sleep(3_600))
    finally:
        await asyncio.to_thread(note, path, "released", 1.5 * GRACE_S)


@zhero.task(executor="process")
def with_alarm(path: str) -> None:
    signal.alarm(3_600)
    try:
        note(path, "charged")
    finally:
        signal.alarm(0)
