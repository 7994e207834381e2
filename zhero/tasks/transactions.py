"""The rule that an application's enqueue call follows the commit of the caller's open Django transaction.

Each function wraps the one of `enqueue.py` that it is named after. `producer/django_commit.py` defers the jobs.
"""

# pyright: reportPrivateUsage=false

import asyncio
import functools
import sys
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from typing import Any, Concatenate, cast

from ..channel import Channel, HasChannel, blocking
from ..concurrency.blocking import running_loop
from ..diagnostics.private_names import has_private_names
from ..runtime.execution.django_connections import may_have_transaction
from ..runtime.execution.django_sessions import uses_django
from .enqueue import Prepared, submit, submit_soon, submit_sync
from .job import Job
from .template import HubBase


async def submit_or_defer(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    return (uses_django() and await _defer_in_sync_caller(hub, prepared)) or await submit(hub, prepared)


def submit_or_defer_sync(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    return defer(hub, prepared) or submit_sync(hub, prepared)


def submit_or_defer_soon(hub: HubBase, prepared: Prepared) -> Job[Any]:
    return jobs[0] if (jobs := defer(hub, prepared)) else submit_soon(hub, prepared)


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
    return hub._defer(prepared) if (uses_django() if option else option is None and may_have_transaction()) else []


async def _defer_in_sync_caller(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    """Call `defer` in the thread that can have a transaction. For async code, it is the caller of `async_to_sync`."""
    if running_loop() is None:  # a blocking version of the call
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
