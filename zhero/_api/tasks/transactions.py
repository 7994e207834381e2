"""The rule that an application's enqueue call follows the commit of the caller's open Django transaction.

Each function wraps the one of `enqueue.py` that it is named after. `_api/commits/django_commit.py` defers the jobs.
"""

# pyright: reportPrivateUsage=false

import asyncio
import functools
import sys
import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any, Concatenate, cast

from zhero._runtime.channel import Channel, HasChannel, blocking
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.executor.django_connections import connections_in_atomic, may_have_transaction
from zhero._runtime.executor.django_sessions import uses_django
from zhero._runtime.executor.lost_context import calling_scope, note_unrecorded
from zhero._system.concurrency.blocking import running_loop
from zhero._system.diagnostics.private_names import has_private_names

from .enqueue import Prepared, submit, submit_soon
from .job import Job
from .template import HubBase

AFTER_COMMIT = "an enqueue that is part of a database transaction"
_hidden = threading.local()


async def submit_or_defer(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    return (uses_django() and await _defer_in_sync_caller(hub, prepared)) or await submit_once(hub, prepared)


def submit_or_defer_sync(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    if jobs := defer(hub, prepared):
        return jobs
    hub._channel.require_can_block()
    return hub._channel.run_command(submit_once(hub, prepared))


def submit_or_defer_soon(hub: HubBase, prepared: Prepared) -> Job[Any]:
    if jobs := defer(hub, prepared):
        return jobs[0]
    if prepared.template.options.key is None:
        note_unrecorded("`enqueue_soon`, which does not wait until it could be saved")
    return submit_soon(hub, prepared)


def submit_once(hub: HubBase, prepared: Prepared) -> Coroutine[Any, Any, list[Job[Any]]]:
    """Call `submit` for the application. A job with a step record saves the call, so that a replay skips it."""
    return submit(hub, prepared) if calling_scope() is None or not prepared.params else hub._submit_once(prepared)


def blocking_enqueue[H: HasChannel[Channel], **P, R](
    method: Callable[Concatenate[H, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[H, P], R]:
    """Return `blocking(method)` for a call that needs an event loop, which would hide the thread's transaction."""
    wait = blocking(method)

    @functools.wraps(wait)
    def call(holder: H, /, *args: P.args, **kwargs: P.kwargs) -> R:
        if running_loop() is not None or not may_have_transaction():
            return wait(holder, *args, **kwargs)
        return cast("R", sys.modules["asgiref.sync"].async_to_sync(method)(holder, *args, **kwargs))

    return call


def defer(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    """Let the jobs follow the commit of the calling thread's transaction, and return their handles, if it has one."""
    option = prepared.template.options.enqueue_on_commit
    if option is False or not uses_django():
        return []
    with outside_loop():
        jobs: list[Job[Any]] = hub._defer(prepared) if option or may_have_transaction() else []
    if jobs and prepared.template.options.key is None:
        note_unrecorded(AFTER_COMMIT)
    return jobs


@contextmanager
def outside_loop() -> Generator[bool]:
    """Hide this thread's event loop if it was started inside `atomic`, as by `asyncio.run`. Yield whether it was.

    Django shows a thread's connections only while no loop is running. The block must not await.
    """
    loop, running = running_loop(), RUNNING.get(None)
    # The jobs of a node on this loop are not part of the transaction, although they run in its thread.
    if loop is not None and not (running and running.node and cast("HubBase", running.node)._runs_on(loop)):
        asyncio._set_running_loop(None)
        _hidden.loop = loop
        try:
            if connections_in_atomic():
                yield True
                return
        finally:
            _hidden.loop = None
            asyncio._set_running_loop(loop)
    yield False


def runs_inside_transaction(hub: HubBase) -> bool:
    """Return whether `hub` runs on the loop that `outside_loop` is hiding, which ends before the commit."""
    return (loop := getattr(_hidden, "loop", None)) is not None and hub._runs_on(loop)


async def _defer_in_sync_caller(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    """Call `defer` in the thread that can have a transaction: this one, or the caller of `async_to_sync`."""
    if running_loop() is None:  # a blocking version of the call
        return defer(hub, prepared)
    with outside_loop() as is_in_transaction:
        if is_in_transaction:
            return defer(hub, prepared)
    bridge: Any = sys.modules["asgiref.sync"].AsyncToSync
    if not has_private_names(bridge, "executors", otherwise="async code enqueues before the commit of its caller"):
        return []
    if (thread := getattr(bridge.executors, "current", None)) is None:
        return []
    try:
        future = thread.submit(copy_context().run, defer, hub, prepared)
    except RuntimeError:  # This asyncio task has outlived the call of `async_to_sync`.
        return []
    return cast("list[Job[Any]]", await asyncio.wrap_future(future))
