"""The long polls with which readers get the output of running jobs.

The readers on one event loop share their polls, so a round of 100 streams from one worker costs one request.
The readers for which a reply had no news continue in a request of their own, so a busy job does not repeat theirs.
"""

import asyncio
from contextvars import Context
from functools import partial
from typing import Any, NamedTuple

from zhero._model.codec.output import first_cursor, unpack_stored
from zhero._model.codec.output_polls import POLL_MAX_COUNT, News, Poll, Want, pack_poll, unpack_news
from zhero._model.codec.step_record import stored_output
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.history import AskHistory, HistoryReplies
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import OUTPUT_MAX_COUNT
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import AwaitResult, FindJob, JobResult
from zhero._model.schema.values import JobInfo, JobState
from zhero._runtime.channel import Channel
from zhero._system.errors import NO_MEMBER_HAS_JOB, JobNotFound, NotReached

from ..queries.jobs import look_up, with_job_id

GATHER_S = 0.002
"""How long a request waits for the other readers, which have got their last parts in the same reply."""

_ABSENT = News(0, is_absent=True)


class _Waiter(NamedTuple):
    want: Want
    future: asyncio.Future[News]


class _Key(NamedTuple):
    loop: asyncio.AbstractEventLoop
    channel: Channel
    worker: Incarnation
    is_quiet: bool = False


_unsent: dict[_Key, list[_Waiter]] = {}
"""The readers that wait for the next request to a worker. Only the thread of its event loop uses a key."""
_requests: set[asyncio.Task[None]] = set()


async def await_news(channel: Channel, worker: Incarnation, want: Want, ended: asyncio.Future[Any]) -> News:
    """Wait for a worker's news. A worker that does not reply counts as absent, and so does any run after `ended`.

    After a partition, a worker can go on with its run although the job has finished on another one.
    """
    loop = asyncio.get_running_loop()
    _add(_Key(loop, channel, worker), [waiter := _Waiter(want, loop.create_future())])
    try:
        await asyncio.wait([waiter.future, ended], return_when=asyncio.FIRST_COMPLETED)
        return waiter.future.result() if waiter.future.done() else _ABSENT
    finally:
        waiter.future.cancel()


async def find_news(channel: Channel, want: Want, worker: Incarnation | None = None) -> News | None:
    """Ask a worker, or else all members, for the output of a run, without waiting for further parts."""
    replies = await _ask(channel, worker, Poll([want], may_wait=False))
    return next((news for reply in replies for news in reply if not news.is_absent), None)


def _add(key: _Key, waiters: list[_Waiter]) -> None:
    if key not in _unsent:
        _unsent[key] = []
        # The request serves other readers too, so it must not run in the context of the caller's job.
        _requests.add(task := asyncio.Task(_poll(key), name="zhero-stream", context=Context()))
        task.add_done_callback(partial(_on_request_done, key, _unsent[key]))
    _unsent[key] += waiters


def _on_request_done(key: _Key, waiters: list[_Waiter], task: asyncio.Task[None]) -> None:
    """Pass the failure of a request to its readers. After a cancellation, they look their jobs up again."""
    _requests.discard(task)
    if _unsent.get(key) is waiters:
        del _unsent[key]
    error = None if task.cancelled() else task.exception()
    for waiter in [waiter for waiter in waiters if not waiter.future.done()]:
        if error is not None:
            waiter.future.set_exception(error)
        elif task.cancelled():
            waiter.future.set_result(_ABSENT)


async def _poll(key: _Key) -> None:
    await asyncio.sleep(GATHER_S)
    waiters = [waiter for waiter in _unsent.pop(key) if not waiter.future.done()]
    if len(waiters) > POLL_MAX_COUNT:
        _add(key, waiters[POLL_MAX_COUNT:])
        del waiters[POLL_MAX_COUNT:]
    if not waiters:
        return
    replies = await _ask(key.channel, key.worker, Poll([waiter.want for waiter in waiters]))
    found = {news.index: news for reply in replies for news in reply}
    remaining: list[_Waiter] = []
    for index, waiter in enumerate(waiters):
        if waiter.future.done():
            continue
        news = found.get(index) if replies else _ABSENT
        if news is not None:
            waiter.future.set_result(news)
        else:
            remaining.append(waiter)
    if remaining:
        _add(key._replace(is_quiet=True), remaining)


async def _ask(channel: Channel, member: Incarnation | None, poll: Poll) -> list[list[News]]:
    """Return the news of each member that has replied and has understood the request."""
    try:
        answer = await channel.ask(AskHistory(pack_poll(poll), member))
    except NotReached:
        return []
    replies = answer.replies if isinstance(answer, HistoryReplies) else []
    return [news for reply in replies if (news := unpack_news(reply.data)) is not None]


# --- snapshot ---------------------------------------------------------------------------------------------------------
# The output that a job has at the moment, for displays that poll.


async def current_parts(channel: Channel, job_id: str) -> list[bytes]:
    """Return the encoded parts of a job. There are none if the job is unknown, or its result has expired."""
    try:
        return await with_job_id(channel, job_id, lambda job: _parts_of(channel, job))
    except NO_MEMBER_HAS_JOB:
        return []


async def _parts_of(channel: Channel, job: JobId) -> list[bytes]:
    try:
        info = (await look_up(channel, FindJob(job, with_steps=True, with_output=True))).jobs[0]
    except NO_MEMBER_HAS_JOB:
        info = None
    if info is not None and info.state is not JobState.COMPLETED:
        return await _unfinished_parts(channel, info)
    answer = await channel.ask(AwaitResult(job, if_finished=True))
    if not isinstance(answer, JobResult):
        raise JobNotFound("the job has no result")  # `with_job_id` then tries the text as a custom id.
    return unpack_stored(answer.output).parts if answer.output else []


async def _unfinished_parts(channel: Channel, info: JobInfo) -> list[bytes]:
    generation = continuation_of(info.carried).generation
    parts: list[bytes] = []
    cursor = first_cursor(generation)
    while info.state in (JobState.ASSIGNED, JobState.RUNNING) and len(parts) <= OUTPUT_MAX_COUNT:
        news = await find_news(channel, Want(info.job, generation, *cursor), info.node)
        if news is None or news.is_reset:
            break
        parts += (batch := news.batch()).parts
        if not batch.has_more:
            return parts
        for part in batch.parts:
            cursor = cursor.after(part)
    return stored_output(info).parts
