"""The tasks of `test_child_processes.py`. They have their own module, so that the fork server imports little."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import multiprocessing
import os
import re
import signal
import subprocess
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

import zhero

IMPORTED_BY = os.getpid()
LEAK: list[bytes] = []
LEAK_BYTES = 20_000_000


def note(folder: str, name: str, text: object = "") -> None:
    part = Path(folder, f"{name}.part")
    part.write_text(str(text))
    part.rename(Path(folder, name))


def block(how: str) -> None:
    if how == "regex":  # holds the GIL
        re.match("(a+)+$", "a" * 100 + "b")
    while True:
        with contextlib.suppress(Exception):
            if how == "log":
                logging.getLogger("flood").warning("x" * 100_000)
            else:
                time.sleep(1000)


@zhero.task(executor="process", grace=600)
def cleans_up(folder: str, how: str = "sleep") -> None:
    try:
        note(folder, "began", subprocess.Popen(["sleep", "1000"]).pid)
        block(how)
    except zhero.Interrupted as error:
        zhero.current().save_sync("cleaning")
        note(folder, "cleaned", f"{error.reason} {zhero.current().cancelled}")
        raise


@zhero.task(executor="process", timeout=1, grace=600)
def times_out(folder: str, returns: bool) -> str:
    try:
        block("sleep")
    except zhero.Interrupted as error:
        note(folder, "cleaned", error.reason)
        if not returns:
            raise
    return "too late"


@zhero.task(executor="process", grace=600)
async def awaits(folder: str, how: str) -> None:
    try:
        note(folder, "began")
        await asyncio.sleep(1000) if how == "suspended" else block("sleep")
    except BaseException as error:
        await asyncio.sleep(0)
        note(folder, "cleaned", type(error).__name__)
        raise


def resist(folder: str) -> None:
    while True:
        with contextlib.suppress(BaseException):
            note(folder, "began", subprocess.Popen(["sleep", "1000"]).pid)
            time.sleep(1000)


@zhero.task(executor="process", grace=0.1)
def resists(folder: str) -> None:
    resist(folder)


@zhero.task(executor="process", grace=600)
def resists_for_long(folder: str) -> None:
    resist(folder)


class SoftLimit(Exception):
    pass


@contextlib.contextmanager
def own_exception() -> Generator[None]:
    zhero.current().interrupt_with(lambda error: SoftLimit(error.reason))
    yield


@zhero.task(executor="process", grace=600, middleware=[own_exception])
def converts(folder: str) -> str:
    try:
        note(folder, "began")
        time.sleep(1000)
    except SoftLimit as error:
        return f"caught {error}"
    return "not interrupted"


@zhero.task(executor="process")
def pids() -> tuple[int, int, int]:
    return os.getpid(), os.getppid(), IMPORTED_BY


@zhero.task(executor="process")
def signals_itself() -> None:
    os.kill(os.getpid(), signal.SIGUSR1)


@zhero.task(executor="process", jobs_per_child=2)
def two_per_child() -> int:
    return os.getpid()


@zhero.task(executor="process", child_memory="150MiB")
def leaks() -> int:
    LEAK.append(b"x" * LEAK_BYTES)
    return len(LEAK)


@zhero.task(executor="process", child_memory="1MiB")
def always_too_large() -> int:
    return os.getpid()


@zhero.task(executor="process", jobs_per_child=1)
def leaves_a_subprocess() -> int:
    return subprocess.Popen(["sleep", "1000"]).pid


@zhero.task(executor="process")
def echo(data: bytes) -> bytes:
    return data


@zhero.task
def double(number: int) -> int:
    return 2 * number


@zhero.task(executor="process")
def enqueues() -> int:
    return double.enqueue_sync(1).result_sync() + len(echo.enqueue_soon(b"abc").result_sync())


@zhero.task(executor="process")
async def enqueues_async() -> list[int]:
    jobs = await double.enqueue_many([{"number": 1}, {"number": 2}])
    return await asyncio.gather(*[job.result() for job in jobs])


@zhero.task(executor="process")
async def starts_a_workflow() -> Any:
    flow = zhero.Flow("twice")
    flow.add(double, flow.add(double, 3))
    return await (await flow.enqueue()).result()


@zhero.task(executor="process", jobs_per_child=1)
def enqueues_and_exits() -> str:
    return double.enqueue_soon(4).id


@zhero.task(executor="process")
def gives_up_waiting() -> str:
    job = double.options(run_in=1000).enqueue_sync(1)
    with contextlib.suppress(TimeoutError):
        job.result_sync(timeout=0.01)
    return job.id


@zhero.task
def unknown_to_the_node() -> None:
    pass


@zhero.task(executor="process")
def is_refused() -> None:
    unknown_to_the_node.enqueue_soon().wait_accepted()


def try_to_enqueue() -> str:
    try:
        return double.enqueue_soon(1).id
    except zhero.NotBound:
        return "not bound"


@zhero.task(executor="process")
def enqueues_in_a_fork() -> Any:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(try_to_enqueue)


@zhero.task(executor="process")
def logs() -> None:
    log = logging.getLogger("shop.orders")
    log.debug("too detailed")
    log.info("order %d", 17, extra={"customer": Path("ann")})
    log.error("failed", exc_info=ValueError("no stock"))
    os._exit(1)
