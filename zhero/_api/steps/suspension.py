"""The proof that a job can be suspended.

A suspension ends all asyncio tasks and timers of a job, which runs again only when a durable wait ends. That keeps the
meaning of the code only if nothing else could have made the job continue. This module recognizes what is harmless.
Everything else is an *obstacle*, and the job waits in memory.
"""

import asyncio
import threading
from collections.abc import Callable, Collection, Iterator
from typing import Any

from zhero._runtime.executor import step_scope

from ..tasks.uncommitted import has_uncommitted_writes, is_safe_to_close, open_connections, resource_of
from .asyncio_internals import (
    Function,
    Stack,
    Timer,
    blocks_of,
    check_threads,
    is_in_async_to_sync,
    managers_inside,
    threads_in_variables,
)
from .branches import JobTasks, settle
from .inspector import warn_once
from .state import RunState

IMMINENT_S = 0.5
UNREADABLE = "zhero cannot inspect its asyncio tasks"

_AGENT_PACKAGES = ("pydantic_ai.", "pydantic_graph.")
"""Pydantic AI runs an agent as several asyncio tasks, whose events and streams connect only those tasks."""
_HARMLESS_MANAGERS = (
    # the standard library
    *("_io.", "_thread.", "asyncio.locks.", "contextlib.", "_contextvars.", "decimal.", "warnings."),
    # HTTP clients, whose timeouts apply only to a request
    *("aiohttp.client.ClientSession", "httpx.", "httpx2.", "requests.sessions."),
    # tracing, retries and tests
    *("logfire.", "logfire_api.", "opentelemetry.", "sentry_sdk.", "tenacity.", "_pytest.", "unittest."),
    *("django.utils.timezone.", "django.utils.translation.", "flask.ctx."),
    *("anyio.", "zhero.", *_AGENT_PACKAGES),
)
"""The prefixes of the classes of context managers that never interrupt their block."""
_LIBRARIES = ("asyncio.", "anyio.", "contextlib", "zhero.")
_HARMLESS_CALLERS = ("asgiref.", "concurrent.futures.", "celery.", "threading", *_HARMLESS_MANAGERS)
"""The prefixes of the modules whose own `with` blocks are harmless."""


async def find_obstacle(state: RunState, waiting: Collection[object]) -> str | None:
    """Return why a job cannot be suspended, or None if it can.

    Args:
        waiting: The asyncio tasks and the threads that are in a durable wait.
    """
    if isinstance(state.scope.main, int) and any(
        isinstance(owner, int) for branch, owner in state.owners.copy().items() if branch
    ):
        return "it has made calls in several threads, whose timeouts zhero cannot replay"
    if (obstacle := _find_in_dependencies(state.scope)) is not None:
        return obstacle
    if (obstacle := _find_in_threads({*waiting, state.scope.main})) is not None:
        return obstacle

    def first_obstacle(tasks: JobTasks) -> str | None:
        return min(_work(tasks, waiting), default=None) or next(_interruptions(tasks, waiting), None)

    # The connections come second, because no branch may be using them.
    if (obstacle := await _find(state, waiting, first_obstacle) or await _find_in_connections()) is not None:
        return obstacle
    await settle(0)  # A timer that is due is no longer listed, and shows only in its effects.
    return await _find(state, waiting, first_obstacle)


def _find_in_dependencies(scope: step_scope.StepScope) -> str | None:
    """Describe a resource of a FastAPI dependency that the cleanup at a suspension could roll back or lose."""
    try:
        for manager, value in scope.dependencies:
            # A dependency often closes its session in `finally`, which has the effect of a `with` block.
            is_resource = hasattr(type(value), "__exit__") or hasattr(type(value), "__aexit__")
            for resource in [*managers_inside(manager), *[value] * is_resource]:
                if not (_is_harmless(resource) or _type_name(resource).startswith("asyncio.")):
                    return f"a dependency holds an open {_type_name(resource)}"
    except Exception as error:
        warn_once(f"{type(error).__name__}: {error}")
        return UNREADABLE
    return None


async def _find_in_connections() -> str | None:
    """Ask the databases about writes, because the statements on a driver's own connection are not watched."""
    try:
        for connection in open_connections():
            if await has_uncommitted_writes(connection):
                return "a connection of SQLAlchemy has uncommitted writes"
    except Exception:
        return "a connection of SQLAlchemy has an unusable transaction"
    return None


def _find_in_threads(branches: Collection[object]) -> str | None:
    """Describe a `with` block or a helper thread of the threads among some branches, unless it is harmless."""
    try:
        check_threads()
        threads = [branch for branch in branches if isinstance(branch, int)]
        for function, value in [block for thread in threads for block in blocks_of(thread, step_scope.__name__)]:
            # A generator or an `ExitStack` may contain any other manager, and only an asyncio task shows which.
            is_harmless = _is_harmless(value) and type(value).__module__ != "contextlib"
            if not (is_harmless or function.module.startswith(_HARMLESS_CALLERS)):
                return f"{function.name} is inside a `with` block that may not be safe to leave"
        for function, other in [
            item for thread in threads for item in threads_in_variables(thread, step_scope.__name__)
        ]:
            if other.is_alive() and other.ident not in threads and not function.module.startswith(_HARMLESS_CALLERS):
                return f"{function.name} has started a thread or a `threading.Timer`"
    except KeyError:  # A thread has ended, so the run is not idle.
        return UNREADABLE
    except Exception as error:
        warn_once(f"{type(error).__name__}: {error}")
        return UNREADABLE
    return None


async def find_work(state: RunState, waiting: Collection[object]) -> str | None:
    """Describe a branch that could continue although those in `waiting` do not. Return None if there is none."""
    return await _find(state, waiting, lambda tasks: min(_work(tasks, waiting), default=None))


async def has_timers(state: RunState) -> bool:
    return await state.inspector.ask(lambda tasks: any(unsaved_timers(tasks, ())), False)


async def has_imminent_timeout(state: RunState, branches: Collection[object]) -> bool:
    """Return whether one of some branches would be cancelled if it waited any longer for the replay of others."""

    def check(tasks: JobTasks) -> bool:
        limit = asyncio.get_running_loop().time() + IMMINENT_S
        return any(item.when < limit for branch in branches for item in tasks.timeouts_around(branch).values())

    return await state.inspector.ask(check, False)


async def _find(state: RunState, waiting: Collection[object], question: Callable[[JobTasks], str | None]) -> str | None:
    main = state.scope.main
    other_thread = main if isinstance(main, int) and main not in waiting and main != threading.get_ident() else 0
    if other_thread and not await state.inspector.ask(lambda _: is_in_async_to_sync(other_thread), False):
        return "the wait is not in the thread of the task's function"
    if state.inspector.loop is None:
        return None
    if not await state.inspector.is_reliable():
        return UNREADABLE
    return await state.inspector.ask(question, UNREADABLE)


def _work(tasks: JobTasks, waiting: Collection[object]) -> Iterator[str]:
    stacks = {task: tasks.stack_of(task) for task in tasks.all}
    held = {id(manager) for stack in stacks.values() for manager in stack.managers}
    awaiters = {future: stack for stack in stacks.values() for future in stack.awaited}
    for task, stack in stacks.items():
        if task in waiting or any(branch.owner in waiting for branch in tasks.threads_of(task)):
            continue
        # A task such as `event.wait()` has no code of its own, and acts for the task that awaits it.
        caller = caller_in(awaiters.get(task, stack), stack)
        pending = [future for future in stack.awaited if not future.done()]  # A task without any is about to run.
        is_internal = (
            all(future in stacks for future in pending)
            or id(stack.lock) in held  # Another job or a request could release any other lock.
            or (caller.module.startswith(_AGENT_PACKAGES) and stack.is_synchronizing)
        )
        if not (pending and is_internal):
            yield f"{caller.name} awaits something outside a step"


def _interruptions(tasks: JobTasks, waiting: Collection[object]) -> Iterator[str]:
    """Describe whatever could end a wait early, except the timeouts whose deadlines are saved with a wait."""
    saved = _saved_timeouts(tasks, waiting)
    for task in sorted(tasks.all, key=lambda task: caller_in(tasks.stack_of(task))):
        name = caller_in(stack := tasks.stack_of(task)).name
        if not stack.is_complete:
            yield f"{name} awaits an object of an unknown type"
        for manager in stack.managers:
            if not _is_harmless(manager):
                yield f"{name} is inside a context manager of the type {_type_name(manager)}"
        if (stack.has_alarm and task not in waiting) or any(
            timeout.has_expired or id(timeout.source) not in saved for timeout in stack.timeouts
        ):
            yield f"{name} has a timeout that does not cancel the wait"
    for timer in unsaved_timers(tasks, waiting):
        yield f"it has set a timer that calls {timer.function.name}"


def _type_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def _is_harmless(manager: Any) -> bool:
    if resources := _resources_behind(manager):
        return all(map(is_safe_to_close, resources))
    return _type_name(manager).startswith(_HARMLESS_MANAGERS)


def _resources_behind(manager: Any) -> list[Any]:
    """Return the sessions and connections of SQLAlchemy that a context manager closes or rolls back."""
    values: list[Any] = [manager]
    if resource_of(manager) is None and _type_name(manager).startswith("sqlalchemy."):
        # It may be a transaction, or the result of `begin` of an async engine or session factory.
        frame = getattr(getattr(manager, "gen", None), "ag_frame", None)
        values = [getattr(manager, name, None) for name in ("session", "async_session", "connection")]
        values += [] if frame is None else frame.f_locals.values()
    return [item for item in map(resource_of, values) if item is not None]


def _saved_timeouts(tasks: JobTasks, waiting: Collection[object]) -> set[int]:
    return {id(item.source) for task in waiting for item in tasks.timeouts_around(task).values()}


def unsaved_timers(tasks: JobTasks, waiting: Collection[object]) -> Iterator[Timer]:
    """Return the timers that the job's code has set, and that would start again in another run."""
    saved = _saved_timeouts(tasks, waiting)
    return (timer for timer in tasks.timers if saved.isdisjoint(map(id, timer.targets)))


def caller_in(*stacks: Stack) -> Function:
    """Return the innermost function that does not belong to asyncio, AnyIO or zhero."""
    own = [item for stack in stacks for item in stack.functions if not item.module.startswith(_LIBRARIES)]
    return own[-1] if own else Function("", "an asyncio task")
