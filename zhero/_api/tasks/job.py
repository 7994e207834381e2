"""The `Job` handle, with which a caller waits for the result of a job, inspects the job or cancels it."""

from __future__ import annotations

import asyncio
import concurrent.futures
import time
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast, overload

from zhero._model.codec.values import decode
from zhero._model.schema.ids import JobId, display_id, format_job_id
from zhero._model.schema.requests import Accepted, Answer, AwaitResult, CancelJob, JobResult, Refusal, Refused, WakeJob
from zhero._model.schema.values import RESULT_EVICTED, Outcome, Status
from zhero._model.views.outcomes import Outcomes, error_from_outcome, to_outcomes
from zhero._model.views.refusals import error_from_refusal
from zhero._runtime.channel import Channel, blocking, error_for, require_no_event_loop
from zhero._system.concurrency.greenlets import has_gevent_threads
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import JobNotFound, NotAccepted, NotReached, NotRunning, ResultExpired, TaskInvalid
from zhero._system.units import Duration

from .times import timeout_s

# The queries and views are imported where they are used, so that a module that only defines tasks does not load them.
# A process that has a handle has loaded them already.
if TYPE_CHECKING:
    from zhero._model.views.models import JobView

    from ..streams.emit import Part

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

ResultLoader = Callable[[Any], Any]


class Job(Generic[R_co]):
    """A handle to an enqueued job, with which you can wait for the result, inspect the job or cancel it.

    `enqueue` and `Task.get_job` return a `Job`; do not create one yourself. The handle stores only the job's id.
    Dropping the handle, or cancelling a wait for the result, does not affect the job.

    If a node fails during the call, zhero repeats it. `existed` is then true for a new job only if its custom id has
    over 200 characters, or if its result has expired meanwhile.

    Attributes:
        task: The name of the job's task.
        load: A function that converts the decoded result to the task's return type, or None if no conversion is needed.
        existed: True if no new job was created, and this handle refers to an existing job. This happens if a job has
            the same id (`options(id=...)`) or is a duplicate under the `unique` option. The existing job may have other
            arguments, and may already have finished. With `enqueue_soon`, the value is False until the job is accepted.
    """

    __slots__ = ("_channel", "_id", "_is_known", "_key", "_pending", "existed", "label", "load", "task")

    def __init__(
        self,
        channel: Channel,
        task: str,
        job: JobId,
        key: str = "",
        load: ResultLoader | None = None,
        pending: concurrent.futures.Future[Answer] | None = None,
        *,
        is_known: bool = True,
    ) -> None:
        self._is_known = is_known  # False if nothing shows yet that a job with this id has existed
        self._channel = channel
        self._id = job
        self._key = key
        self._pending = pending
        self.load = load
        self.task = self.label = task  # `label` names the job in errors
        self.existed = False
        if pending is not None:
            pending.add_done_callback(self._log_refusal)

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self.task}>"

    @property
    def id(self) -> str:
        """The job's id: the one chosen with `options(id=...)`, or else 32 hexadecimal digits.

        If `enqueue_soon` enqueued a duplicate of a unique job, the id changes to that job's id after a wait for the
        reply. The first id becomes an *alias* that works wherever the existing job's id does. A job keeps its newest
        10,000 aliases.
        """
        return display_id(self._id, self._key)

    async def result(self, timeout: Duration | None = None) -> R_co:
        """Wait until the job finishes, and return its result.

        If you call this method inside another job, the calling job frees its worker slot during the wait. It needs a
        slot to continue, so the result or the `TimeoutError` can arrive late while all slots are in use.

        Args:
            timeout: The maximum wait, as a `Duration`, or None to wait indefinitely.

        Returns:
            The task's return value, or an `Outcomes` with one result per node for a broadcast task (`scope="all"`).

        Raises:
            JobFailed: The job finished without a result. The subclass gives the reason, and `remote_traceback` has the
                task's traceback.
            ResultExpired: The job's `result_ttl` has passed, and the history does not have its unchanged result.
            TimeoutError: The job did not finish in time. It is not cancelled.
            ZheroError: The job came from `enqueue_soon` and was not accepted; see `wait_accepted`.
        """
        return self._unpack_result(await self._wait_finished(timeout_s(timeout)))

    @overload
    async def outcomes(self: Job[Outcomes[R]], timeout: Duration | None = None) -> Outcomes[R]: ...
    @overload
    async def outcomes(self: Job[R], timeout: Duration | None = None) -> Outcomes[R]: ...
    async def outcomes(self, timeout: Duration | None = None) -> Outcomes[Any]:
        """Wait until a broadcast job (`scope="all"`) has finished on every node.

        Args:
            timeout: The maximum wait, as a `Duration`, or None to wait indefinitely.

        Returns:
            The result or error of each node.

        Raises:
            TaskInvalid: The job is not a broadcast job.
            JobNotFound: The job finished, and its result has expired (`result_ttl`).
            TimeoutError: The job did not finish in time. It is not cancelled.
        """
        ended = await self._wait_finished(timeout_s(timeout))
        if ended.children is None:
            raise TaskInvalid(
                f'task {self.task} has scope "any", so its job runs on only one node: use result() instead of '
                "outcomes()"
            )
        return to_outcomes(ended.children, self.id, self.task, self.load)

    async def cancel(self) -> bool:
        """Cancel the job.

        Returns:
            True if the job will not start again. A run in a thread cannot be interrupted, and may still succeed. False
            if the job has already finished.

        Raises:
            JobNotFound: The job finished, and its result has expired (`result_ttl`).
            NotReached: The node that has the job's newest state is absent, or did not reply.
        """
        return await self._request_action(CancelJob)

    async def wake(self) -> bool:
        """Run the job now if it is delayed or waits for a retry, and return whether it was. See `Hub.wake`."""
        from ..queries.jobs import suspension_of

        await self._wait_submitted()
        suspension = await suspension_of(self._channel, format_job_id(self._id))
        return await self._request_action(WakeJob) and suspension is None

    async def _request_action(self, action: type[CancelJob | WakeJob]) -> bool:
        from ..queries.jobs import request_action

        await self._wait_submitted()
        return await request_action(self._channel, action(self._id))

    async def view(self) -> JobView:
        """Return a snapshot of the job's current state, with its attempts. A finished job comes from the history.

        Raises:
            JobNotFound: The job has finished, is no longer in the history, and its result has expired (`result_ttl`).
            NotReached: A member that may have the job did not reply, or a failover is in progress.
        """
        from zhero._model.views.models import JobView

        from ..queries.jobs import view_of

        await self._wait_submitted()
        return await view_of(self._channel, self._id, JobView(self.id, self.task))

    async def _queued_view(self) -> JobView:
        from ..queries.jobs import queued_view

        await self._wait_submitted()
        return await queued_view(self._channel, self._id)

    async def follow(self) -> AsyncGenerator[JobView]:
        """Yield a snapshot of the job now and after each change. The last snapshot shows how the job finished.

        At most ten snapshots follow in a second, so a state that lasts only briefly may be missed. A change of only
        `reason` yields none. In the last snapshot, `state` is "dead" if the job has failed for good. Otherwise it
        equals `status`, such as "succeeded" or "cancelled". Call `result` afterwards to get the job's result.

        Example:
            ```python
            async for view in job.follow():
                print(view.state, view.progress)
            ```

        Raises:
            JobNotFound: The job finished, and its result has expired (`result_ttl`).
            ZheroError: The job came from `enqueue_soon` and was not accepted; see `wait_accepted`.
        """
        from ..streams.progress import each_view

        ended = asyncio.ensure_future(self._wait_finished(None))
        previous: JobView | None = None
        try:
            await self._wait_submitted()
            async with aclosing(each_view(self._channel, self._id, ended)) as views:
                async for previous in views:
                    yield previous
            yield await self._final_view(previous, ended.result().outcome)
        finally:
            ended.cancel()
            await asyncio.gather(ended, return_exceptions=True)

    def follow_sync(self) -> Generator[JobView]:
        """Yield the snapshots of `follow`, and block between them. Use this in a thread with no event loop."""
        from ..streams.reader import each_sync

        require_no_event_loop("follow_sync()", "use `async for view in job.follow()` here")
        if has_gevent_threads():  # The event loop of `iterate` would appear to run in every greenlet.
            raise NotRunning("follow_sync() does not work under gevent: call `view_sync` repeatedly, or `result_sync`")
        yield from each_sync(self._channel, self.follow())

    def stream(self, *, after: str = "") -> AsyncGenerator[Part]:
        """Yield the job's output while it is emitted, and end with the job. See `Hub.stream`.

        Example:
            ```python
            job = await answer.enqueue("Why is the sky blue?")
            async for part in job.stream():
                text = "" if part.reset else text + part.value
            ```

        Args:
            after: The `cursor` of the last part that the caller has received. By default, start at the first part.

        Raises:
            ParamsInvalid: `after` is not a cursor.
            OutputTruncated: The job has succeeded, but has emitted more than 1 MiB.
            ZheroError: Any error that `result` raises.
        """
        from ..streams.reader import each_part

        return each_part(self._batches(after))

    def stream_sync(self, *, after: str = "", timeout: Duration | None = None) -> Generator[Part]:
        """Yield the parts of `stream`, and block between them. Use this in a thread with no event loop.

        Args:
            after: The `cursor` of the last part that the caller has received. By default, start at the first part.
            timeout: The maximum wait for each part, as a `Duration`, or None to wait indefinitely.

        Raises:
            TimeoutError: No part arrived in time. The job is not cancelled.
            asyncio.CancelledError: The caller is a job that has been asked to stop.
            ZheroError: Any error that `stream` raises.
        """
        from ..streams.reader import each_part_sync

        return each_part_sync(self._channel, self._batches(after), timeout_s(timeout))

    def _batches(self, after: str) -> AsyncGenerator[list[Part]]:
        from ..streams.reader import Target, read_batches

        async def find() -> Target:
            await self._wait_submitted()
            return Target(self._id, self.id, self.label)

        return read_batches(self._channel, find, after)

    async def _final_view(self, previous: JobView | None, outcome: Outcome) -> JobView:
        from zhero._model.views.models import JobView, as_finished

        if outcome.status is not Status.SUCCEEDED:
            with suppress(JobNotFound, NotReached):
                if (view := await self._queued_view()).state == "dead":
                    return view
        return as_finished(previous or JobView(self.id, self.task), outcome.status_name, outcome.failure)

    def wait_accepted(self, timeout: Duration | None = None) -> None:
        """Block until the cluster has accepted a job from `enqueue_soon`. Call this in a thread with no event loop.

        Args:
            timeout: The maximum wait, as a `Duration`, or None to wait indefinitely.

        Raises:
            NotAccepted: The job was stored but not replicated within `accept_timeout`. It may still run.
            TimeoutError: No reply arrived in time. The job may still be accepted.
            NotRunning: An event loop is running in this thread, or the node is not running.
            ZheroError: The job was refused with another error that `Task.enqueue` lists.
        """
        require_no_event_loop("wait_accepted()", "use `await job.result()` here")
        timeout = timeout_s(timeout)
        if self._pending is None:
            return
        try:
            answer = self._channel.wait(self._pending, timeout)
        except TimeoutError:
            if self._pending.done():
                raise
            raise TimeoutError(f"{self!r} was not accepted within {timeout} s") from None
        self._handle_reply(answer)

    def result_sync(self, timeout: Duration | None = None) -> R_co:
        """Block until the job finishes, and return its result. Call this in a thread with no event loop.

        Args:
            timeout: The maximum wait, as a `Duration`, or None to wait indefinitely.

        Returns:
            The task's return value, or an `Outcomes` with one result per node for a broadcast task (`scope="all"`).

        Raises:
            NotRunning: An event loop is running in this thread. Use `await job.result()` there.
            TimeoutError: The job did not finish in time. It is not cancelled.
            ZheroError: Any error that `result` or `wait_accepted` raises.
        """
        require_no_event_loop("result_sync()", "use `await job.result()` here")
        timeout = timeout_s(timeout)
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
        return self._unpack_result(self._recall_sync(answer) if _needs_history(answer) else answer)

    cancel_sync = blocking(cancel)
    wake_sync = blocking(wake)
    view_sync = blocking(view, is_query=True)

    async def _wait_finished(self, timeout: float | None) -> JobResult:
        answer = await self._wait_for_answer(timeout)
        if _needs_history(answer):  # The job has finished in time, so the timeout no longer applies.
            answer = await self._recall(answer)
        if type(answer) is not JobResult:
            raise error_for(answer)
        return answer

    async def _wait_for_answer(self, timeout: float | None) -> Answer:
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

    async def _request_outcome(self) -> Answer:
        await self._wait_accepted()
        return await self._channel.ask(AwaitResult(self._id))

    async def _recall(self, answer: Answer) -> Answer:
        """Return the job's outcome from the history in place of an answer that lacks it, or else that answer."""
        from ..queries.results import outcome_from_history, result_expired

        try:
            outcome = await outcome_from_history(self._channel, self._id, self.id)
        except (ResultExpired, NotReached) as error:
            if type(answer) is JobResult:  # The error of an evicted result is more exact.
                return answer
            if _is_in_doubt(answer) and isinstance(error, ResultExpired) and not error.status:
                return answer  # The history does not show that the job has finished.
            raise
        if outcome is None and self._is_known and type(answer) is not JobResult and not _is_in_doubt(answer):
            raise result_expired(self.id)
        return answer if outcome is None else JobResult(self._id, outcome)

    _recall_sync = blocking(_recall, is_query=True)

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
        except NotAccepted as error:
            if not error.may_run:  # Otherwise the job is stored, so it can be viewed or cancelled.
                raise

    def _handle_reply(self, answer: Answer) -> None:
        if not isinstance(answer, Accepted):
            raise error_for(answer, [self._id])
        (job,) = answer.jobs
        if job != self._id:  # the node chose the id, as it does for a run of a periodic task
            self._id, self._key = job, self._key if answer.existed else ""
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
            raise error_for(ended)
        if ended.children is not None:
            return cast("R_co", to_outcomes(ended.children, self.id, self.task, self.load))
        if ended.outcome.status is not Status.SUCCEEDED or ended.outcome.failure is not None:
            raise error_from_outcome(ended.outcome, self.id, self.label)
        sent = decode(ended.outcome.result)
        result: R_co = sent if self.load is None else self.load(sent)
        return result

    def _timeout_error(self, timeout: float | None) -> TimeoutError:
        return TimeoutError(f"{self!r} did not finish within {timeout} s; it has not been cancelled")


def _needs_history(answer: Answer) -> bool:
    """Return whether an answer shows that no primary has the job's result, so that only the history can have it."""
    if type(answer) is JobResult:
        failure = answer.outcome.failure
        return failure is not None and failure.kind == RESULT_EVICTED and answer.outcome.status is Status.SUCCEEDED
    return _is_in_doubt(answer) or (type(answer) is Refused and answer.reason is Refusal.UNKNOWN_JOB)


def _is_in_doubt(answer: Answer) -> bool:
    """Return whether an answer shows that no member has the job, although it may exist out of reach."""
    return type(answer) is Refused and answer.reason is Refusal.NOT_PRIMARY and bool(answer.doubt)
