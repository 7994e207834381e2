"""The `Producer`, which enqueues through a running node, or into the journal's inbox if no node is running.

The way is chosen before anything is sent. Once a node may have received a call, the call never goes to the inbox,
because the job could then run twice. The only exception is a call that a stopping node has refused.
"""

import asyncio
import concurrent.futures
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

from zhero._model.schema.ids import IdSource, JobId, display_id
from zhero._model.schema.requests import Accepted, Answer, AwaitResult, Call, Enqueue, Refusal, Refused
from zhero._runtime.channel import Channel, error_for
from zhero._runtime.client.channel import NotSent
from zhero._runtime.discovery.cluster import is_gone
from zhero._runtime.executor.context import refuse_in_dry_run
from zhero._runtime.settings.process_kind import fixture_hint
from zhero._runtime.settings.settings import Settings
from zhero._runtime.storage.inbox.files import InboxEntry
from zhero._system.concurrency.greenlets import has_gevent_threads, real_lock
from zhero._system.errors import NotReached, TaskNotFound

from ..commits.inbox_writer import InboxWriter
from ..hub import Hub
from ..tasks.middleware import Middleware
from ..tasks.task import Task
from ..tasks.template import definition_of
from .session import TIMEOUT_S, NodeWait, Session, SessionClient, new_session

PICKUP_POLL_S = 0.05
"""The interval at which a producer checks whether a node has taken a job from the inbox."""
ZHERO_RUN = "`zhero run`"
_UNSENT_RETRIES = 3
"""How often a producer chooses the way again for a call whose node has failed before the call was sent."""


class _ProcessIds(Iterator[JobId]):
    """A thread-safe source of job ids that reseeds itself after a fork, even one that bypasses Python's fork hooks."""

    def __init__(self) -> None:
        self._pid = 0

    def __next__(self) -> JobId:
        if self._pid != os.getpid():
            self._lock, self._source = real_lock(), IdSource(int.from_bytes(os.urandom(8)))
            self._pid = os.getpid()
        with self._lock:
            return self._source.take()


class Producer(Hub):
    """A client that needs no opening or closing, survives a fork, and accepts jobs while no node is running."""

    def __init__(
        self, settings: Settings, middleware: tuple[Middleware, ...] = (), start_hint: str = ZHERO_RUN
    ) -> None:
        self.settings = settings
        self._enqueue_middleware = middleware
        self._payload_max_bytes = settings.max_payload
        self._own_channel = ProducerChannel(settings, start_hint)

    @property
    def _channel(self) -> ProducerChannel:
        refuse_in_dry_run()
        return self._own_channel

    def _find_task(self, name: str) -> Task | None:
        return self._channel.tasks.get(name)

    def _check_way(self) -> None:
        self._channel.check_way()


class ProducerChannel(Channel):
    """The channel of a `Producer`. `start_hint` is how the user starts a node, for error messages.

    Attributes:
        tasks: The tasks that this process has, whose options decide whether their jobs may be written to the inbox.
    """

    def __init__(self, settings: Settings, start_hint: str) -> None:
        self.ids = _ProcessIds()
        self._settings = settings
        self._start_hint = start_hint
        self._timeout_s = TIMEOUT_S
        self._writer = InboxWriter(settings)
        self.tasks: dict[str, Task] = {}
        self._session: Session | None = None
        self._session_locks: dict[int, threading.Lock] = {}  # by process id: a lock may be held at a fork
        self._last_written: InboxEntry | None = None
        self._last_call_at_ns = 0

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """Send a call from any thread, and return a future of its reply. The program's exit waits for enqueues."""
        # A call from an outbox is safer in its table than in the inbox of one host.
        if not isinstance(call, Enqueue) or call.is_resent:
            return self._submit(lambda session: self._ask_node(session, call))
        # Strictly increasing, because this time is also the order of the calls in the inbox.
        called_at_ns = self._last_call_at_ns = max(time.time_ns(), self._last_call_at_ns + 1)
        return self._submit(lambda session: self._enqueue(session, call, called_at_ns), delays_exit=True)

    def check_enqueue(self, call: Enqueue) -> None:
        """Raise `NotReached` if a job has nowhere to go."""
        self._submit(lambda session: self._choose_way(session, call)).result()

    def check_way(self) -> None:
        """Block until it is known that a job could be enqueued now, if its caller reads no reply.

        Raises:
            NotReached: No node replies, and the inbox cannot be used.
        """
        self._submit(lambda session: self._choose_way(session, None)).result()

    def run_sync[T](self, coroutine: Coroutine[Any, Any, T], *, needs_loop: bool = False) -> T:
        if not (needs_loop and has_gevent_threads()):
            return super().run_sync(coroutine, needs_loop=needs_loop)

        async def run(session: Session) -> T:
            return await coroutine

        future = self._submit(run)  # A greenlet cannot have its own event loop.
        try:
            return future.result()
        finally:
            future.cancel()

    def _submit[T](
        self, start: Callable[[Session], Coroutine[Any, Any, T]], *, delays_exit: bool = False
    ) -> concurrent.futures.Future[T]:
        with self._session_locks.setdefault(os.getpid(), real_lock()):
            while True:
                session = self._session = self._session or self._new_session()
                coroutine = start(session)
                if (future := session.submit(coroutine, delays_exit=delays_exit)) is not None:
                    return future
                coroutine.close()
                self._session = None

    def _new_session(self) -> Session:
        return new_session(self._settings, NodeWait(has_fallback=self._has_fallback))

    def close(self) -> None:
        """Block until the enqueue calls in flight have finished, and close the connection."""
        if self._session is not None and self._session.pid == os.getpid():
            self._session.close()

    # --- enqueue calls ------------------------------------------------------------------------------------------------

    async def _enqueue(self, session: Session, call: Enqueue, called_at_ns: int) -> Answer:
        return await self._enqueue_anywhere(session, call, called_at_ns, _UNSENT_RETRIES)

    async def _enqueue_anywhere(self, session: Session, call: Enqueue, called_at_ns: int, retries: int) -> Answer:
        async with session.order:
            client = await self._choose_way(session, call)
            if client is not None and self._last_written is not None:  # this job must not overtake the earlier ones
                await self._wait_for_pickup([self._last_written], TIMEOUT_S)
                self._last_written = None
                client = await self._choose_way(session, call)
            if client is None:
                return self._write(call, called_at_ns)
        try:
            answer = await self._send(client.ask, call)
        except NotSent as error:
            if not retries:
                raise NotSent(f"{error}; nothing was enqueued") from None
            return await self._enqueue_anywhere(session, call, called_at_ns, retries - 1)
        is_stopping = isinstance(answer, Refused) and answer.reason is Refusal.LEAVING
        return self._write(call, called_at_ns) if is_stopping and self._has_fallback(call) else answer

    async def _send(self, ask: Callable[[Enqueue], Awaitable[Answer]], call: Enqueue) -> Answer:
        """Send an enqueue call to a node. Raise `NotSent` if no node has received it."""
        try:
            answer = await ask(call)
        except NotSent:
            raise
        except NotReached as error:
            raise NotReached(
                f"{error}, so it is unknown whether job {display_id(call.jobs[0][0], call.key)} of task {call.task} "
                "was enqueued. To repeat an enqueue call safely, give the job an id with options(id=...)"
            ) from None
        # An earlier test may have left a node running that does not have the task.
        if isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_TASK and (hint := fixture_hint()):
            raise TaskNotFound(f"{error_for(answer)}{hint}")
        return answer

    async def _choose_way(
        self, session: Session, call: Enqueue | None, *, is_retry: bool = False
    ) -> SessionClient | None:
        """Return a client whose node accepts jobs, or None if the call must be written to the inbox.

        Raises:
            NotReached: Neither way can be used.
        """
        started_at_s = time.monotonic()
        try:
            client = await session.client()
        except NotReached as error:
            problem = self._explain(error)
            # A node that refuses this process, or does not reply, may have another data directory.
            if not self._settings.join and await self._has_local_node():
                may_have_just_started = time.monotonic() - started_at_s < TIMEOUT_S
                if may_have_just_started and not is_retry:
                    return await self._choose_way(session, call, is_retry=True)
                raise NotReached(f"{problem}; nothing was enqueued") from None
        else:
            if await client.find_serving_node(0):
                return client
            if not self._has_fallback(call) and await client.find_serving_node(self._timeout_s):
                return client
            problem = f"node {client.welcome.member.name} is stopping or gone, and no other node replies"
        if refusal := self._writer.refusal():
            raise NotReached(
                f"{problem}. Nothing was enqueued, and the job cannot wait in the journal: {refusal}{fixture_hint()}"
            )
        if reason := self._why_node_is_needed(call):
            raise NotSent(
                f"{problem}. Nothing was enqueued, and the job cannot wait in the journal, because {reason}: repeat "
                f"the call when a node is running{fixture_hint()}"
            )
        return None

    def _why_node_is_needed(self, call: Enqueue | None) -> str:
        if call is None:
            return ""
        task = self.tasks.get(call.task)
        return self._writer.why_node_is_needed(call, None if task is None else definition_of(task).spec)

    def _has_fallback(self, call: Enqueue | None) -> bool:
        """Return whether a call that no node accepts now goes to the inbox, instead of waiting for a node."""
        return not (self._why_node_is_needed(call) or self._writer.refusal())

    async def _has_local_node(self) -> bool:
        entries = self._settings.as_cluster().local_discovery().entries()
        return any([not await is_gone(entry) for entry in entries])

    def _write(self, call: Enqueue, called_at_ns: int) -> Answer:
        written = self._writer.write(call, called_at_ns)
        if isinstance(written, Refused):
            return written
        self._last_written = written
        return Accepted([job for job, _ in call.jobs])

    # --- other calls --------------------------------------------------------------------------------------------------

    async def _ask_node(self, session: Session, call: Call) -> Answer:
        job: JobId | None = getattr(call, "job", None)
        entries = self._writer.entries_of(job) if job else []
        if isinstance(call, AwaitResult):
            await self._wait_for_pickup(entries, None)
        try:
            client = await session.client()
        except NotReached as error:
            note = ". The job waits in the journal until a node starts" if entries else fixture_hint()
            raise NotReached(f"{self._explain(error)}{note}") from None
        if not await self._wait_for_pickup(entries, self._timeout_s):
            raise NotReached(f"the job waits in {self._writer.folder}, and no node has accepted it yet")
        return await client.ask(call)

    async def _wait_for_pickup(self, entries: list[InboxEntry], timeout_s: float | None) -> bool:
        """Wait until a node has taken these calls from the inbox. Return False after the timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while any(map(self._writer.is_waiting, entries)):
                    await asyncio.sleep(PICKUP_POLL_S)
        except TimeoutError:
            return False
        return True

    def _explain(self, error: NotReached) -> str:
        return str(error).replace(ZHERO_RUN, self._start_hint)
