"""Follow the output of one job through its runs, its step record and its result.

The state of a reader is its cursor. Wherever the output is at the moment, `Output.read` compares it with that cursor,
and so decides whether the reader continues or is reset.
"""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, closing, suppress
from typing import NamedTuple

from zhero._model.codec.output import Batch, Cursor, Output, parse_cursor, unpack_stored
from zhero._model.codec.output_polls import News, Want
from zhero._model.codec.step_record import stored_output
from zhero._model.codec.values import decode
from zhero._model.rules.search import is_suspension
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import AwaitResult, FindJob, JobResult, Refused
from zhero._model.schema.values import JobInfo, JobState, Status
from zhero._model.views.outboxes import RELAY_WAIT_S
from zhero._model.views.outcomes import error_from_outcome
from zhero._runtime.channel import Channel, error_for, require_no_event_loop
from zhero._runtime.executor.context import RUNNING, current
from zhero._system.concurrency.greenlets import has_gevent_threads
from zhero._system.concurrency.iteration import TimedIterator, iterate
from zhero._system.errors import NO_MEMBER_HAS_JOB, JobNotFound, NotReached, NotRunning, OutputTruncated, ParamsInvalid

from ..queries.changes import Changes
from ..queries.jobs import check_job_id, look_up, with_job_id
from ..queries.outboxed_jobs import await_relay
from .emit import Part
from .polling import await_news, find_news

LOOKUP_INTERVAL_S = 0.01
"""The shortest time between two lookups of a reader."""
BATCH_MAX_BYTES = 16 * 1024
"""The size of the stored parts that are decoded before other coroutines run."""
GENERATIONS_MAX_COUNT = 16
"""The number of ended generations that a reader still fetches. One that is further behind skips to the current one."""
_WORKER_DIED = (Status.LOST, Status.CRASHED)

Batches = AsyncGenerator[list[Part]]
"""The parts of a stream, as they arrive. No list is empty."""


class Target(NamedTuple):
    """The job of a stream. `id` and `label` name it in errors."""

    job: JobId
    id: str
    label: str


def batches_of(channel: Channel, job_id: str, after: str) -> Batches:
    """Return the stream of a job with a generated or custom id, or raise an error if an argument is invalid."""
    check_job_id(job_id)
    return read_batches(channel, lambda: find_target(channel, job_id), after)


async def find_target(channel: Channel, job_id: str, wait_s: float = RELAY_WAIT_S) -> Target:
    """Return the job with a generated or custom id, or raise `JobNotFound`. Wait for a job that is in an outbox."""
    return await await_relay(_find_in_cluster, channel, job_id, wait_s)


async def _find_in_cluster(channel: Channel, job_id: str) -> Target:
    async def require_known(job: JobId) -> Target:
        try:
            await look_up(channel, FindJob(job))
        except NO_MEMBER_HAS_JOB:  # A lookup does not find a finished job.
            if isinstance(answer := await channel.ask(AwaitResult(job, if_finished=True)), Refused):
                raise error_for(answer) from None
        return Target(job, job_id, f"job {job_id}")

    return await with_job_id(channel, job_id, require_known)


def read_batches(channel: Channel, find: Callable[[], Awaitable[Target]], after: object) -> Batches:
    """Return the stream of the job that `find` returns, or raise `ParamsInvalid` if `after` is not a cursor."""
    if not isinstance(after, str) or (cursor := parse_cursor(after)) is None:
        raise ParamsInvalid(f"after={after!r:.60}: not a valid cursor; pass the `cursor` of the last part")

    async def read() -> Batches:
        async with aclosing(_Reader(channel, await find(), cursor).read()) as batches:
            async for parts in batches:
                yield parts

    return read()


async def each_part(batches: Batches) -> AsyncGenerator[Part]:
    async with aclosing(batches):
        async for parts in batches:
            for part in parts:
                yield part


class _Reader:
    """One stream. Each of its generators yields `Batches`."""

    def __init__(self, channel: Channel, target: Target, cursor: Cursor) -> None:
        self._channel = channel
        self._target = target
        self._cursor = cursor
        self._generation: int | None = None  # that of the parts that the reader has got last
        self._last_news: News | None = None  # set if the parts that the reader has got last have ended their run
        self._shown_record: tuple[int, int, JobState] | None = None

    async def read(self) -> Batches:
        # The wait begins now, because a result with a short `result_ttl` would be gone at the next lookup.
        ended = asyncio.ensure_future(self._await_result())
        changes = Changes(self._channel, self._target.job, ended, LOOKUP_INTERVAL_S)
        try:
            while not ended.done():
                if (info := await self._look_up()) is not None and not ended.done():
                    async for parts in self._read_unfinished(info, ended):
                        yield parts
                # If a run has ended, its report is on the way. But its worker may also have failed to reply.
                await changes.wait(None if info is None or info.state is JobState.RUNNING else info)
            async for parts in self._read_finished(ended.result()):
                yield parts
        finally:
            ended.cancel()
            await asyncio.gather(ended, return_exceptions=True)

    async def _await_result(self) -> JobResult:
        async with self._channel.waiting():
            return await self._channel.request(AwaitResult(self._target.job), JobResult)

    async def _look_up(self, *, with_output: bool = False) -> JobInfo | None:
        call = FindJob(self._target.job, with_steps=with_output, with_output=with_output)
        try:
            return (await look_up(self._channel, call, 0)).jobs[0]
        except JobNotFound, NotReached:  # The job has just finished, or is moving to another node.
            return None

    async def _read_unfinished(self, info: JobInfo, ended: asyncio.Future[JobResult]) -> Batches:
        generation = _generation_of(info)
        async for parts in self._read_ended_runs(before=generation):
            yield parts
        if info.node is not None and info.state in (JobState.ASSIGNED, JobState.RUNNING):
            async for parts in self._read_run(info.node, generation, ended):
                yield parts
        elif info.state not in (JobState.COMPLETED, JobState.DEAD):
            async for parts in self._read_record(info):
                yield parts

    async def _read_run(self, worker: Incarnation, generation: int, ended: asyncio.Future[JobResult]) -> Batches:
        """Follow a run until it ends, or its worker stops replying."""
        while not ended.done():
            news = await await_news(self._channel, worker, Want(self._target.job, generation, *self._cursor), ended)
            if news.is_absent:
                return
            if parts := self._take_news(news, generation):
                yield parts
            if news.ending:
                return

    async def _read_ended_runs(self, before: int | None) -> Batches:
        """Fetch the last parts of the generations that have ended since the reader's, while their workers have them."""
        if self._generation is None:
            return
        first = self._generation + (self._last_news is not None and self._last_news.ending == "continued")
        end = first + GENERATIONS_MAX_COUNT
        if before is not None and before > end:
            return
        for generation in range(first, end if before is None else before):
            while True:
                news = await find_news(self._channel, Want(self._target.job, generation, *self._cursor))
                if news is not None and (parts := self._take_news(news, generation)):
                    yield parts
                if news is None or not news.has_more:
                    break
            if before is None and (news is None or news.ending != "continued"):
                return

    async def _read_record(self, info: JobInfo) -> Batches:
        """Get the output of a job that is not running. A record can be large, so it is fetched once for each wait."""
        state = _generation_of(info), info.attempt, info.state
        if state == self._shown_record:
            return
        found = await self._look_up(with_output=True)
        if found is None or (_generation_of(found), found.attempt, found.state) != state:
            return
        self._shown_record = state
        is_suspended = found.outcome is not None and is_suspension(found.outcome.failure)
        is_whole = is_suspended or bool(found.output) or self._generation not in (None, state[0])
        async for parts in self._read_stored(stored_output(found), is_whole=is_whole):
            yield parts

    async def _read_finished(self, result: JobResult) -> Batches:
        outcome, target = result.outcome, self._target
        if result.children is not None:  # The job of each member has its own output.
            return
        has_succeeded, is_truncated = outcome.status is Status.SUCCEEDED, False
        output = unpack_stored(result.output) if result.output else None
        is_whole = output is not None or outcome.status not in _WORKER_DIED
        if output is None and not has_succeeded and (info := await self._look_up(with_output=True)) is not None:
            output = stored_output(info)
        if output is not None:
            async for parts in self._read_ended_runs(before=output.generation):
                yield parts
        elif has_succeeded:  # The last run has emitted nothing, or its result has no room for the output.
            if not self._has_returned_run:
                self._generation = self._generation or 0
                async for parts in self._read_ended_runs(before=None):
                    yield parts
            if self._has_returned_run:
                is_truncated = self._last_news is not None and self._last_news.is_truncated
            elif outcome.failure is None:
                output = Output()
        if output is not None:
            is_truncated = output.is_truncated
            async for parts in self._read_stored(output, is_whole=is_whole):
                yield parts
        if not has_succeeded or outcome.failure is not None:
            raise error_from_outcome(outcome, target.id, target.label)
        if is_truncated:
            raise OutputTruncated(
                f"job {target.id} has succeeded, but only its first {self._cursor.position} parts were kept, because "
                "its output has exceeded the limit: emit less, or store large data elsewhere and emit its key"
            )

    @property
    def _has_returned_run(self) -> bool:
        """Whether the reader has the whole output of a run that has returned."""
        return self._last_news is not None and self._last_news.ending == "returned"

    async def _read_stored(self, output: Output, *, is_whole: bool) -> Batches:
        """Read stored output. Unless it is the last run's whole output, the reader keeps what only it has got."""
        self._generation, self._last_news = output.generation, None
        while True:
            batch = output.read(self._cursor, BATCH_MAX_BYTES)
            if batch.is_reset and not is_whole:
                return
            if parts := self._take(batch):
                yield parts
            if not batch.has_more:
                return
            await asyncio.sleep(0)

    def _take_news(self, news: News, generation: int) -> list[Part]:
        self._generation, self._last_news, self._shown_record = generation, news if news.ending else None, None
        return self._take(news.batch())

    def _take(self, batch: Batch) -> list[Part]:
        """Decode a batch, and move the cursor behind it."""
        cursor = batch.start
        parts = [Part(str(cursor), None, True)] if batch.is_reset else []
        for data in batch.parts:
            cursor = cursor.after(data)
            parts.append(Part(str(cursor), decode(data)))
        self._cursor = cursor
        return parts


def _generation_of(info: JobInfo) -> int:
    return continuation_of(info.carried).generation


# --- blocking ---------------------------------------------------------------------------------------------------------
# Read a stream in a thread that has no event loop.

CANCELLATION_CHECK_S = 0.25
"""The interval at which a job that reads a stream checks whether it must stop. Nothing notifies a job's thread."""


def each_part_sync(channel: Channel, batches: Batches, timeout_s: float | None) -> Generator[Part]:
    require_no_event_loop("stream_sync()", "use `async for part in ....stream()` here")
    if has_gevent_threads():  # The event loop of `iterate` would appear to run in every greenlet.
        raise NotRunning("stream_sync() does not work under gevent: read the stream in a process without gevent")

    def read() -> Generator[Part]:
        with closing(each_sync(channel, batches, timeout_s)) as lists:
            for parts in lists:
                yield from parts

    return read()


def each_sync[T](channel: Channel, items: AsyncGenerator[T], timeout_s: float | None = None) -> Generator[T]:
    """Yield the items, and block between them. The current job releases its slot meanwhile.

    Raises:
        TimeoutError: No item has arrived for `timeout_s`.
        asyncio.CancelledError: The current job has been asked to stop.
    """

    async def read() -> AsyncGenerator[T]:
        async with aclosing(TimedIterator(items)) as iterator:
            with suppress(StopAsyncIteration):
                while True:
                    yield await _next_item(iterator, timeout_s)

    return iterate(read(), channel.waiting_sync)


async def _next_item[T](iterator: TimedIterator[T], timeout_s: float | None) -> T:
    is_in_job = RUNNING.get(None) is not None
    until_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
    while not (is_in_job and current().cancelled):
        wait_s = min(until_s - time.monotonic(), CANCELLATION_CHECK_S if is_in_job else math.inf)
        if item := await iterator.next(None if wait_s == math.inf else wait_s):
            return item
        if time.monotonic() >= until_s:
            raise TimeoutError(
                f"the stream has yielded no part for {timeout_s} s. The job is not cancelled: to continue, pass the "
                "`cursor` of the last part as `after`"
            )
    raise asyncio.CancelledError
