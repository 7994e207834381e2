"""Delay the answer "unknown job" while orphaned journals are being recovered, because the job may be in one of them.

A *lookup* is a call that refers to a job by its id. A lookup that finds its job is answered at once. A lookup that
finds nothing is repeated until the recovery is over. That includes a lookup that began before a node died, because a
job that was accepted locally may be only in that node's journal.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable
from dataclasses import replace
from functools import partial

from ..core.lazy_dataclass import dataclass
from ..core.schema.effects import Send
from ..core.schema.messages import Frame, Message
from ..core.schema.requests import (
    AbandonRequest,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ClientRequest,
    ClientResponse,
    DiscardFailedJob,
    FindJob,
    JobList,
    Refusal,
    Refused,
    RetryFailedJob,
    WakeJob,
)

LOOKUPS = (AwaitResult, FindJob, CancelJob, RetryFailedJob, DiscardFailedJob, WakeJob)
RECOVERY_WAIT_S = 15.0
"""Maximum time for which a lookup is repeated. After that, the caller gets `NotReached`."""
REPEAT_S = 0.2


@dataclass(slots=True)
class _Lookup:
    """An unanswered lookup.

    Attributes:
        is_last_try: Whether no recovery was in progress when the call was last submitted.
        until_s: When to stop repeating the call, or None until it has first found nothing.
    """

    call: Call
    repeat: Callable[[], None]
    is_last_try: bool
    until_s: float | None = None


class HeldLookups:
    """A component that repeats unsuccessful job lookups while the journals of stopped nodes are being recovered.

    A lookup is repeated until its job is found or the recovery is over. The lookups come from this process and from its
    clients. Use this object only on the node's event loop.

    Attributes:
        is_recovering: Returns whether journals remain to be recovered. None if this node never recovers journals.
        expects_jobs: Whether the cluster is about to accept jobs from the journal's inbox.
        awaits_dead_member: Whether the journal of a dead member has yet to be recovered.
        pending: The unanswered lookups, by caller.
    """

    def __init__(self) -> None:
        self.is_recovering: Callable[[], bool] | None = None
        self.expects_jobs = self.awaits_dead_member = False
        self.pending: dict[Hashable, _Lookup] = {}

    def expect_jobs(self, is_expected: bool) -> None:
        """Set whether unsuccessful lookups must wait for the jobs in the journal's inbox."""
        self.expects_jobs = is_expected

    def on_call(self, caller: Hashable, call: Call, repeat: Callable[[], None]) -> None:
        """Record a job lookup that is about to be passed to the engine. `repeat` submits the same lookup again."""
        if caller not in self.pending and (self.is_recovering is not None or self.expects_jobs):
            self.pending[caller] = _Lookup(call, repeat, not self._may_be_incomplete())

    def on_frame(self, frame: Frame, receive: Callable[[Frame, bool], None]) -> None:
        """Record the lookups in a client's frame. `receive` passes a frame to the engine."""
        for message in frame.messages:
            if isinstance(message, AbandonRequest):
                self.forget((frame.sender, message.ref))
            elif isinstance(message, ClientRequest) and type(message.call) in LOOKUPS:
                repeat = partial(receive, replace(frame, messages=[message]), False)
                self.on_call((frame.sender, message.ref), message.call, repeat)

    def without_held_answers(self, send: Send) -> Send:
        frame = send.frame
        if not frame.messages:  # Members send each other mostly reliable messages.
            return send
        remaining: list[Message] = []
        for message in frame.messages:
            if not isinstance(message, ClientResponse):
                remaining.append(message)
            elif (answer := self.filter((frame.to, message.ref), message.answer)) is not None:
                remaining.append(replace(message, answer=answer))
        return replace(send, frame=replace(frame, messages=remaining))

    def filter(self, caller: Hashable, answer: Answer) -> Answer | None:
        """Return the answer that the caller gets, or None if it must be withheld.

        An answer is withheld if the job was not found but could be in a journal that is being recovered. In that case,
        this method schedules a retry of the lookup.
        """
        lookup = self.pending.get(caller)
        if lookup is None:
            return answer
        if not _found_nothing(answer) or (lookup.is_last_try and not self._may_be_incomplete()):
            del self.pending[caller]
            return answer
        lookup.until_s = lookup.until_s or time.monotonic() + RECOVERY_WAIT_S
        # As in a failover, only a query gives up while the job may be on a node that does not answer.
        may_give_up = type(lookup.call) is FindJob or not self.awaits_dead_member
        if may_give_up and time.monotonic() >= lookup.until_s:
            del self.pending[caller]
            job = getattr(lookup.call, "key", "") or f"{getattr(lookup.call, 'job', 0):032x}"
            return Refused(Refusal.NOT_PRIMARY, job)
        asyncio.get_running_loop().call_later(REPEAT_S, self._repeat, caller, lookup)
        return None

    def forget(self, caller: Hashable) -> None:
        """Stop repeating a lookup whose caller has stopped waiting."""
        self.pending.pop(caller, None)

    def _may_be_incomplete(self) -> bool:
        return self.expects_jobs or (self.is_recovering is not None and self.is_recovering())

    def _repeat(self, caller: Hashable, lookup: _Lookup) -> None:
        if self.pending.get(caller) is lookup:
            lookup.is_last_try = not self._may_be_incomplete()
            lookup.repeat()


def _found_nothing(answer: Answer) -> bool:
    match answer:
        case Refused():
            return answer.reason in (Refusal.UNKNOWN_JOB, Refusal.NOT_PRIMARY)
        case JobList():
            return not answer.jobs
        case ActionResult():
            return answer.is_unknown_job or answer.is_held
        case _:
            return False
