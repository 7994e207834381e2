"""Handles of jobs, and how a call for a job is made.

A *channel* is what takes the calls: a node, or a client of one. Here params become bytes (once, a snapshot of that
moment), units become whole milliseconds, a refusal becomes the error that it means, and an outcome a value or the
exception that ended the job.

`run_at` becomes a span at this door, on this process's clock: spans travel, instants do not. Every rounding is upward,
so nothing is early.

A job has ended for its caller when `result()` returns or raises; the job itself never notices who waits. Waiting inside
another job gives that one's slot back meanwhile (`Channel.waiting`), so `workers=1` can't deadlock.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import os
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Generic, TypeVar, cast, overload

from ..codec.values import decode, encode, encode_all
from ..core.lazy_dataclass import dataclass
from ..core.limits import KEY_MAX_LENGTH, Limits
from ..core.schema.requests import (
    Accepted,
    Answer,
    AwaitResult,
    Call,
    Cancel,
    Did,
    Ended,
    Enqueue,
    FindJob,
    Listed,
    Refused,
)
from ..core.schema.values import IdSource, JobId, Status, UniqueRule, job_text, keyed_id, shown_id
from ..errors import Bug, JobNotFound, NotAccepted, NotReached, NotRunning, ParamsInvalid, TaskInvalid, ZheroError
from ..logger import LOG
from ..runtime.execution.handlers import RUNNING
from ..views.models import JobView
from ..views.outcomes import Outcomes, failure_of
from ..views.refusals import error_of
from . import options
from .middleware import Middleware, enqueuing
from .typed import guessed

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

BATCH_MAX_COUNT = Limits().batch_max_count
FOLLOW_S = 0.3
"""So often it is looked how a job is that somebody follows."""


class Channel(ABC):
    """What takes the calls of this process: a node, or a client. `zhero.hub` is the rest of both."""

    payload_max_bytes: int = Limits().payload_max_bytes
    """The largest encoded params of one job."""
    around: tuple[Middleware, ...] = ()
    """What is around each enqueue, whatever its task."""
    ids: Iterator[JobId]
    """For new jobs; from any thread, never the same twice."""

    def __init__(self) -> None:
        self.renew_ids()

    @abstractmethod
    async def ask(self, call: Call) -> Answer:
        """Put a call, and wait for its answer.

        Raises:
            NotRunning, NotReached: there is nobody to answer.
        """
        ...

    @abstractmethod
    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """The same from any thread, without waiting."""
        ...

    def renew_ids(self) -> None:
        """Make ids of jobs from a new random origin: what a process had before it was forked, its children have too."""
        first = IdSource(int.from_bytes(os.urandom(8))).take()
        self.ids = cast("Iterator[JobId]", itertools.count(first))  # a step of it is atomic, so it needs no lock

    def take_ids(self, count: int) -> list[JobId]:
        """So many of `ids`."""
        return [*itertools.islice(self.ids, count)]

    def waiting(self) -> AbstractAsyncContextManager[None]:
        """Around a wait for another job: the slot of the job that waits is another's meanwhile."""
        return nullcontext()

    def waiting_sync(self) -> AbstractContextManager[None]:
        """The same for a job in a thread."""
        return nullcontext()

    def wait(self, future: concurrent.futures.Future[R], timeout: float | None) -> R:
        """Block this thread until that has a result."""
        return future.result(timeout)

    def run_sync(self, question: Coroutine[Any, Any, R]) -> R:
        """Block this thread, in which no loop runs, until a coroutine about this channel has ended."""
        loop = asyncio.new_event_loop()  # not `asyncio.run`, which takes away the loop that the thread may have set
        try:
            return loop.run_until_complete(question)
        finally:
            loop.close()

    def wall_ms(self) -> float:
        """Ms since the epoch, by the clock that spans are counted on."""
        return time.time_ns() / 1_000_000

    def time_of_day_ms(self) -> int:
        """The same for schedules: a test may have moved it along."""
        return int(self.wall_ms())


# --- options of one job -------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class JobOptions:
    """When and how a job is to run; None: not said.

    Attributes:
        run_in_ms: a span from its enqueueing.
        run_at_ms: an instant, ms since the epoch; not together with `run_in_ms`.
        key: an id of the caller's own.
        function: what is meant by the name of the task; empty: any function that has it.
        typed: name -> text of params that were typed in a shell.
        job: its id, if that was taken before (`Channel.take_ids`).
        unique: which others count as the same; None: as its task says.
        around: what the task has around each enqueue.
        definition: the caller's version of the task, see `Enqueue.definition`.
    """

    run_in_ms: int | None = None
    run_at_ms: int | None = None
    priority: int | None = None
    key: str | None = None
    announce: bool | None = None
    function: str = ""
    typed: dict[str, str] | None = None
    job: JobId | None = None
    unique: UniqueRule | None = None
    around: tuple[Middleware, ...] = ()
    definition: str = ""

    @property
    def of_task(self) -> JobOptions:
        """What holds for each job of the task, whatever `options` said."""
        said = (
            self.run_in_ms,
            self.run_at_ms,
            self.priority,
            self.key,
            self.announce,
            self.typed,
            self.job,
            self.unique,
        )
        if said.count(None) == len(said):
            return self
        return JobOptions(function=self.function, around=self.around, definition=self.definition)

    def given(
        self,
        *,
        run_in: float | timedelta | None = None,
        run_at: float | datetime | None = None,
        priority: int | None = None,
        id: str | None = None,
        announce: bool | None = None,
    ) -> JobOptions:
        """These options with others in place of what is said anew.

        Args:
            run_in: seconds or a timedelta from now.
            run_at: ms since the Unix epoch or an aware datetime; past: now.
            priority: -100..100; higher runs first.
            id: the caller's own name for the job: the same twice is one job.
            announce: whether its start and end are logged.

        Raises:
            ParamsInvalid: naming the option.
        """
        if run_in is None and run_at is None and priority is None and id is None and announce is None:
            return self
        made = JobOptions(  # not `replace`, which would cost as much as the rest of an enqueue
            self.run_in_ms if run_in is None else _read("run_in", options.wait_ms, run_in),
            self.run_at_ms if run_at is None else _read("run_at", options.instant_ms, run_at),
            self.priority if priority is None else _read("priority", options.priority, priority),
            self.key if id is None else _read("id", _key, id),
            self.announce if announce is None else _read("announce", options.flag, announce),
            *(self.function, self.typed, self.job, self.unique, self.around, self.definition),
        )
        if made.run_in_ms is not None and made.run_at_ms is not None:
            raise ParamsInvalid("run_in and run_at are both given: when is the job to run?")
        return made

    def delay_ms(self, wall_ms: float) -> int:
        """The span from now until it may run; 0: at once.

        Raises:
            ParamsInvalid: `run_at` is more than ten years off, or in another unit than milliseconds.
        """
        if self.run_at_ms is None:
            return self.run_in_ms or 0
        try:
            return options.until_ms(self.run_at_ms, wall_ms)
        except ValueError as error:
            raise ParamsInvalid(f"run_at={self.run_at_ms}: {error}") from None


NO_OPTIONS = JobOptions()


def _read(field: str, reader: Callable[[object], Any], value: object) -> Any:
    try:
        return reader(value)
    except ValueError as error:
        raise ParamsInvalid(f"{field}={value!r}: {error}") from None


def _key(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError("give a text that is not empty")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError("text with lone surrogates can't be an id") from None
    return value


# --- calls --------------------------------------------------------------------------------------------------------


def encode_params(channel: Channel, task: str, params: Mapping[str, Any]) -> bytes:
    """The params of a job as they travel.

    Raises:
        ParamsInvalid: one can't be sent, or all together are too large.
    """
    try:
        data = encode(params, "params")
    except ParamsInvalid as error:
        raise ParamsInvalid(f"task {task}: {error}") from error
    if len(data) > channel.payload_max_bytes:
        raise _too_large(channel, task, data)
    return data


def _encode_batch(channel: Channel, task: str, batch: Sequence[Mapping[str, Any]]) -> list[bytes]:
    try:
        encoded = encode_all(batch, "params")
    except ParamsInvalid as error:
        raise ParamsInvalid(f"task {task}: {error}") from error
    most_bytes = channel.payload_max_bytes
    if max(map(len, encoded), default=0) > most_bytes:
        raise _too_large(channel, task, next(data for data in encoded if len(data) > most_bytes))
    return encoded


def _too_large(channel: Channel, task: str, data: bytes) -> ParamsInvalid:
    return ParamsInvalid(
        f"task {task}: the params are {len(data)} bytes when encoded, more than the {channel.payload_max_bytes} "
        "allowed (max_payload): store what is large, and pass its place"
    )


def build_enqueue(channel: Channel, task: str, batch: Sequence[Mapping[str, Any]], job_options: JobOptions) -> Enqueue:
    """The call that enqueues one job for each of these params, of which there is one at least.

    Raises:
        ParamsInvalid: params can't be sent, there are too many, or one id is to name several jobs.
    """
    if len(batch) > BATCH_MAX_COUNT:
        allowed = f"{len(batch)} jobs at once, {BATCH_MAX_COUNT} are allowed"
        raise ParamsInvalid(f"task {task}: {allowed}: make several calls")
    first, *others = _encode_batch(channel, task, batch)
    if others and job_options.key is not None:
        raise ParamsInvalid(
            f"task {task}: the id {job_options.key!r} names one job, and {len(batch)} are to be enqueued"
        )
    call = _call_of(channel, task, first, job_options)
    call.jobs += zip(channel.take_ids(len(others)), others, strict=True)
    return call


def _call_of(channel: Channel, task: str, data: bytes, job_options: JobOptions) -> Enqueue:
    key = job_options.key
    job = job_options.job or (next(channel.ids) if key is None else keyed_id(task, key))
    is_at_once = job_options.run_at_ms is None and not job_options.run_in_ms
    return Enqueue(
        task,
        [(job, data)],
        job_options.priority,
        job_options.announce,
        0 if is_at_once else job_options.delay_ms(channel.wall_ms()),
        key is not None,
        key if key is not None and len(key) <= KEY_MAX_LENGTH else "",
        function=job_options.function,
        typed=job_options.typed,
        unique=job_options.unique,
        definition=job_options.definition,
    )


async def enqueue_all(
    channel: Channel, task: str, batch: Sequence[Mapping[str, Any]], job_options: JobOptions = NO_OPTIONS
) -> list[Job[Any]]:
    """Enqueue one job for each of these params, all or none.

    Returns:
        Their handles, in the order of the params; all are accepted.

    Raises:
        ParamsInvalid: before anything is queued.
        TaskNotFound, AlreadyQueued, QueueFull, NotRunning: nothing was enqueued.
        NotAccepted: they are held, and may run.
    """
    if not batch:
        return []
    if len(batch) == 1:
        return [await enqueue_encoded(channel, task, encode_params(channel, task, *batch), job_options)]
    call = build_enqueue(channel, task, batch, job_options)
    accepted = await ask_to_enqueue(channel, call, job_options)
    jobs: list[Job[Any]] = [Job(channel, task, job) for job in accepted.jobs]
    if accepted.existed:
        for made, (asked, _) in zip(jobs, call.jobs, strict=True):
            made.existed = made.id != job_text(asked)
    return jobs


async def enqueue_typed(
    channel: Channel, task: str, params: Mapping[str, Any], texts: dict[str, str], job_options: JobOptions
) -> Job[Any]:
    """Enqueue a job with params of which some were typed in a shell: name -> text."""
    guesses = {name: guessed(text) for name, text in texts.items()}
    options = replace(job_options, typed=texts)  # also if empty: it marks the other params as JSON
    (job,) = await enqueue_all(channel, task, [{**params, **guesses}], options)
    return job


async def enqueue_encoded(channel: Channel, task: str, data: bytes, job_options: JobOptions) -> Job[Any]:
    """The same for one job whose params are encoded already."""
    call = _call_of(channel, task, data, job_options)
    has_around = channel.around or job_options.around
    answer = await (ask_to_enqueue(channel, call, job_options) if has_around else channel.ask(call))
    job = call.jobs[0][0]
    if type(answer) is Accepted and not answer.existed and answer.jobs == [job]:  # as it was asked for
        return Job(channel, task, job, None, call.key)
    return Job.accepted(channel, call, _accepted(answer, call))


def enqueue_soon(
    channel: Channel, task: str, params: Mapping[str, Any], job_options: JobOptions = NO_OPTIONS
) -> Job[Any]:
    """Enqueue a job from any thread, without waiting until it is accepted.

    Raises:
        ParamsInvalid: before anything is queued. What is refused later is raised by `Job.wait_accepted` and logged.
    """
    return enqueue_encoded_soon(channel, task, encode_params(channel, task, params), job_options)


def enqueue_encoded_soon(channel: Channel, task: str, data: bytes, job_options: JobOptions) -> Job[Any]:
    """Like `enqueue_soon`, for arguments that are already encoded."""
    call = _call_of(channel, task, data, job_options)
    if not (channel.around or job_options.around):
        return Job(channel, task, call.jobs[0][0], channel.ask_soon(call), call.key)
    with enqueuing(call, (*channel.around, *job_options.around)):
        return Job(channel, task, call.jobs[0][0], channel.ask_soon(call), call.key)


async def ask_to_enqueue(channel: Channel, call: Enqueue, job_options: JobOptions = NO_OPTIONS) -> Accepted:
    """Put a call that enqueues, with all that is around it.

    Raises:
        TaskNotFound, AlreadyQueued, QueueFull, ParamsInvalid, NotRunning, NotAccepted: as `enqueue_all`.
    """
    if not (channel.around or job_options.around):
        return _accepted(await channel.ask(call), call)
    with enqueuing(call, (*channel.around, *job_options.around)):
        return _accepted(await channel.ask(call), call)


def _accepted(answer: Answer, call: Enqueue) -> Accepted:
    if isinstance(answer, Accepted):
        return answer
    raise _unexpected(answer, [job for job, _ in call.jobs])


def _unexpected(answer: Answer, jobs: Sequence[JobId] = ()) -> ZheroError:
    if isinstance(answer, Refused):
        return error_of(answer, jobs)
    return Bug(f"an answer that nobody asked for: {type(answer).__name__}")


# --- handles ------------------------------------------------------------------------------------------------------


class Job(Generic[R_co]):
    """A job that was enqueued. The handle holds nothing of it but its id.

    Attributes:
        task: name of its task.
        load: makes what the task is annotated with of what was sent of its result; None: it is that.
        existed: whether there was this job before: one with this id (`options(id=...)`), or one that counts as the same
            (`unique`). Its params hold, and it may have ended. Of a job of `enqueue_soon` it is known when that is
            accepted.
    """

    __slots__ = ("_channel", "_id", "_key", "_pending", "existed", "load", "task")

    def __init__(
        self,
        channel: Channel,
        task: str,
        job: JobId,
        pending: concurrent.futures.Future[Answer] | None = None,
        key: str = "",
    ) -> None:
        self._channel = channel
        self._id = job
        self._key = key
        self._pending = pending
        self.load: Callable[[Any], Any] | None = None
        self.task = task
        self.existed = False
        if pending is not None:
            pending.add_done_callback(self._log_refusal)

    @classmethod
    def accepted(cls, channel: Channel, call: Enqueue, answer: Accepted) -> Job[Any]:
        """The one job of a call, which was accepted."""
        job = cls(channel, call.task, call.jobs[0][0], None, call.key)
        job._take_acceptance(answer)
        return job

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self.task}>"

    @property
    def id(self) -> str:
        """The id that the application gave it (`options(id=...)`), else 32 hexadecimal digits."""
        return shown_id(self._id, self._key)

    async def result(self, timeout: float | None = None) -> R_co:
        """Wait until the job has ended.

        Args:
            timeout: seconds to wait at most; None: as long as it takes.

        Returns:
            What the task returned; for scope "all" the `Outcomes`.

        Raises:
            JobFailed: it ended without a result; which of its subclasses says how. It has the remote traceback.
            JobNotFound: it ended longer ago than its result is kept.
            TimeoutError: it has not ended in time. The job goes on.
            Exception: for a job of `enqueue_soon` also as `wait_accepted`.
        """
        if timeout is None and self._pending is None and RUNNING.get(None) is None:  # no timer, no slot to give back
            return self._value_of(await self._channel.ask(AwaitResult(self._id)))
        return self._value_of(await self._ended(timeout))

    @overload
    async def outcomes(self: Job[Outcomes[R]], timeout: float | None = None) -> Outcomes[R]: ...
    @overload
    async def outcomes(self: Job[R], timeout: float | None = None) -> Outcomes[R]: ...
    async def outcomes(self, timeout: float | None = None) -> Outcomes[Any]:
        """Wait until a job of scope "all" has ended at each member.

        Args:
            timeout: seconds to wait at most; None: as long as it takes.

        Raises:
            TaskInvalid: the job is of scope "any".
            JobNotFound, TimeoutError: as `result`.
        """
        ended = await self._ended(timeout)
        if ended.parts is None:
            raise TaskInvalid(f'task {self.task} has scope "any": its jobs have one result, and no outcomes')
        return Outcomes.of(ended.parts, self.id, self.task, self.load)

    async def cancel(self) -> bool:
        """Do not run it (any more).

        Returns:
            True if it will not run, or was stopped; False if it has ended, or can't be stopped and runs on.

        Raises:
            JobNotFound: it ended longer ago than its result is kept.
        """
        await self._until_held()
        answer = await self._channel.ask(Cancel(self._id))
        if not isinstance(answer, Did):
            raise _unexpected(answer)
        return answer.done

    async def view(self) -> JobView:
        """The job as it is now.

        Raises:
            JobNotFound: it ended longer ago than its result is kept.
        """
        await self._until_held()
        answer = await self._channel.ask(FindJob(self._id))
        if not isinstance(answer, Listed) or not answer.jobs:
            raise _unexpected(answer)
        return JobView.of(answer.jobs[0])

    async def follow(self) -> AsyncGenerator[JobView]:
        """What is seen of the job as long as it lives: as it is now, and again whenever that has changed.

        Changes that come fast are merged into a few a second. It ends when the job has: then `result` says how.

        Raises:
            JobNotFound: it ended longer ago than its result is kept.
            Exception: of a job of `enqueue_soon` also as `wait_accepted`.
        """
        ended = asyncio.ensure_future(self._ended(None))
        before: JobView | None = None
        try:
            while not ended.done():
                now: JobView | None = before
                try:
                    now = await self.view()
                except (JobNotFound, NotReached):
                    pass  # it ends just now, or changes hands
                if now != before and now is not None and not ended.done():
                    yield now
                before = now
                await asyncio.wait([ended], timeout=FOLLOW_S)
            ended.result()
        finally:
            ended.cancel()
            await asyncio.gather(ended, return_exceptions=True)

    def wait_accepted(self, timeout: float | None = None) -> None:
        """Wait, in a thread without an event loop, until a job of `enqueue_soon` is accepted.

        Args:
            timeout: seconds to wait at most; None: as long as it takes.

        Raises:
            TaskNotFound, AlreadyQueued, QueueFull, ParamsInvalid, NotRunning: it was refused.
            NotAccepted: it is held, and may run.
            TimeoutError: there was no answer in time. The job may be accepted still.
        """
        refuse_on_a_loop("wait_accepted()", "await job.result() here")
        if self._pending is None:
            return
        with self._channel.waiting_sync():
            try:
                answer = self._channel.wait(self._pending, timeout)
            except TimeoutError:
                if self._pending.done():
                    raise
                raise TimeoutError(f"{self!r} was not accepted within {timeout} s") from None
        self._take_answer(answer)

    def result_sync(self, timeout: float | None = None) -> R_co:
        """`result` for a thread without an event loop: of a synchronous program, or a job in a thread.

        Args:
            timeout: seconds to wait at most; None: as long as it takes.

        Raises:
            NotRunning: an event loop runs in this thread: `await job.result()` there.
            Exception: otherwise as `result` and `wait_accepted`.
        """
        refuse_on_a_loop("result_sync()", "await job.result() here")
        until_s = None if timeout is None else time.monotonic() + timeout
        self.wait_accepted(timeout)
        with self._channel.waiting_sync():
            future = self._channel.ask_soon(AwaitResult(self._id))
            try:
                answer = self._channel.wait(future, None if until_s is None else max(0, until_s - time.monotonic()))
            except TimeoutError:
                if future.done():
                    raise
                future.cancel()
                raise self._too_late(timeout) from None
        return self._value_of(answer)

    async def _ended(self, timeout: float | None) -> Ended:
        async with self._channel.waiting():
            if timeout is None:
                return await self._until_ended()
            limit = asyncio.timeout(timeout)
            try:
                async with limit:
                    return await self._until_ended()
            except TimeoutError:
                if limit.expired():
                    raise self._too_late(timeout) from None
                raise

    async def _until_ended(self) -> Ended:
        if self._pending is not None:
            await self._until_accepted()
        answer = await self._channel.ask(AwaitResult(self._id))
        if not isinstance(answer, Ended):
            raise _unexpected(answer)
        return answer

    async def _until_accepted(self) -> None:
        pending = self._pending
        if pending is None:
            return
        if pending.done() and not pending.cancelled():
            self._take_answer(pending.result())
        else:  # a caller who gives up waiting must not take the job back
            self._take_answer(await asyncio.shield(asyncio.wrap_future(pending)))

    async def _until_held(self) -> None:
        """The same for questions that make sense also of a job that is held and not accepted."""
        try:
            await self._until_accepted()
        except NotAccepted:
            pass

    def _take_answer(self, answer: Answer) -> None:
        if not isinstance(answer, Accepted):
            raise _unexpected(answer, [self._id])
        self._take_acceptance(answer)

    def _take_acceptance(self, answer: Accepted) -> None:
        (job,) = answer.jobs
        if job != self._id:  # of a periodic task, whose rounds have ids of their own
            self._id, self._key = job, ""
        self.existed = answer.existed
        self._pending = None

    def _log_refusal(self, pending: concurrent.futures.Future[Answer]) -> None:
        """Nobody may be waiting for the answer, and an error must not pass in silence."""
        if pending.cancelled():
            return
        error = pending.exception()
        if error is None and isinstance(answer := pending.result(), Refused):
            error = error_of(answer, [self._id])
        if error is not None:
            LOG.error("! not accepted %s id=%s why=%s", self.task, self.id, error)

    def _value_of(self, ended: Answer) -> R_co:
        if type(ended) is not Ended:
            raise _unexpected(ended)
        if ended.parts is not None:
            return cast("R_co", Outcomes.of(ended.parts, self.id, self.task, self.load))
        if ended.outcome.status is not Status.SUCCEEDED or ended.outcome.failure is not None:
            raise failure_of(ended.outcome, self.id, self.task)
        sent = decode(ended.outcome.result)
        result: R_co = sent if self.load is None else self.load(sent)
        return result

    def _too_late(self, timeout: float | None) -> TimeoutError:
        return TimeoutError(f"{self!r} has not ended within {timeout} s; it goes on")


def refuse_on_a_loop(what: str, instead: str) -> None:
    """Raises:
    NotRunning: an event loop runs in this thread.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise NotRunning(f"{what} would block the event loop that runs in this thread, and the job may need it: {instead}")
