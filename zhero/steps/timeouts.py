"""The timeouts of asyncio around a call. A later run expires the same timeout at once, in place of waiting for it.

A timeout is located by two numbers: how many tasks it is above the calling task, and its position in that task.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from ..runtime.execution.step_scope import StepScope
from .branches import chain_of, current_branch, inspect, may_belong_to, timeouts_in, values_in

_LEVELS_MAX_COUNT = 100
"""The most nested tasks, and the most timeouts in one task, that are searched. Each number is saved as a byte."""


async def locate_expired(scope: StepScope) -> bytes:
    """Return the location of the timeout that has cancelled the calling task, or b"" if something else has."""
    task = current_branch()

    def locate() -> bytes:
        expired = [place for place, timeout in _enclosing(scope, task) if _has_expired(timeout)]
        return max(expired, key=lambda place: (place[0], -place[1]), default=b"")  # the outermost one

    return await inspect(scope, locate, b"")


async def expire(scope: StepScope, location: bytes) -> None:
    """Expire the timeout at a location around the calling task, if the code still has one there."""
    task = current_branch()

    def expire_now() -> None:
        timeout = dict(_enclosing(scope, task)).get(location)
        if timeout is None or _has_expired(timeout):
            return
        if isinstance(timeout, asyncio.Timeout):
            timeout.reschedule(0)
        elif not timeout.done():
            timeout.set_result(None)

    await inspect(scope, expire_now, None)


async def surrounds_thread(scope: StepScope, variable: ContextVar[Any]) -> bool:
    """Return whether a timeout surrounds the `to_thread` of the calling thread. `is_delegate` describes `variable`."""
    value = variable.get()

    def has_started_thread(task: object) -> bool:
        frames = [item.cr_frame for item in chain_of(task, scope) if item.cr_code is asyncio.to_thread.__code__]
        return any(frame.f_locals["ctx"].get(variable) is value for frame in frames)

    def check() -> bool:
        starter = next(filter(has_started_thread, itertools.chain([scope.main], asyncio.all_tasks())), None)
        return starter is not None and any(_enclosing(scope, starter))

    return isinstance(scope.main, asyncio.Task) and await inspect(scope, check, False)


def _has_expired(timeout: Any) -> bool:
    return timeout.expired() if isinstance(timeout, asyncio.Timeout) else timeout.done() and not timeout.cancelled()


def _enclosing(scope: StepScope, task: Any) -> Iterator[tuple[bytes, Any]]:
    for level in range(_LEVELS_MAX_COUNT):
        timeouts = [timeout for coroutine in chain_of(task, scope) for timeout in timeouts_in(coroutine)]
        yield from [(bytes((level, index)), timeout) for index, timeout in enumerate(timeouts[:_LEVELS_MAX_COUNT])]
        if task is scope.main or (task := _parent_of(task, scope)) is None:
            return


def _parent_of(task: object, scope: StepScope) -> object:
    """Return the asyncio task whose cancellation would reach `task`, or None."""
    if isinstance(scope.main, asyncio.Task) and _cancels(scope.main, task, scope):
        return scope.main
    candidates = [other for other in asyncio.all_tasks() if other is not task and may_belong_to(other, scope)]
    return next((other for other in candidates if _cancels(other, task, scope)), None)


def _cancels(parent: Any, task: object, scope: StepScope) -> bool:
    awaited: list[Any] = [getattr(parent, "_fut_waiter", None)]
    for coroutine in chain_of(parent, scope):
        if coroutine.cr_code is asyncio.wait_for.__code__:
            awaited.append(coroutine.cr_frame.f_locals.get("fut"))
        groups = [value for value in values_in(coroutine) if isinstance(value, asyncio.TaskGroup)]
        if any(task in getattr(group, "_tasks", ()) for group in groups):
            return True
    while awaited:
        if (future := awaited.pop()) is task:
            return True
        awaited += getattr(future, "_children", ())  # of `gather`
    return False
