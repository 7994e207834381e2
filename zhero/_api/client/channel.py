"""The channel of a process that is not a member: a `Client`, a `Producer`, or a node that has no place.

    user       inbox  waits for a node to start  connection
    Client     no     no                         from `open` to `close`
    Producer   yes    no                         on demand, until it is idle
    standby    no     yes                        on demand, until the node is a member

The way of a job is chosen before anything is sent. Once a node may have received a call, the call never goes to the
inbox, because the job could then run twice. The only exception is a call that a stopping node has refused.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from zhero._model.schema.ids import IdSource, JobId, display_id
from zhero._model.schema.requests import (
    Accepted,
    Answer,
    AwaitResult,
    Call,
    Enqueue,
    GetStatus,
    Refusal,
    Refused,
    Welcome,
)
from zhero._runtime.channel import Channel, error_for
from zhero._runtime.client.repeats import NotSent
from zhero._runtime.client.router import NodeWait, Router, now_s
from zhero._runtime.discovery.cluster import is_gone
from zhero._runtime.settings.process_kind import fixture_hint
from zhero._runtime.settings.settings import Settings
from zhero._system.concurrency.blocking import result_of, running_loop
from zhero._system.concurrency.greenlets import has_gevent_threads, real_rlock
from zhero._system.errors import NotReached, NotRunning, TaskNotFound

from ..tasks.task import Task
from ..tasks.template import definition_of
from .session import Session

if TYPE_CHECKING:  # A client must not load the storage.
    from zhero._runtime.storage.inbox.files import InboxEntry

    from ..commits.inbox_writer import InboxWriter


class _ProcessIds(Iterator[JobId]):
    """A thread-safe source of job ids that reseeds itself after a fork, even one that bypasses Python's fork hooks."""

    _pid = 0

    def __next__(self) -> JobId:
        if self._pid != os.getpid():
            self._ids = itertools.count(IdSource(int.from_bytes(os.urandom(8))).take())
            self._pid = os.getpid()
        return JobId(next(self._ids))  # `next` on a count is atomic, so no lock is needed.


class RemoteChannel(Channel):
    """A channel to the members of a cluster, over a socket.

    A channel that can do without a running node, because it has an inbox or waits for one, connects on demand, also
    after a fork. Any other channel must be opened.

    Attributes:
        tasks: The tasks that this process has, whose options decide whether their jobs may be written to the inbox.
    """

    def __init__(self, settings: Settings, wait: NodeWait, inbox: InboxWriter | None = None) -> None:
        self.ids = _ProcessIds()
        self.tasks: dict[str, Task] = {}
        self._settings, self._wait, self._inbox = settings, wait, inbox
        self._is_on_demand = inbox is not None or wait.next_node_s > 0
        self._session: Session | None = None
        self._session_locks: dict[int, threading.RLock] = {}  # by process id: a lock may be held at a fork
        self._last_written: InboxEntry | None = None
        self._last_call_at_ns = 0

    # --- the session --------------------------------------------------------------------------------------------------

    async def aopen(self) -> None:
        """Connect to a node on the running event loop, or raise `NotReached`."""
        self._session = Session(self._new_router(), asyncio.get_running_loop())
        try:
            await _connect(self._session)
        except BaseException:
            await self.aclose(waits_for_enqueues=False)
            raise

    def open(self) -> None:
        """Connect to a node in a background thread, or raise `NotReached`."""
        self._session = Session(self._new_router())
        try:
            self._submit(_connect).result()
        except BaseException:
            self.close(waits_for_enqueues=False)
            raise

    async def aclose(self, *, waits_for_enqueues: bool) -> None:
        """Close a channel that `aopen` has opened."""
        assert self._session is not None
        await self._session.aclose(waits_for_enqueues=waits_for_enqueues)

    def close(self, *, waits_for_enqueues: bool = True) -> None:
        """Block until the connection is closed, and the background thread has ended."""
        if self._session is not None:
            self._session.close(waits_for_enqueues=waits_for_enqueues)

    @property
    def welcome(self) -> Welcome:
        """The handshake reply in which the current node describes itself. The channel must have been opened."""
        link = None if self._session is None else self._session.router.link
        assert link is not None
        return link.welcome

    @property
    def enqueues(self) -> list[concurrent.futures.Future[Answer]]:
        """The unfinished enqueue calls."""
        return [] if self._session is None else self._session.enqueues

    def runs_on(self, loop: object) -> bool:
        return self._session is not None and self._session.loop is loop

    def _new_router(self) -> Router:
        return Router(self._settings, self._wait, self._has_fallback)

    def _submit[T](
        self, work: Callable[[Session], Awaitable[T]], *, delays_close: bool = False
    ) -> concurrent.futures.Future[T]:
        with self._session_locks.setdefault(os.getpid(), real_rlock()):
            while not (self._session and (future := self._session.submit(work, delays_close=delays_close))):
                if not self._is_on_demand:
                    raise NotRunning(
                        "the client is not open: use `async with zhero.Client() as client`, or `with` in sync code"
                    )
                self._session = Session(self._new_router(), is_needed=self._wait.stays_connected)
        return future

    def run_sync[T](self, coroutine: Coroutine[Any, Any, T], *, needs_loop: bool = False) -> T:
        if not (needs_loop and has_gevent_threads()):
            return super().run_sync(coroutine, needs_loop=needs_loop)
        future = self._submit(lambda session: coroutine)  # A greenlet cannot have its own event loop.
        try:
            return future.result()
        finally:
            future.cancel()

    # --- all calls ----------------------------------------------------------------------------------------------------

    def ask(self, call: Call) -> Coroutine[Any, Any, Answer]:
        session = self._session
        if not self._is_on_demand and session and session.loop is running_loop() and not session.has_unstarted_work:
            return session.router.ask(call)
        return result_of(self._submit_call(call, may_merge=True))

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        # A refused batch is retried job by job, which would put its jobs behind those that the caller has added since.
        return self._submit_call(call, may_merge=False)

    def _submit_call(self, call: Call, *, may_merge: bool) -> concurrent.futures.Future[Answer]:
        if not self._is_on_demand:
            is_enqueue = type(call) is Enqueue
            return self._submit(lambda session: session.router.ask(call, may_merge=may_merge), delays_close=is_enqueue)
        # A call from an outbox is safer in its table than in the inbox of one host.
        if not isinstance(call, Enqueue) or call.is_resent:
            return self._submit(lambda session: self._ask_node(session, call, may_merge=may_merge))
        if (inbox := self._inbox) is None:
            return self._submit(lambda session: self._enqueue_or_wait(session, call, may_merge), delays_close=True)
        # Strictly increasing, because this time is also the order of the calls in the inbox.
        at_ns = self._last_call_at_ns = max(time.time_ns(), self._last_call_at_ns + 1)
        return self._submit(
            lambda session: self._enqueue_or_write(session, inbox, call, at_ns, may_merge), delays_close=True
        )

    def check_enqueue(self, call: Enqueue | None) -> None:
        """Raise `NotReached` if a job has nowhere to go. None stands for any job whose caller reads no reply."""
        if (inbox := self._inbox) is not None:
            self._submit(lambda session: self._choose_node(session.router, inbox, call)).result()
        elif self._is_on_demand and running_loop() is None:  # A member does not block an event loop for this either.
            self._submit(self._require_member).result()

    async def _ask_node(self, session: Session, call: Call, *, may_merge: bool) -> Answer:
        """Send a call that needs a node. If it is about a job in the inbox, wait until a node has taken that job."""
        await self._refuse_useless_wait()
        inbox, job = self._inbox, getattr(call, "job", None)
        entries = inbox.entries_of(job) if inbox and job else []
        if inbox and isinstance(call, AwaitResult):
            await inbox.wait_for_pickup(entries, None)
        try:
            await session.router.connect()
        except NotSent as error:
            note = ". The job waits in the journal until a node starts" if entries else fixture_hint()
            raise NotReached(f"{error}{note}") from None
        if inbox and not await inbox.wait_for_pickup(entries, self._wait.timeout_s):
            raise NotReached(f"the job waits in {inbox.folder}, and no node has accepted it yet")
        return await session.router.ask(call, may_merge=may_merge)

    async def _has_local_node(self) -> bool:
        entries = self._settings.as_cluster().local_discovery().entries()
        return any([not await is_gone(entry) for entry in entries])

    # --- enqueue calls with an inbox ----------------------------------------------------------------------------------

    async def _enqueue_or_write(
        self, session: Session, inbox: InboxWriter, call: Enqueue, called_at_ns: int, may_merge: bool
    ) -> Answer:
        async with session.order:
            has_node = await self._choose_node(session.router, inbox, call)
            if has_node and self._last_written is not None:  # this job must not overtake the earlier ones
                await inbox.wait_for_pickup([self._last_written], self._wait.timeout_s)
                self._last_written = None
                has_node = await self._choose_node(session.router, inbox, call)
        if has_node:
            try:
                return await _explained(call, session.router.ask(call, may_merge=may_merge))
            except NotSent as error:
                if not self._has_fallback(call):
                    raise NotSent(f"{error}; nothing was enqueued") from None
        written = inbox.write(call, called_at_ns)
        if isinstance(written, Refused):
            return written
        self._last_written = written
        return Accepted([job for job, _ in call.jobs])

    async def _choose_node(
        self, router: Router, inbox: InboxWriter, call: Enqueue | None, *, is_retry: bool = False
    ) -> bool:
        """Return True if the router has a node that accepts jobs, or False if the call must be written to the inbox.

        Raises:
            NotReached: Neither way can be used.
        """
        started_at_s = now_s()
        try:
            await router.find_serving_node(0)
            return True
        except NotSent as error:
            problem = str(error)
        if router.link is not None and not self._has_fallback(call):
            with suppress(NotSent):
                await router.find_serving_node(self._wait.timeout_s)
                return True
        # A node that refuses this process, or does not reply, may have another data directory.
        elif router.link is None and not self._settings.join and await self._has_local_node():
            may_have_just_started = now_s() - started_at_s < self._wait.timeout_s
            if may_have_just_started and not is_retry:
                return await self._choose_node(router, inbox, call, is_retry=True)
            raise NotReached(f"{problem}; nothing was enqueued")
        if refusal := inbox.refusal():
            raise NotReached(
                f"{problem}. Nothing was enqueued, and the job cannot wait in the journal: {refusal}{fixture_hint()}"
            )
        if reason := self._why_node_is_needed(inbox, call):
            raise NotSent(
                f"{problem}. Nothing was enqueued, and the job cannot wait in the journal, because {reason}: repeat "
                f"the call when a node is running{fixture_hint()}"
            )
        return False

    def _why_node_is_needed(self, inbox: InboxWriter, call: Enqueue | None) -> str:
        if call is None:
            return ""
        task = self.tasks.get(call.task)
        return inbox.why_node_is_needed(call, None if task is None else definition_of(task).spec)

    def _has_fallback(self, call: Enqueue | None) -> bool:
        """Return whether a call that no node accepts now goes to the inbox, instead of waiting for a node."""
        return self._inbox is not None and not (self._why_node_is_needed(self._inbox, call) or self._inbox.refusal())

    # --- enqueue calls that wait for a node ---------------------------------------------------------------------------

    async def _enqueue_or_wait(self, session: Session, call: Enqueue, may_merge: bool) -> Answer:
        """Enqueue jobs. During a reload, wait for a member with the code that this process already has."""
        wait, called_at_s = self._wait, now_s()
        try:
            await self._refuse_useless_wait()
            while True:
                answer = await _explained(call, self._enqueue_in_order(session, call, may_merge))
                if type(answer) is not Refused:
                    return answer
                if not await wait.wait_for_newer_node(call, answer, now_s() - called_at_s):
                    return answer
        except NotSent as error:
            if wait.disk_fault:
                problem = f"the journal disk of node {self._settings.name} is full or has failed"
                return Refused(Refusal.DISK_FULL, problem)
            when = "before this node stopped" if wait.is_over else f"within {wait.next_node_s:g} s"
            raise NotSent(f"nothing was enqueued, because no member accepted jobs {when}: {error}") from None

    async def _enqueue_in_order(self, session: Session, call: Enqueue, may_merge: bool) -> Answer:
        """Send an enqueue call. While no node accepts jobs, only the oldest call searches, and the others line up."""
        router, until_s = session.router, now_s() + self._wait.next_node_s
        is_behind = session.order.locked()
        async with session.order:
            # One more search for each call would have no bound, because a silent node takes `timeout_s` each time.
            if is_behind and (now_s() >= until_s or self._wait.is_over) and not router.has_serving_node:
                raise NotSent("an earlier call has searched in vain")
            await router.connect(until_s)
            if router.is_changing_node:
                return await router.ask_alone(call, until_s)
        return await router.ask(call, may_merge=may_merge)

    async def _require_member(self, session: Session) -> None:
        """Raise `NotReached` unless a member replies. A stopping one counts, because calls wait for its successor."""
        await self._refuse_useless_wait()
        try:
            async with asyncio.timeout(self._wait.timeout_s):  # A probe cannot wait as long as a call.
                await session.router.connect()
                try:
                    await session.router.find_serving_node(0)
                except NotSent:
                    await session.router.ask(GetStatus())
        except NotReached, TimeoutError:
            raise NotReached(
                f"no member replies within {self._wait.timeout_s:g} s: start one with {self._wait.start_hint}"
            ) from None

    async def _refuse_useless_wait(self) -> None:
        """Raise `NotSent` if no member is running, and the disk keeps every process of this host from becoming one."""
        if self._wait.disk_fault and not (self._settings.join or await self._has_local_node()):
            raise NotSent(f"no member is running: {self._wait.disk_fault}")


async def _connect(session: Session) -> None:
    try:
        await session.router.connect()
    except NotSent as error:  # There is no call yet.
        raise NotReached(str(error)) from None


async def _explained(call: Enqueue, sending: Awaitable[Answer]) -> Answer:
    """Return the answer to an enqueue call, and add advice to its errors."""
    try:
        answer = await sending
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
