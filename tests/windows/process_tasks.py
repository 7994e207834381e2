"""The tasks of the tests of processes and signals. They leave files in the working directory to show their progress."""

from __future__ import annotations

import asyncio
import ctypes
import os
import subprocess
import sys
import time
from pathlib import Path

import zhero

approval = zhero.Message("approval", str)
_leaked: list[bytes] = []


def publish(name: str, text: object = "") -> None:
    """Create a file that no reader sees without its text."""
    Path(f"{name}.new").write_text(str(text))
    os.replace(f"{name}.new", name)


def start_subprocess() -> int:
    return subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1000)"]).pid


@zhero.task(executor="process")
def echo(data: bytes) -> tuple[int, bytes]:
    return os.getpid(), data


@zhero.task(executor="process")
def prefix() -> str:
    return sys.prefix


@zhero.task(executor="process", retries=0)
def exits() -> None:
    publish("subprocess", start_subprocess())
    os._exit(7)


@zhero.task(queue="unserved")
def never_runs() -> None: ...


@zhero.task(executor="process", timeout=1, retries=0)
def times_out(how: str) -> None:
    try:
        if how == "sleeping":
            time.sleep(1000)
        if how == "waiting":
            never_runs.enqueue_sync().result_sync()
        while True:
            pass
    finally:
        publish("cleaned")


@zhero.task(executor="process")
async def awaits() -> str:
    publish("began")
    try:
        await asyncio.sleep(1000)
    except asyncio.CancelledError:
        return "cancelled"
    return "slept"


@zhero.task(executor="process", grace=0.1, retries=0)
def is_stuck() -> None:
    """Keep the GIL, so that no thread of the child can react."""
    publish("subprocess", start_subprocess())
    publish("child", os.getpid())
    if sys.platform == "win32":
        ctypes.PyDLL("kernel32").Sleep(1_000_000)
    else:  # Unlike a sleep, this call does not end at a signal.
        ctypes.PyDLL(None).system(b"sleep 1000")


@zhero.task(executor="process", child_memory="200MiB")
def leaks(mebibytes: int) -> int:
    _leaked.append(b"x" * (mebibytes << 20))
    return os.getpid()


@zhero.step
def reserve() -> None:
    with open("reservations", "a") as file:
        file.write("+")


@zhero.task(executor="process")
def order() -> str:
    reserve()
    zhero.sleep_sync(0.01)
    return approval.receive_sync(timeout=1000)


@zhero.task(executor="process", retries=0)
def finishes_on_request() -> None:
    publish("began")
    while not Path("proceed").exists():
        time.sleep(0.01)
    publish("finished")
