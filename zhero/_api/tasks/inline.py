"""Running a task directly, without a queue, and providing a job context for `zhero.current()` during that run."""

import asyncio
import concurrent.futures
import contextvars
import inspect
import os
import time
from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from typing import Any

from zhero._model.codec.values import decode
from zhero._model.schema.ids import IdSource, display_id
from zhero._model.schema.values import Header, Run
from zhero._runtime.executor.context import INLINE, Context, RunningJob

from .enqueue import encode_params
from .running_nodes import node_for
from .template import JobTemplate


def run_inline(template: JobTemplate, /, *args: Any, **kwargs: Any) -> Any:
    """Call a task's function without a queue, with the arguments that it would receive in a job.

    During the call, `zhero.current()` returns a context that looks like the first attempt of a job.
    """
    task, definition, api = template.task, template.definition, None
    assert definition is not None
    if definition.signature.takes_api:
        if args and hasattr(args[0], "log"):  # The caller passed `api`, as the signature of `run` suggests.
            api, args = args[0], args[1:]
        else:
            api = node_for(template)
    (params,) = encode_params(template, [definition.bind(args, kwargs)], max_bytes=None)
    job, node = IdSource(int.from_bytes(os.urandom(8))).take(), api or template.hub
    now_ms = time.time_ns() // 1_000_000
    run = Run(job, Header(task), params, 1, 1, 0, now_ms)
    running = RunningJob(run, node, sensitive=definition.sensitive)
    context = Context(display_id(job, ""), task, 1, 1, 0, 0, now_ms, node, running, None, _save)
    # The context variables that dependencies set must not reach the caller, or through it the next run.
    variables = contextvars.copy_context() if definition.signature.dependencies.names else None

    def call() -> Any:
        with _current(context):
            return definition.call(decode(params), api)

    result = call() if variables is None else variables.run(call)
    if not inspect.iscoroutine(result):
        return result
    return _await(result, context) if variables is None else _await_in(variables, result, context)


async def _await_in(variables: contextvars.Context, coroutine: Awaitable[Any], context: Context) -> Any:
    return await asyncio.create_task(_await(coroutine, context), context=variables)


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


def _save(running: RunningJob, state: bytes, offset: int | None) -> concurrent.futures.Future[str]:
    """Store a checkpoint in memory for a task that was called directly. Return a future that is already complete."""
    running.store_checkpoint(state, offset)
    saved: concurrent.futures.Future[str] = concurrent.futures.Future()
    saved.set_result("")
    return saved
