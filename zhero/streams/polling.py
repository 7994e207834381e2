"""The long polls with which readers get the output of running jobs.

The readers on one event loop share their polls, so a round of 100 streams from one worker costs one request.
"""

import asyncio
from contextvars import Context
from functools import partial

from ..channel import Channel
from ..codec.output_polls import POLL_MAX_COUNT, News, Poll, Want, pack_poll, unpack_news
from ..core.schema.history import AskHistory, HistoryReplies
from ..core.schema.members import Incarnation
from ..errors import NotReached

GATHER_S = 0.002
"""How long a request waits for the other readers, which have got their last parts in the same reply."""
QUIET_S = 1.0
"""The time without news after which a reader gets None, so that it can check the job and its own caller."""

_ABSENT = News(0, is_absent=True)


class _Waiter:
    __slots__ = ("future", "since", "want")

    def __init__(self, want: Want, loop: asyncio.AbstractEventLoop) -> None:
        self.want = want
        self.future: asyncio.Future[News | None] = loop.create_future()
        self.since = loop.time()


_Key = tuple[asyncio.AbstractEventLoop, Channel, Incarnation]
_unsent: dict[_Key, list[_Waiter]] = {}
"""The readers that wait for the next request to a worker. Only the thread of its event loop uses a key."""
_requests: set[asyncio.Task[None]] = set()


async def await_news(channel: Channel, worker: Incarnation, want: Want) -> News | None:
    """Wait for a worker's news, or return None after a quiet time. A worker that does not reply counts as absent."""
    loop = asyncio.get_running_loop()
    _add((loop, channel, worker), [waiter := _Waiter(want, loop)])
    return await waiter.future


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
    loop, channel, worker = key
    await asyncio.sleep(GATHER_S)
    waiters = [waiter for waiter in _unsent.pop(key) if not waiter.future.done()]
    if len(waiters) > POLL_MAX_COUNT:
        _add(key, waiters[POLL_MAX_COUNT:])
        del waiters[POLL_MAX_COUNT:]
    if not waiters:
        return
    replies = await _ask(channel, worker, Poll([waiter.want for waiter in waiters]))
    found = {news.index: news for reply in replies for news in reply}
    remaining: list[_Waiter] = []
    for index, waiter in enumerate(waiters):
        if waiter.future.done():
            continue
        news = found.get(index) if replies else _ABSENT
        if news is not None or loop.time() - waiter.since >= QUIET_S:
            waiter.future.set_result(news)
        else:
            remaining.append(waiter)
    if remaining:
        _add(key, remaining)


async def _ask(channel: Channel, member: Incarnation | None, poll: Poll) -> list[list[News]]:
    """Return the news of each member that has replied and has understood the request."""
    try:
        answer = await channel.ask(AskHistory(pack_poll(poll), member))
    except NotReached:
        return []
    replies = answer.replies if isinstance(answer, HistoryReplies) else []
    return [news for reply in replies if (news := unpack_news(reply.data)) is not None]
