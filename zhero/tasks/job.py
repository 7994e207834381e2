"""Job handles, per-job options, and the functions that enqueue jobs.

The enqueue functions encode a job's arguments immediately and send the request through a *channel*, which is a node or
a client. If the cluster refuses the request, they raise an exception. Otherwise they return a `Job` handle, with which
the caller can wait for the job's result.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import os
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Generic, TypeVar, cast, overload

from ..codec.sizes import any_larger_than, is_larger_than
from ..codec.values import decode, encode, encode_all
from ..core.lazy_dataclass import dataclass
from ..core.limits import KEY_MAX_LENGTH, Limits
from ..core.schema.constraints import UniqueRule
from ..core.schema.ids import IdSource, JobId, display_id, format_job_id, keyed_id
from ..core.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    Enqueue,
    FindJob,
    JobList,
    JobResult,
    Refused,
)
from ..core.schema.values import Outcome, Status
from ..diagnostics.logger import LOG
from ..errors import Bug, JobNotFound, NotAccepted, NotReached, NotRunning, ParamsInvalid, TaskInvalid, ZheroError
from ..history import queries as history_queries
from ..runtime.blocking import run_without_loop, running_loop
from ..runtime.execution.context import RUNNING
from ..views.finished import finished_view
from ..views.models import JobView
from ..views.outcomes import Outcomes, error_from_outcome
from ..views.refusals import error_from_refusal
from . import options
from .middleware import Middleware, run_enqueue_hooks
from .routing import Routing
from .shell_values import guess_value

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

BATCH_MAX_COUNT = Limits().batch_max_count
FOLLOW_POLL_S = 0.3
"""The interval at which `Job.follow` polls the job."""
STORED_OUTCOME_WAIT_S = 1.0
"""How long `Job.view` waits for the stored outcome of a job that is neither queued nor in the history."""
_SMALL_TYPES = frozenset((type(None), bool, int, float))


class Channel(ABC):
    """The interface that this process uses to send calls to the cluster. `Node` and `Client` implement it."""

    payload_max_bytes: int = Limits().payload_max_bytes
    """The maximum size of one job's encoded arguments."""
    around: tuple[Middleware, ...] = ()
    """The middleware that wraps every enqueue call of this node or client."""
    ids: Iterator[JobId]
    """A thread-safe source of unique ids for new jobs."""

    def __init__(self) -> None:
        self.renew_ids()

    @abstractmethod
    async def ask(self, call: Call) -> Answer:
        """Send a request to the cluster and wait for the reply.

        Raises:
            NotRunning: The node is not running, or the client is not open.
            NotReached: No node replied.
        """
        ...

    @abstractmethod
    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """Send a request to the cluster, and return a future for the reply. Safe to call from any thread."""
        ...

    def check_enqueue(self, call: Enqueue) -> None:  # noqa: B027  # only a node knows the state of the cluster
        """Raise the error with which the cluster would refuse `call`, if this process can know it without waiting."""

    def renew_ids(self) -> None:
        """Reseed the generator of job ids, so that a forked child process and its parent generate different ids."""
        first = IdSource(int.from_bytes(os.urandom(8))).take()
        self.ids = cast("Iterator[JobId]", itertools.count(first))  # `next` on a count is atomic, so no lock is needed.

    def take_ids(self, count: int) -> list[JobId]:
        """Return `count` new job ids."""
        return [*itertools.islice(self.ids, count)]

    def waiting(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager that frees the current job's worker slot while that job waits for another job."""
        # `Node` overrides this method. If a waiting job kept its slot, the awaited job could never start with
        # `workers=1`.
        return nullcontext()

    def waiting_sync(self) -> AbstractContextManager[None]:
        """Return a synchronous context manager that frees the current job's worker slot while it waits for a job."""
        return nullcontext()

    def wait(self, future: concurrent.futures.Future[R], timeout: float | None) -> R:
        """Block the calling thread until the future completes, and return its result."""
        return future.result(timeout)

    def run_sync(self, question: Coroutine[Any, Any, R], *, needs_loop: bool = False) -> R:
        """Run a coroutine that uses this node or client, block until it has finished, and return its result.

        Call this method only in a thread that has no running event loop.

        Args:
            needs_loop: Whether the coroutine waits for anything but `ask`, such as a timer or concurrent requests.
        """
        if not needs_loop:
            return run_without_loop(question)
        loop = asyncio.new_event_loop()  # `asyncio.run` would unset a loop that the thread may have set
        try:
            return loop.run_until_complete(question)
        finally:
            loop.close()

    def wall_ms(self) -> float:
        """Return the current time, in milliseconds since the Unix epoch, for converting a job's `run_at` to a delay."""
        return time.time_ns() / 1_000_000

    def time_of_day_ms(self) -> int:
        """Return the time that is used to compute when schedules are due, in milliseconds since the Unix epoch.

        This is the real time, except in tests, where `TestNode.advance` can move it forward.
        """
        return int(self.wall_ms())


# --- per-job options --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class JobOptions:
    """The options of one job. None means that an option is not set.

    Attributes:
        run_in_ms: The delay before the job may start.
        run_at_ms: The earliest start, in milliseconds since the Unix epoch. Cannot be combined with `run_in_ms`.
        priority: Overrides the task's priority.
        key: The job id that the application chose with `options(id=...)`.
        announce: Overrides the task's `announce` option, which logs the start and the end of the job.
        function: The import name of the task's function in the calling process. If empty, the job requires no
            particular function, and only the task's name must match.
        typed: The raw text of arguments that came from the command line, by name.
        job: The job id, if it was reserved earlier with `Channel.take_ids`.
        unique: Overrides the task's deduplication rule.
        around: The task's middleware that wraps the enqueue call.
        definition: A text that identifies the task's code and parameters in the calling process.
        routing: The options `queue`, `expires`, `headers` and `extra`, if any of them is set.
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
    routing: Routing | None = None

    @property
    def task_defaults(self) -> JobOptions:
        """A copy of these options without the per-job settings, such as the delay, the priority and the job id."""
        per_job = (
            self.run_in_ms,
            self.run_at_ms,
            self.priority,
            self.key,
            self.announce,
            self.typed,
            self.job,
            self.unique,
            self.routing,
        )
        if per_job.count(None) == len(per_job):
            return self
        return JobOptions(function=self.function, around=self.around, definition=self.definition)

    def updated(
        self,
        *,
        run_in: float | timedelta | None = None,
        run_at: float | datetime | None = None,
        priority: int | None = None,
        id: str | None = None,
        announce: bool | None = None,
    ) -> JobOptions:
        """Return a copy of these options in which each argument that is not None replaces the old value.

        `Task.options` describes the arguments.

        Raises:
            ParamsInvalid: An option is invalid. The message names it.
        """
        if run_in is None and run_at is None and priority is None and id is None and announce is None:
            return self
        result = JobOptions(  # `replace` would cost as much as the rest of an enqueue
            self.run_in_ms if run_in is None else _parse_option("run_in", options.wait_ms, run_in),
            self.run_at_ms if run_at is None else _parse_option("run_at", options.timestamp_ms, run_at),
            self.priority if priority is None else _parse_option("priority", options.priority, priority),
            self.key if id is None else _parse_option("id", _parse_id, id),
            self.announce if announce is None else _parse_option("announce", options.flag, announce),
            *(self.function, self.typed, self.job, self.unique, self.around, self.definition, self.routing),
        )
        if result.run_in_ms is not None and result.run_at_ms is not None:
            raise ParamsInvalid("`run_in` and `run_at` cannot be combined: pass only one of them")
        return result

    def routed(self, **given: object) -> JobOptions:
        """Return a copy with the values of `queue`, `expires`, `headers` and `extra` that are not None.

        Raises:
            ParamsInvalid: An option is invalid. The message names it.
        """
        given = {name: value for name, value in given.items() if value is not None}
        return replace(self, routing=(self.routing or Routing()).updated(given)) if given else self

    def delay_ms(self, wall_ms: float) -> int:
        """Return how many milliseconds the job must wait before it starts, or 0 if it can start immediately.

        `wall_ms` is the current time, in milliseconds since the Unix epoch.

        Raises:
            ParamsInvalid: `run_at` is more than ten years away, or does not appear to be in milliseconds.
        """
        # The enqueuing process converts `run_at` to a delay, because the clocks of other hosts can differ from its own.
        # The delay is rounded up, so that a job never starts early.
        if self.run_at_ms is None:
            return self.run_in_ms or 0
        try:
            return options.until_ms(self.run_at_ms, wall_ms)
        except ValueError as error:
            raise ParamsInvalid(f"run_at={self.run_at_ms}: {error}") from None


NO_OPTIONS = JobOptions()


def _parse_option(field: str, parse: Callable[[object], Any], value: object) -> Any:
    try:
        return parse(value)
    except ValueError as error:
        raise ParamsInvalid(f"{field}={value!r}: {error}") from None


def _parse_id(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError("expected a non-empty string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError("a job id must be valid Unicode text, without lone surrogates") from None
    return value


# --- enqueueing -------------------------------------------------------------------------------------------------------


def encode_params(channel: Channel, task: str, params: Mapping[str, Any]) -> bytes:
    """Encode the arguments of one job.

    Raises:
        ParamsInvalid: An argument cannot be encoded, or the encoded arguments are too large.
    """
    # Arguments that are only a little too large are encoded, so that the error can give their exact size.
    bound = 2 * channel.payload_max_bytes
    for value in params.values():
        # Numbers and short texts are the common case, and need no estimate of their size.
        if type(value) not in _SMALL_TYPES and (type(value) not in (str, bytes) or len(value) > bound):
            if is_larger_than(params, bound):
                raise _too_large_error(channel, task, f"over {bound}")
            break
    try:
        data = encode(params, "params")
    except ParamsInvalid as error:
        raise ParamsInvalid(f"task {task}: {error}") from error
    if len(data) > channel.payload_max_bytes:
        raise _too_large_error(channel, task, len(data))
    return data


def _encode_batch(channel: Channel, task: str, batch: Sequence[Mapping[str, Any]]) -> list[bytes]:
    if any_larger_than(batch, 2 * channel.payload_max_bytes):
        raise _too_large_error(channel, task, f"over {2 * channel.payload_max_bytes}")
    try:
        encoded = encode_all(batch, "params")
    except ParamsInvalid as error:
        raise ParamsInvalid(f"task {task}: {error}") from error
    max_bytes = channel.payload_max_bytes
    if max(map(len, encoded), default=0) > max_bytes:
        raise _too_large_error(channel, task, next(len(data) for data in encoded if len(data) > max_bytes))
    return encoded


def _too_large_error(channel: Channel, task: str, size: int | str) -> ParamsInvalid:
    return ParamsInvalid(
        f"task {task}: the arguments are {size} bytes when encoded, more than the {channel.payload_max_bytes} "
        "allowed (max_payload): store large data elsewhere and pass its key"
    )


def build_enqueue(channel: Channel, task: str, batch: Sequence[Mapping[str, Any]], job_options: JobOptions) -> Enqueue:
    """Build the call that enqueues one job for each dict of arguments in `batch`, which must not be empty.

    Raises:
        ParamsInvalid: The arguments cannot be encoded, the batch is too large, or one id is given for several jobs.
    """
    if len(batch) > BATCH_MAX_COUNT:
        problem = f"the batch has {len(batch)} jobs, but the maximum is {BATCH_MAX_COUNT}"
        raise ParamsInvalid(f"task {task}: {problem}: split it into several calls")
    first, *others = _encode_batch(channel, task, batch)
    if others and job_options.key is not None:
        raise ParamsInvalid(
            f"task {task}: the id {job_options.key!r} identifies one job, but the batch has {len(batch)} jobs"
        )
    call = _build_single_enqueue(channel, task, first, job_options)
    call.jobs += zip(channel.take_ids(len(others)), others, strict=True)
    return call


def _build_single_enqueue(channel: Channel, task: str, data: bytes, job_options: JobOptions) -> Enqueue:
    key = job_options.key
    job = job_options.job or (next(channel.ids) if key is None else keyed_id(task, key))
    is_immediate = job_options.run_at_ms is None and not job_options.run_in_ms
    call = Enqueue(
        task,
        [(job, data)],
        job_options.priority,
        job_options.announce,
        0 if is_immediate else job_options.delay_ms(channel.wall_ms()),
        key is not None,
        key if key is not None and len(key) <= KEY_MAX_LENGTH else "",
        function=job_options.function,
        typed=job_options.typed,
        unique=job_options.unique,
        definition=job_options.definition,
    )
    if job_options.routing is not None:
        job_options.routing.apply_to(call, channel.wall_ms())
    return call


async def enqueue_all(
    channel: Channel, task: str, batch: Sequence[Mapping[str, Any]], job_options: JobOptions = NO_OPTIONS
) -> list[Job[Any]]:
    """Enqueue one job for each dict of arguments in `batch`. Either all jobs are enqueued or none is.

    Returns:
        The handles of the accepted jobs, in the order of `batch`.

    Raises:
        ZheroError: One of the errors that `Task.enqueue` lists.
    """
    if not batch:
        return []
    if len(batch) == 1:
        return [await enqueue_encoded(channel, task, encode_params(channel, task, *batch), job_options)]
    call = build_enqueue(channel, task, batch, job_options)
    accepted = await send_enqueue(channel, call, job_options)
    jobs: list[Job[Any]] = [Job(channel, task, job) for job in accepted.jobs]
    if accepted.existed:
        for handle, (requested_id, _) in zip(jobs, call.jobs, strict=True):
            handle.existed = handle.id != format_job_id(requested_id)
    return jobs


async def enqueue_from_shell(
    channel: Channel, task: str, params: Mapping[str, Any], texts: dict[str, str], job_options: JobOptions
) -> Job[Any]:
    """Enqueue one job that a user has submitted through the command line or the dashboard.

    `params` holds arguments that are already parsed. `texts` holds arguments as raw text, which the node parses.
    """
    guesses = {name: guess_value(text) for name, text in texts.items()}
    # Even an empty `typed` shows the node that the other arguments came from JSON and may need parsing.
    options = replace(job_options, typed=texts)
    (job,) = await enqueue_all(channel, task, [{**params, **guesses}], options)
    return job


async def enqueue_encoded(channel: Channel, task: str, data: bytes, job_options: JobOptions) -> Job[Any]:
    """Enqueue one job whose arguments are already encoded, and wait until it is accepted."""
    call = _build_single_enqueue(channel, task, data, job_options)
    has_middleware = channel.around or job_options.around
    answer = await (send_enqueue(channel, call, job_options) if has_middleware else channel.ask(call))
    job = call.jobs[0][0]
    if type(answer) is Accepted and not answer.existed and answer.jobs == [job]:  # fast path: a new job
        return Job(channel, task, job, None, call.key)
    return Job.accepted(channel, call, _require_accepted(answer, call))


def enqueue_soon(
    channel: Channel, task: str, params: Mapping[str, Any], job_options: JobOptions = NO_OPTIONS
) -> Job[Any]:
    """Enqueue a job from any thread, without waiting until it is accepted.

    If the cluster refuses the job later, the error is logged, and `Job.wait_accepted` raises it.

    Raises:
        ParamsInvalid: The arguments cannot be encoded or are too large.
    """
    return enqueue_encoded_soon(channel, task, encode_params(channel, task, params), job_options)


def enqueue_encoded_soon(channel: Channel, task: str, data: bytes, job_options: JobOptions) -> Job[Any]:
    """Enqueue a job whose arguments are already encoded, without waiting until it is accepted."""
    call = _build_single_enqueue(channel, task, data, job_options)
    call.is_id_exposed = True
    if not (channel.around or job_options.around):
        channel.check_enqueue(call)
        return Job(channel, task, call.jobs[0][0], channel.ask_soon(call), call.key)
    with run_enqueue_hooks(call, (*channel.around, *job_options.around)):
        channel.check_enqueue(call)
        return Job(channel, task, call.jobs[0][0], channel.ask_soon(call), call.key)


async def send_enqueue(channel: Channel, call: Enqueue, job_options: JobOptions = NO_OPTIONS) -> Accepted:
    """Send an enqueue request to the cluster through the middleware, and return the cluster's `Accepted` reply.

    Raises:
        ZheroError: One of the errors that `Task.enqueue` lists.
    """
    if not (channel.around or job_options.around):
        return _require_accepted(await channel.ask(call), call)
    with run_enqueue_hooks(call, (*channel.around, *job_options.around)):
        return _require_accepted(await channel.ask(call), call)


def _require_accepted(answer: Answer, call: Enqueue) -> Accepted:
    if isinstance(answer, Accepted):
        return answer
    raise _error_for(answer, [job for job, _ in call.jobs])


def _error_for(answer: Answer, jobs: Sequence[JobId] = ()) -> ZheroError:
    if isinstance(answer, Refused):
        return error_from_refusal(answer, jobs)
    return Bug(f"unexpected reply: {type(answer).__name__}")


# --- handles ------------------------------------------------------------------------------------------------------


class Job(Generic[R_co]):
    """A handle to an enqueued job, with which you can wait for the result, inspect the job or cancel it.

    `enqueue` returns a `Job`; do not create one yourself. The handle stores only the job's id. Dropping the handle, or
    cancelling a wait for the result, does not affect the job.

    Attributes:
        task: The name of the job's task.
        load: A function that converts the decoded result to the task's return type, or None if no conversion is needed.
        existed: True if no new job was created, and this handle refers to an existing job. This happens if a job has
            the same id (`options(id=...)`) or is a duplicate under the `unique` option. The existing job may have other
            arguments, and may already have finished. With `enqueue_soon`, the value is False until the job is accepted.
    """

    __slots__ = ("_channel", "_id", "_parse_id", "_pending", "existed", "label", "load", "task")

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
        self._parse_id = key
        self._pending = pending
        self.load: Callable[[Any], Any] | None = None
        self.task = self.label = task  # `label` names the job in errors
        self.existed = False
        if pending is not None:
            pending.add_done_callback(self._log_refusal)

    @classmethod
    def accepted(cls, channel: Channel, call: Enqueue, answer: Accepted) -> Job[Any]:
        """Create a `Job` handle from a request that enqueued one job (`call`) and the cluster's reply (`answer`)."""
        job = cls(channel, call.task, call.jobs[0][0], None, call.key)
        job._handle_accepted(answer)
        return job

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self.task}>"

    @property
    def id(self) -> str:
        """The job's id: the one chosen with `options(id=...)`, or else 32 hexadecimal digits.

        If `enqueue_soon` enqueued a duplicate of a unique job, the id changes to that job's id after a wait for the
        reply. Both ids refer to the existing job.
        """
        return display_id(self._id, self._parse_id)

    async def result(self, timeout: float | None = None) -> R_co:
        """Wait until the job finishes, and return its result.

        If you call this method inside another job, the calling job frees its worker slot during the wait.

        Args:
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The task's return value, or an `Outcomes` with one result per node for a broadcast task (`scope="all"`).

        Raises:
            JobFailed: The job finished without a result. The subclass gives the reason, and `remote_traceback` has the
                task's traceback.
            JobNotFound: The job finished, and its result has expired (`result_ttl`).
            TimeoutError: The job did not finish in time. It is not cancelled.
            ZheroError: The job came from `enqueue_soon` and was not accepted; see `wait_accepted`.
        """
        # Fast path: there is no timeout, and the caller is not a job whose worker slot must be released.
        if timeout is None and self._pending is None and RUNNING.get(None) is None:
            return self._unpack_result(await self._channel.ask(AwaitResult(self._id)))
        return self._unpack_result(await self._wait_finished(timeout))

    @overload
    async def outcomes(self: Job[Outcomes[R]], timeout: float | None = None) -> Outcomes[R]: ...
    @overload
    async def outcomes(self: Job[R], timeout: float | None = None) -> Outcomes[R]: ...
    async def outcomes(self, timeout: float | None = None) -> Outcomes[Any]:
        """Wait until a broadcast job (`scope="all"`) has finished on every node.

        Args:
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The result or error of each node.

        Raises:
            TaskInvalid: The job is not a broadcast job.
            JobNotFound: The job finished, and its result has expired (`result_ttl`).
            TimeoutError: The job did not finish in time. It is not cancelled.
        """
        ended = await self._wait_finished(timeout)
        if ended.children is None:
            raise TaskInvalid(
                f'task {self.task} has scope "any", so its job runs on only one node: use result() instead of '
                "outcomes()"
            )
        return Outcomes.of(ended.children, self.id, self.task, self.load)

    async def cancel(self) -> bool:
        """Cancel the job.

        Returns:
            True if the job will not run or was stopped. False if it has already finished, or is running and cannot be
            stopped.

        Raises:
            JobNotFound: The job finished, and its result has expired (`result_ttl`).
        """
        await self._wait_submitted()
        answer = await self._channel.ask(CancelJob(self._id))
        if not isinstance(answer, ActionResult):
            raise _error_for(answer)
        return answer.done

    async def view(self) -> JobView:
        """Return a snapshot of the job's current state, with its attempts. A finished job comes from the history.

        Raises:
            JobNotFound: The job has finished, is no longer in the history, and its result has expired (`result_ttl`).
        """
        try:
            view = await self._queued_view()
        except JobNotFound:
            if (finished := (await history_queries.find(self._channel.ask, self._id)).finished_view()) is not None:
                return finished
            # The history has dropped the job, or its worker runs a release without a history.
            with suppress(TimeoutError):
                async with asyncio.timeout(STORED_OUTCOME_WAIT_S):
                    return finished_view(self.id, self.task, (await self._request_outcome()).outcome, None)
            raise
        return await history_queries.with_attempts(self._channel.ask, view)

    async def _queued_view(self) -> JobView:
        await self._wait_submitted()
        answer = await self._channel.ask(FindJob(self._id))
        if not isinstance(answer, JobList) or not answer.jobs:
            raise _error_for(answer)
        return JobView.of(answer.jobs[0])

    async def follow(self) -> AsyncGenerator[JobView]:
        """Yield a snapshot of the job now and after each change. The last snapshot shows how the job finished.

        The job is polled a few times per second, so a state that lasts only briefly may be missed. In the last
        snapshot, `state` is "dead" if the job is a dead letter. Otherwise it equals `status`, such as "succeeded" or
        "cancelled". Call `result` afterwards to get the job's result.

        Example:
            ```python
            async for view in job.follow():
                print(view.state, view.progress)
            ```

        Raises:
            JobNotFound: The job finished, and its result has expired (`result_ttl`).
            ZheroError: The job came from `enqueue_soon` and was not accepted; see `wait_accepted`.
        """
        ended = asyncio.ensure_future(self._wait_finished(None))
        previous: JobView | None = None
        try:
            while not ended.done():
                current: JobView | None = previous
                try:
                    current = await self._queued_view()
                except (JobNotFound, NotReached):
                    pass  # the job is just finishing, or is moving to another node
                if current != previous and current is not None and current.state != "dead" and not ended.done():
                    yield current
                previous = current
                await asyncio.wait([ended], timeout=FOLLOW_POLL_S)
            yield await self._final_view(previous, ended.result().outcome)
        finally:
            ended.cancel()
            await asyncio.gather(ended, return_exceptions=True)

    async def _final_view(self, previous: JobView | None, outcome: Outcome) -> JobView:
        if outcome.status is not Status.SUCCEEDED:
            with suppress(JobNotFound, NotReached):
                if (view := await self._queued_view()).state == "dead":
                    return view
        return finished_view(self.id, self.task, outcome, previous)

    def wait_accepted(self, timeout: float | None = None) -> None:
        """Block until the cluster has accepted a job from `enqueue_soon`. Call this in a thread with no event loop.

        Args:
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Raises:
            NotAccepted: The job was stored but not replicated within `accept_timeout`. It may still run.
            TimeoutError: No reply arrived in time. The job may still be accepted.
            NotRunning: An event loop is running in this thread, or the node is not running.
            ZheroError: The job was refused with another error that `Task.enqueue` lists.
        """
        require_no_event_loop("wait_accepted()", "use `await job.result()` here")
        if self._pending is None:
            return
        with self._channel.waiting_sync():
            try:
                answer = self._channel.wait(self._pending, timeout)
            except TimeoutError:
                if self._pending.done():
                    raise
                raise TimeoutError(f"{self!r} was not accepted within {timeout} s") from None
        self._handle_reply(answer)

    def result_sync(self, timeout: float | None = None) -> R_co:
        """Block until the job finishes, and return its result. Call this in a thread with no event loop.

        Args:
            timeout: The maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The task's return value, or an `Outcomes` with one result per node for a broadcast task (`scope="all"`).

        Raises:
            NotRunning: An event loop is running in this thread. Use `await job.result()` there.
            TimeoutError: The job did not finish in time. It is not cancelled.
            ZheroError: Any error that `result` or `wait_accepted` raises.
        """
        require_no_event_loop("result_sync()", "use `await job.result()` here")
        deadline_s = None if timeout is None else time.monotonic() + timeout
        self.wait_accepted(timeout)
        with self._channel.waiting_sync():
            future = self._channel.ask_soon(AwaitResult(self._id))
            try:
                answer = self._channel.wait(
                    future, None if deadline_s is None else max(0, deadline_s - time.monotonic())
                )
            except TimeoutError:
                if future.done():
                    raise
                future.cancel()
                raise self._timeout_error(timeout) from None
        return self._unpack_result(answer)

    async def _wait_finished(self, timeout: float | None) -> JobResult:
        async with self._channel.waiting():
            if timeout is None:
                return await self._request_outcome()
            limit = asyncio.timeout(timeout)
            try:
                async with limit:
                    return await self._request_outcome()
            except TimeoutError:
                if limit.expired():
                    raise self._timeout_error(timeout) from None
                raise

    async def _request_outcome(self) -> JobResult:
        if self._pending is not None:
            await self._wait_accepted()
        answer = await self._channel.ask(AwaitResult(self._id))
        if not isinstance(answer, JobResult):
            raise _error_for(answer)
        return answer

    async def _wait_accepted(self) -> None:
        pending = self._pending
        if pending is None:
            return
        if pending.done() and not pending.cancelled():
            self._handle_reply(pending.result())
        else:  # shielded, so that cancelling the wait does not cancel the enqueue
            self._handle_reply(await asyncio.shield(asyncio.wrap_future(pending)))

    async def _wait_submitted(self) -> None:
        """Wait until the cluster has replied to the request that enqueued this job."""
        try:
            await self._wait_accepted()
        except NotAccepted:
            pass  # The job is stored although it is not yet replicated, so it can still be viewed or cancelled.

    def _handle_reply(self, answer: Answer) -> None:
        if not isinstance(answer, Accepted):
            raise _error_for(answer, [self._id])
        self._handle_accepted(answer)

    def _handle_accepted(self, answer: Accepted) -> None:
        (job,) = answer.jobs
        if job != self._id:  # the node chose the id, as it does for a run of a periodic task
            self._id, self._parse_id = job, ""
        self.existed = answer.existed
        self._pending = None

    def _log_refusal(self, pending: concurrent.futures.Future[Answer]) -> None:
        """Log an error if the cluster did not accept a job that was enqueued with `enqueue_soon`."""
        # The caller of `enqueue_soon` does not wait for the reply. Without this log line, the error could go unnoticed.
        if pending.cancelled():
            return
        error = pending.exception()
        if error is None and isinstance(answer := pending.result(), Refused):
            error = error_from_refusal(answer, [self._id])
        if error is not None:
            LOG.error("! job not accepted task=%s id=%s error=%s", self.task, self.id, error)

    def _unpack_result(self, ended: Answer) -> R_co:
        if type(ended) is not JobResult:
            raise _error_for(ended)
        if ended.children is not None:
            return cast("R_co", Outcomes.of(ended.children, self.id, self.task, self.load))
        if ended.outcome.status is not Status.SUCCEEDED or ended.outcome.failure is not None:
            raise error_from_outcome(ended.outcome, self.id, self.label)
        sent = decode(ended.outcome.result)
        result: R_co = sent if self.load is None else self.load(sent)
        return result

    def _timeout_error(self, timeout: float | None) -> TimeoutError:
        return TimeoutError(f"{self!r} did not finish within {timeout} s; it has not been cancelled")


def require_no_event_loop(operation: str, hint: str) -> None:
    """Raise `NotRunning` if an event loop is running in this thread, because `operation` would block it."""
    if running_loop() is None:
        return
    raise NotRunning(
        f"{operation} would block the event loop of this thread, and the job may need that loop in order to run: {hint}"
    )
