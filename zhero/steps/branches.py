"""Find the asyncio tasks of a job that a suspension would interrupt.

A suspended job runs again only when its durable wait ends. A task that waits for a socket, a timer or a thread would
reach its next step only then, and that step may be the one that asks for the awaited message. asyncio has no public way
to see what a task waits for, so this module reads the same attributes as the `repr` of a task.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Collection, Iterator
from contextvars import Context
from types import CoroutineType, MethodType
from typing import Any

from ..runtime.execution.context import CURRENT_STEP
from ..runtime.execution.step_scope import SCOPE, StepScope

_COORDINATING_MODULES = ("asyncio.locks", "asyncio.queues", "asyncio.taskgroups")


def working_tasks(loop: asyncio.AbstractEventLoop, scope: StepScope, waiting: Collection[object]) -> list[str]:
    """Return the function of each task of a job that is not just waiting for zhero or for another task.

    Call this on `loop`, outside any task.

    Args:
        waiting: The asyncio tasks and the threads that are in a durable wait.
    """
    names: list[str] = []
    thread_count = sum([isinstance(branch, int) for branch in waiting])
    for task in asyncio.all_tasks(loop):
        if task is not scope.main and not _belongs_to(task, scope):
            continue
        chain = [*_coroutines_of(scope.awaitable if task is scope.main else task.get_coro())]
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
    if _module_of(coroutine) == "asyncio.tasks":
        return coroutine.cr_frame.f_locals.get("timeout") is not None
    # An `async with` statement keeps its context manager, or the bound `__aexit__`, on the coroutine's stack.
    values = [value.__self__ if type(value) is MethodType else value for value in gc.get_referents(coroutine)]
    return any(
        type(value) is asyncio.Timeout and value.when() is not None and "[active]" in repr(value) for value in values
    )
