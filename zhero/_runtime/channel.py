"""The *channel* through which a node or a client sends calls to the cluster, and blocking versions of async methods.

A `Hub` has the public operations, and holds a channel that carries their calls. There is one channel for each way to
reach an engine: in this process, in the parent process, or over a socket.
"""

import asyncio
import concurrent.futures
import itertools
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext, suppress
from typing import Any, Concatenate, Protocol, cast

from zhero._model.schema.ids import IdSource, JobId
from zhero._model.schema.requests import Answer, Call, ClusterStatus, Enqueue, GetStatus, Refusal, Refused
from zhero._model.views.refusals import error_from_refusal
from zhero._system.concurrency.blocking import result_of, run_without_loop, running_loop, wait_for_thread
from zhero._system.concurrency.notebooks import current_cell_line
from zhero._system.errors import Bug, NotRunning, QueueFull, ZheroError


class Channel(ABC):
    """A way to send calls to the cluster. All its methods are safe to call from any thread."""

    ids: Iterator[JobId]
    """A thread-safe source of unique ids for new jobs."""
    is_inline = False
    """Whether an enqueue call waits until its job has run, as on an inline test node."""

    def __init__(self) -> None:
        self.renew_ids()

    @abstractmethod
    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """Send a call, and return a future of its reply."""

    def ask_awaited(self, call: Call) -> concurrent.futures.Future[Answer]:
        """Like `ask_soon`, for a caller that will wait for the future without blocking an event loop."""
        return self.ask_soon(call)

    def ask(self, call: Call) -> Coroutine[Any, Any, Answer]:
        """Send a call. Await the result at once to get its reply, which can be a refusal.

        Raises:
            NotRunning: The node is not running, or the client is not open.
            NotReached: No node replied. The call may still have taken effect.
        """
        return result_of(self.ask_soon(call))

    async def request[R](self, call: Call, reply_type: type[R]) -> R:
        """Send a call and return its reply. If the cluster refuses the call, raise the matching exception."""
        answer = await self.ask(call)
        if not isinstance(answer, reply_type):
            raise error_for(answer)
        return answer

    def check_enqueue(self, call: Enqueue) -> None:  # noqa: B027  # only a node knows the state of the cluster
        """Raise the error with which the cluster would refuse `call`, if this process can know it without waiting."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop of the channel's node, or None unless that node has been started in this process."""
        return None

    def renew_ids(self) -> None:
        """Reseed the generator of job ids, so that a forked child process and its parent generate different ids."""
        first = IdSource(int.from_bytes(os.urandom(8))).take()
        self.ids = cast("Iterator[JobId]", itertools.count(first))  # `next` on a count is atomic, so no lock is needed.

    def take_ids(self, count: int) -> list[JobId]:
        """Return `count` new job ids."""
        return [*itertools.islice(self.ids, count)]

    def waiting(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager that frees the current job's worker slot while that job waits for another job."""
        # If a waiting job kept its slot, the awaited job could never start with `workers=1`.
        return nullcontext()

    def waiting_sync(self) -> AbstractContextManager[None]:
        """Return a synchronous context manager that frees the current job's worker slot while it waits for a job."""
        return nullcontext()

    def wait[R](self, future: concurrent.futures.Future[R], timeout: float | None) -> R:
        """Block the calling thread until the future completes, and return its result."""
        return future.result(timeout)

    def run_sync[R](self, coroutine: Coroutine[Any, Any, R], *, needs_loop: bool = False) -> R:
        """Run a coroutine that uses this channel, block until it has finished, and return its result.

        Call `require_no_event_loop` first.

        Args:
            needs_loop: Whether the coroutine waits for anything but `ask`, such as a timer or concurrent requests.
        """
        if running_loop() is not None:  # in a notebook
            return wait_for_thread("zhero-cell", lambda: self.run_sync(coroutine, needs_loop=needs_loop))
        if not needs_loop:
            return run_without_loop(coroutine)
        loop = asyncio.new_event_loop()  # `asyncio.run` would unset a loop that the thread may have set
        try:
            return loop.run_until_complete(coroutine)
        finally:
            loop.close()

    def run_command[R](self, coroutine: Coroutine[Any, Any, R], *, needs_loop: bool = False) -> R:
        """Call `run_sync` for an operation that changes something, such as an enqueue. The current job keeps its slot.

        A job that gave its slot away could continue only after some other job had finished.
        """
        try:
            return self.run_sync(coroutine, needs_loop=needs_loop)
        except QueueFull:
            with self.waiting_sync():  # The job may retry until there is room, and only running jobs make room.
                raise

    def run_query[R](self, coroutine: Coroutine[Any, Any, R], *, needs_loop: bool = False) -> R:
        """Call `run_sync` for an operation that only reads. The current job releases its slot meanwhile.

        A job may repeat a query until another job has finished, and that job may need the slot.
        """
        with self.waiting_sync():
            return self.run_sync(coroutine, needs_loop=needs_loop)

    def require_can_block(self) -> None:  # noqa: B027  # only a node shares its event loop with its callers
        """Raise `RuntimeError` if the calling thread runs the event loop that would have to reply."""

    def wall_ms(self) -> float:
        """Return the current time, in milliseconds since the Unix epoch, for converting a job's `run_at` to a delay."""
        return time.time_ns() / 1_000_000

    def time_of_day_ms(self) -> int:
        """Return the time that is used to compute when schedules are due, in milliseconds since the Unix epoch.

        This is the real time, except in tests, where `TestNode.advance` can move it forward.
        """
        return int(self.wall_ms())


class HasChannel[C: Channel](Protocol):
    """A public object that sends calls, such as a node or a job handle. Its channel is not part of the public API."""

    @property
    def _channel(self) -> C: ...


def channel_of[C: Channel](holder: HasChannel[C]) -> C:
    return holder._channel  # pyright: ignore[reportPrivateUsage]


def error_for(answer: Answer, jobs: Sequence[JobId] = (), tasks: Iterable[str] = ()) -> ZheroError:
    """Return the exception for a reply that is not the expected one. See `error_from_refusal`."""
    if isinstance(answer, Refused):
        return error_from_refusal(answer, jobs, tasks)
    return Bug(f"unexpected reply: {type(answer).__name__}")


def blocking[H: HasChannel[Channel], **P, R](
    method: Callable[Concatenate[H, P], Coroutine[Any, Any, R]], *, needs_loop: bool = True, is_query: bool = False
) -> Callable[Concatenate[H, P], R]:
    """Return a blocking version of an async method. See `Channel.run_command` and `Channel.run_query`.

    Only an enqueue passes `needs_loop=False`, because creating an event loop would cost more than the call itself.
    """
    name = method.__name__

    def wait(holder: H, /, *args: P.args, **kwargs: P.kwargs) -> R:
        require_no_event_loop(f"{name}_sync()", f"`await {name}(...)` here")
        bound, channel = getattr(holder, name), channel_of(holder)
        is_overridden = getattr(bound, "__func__", None) is not method  # an application's method may await anything
        channel.require_can_block()
        run = channel.run_query if is_query else channel.run_command
        return cast("R", run(bound(*args, **kwargs), needs_loop=needs_loop or is_overridden))

    wait.__name__ = f"{name}_sync"
    wait.__qualname__ = f"{method.__qualname__}_sync"
    wait.__doc__ = f"Call `{name}` and block until it returns. Use this in a thread with no event loop."
    return wait


def require_no_event_loop(operation: str, hint: str) -> None:
    """Raise `NotRunning` if an event loop is running in this thread, because `operation` would block it.

    A cell of a notebook may block the kernel's loop, as most cells do, unless a node or client runs on that loop.
    """
    if running_loop() is None:
        return
    # A node and a client each have a task with such a name for as long as they run.
    if current_cell_line() and not any(task.get_name().startswith("zhero") for task in asyncio.all_tasks()):
        return
    raise NotRunning(
        f"{operation} would block the event loop of this thread, and the job may need that loop in order to run: {hint}"
    )


_parent_node: HasChannel[Channel] | None = None


def parent_node() -> HasChannel[Channel] | None:
    """Return a `Hub` that forwards calls to the node that started this child process, or None in any other process."""
    return _parent_node


def set_parent_node(node: HasChannel[Channel] | None) -> None:
    global _parent_node
    _parent_node = node


async def explain(channel: Channel, answer: Answer, jobs: Sequence[JobId] = ()) -> ZheroError:
    """Return `error_for` a refusal. For an unknown task, it suggests the name of a task that a member has."""
    is_unknown = isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_TASK
    return error_for(answer, jobs, await task_names(channel) if is_unknown else ())


async def task_names(channel: Channel) -> list[str]:
    """Return the names of the members' tasks, or none if the cluster does not reply."""
    with suppress(ZheroError):  # The names only improve a message.
        members = (await channel.request(GetStatus(), ClusterStatus)).members
        return sorted({task for member in members for task in member.tasks})
    return []
