"""Running a task directly, without a queue, and providing a job context for `zhero.current()` during that run."""

from __future__ import annotations

import concurrent.futures
import inspect
import os
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import Any

from ..core.schema.ids import IdSource, display_id
from ..core.schema.values import Header, Run
from ..runtime.execution.context import INLINE, Context, RunningJob


def run_inline(call: Callable[[], Any], task: str, params: bytes, node: object, sensitive: tuple[str, ...]) -> Any:
    """Call a task's function directly, without a queue.

    During the call, `zhero.current()` returns a context that looks like the first attempt of a job.
    """
    job = IdSource(int.from_bytes(os.urandom(8))).take()
    now_ms = time.time_ns() // 1_000_000
    running = RunningJob(Run(job, Header(task), params, 1, 1, 0, now_ms), node, sensitive=sensitive)
    context = Context(display_id(job, ""), task, 1, 1, 0, 0, now_ms, node, running, None, _save)
    with _current(context):
        result = call()
    return _await(result, context) if inspect.iscoroutine(result) else result


async def _await(coroutine: Awaitable[Any], context: Context) -> Any:
    with _current(context):
        return await coroutine


@contextmanager
def _current(context: Context) -> Generator[None]:
    token = INLINE.set(context)
    try:
        yield
    finally:
        INLINE.reset(token)


def _save(running: RunningJob, state: bytes) -> concurrent.futures.Future[str]:
    """Store a checkpoint in memory for a task that was called directly. Return a future that is already complete."""
    running.run.checkpoint = state
    saved: concurrent.futures.Future[str] = concurrent.futures.Future()
    saved.set_result("")
    return saved
