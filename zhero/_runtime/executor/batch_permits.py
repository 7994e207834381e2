"""Hold the calls of a batch task with `call_limits` until these rate limits allow them.

    waiting ---> permitted ---> started

A waiting call has no slot. A task has one permit request or one permitted call at a time in each slot pool, because
permits that piled up in front of busy slots would later be used all at once.
"""

import asyncio
import contextvars
import time
from collections.abc import Callable
from operator import itemgetter

from zhero._model.schema.ids import JobId
from zhero._system.concurrency.loops import BackgroundTasks
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NotRunning

from .batch_calls import BatchRun
from .handlers import CallLimits

VALID_MIN_S = 0.1
"""How long a permit is valid at least. At a lower rate, it is valid for the interval between two calls."""
RETRY_S = 1.0
"""The delay after a permit request has failed."""


class _Line:
    """The calls of one task in one slot pool.

    Attributes:
        waiting: The priority and the call, by the call's provisional id, oldest first.
        valid_until_s: The `time.monotonic` time after which `permitted` needs a new permit.
    """

    __slots__ = ("permitted", "request", "valid_until_s", "waiting")

    def __init__(self) -> None:
        self.waiting: dict[JobId, tuple[int, BatchRun]] = {}
        self.request: asyncio.Task[None] | None = None
        self.permitted: BatchRun | None = None
        self.valid_until_s = 0.0


class CallPermits:
    """The calls that need a permit in one executor. Use it only on the event loop.

    Args:
        limits_of: Returns the current limits of a call, or None if a reload has removed them.
        on_permitted: Queues a call for a slot. `release` or `renew` must follow.
    """

    def __init__(
        self, limits_of: Callable[[BatchRun], CallLimits | None], on_permitted: Callable[[BatchRun], None]
    ) -> None:
        self._limits_of = limits_of
        self._on_permitted = on_permitted
        self._lines: dict[tuple[str, str], _Line] = {}
        self._requests = BackgroundTasks("zhero-permit")
        self._withdrawn: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        await self._requests.cancel_and_wait()

    def _line_of(self, call: BatchRun) -> _Line | None:
        return self._lines.get((call.header.task, call.pool)) if self._lines else None

    def is_waiting(self, call: BatchRun) -> bool:
        return (line := self._line_of(call)) is not None and call.job in line.waiting

    def is_permitted(self, call: BatchRun) -> bool:
        return (line := self._line_of(call)) is not None and line.permitted is call

    def waiting_calls(self) -> list[BatchRun]:
        return [call for line in self._lines.values() for _, call in line.waiting.values()]

    def waiting_behind(self, call: BatchRun) -> list[BatchRun]:
        """Return the calls that cannot request a permit until `call` has started."""
        line = self._line_of(call)
        return [other for _, other in line.waiting.values()] if line is not None and line.permitted is call else []

    def add(self, call: BatchRun, priority: int) -> None:
        """Let a call wait for a permit, or change the priority of a waiting call."""
        line = self._lines.setdefault((call.header.task, call.pool), _Line())
        line.waiting[call.job] = priority, call
        self._update(line)

    def remove(self, call: BatchRun) -> bool:
        """Forget a call, and return whether it was waiting."""
        if (line := self._line_of(call)) is None or line.waiting.pop(call.job, None) is None:
            return False
        self._update(line)
        return True

    def after_withdrawals(self, callback: Callable[[], object]) -> None:
        """Call a function once the requests that no call needs any more have sent their cancellation."""
        asyncio.gather(*self._withdrawn, return_exceptions=True).add_done_callback(lambda _: callback())

    def release(self, call: BatchRun) -> None:
        """Request the next permit if `call` was the permitted one. It has started, or will not start."""
        if (line := self._line_of(call)) is not None and line.permitted is call:
            line.permitted = None
            self._update(line)

    def renew(self, call: BatchRun, priority: int) -> asyncio.Task[None] | None:
        """Let a call wait again if its permit is outdated, and return the new request. Otherwise return None."""
        line = self._line_of(call)
        if line is None or line.permitted is not call or time.monotonic() <= line.valid_until_s:
            return None
        line.permitted, line.waiting = None, {call.job: (priority, call), **line.waiting}
        self._update(line)
        return line.request

    def _update(self, line: _Line) -> None:
        if line.request is not None and not line.waiting:
            line.request.cancel()
            self._withdrawn.add(line.request)
            line.request.add_done_callback(self._withdrawn.discard)
            line.request = None
        elif line.request is None and line.waiting and line.permitted is None:
            # The caller may be a job, to which the request does not belong. `BackgroundTasks.start` explains `Task`.
            request = asyncio.Task(self._request(line), name="zhero-permit", context=contextvars.Context())
            line.request = self._requests.add(request)

    async def _request(self, line: _Line) -> None:
        has_warned = False
        while (limits := self._limits_of(call := next(iter(line.waiting.values()))[1])) is not None:
            try:
                await limits.take()
                break
            except Exception as error:  # No call may start without a permit, and none may wait forever.
                if not (has_warned or isinstance(error, NotRunning)):
                    has_warned = True
                    LOG.warning("! calls wait because a permit request has failed task=%s: %s", call.header.task, error)
                await asyncio.sleep(RETRY_S)
        _, call = max(line.waiting.values(), key=itemgetter(0))
        del line.waiting[call.job]
        line.request, line.permitted = None, call
        line.valid_until_s = time.monotonic() + max(VALID_MIN_S, 0 if limits is None else limits.interval_s)
        self._on_permitted(call)
