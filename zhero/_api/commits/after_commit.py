"""Enqueue a job whose caller can no longer react to a refusal, because it has committed or replied.

A refused job waits in the inbox, from which a node submits it again. That includes a job with a custom id or a `unique`
rule, because nobody reads the reply. If the inbox cannot take the job, or a node may have stored it, the caller gets
the error.
"""

# pyright: reportPrivateUsage=false

import asyncio
import concurrent.futures
import time
import weakref
from contextlib import suppress
from functools import partial

from zhero._model.schema.ids import display_id
from zhero._model.schema.requests import Accepted, Answer, Enqueue, Refused
from zhero._runtime.channel import error_for
from zhero._runtime.client.repeats import NotSent
from zhero._runtime.settings.settings import Settings
from zhero._system.concurrency.blocking import in_thread, running_loop
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import AlreadyQueued, DataDirInvalid, NotAccepted, NotReached, ZheroError

from ..tasks.enqueue import Prepared, submit_to
from ..tasks.template import HubBase
from .inbox_writer import InboxWriter

_writers: weakref.WeakKeyDictionary[HubBase, InboxWriter] = weakref.WeakKeyDictionary()


async def ask_or_keep(hub: HubBase, call: Enqueue, *, handled: tuple[type[ZheroError], ...] = ()) -> Answer:
    """Send a call for `submit`, and keep it in the inbox if it is refused. Raise the errors that are `handled`."""
    called_at_ns = time.time_ns()
    try:
        if type(answer := await hub._channel.ask(call)) is Accepted:
            return answer
        error = error_for(answer, [job for job, _ in call.jobs])
    except ZheroError as raised:
        error = raised
    if isinstance(error, handled):
        raise error
    keep = partial(_keep, hub, call, called_at_ns, error)
    keep() if running_loop() is None else await in_thread("zhero-inbox", keep)
    return Accepted([job for job, _ in call.jobs])


def submit_or_keep(hub: HubBase, prepared: Prepared) -> None:
    """Enqueue a job from a plain function. Wait for the reply, unless that would block an event loop."""
    if running_loop() is None:
        SentJob(hub, prepared).settle()
    else:
        SentJob(hub, prepared, can_wait=False).settle_later()


class SentJob:
    """A job that has been sent, so that several can wait for their replies together. Call one `settle` method next.

    Args:
        can_wait: Whether the caller will wait for the reply. If not, the constructor handles a foreseeable refusal.

    Raises:
        Exception: A middleware has raised, or a refusal is foreseeable and the inbox cannot take the job.
    """

    def __init__(self, hub: HubBase, prepared: Prepared, *, can_wait: bool = True) -> None:
        self._hub, self._called_at_ns = hub, time.time_ns()
        self._reply: concurrent.futures.Future[Answer] | None = None  # None if the job needs nothing more
        submit_to(partial(self._send, can_wait), hub, prepared)

    def _send(self, can_wait: bool, call: Enqueue) -> None:
        self._call, call.is_id_exposed = call, True
        try:
            channel = self._hub._channel
            if not can_wait:
                channel.check_enqueue(call)
            self._reply = channel.ask_awaited(call) if can_wait else channel.ask_soon(call)
        except ZheroError as error:
            self._keep(error)

    def settle(self) -> None:
        """Block until the cluster or the inbox has the job, or raise the error that prevents that."""
        if self._reply is None:
            return
        try:
            if type(answer := self._reply.result()) is Accepted:
                return
            error = error_for(answer, [job for job, _ in self._call.jobs])
        except ZheroError as raised:
            error = raised
        self._keep(error)

    async def settle_async(self) -> None:
        """Like `settle`, on an event loop. After a cancellation, call `settle_later`."""
        if self._reply is None:
            return
        with suppress(ZheroError):  # `settle` handles it.
            if type(await asyncio.shield(asyncio.wrap_future(self._reply))) is Accepted:
                return
        await in_thread("zhero-inbox", self.settle)

    def settle_later(self) -> None:
        """Call `settle` when the reply arrives. No caller is left to get its error, so it is logged."""

        def settle(_: object) -> None:
            try:
                self.settle()
            except ZheroError as error:
                notes = " ".join(getattr(error, "__notes__", ()))
                LOG.error("! job not accepted task=%s id=%s error=%s. %s", self._call.task, self._id, error, notes)

        if self._reply is not None:
            self._reply.add_done_callback(settle)

    @property
    def _id(self) -> str:
        return display_id(self._call.jobs[0][0], self._call.key)

    def _keep(self, error: ZheroError) -> None:
        try:
            _keep(self._hub, self._call, self._called_at_ns, error)
        except AlreadyQueued:  # The existing job does the work.
            LOG.warning("! duplicate job dropped task=%s id=%s: %s", self._call.task, self._id, error)


def _keep(hub: HubBase, call: Enqueue, called_at_ns: int, error: ZheroError) -> None:
    """Write a call that has failed with `error` to the inbox, or else raise that error."""
    # A second copy of a job that a node may have stored could run too.
    is_unanswered = isinstance(error, NotReached) and not isinstance(error, NotSent)
    may_be_stored = is_unanswered or (isinstance(error, NotAccepted) and error.may_run)
    if may_be_stored or isinstance(error, AlreadyQueued):
        raise error
    if problem := _write(hub, call, called_at_ns):
        error.add_note(f"The job cannot wait in the journal's inbox either: {problem}.")
        raise error
    job_id = display_id(call.jobs[0][0], call.key)
    LOG.warning("! refused job waits in the inbox task=%s id=%s error=%s", call.task, job_id, error)


def _write(hub: HubBase, call: Enqueue, called_at_ns: int) -> str:
    """Write a call to the inbox of a hub's data directory. Return the reason why that has failed, or ""."""
    settings: Settings | None = getattr(hub, "settings", None)
    if settings is None:
        return "the child process of a job has none"
    writer = _writers.get(hub) or _writers.setdefault(hub, InboxWriter(settings))
    try:
        if refusal := writer.refusal():
            return refusal
        written = writer.write(call, called_at_ns)
    except (DataDirInvalid, OSError) as error:
        return str(error)
    return written.detail if isinstance(written, Refused) else ""
