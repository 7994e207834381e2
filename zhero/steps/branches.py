"""Find out what the asyncio tasks of a job are waiting for.

A suspended job runs again only when its durable wait ends. A task that waits for a socket, a timer or a thread would
reach its next step only then, and that step may be the one that asks for the awaited message. asyncio has no public way
to see what a task waits for, so this module reads the same attributes as the `repr` of a task.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import re
import threading
from collections.abc import Callable, Collection, Iterator
from contextvars import Context, ContextVar
from types import CoroutineType, MethodType
from typing import Any, TypeVar

from ..concurrency.blocking import result_of, running_loop, sleep
from ..runtime.execution.context import CURRENT_STEP
from ..runtime.execution.step_scope import SCOPE, StepScope

T = TypeVar("T")

_HELPERS = ("asyncio.tasks", "asyncio.threads")
_COORDINATING_MODULES = ("asyncio.locks", "asyncio.queues", "asyncio.taskgroups")
SETTLE_S = 0.02
SETTLE_ITERATIONS = 20


async def settle() -> None:
    """Give the other branches `SETTLE_S`, and then some iterations of a busy event loop, to reach their next call."""
    await sleep(SETTLE_S)
    for _ in range(SETTLE_ITERATIONS if running_loop() else 0):
        await asyncio.sleep(0)


def current_branch() -> object:
    """Return the calling asyncio task, or else the id of the calling thread."""
    return (running_loop() and asyncio.current_task()) or threading.get_ident()


async def inspect(scope: StepScope, function: Callable[[], T], default: T) -> T:
    """Call a function on the job's event loop, while no task is running there. Without a loop, return `default`."""
    if (loop := scope.main.get_loop() if isinstance(scope.main, asyncio.Task) else running_loop()) is None:
        return default
    result: concurrent.futures.Future[T] = concurrent.futures.Future()

    def call() -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(function())
            except Exception as error:
                result.set_exception(error)

    loop.call_soon_threadsafe(call)
    return await result_of(result)


async def is_delegate(scope: StepScope, variable: ContextVar[Any]) -> bool:
    """Return whether the task's own coroutine has started the calling branch with `wait_for` or `to_thread`.

    Args:
        variable: A context variable to which the calling branch has just given a new value.
    """
    branch, value = current_branch(), variable.get()

    def check() -> bool:
        frames = [item.cr_frame.f_locals for item in _coroutines_of(scope.awaitable) if _module_of(item) in _HELPERS]
        return any(names.get("fut") is branch or names.get("ctx", {}).get(variable) is value for names in frames)

    return await inspect(scope, check, False) if isinstance(branch, int) else check()


async def find_working_tasks(scope: StepScope, waiting: Collection[object]) -> list[str]:
    """Return the function of each asyncio task of a job that is not just waiting for zhero or for another task.

    Args:
        waiting: The asyncio tasks and the threads that are in a durable wait.
    """
    return await inspect(scope, lambda: _working_tasks(scope, waiting), [])


def _working_tasks(scope: StepScope, waiting: Collection[object]) -> list[str]:
    names: list[str] = []
    thread_count = sum([isinstance(branch, int) for branch in waiting])
    for task in asyncio.all_tasks():
        if task is not scope.main and not _belongs_to(task, scope):
            continue
        chain = chain_of(task, scope)
        if not any(map(_has_timeout, chain)):
            if task in waiting or _is_coordinating(task, chain):
                continue
            if thread_count:  # The task has presumably started a thread that waits.
                thread_count -= 1
                continue
        own = [item.__qualname__ for item in chain if not _module_of(item).startswith(("asyncio.", "zhero."))]
        names.append(own[-1] if own else task.get_name())
    return names


def _belongs_to(task: Any, scope: StepScope) -> bool:
    """Return whether the job has created a task outside its steps. Inside one, a library may start a lasting task."""
    if hasattr(task, "get_context"):
        contexts: list[Context] = [task.get_context()]
    else:  # Python 3.11 shows the context only beside the callback that resumes the task.
        callbacks: list[Any] = getattr(getattr(task, "_fut_waiter", None), "_callbacks", None) or []
        contexts = [context for callback, context in callbacks if getattr(callback, "__self__", None) is task]
    return any(context.get(SCOPE) is scope and CURRENT_STEP not in context for context in contexts)


def may_belong_to(task: Any, scope: StepScope) -> bool:
    """Like `_belongs_to`, but also true for a task that is about to run, whose context Python 3.11 does not show."""
    return getattr(task, "_fut_waiter", None) is None or _belongs_to(task, scope)


def chain_of(task: Any, scope: StepScope) -> list[Any]:
    """Return the coroutines that a suspended task awaits, outermost first."""
    return [*_coroutines_of(scope.awaitable if task is scope.main else task.get_coro())]


def _coroutines_of(awaited: Any) -> Iterator[Any]:
    while type(awaited) is CoroutineType and awaited.cr_frame is not None:
        yield awaited
        awaited = awaited.cr_await


def _module_of(coroutine: Any) -> str:
    return str(coroutine.cr_frame.f_globals.get("__name__", ""))


def _is_coordinating(task: Any, chain: list[Any]) -> bool:
    """Return whether a task waits in `gather`, `wait`, a task group, a lock or a queue, or for one other task."""
    awaited = getattr(task, "_fut_waiter", None)
    if isinstance(awaited, asyncio.Task) or hasattr(awaited, "_children"):
        return True
    module, name = (_module_of(chain[-1]), chain[-1].__name__) if chain else ("", "")
    return module in _COORDINATING_MODULES or (module == "asyncio.tasks" and name in ("_wait", "wait_for"))


def _has_timeout(coroutine: Any) -> bool:
    """Return whether a coroutine is inside a timeout of asyncio, which a suspension would silently remove."""
    if _module_of(coroutine) == "asyncio.tasks":  # This includes `wait`.
        return coroutine.cr_frame.f_locals.get("timeout") is not None
    return bool(timeouts_in(coroutine))


def values_in(coroutine: Any) -> list[Any]:
    """Return the variables and the open context managers of a suspended coroutine."""
    # An `async with` statement keeps its context manager, or the bound `__aexit__`, on the coroutine's stack.
    return [value.__self__ if type(value) is MethodType else value for value in gc.get_referents(coroutine)]


def timeouts_in(coroutine: Any) -> list[Any]:
    """Return the open timeouts of a suspended coroutine. For `wait_for` of Python 3.11, that is its future."""
    if coroutine.cr_code is asyncio.wait_for.__code__ and (waiter := coroutine.cr_frame.f_locals.get("waiter")):
        return [waiter]
    timeouts = dict.fromkeys(value for value in values_in(coroutine) if type(value) is asyncio.Timeout)
    return [item for item in timeouts if item.when() is not None and re.search(r"\[(active|expiring)", repr(item))]
