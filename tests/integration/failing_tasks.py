"""A failing task for each way in which zhero calls task code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import zhero


@contextmanager
def passes_on() -> Iterator[None]:
    yield


@contextmanager
def replaces_error() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise LookupError("replaced") from error


@contextmanager
def fails_first() -> Iterator[None]:
    raise LookupError("before the task")
    yield


def plain() -> None:
    raise ValueError("no")


async def coroutine() -> None:
    raise ValueError("no")


@zhero.task(executor="process")
def child() -> None:
    raise ValueError("no")


@zhero.task(executor="process", middleware=[replaces_error])
async def coroutine_in_child() -> None:
    raise ValueError("no")


@zhero.task
@passes_on()
def decorated() -> None:
    raise ValueError("no")


TASKS: list[Any] = [child, coroutine_in_child, decorated]
TASKS += [
    zhero.task(name=f"{function.__name__}_{number}", middleware=middleware)(function)
    for function in (plain, coroutine)
    for number, middleware in enumerate([[], [passes_on], [passes_on, replaces_error], [fails_first]])
]
