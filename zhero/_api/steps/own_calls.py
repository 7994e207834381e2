"""`enqueue` and `send` in a job with a record, where each of them is a step and so happens once.

A job that has no record yet makes the call as any code does, and only remembers it. Such *early* calls are saved before
the job's first step or wait, if it ever has one.
"""

# pyright: reportPrivateUsage=false
# The members of `HubBase` and `Job` are private only to keep them out of the public API.

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from hashlib import blake2b
from typing import Any

from zhero._model.codec.step_record import CallKind, EntryOutcome, RecordEntry, is_step_record
from zhero._model.codec.values import decode, encode
from zhero._model.schema.ids import IdSource, JobId, format_job_id
from zhero._model.schema.requests import Answer, Enqueue
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.executor.lost_context import calling_scope, note_unrecorded
from zhero._runtime.executor.step_scope import SCOPE, EarlyCall, StepScope
from zhero._system.concurrency.thread_context import has_context_of_pool
from zhero._system.errors import ZheroError

from ..tasks.enqueue import Prepared, result_loader, submit
from ..tasks.job import Job
from ..tasks.template import HubBase
from .replay import Request
from .run import Run, current_run, note_early_call
from .saved_errors import dump_error, load_error

_DIGEST_BYTES = 8

Operation = Callable[[bytes | None], Awaitable[Any]]
"""Makes a call, and returns its result as plain data. Calls with one idempotency key must take effect once."""


async def enqueue_once(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    """Implements `HubBase._submit_once`."""
    template, handles = prepared.template, list[Job[Any]]()

    async def ask_again(call: Enqueue) -> Answer:
        call.is_resent = True  # An earlier run may have stored these ids.
        return await hub._channel.ask(call)

    async def enqueue(key: bytes | None) -> object:
        if key is None or template.options.key is not None:
            handles.extend(await submit(hub, prepared))
        else:
            ids = IdSource(int.from_bytes(key)).take_many(len(prepared.params))
            handles.extend(await submit(hub, replace(prepared, ids=ids), ask_again))
        return _pack_handles(handles)

    steps = [] if prepared.flow is None else [step for _, step in prepared.flow.steps]
    parts = [(template.options.key or "").encode(), *[data for item in (prepared, *steps) for data in item.params]]
    names = [f"{name}.enqueue" for name in (template.definition.names if template.definition else [template.task])]
    saved = await once(Request(CallKind.STEP, names[0], digest_of(parts), earlier_names=(*names[1:],)), enqueue)
    return handles or [*_unpack_handles(hub, prepared, saved)]


def digest_of(parts: Iterable[bytes]) -> bytes:
    hashed = blake2b(digest_size=_DIGEST_BYTES)
    for part in parts:
        hashed.update(len(part).to_bytes(4))
        hashed.update(part)
    return hashed.digest()


def _pack_handles(handles: list[Job[Any]]) -> list[list[Any]]:
    """Describe each range of consecutive ids by its first id, its length, its custom id and `existed`."""
    ranges, next_id = list[list[Any]](), None
    for job in handles:
        if job._id == next_id and ranges[-1][2:] == [job._key, job.existed]:
            ranges[-1][1] += 1
        else:
            ranges.append([format_job_id(job._id), 1, job._key, job.existed])
        next_id = job._id + 1
    return ranges


def _unpack_handles(hub: HubBase, prepared: Prepared, ranges: list[list[Any]]) -> Iterator[Job[Any]]:
    load = result_loader(prepared)
    for first, count, key, existed in ranges:
        for offset in range(count):
            job: Job[Any] = Job(hub._channel, prepared.template.task, JobId(int(first, 16) + offset), key, load)
            job.existed = existed
            yield job


async def once(request: Request, operation: Operation) -> Any:
    """Return the saved result of a call of the current job's own code, or else make the call."""
    if (scope := calling_scope()) is None:
        return await operation(None)
    if scope is not SCOPE.get(None) or has_context_of_pool():
        note_unrecorded(f"{request.name} in a thread without a copy of the job's context")
        return await operation(None)
    if scope.run is None and not ((running := RUNNING.get(None)) and is_step_record(running.run.checkpoint)):
        return await _early(scope, request, operation)
    # zhero 0.5.0 saves no such calls, so its records do not show which of them have happened.
    if (run := current_run(request.name)) is None or run.state.has_old_record:
        return await operation(None)
    if (early := await run.replay_early_call(request)) is not None:
        return _result_in(early)
    return await _durable(run, request, operation)


async def _early(scope: StepScope, request: Request, operation: Operation) -> Any:
    try:
        result = await operation(None)
    except ZheroError as error:
        await note_early_call(scope, EarlyCall(request, None, dump_error(error)))
        raise
    await note_early_call(scope, EarlyCall(request, result, b""))
    return result


async def _durable(run: Run, request: Request, operation: Operation) -> Any:
    async with run.call(request) as call:
        if not call.saved:
            await run.waits.memory.resume()
            await run.begin()
            try:
                with run.state.busy():
                    result = await operation(run.key_of(call.id))
            except ZheroError as error:  # Like the error of a step, it is saved only if the code goes on.
                run.state.defer(call.entry(EntryOutcome.RAISED, dump_error(error), until_ms=run.state.now_ms()))
                raise
            call.saved.append(call.entry(EntryOutcome.RETURNED, encode(result, "result"), until_ms=run.state.now_ms()))
            await run.state.save(call.saved[-1])
    return _result_in(call.saved[-1])


def _result_in(entry: RecordEntry) -> Any:
    if entry.outcome is EntryOutcome.RAISED:
        raise load_error(entry.call.name, entry.data)
    return decode(entry.data)
