"""The rules for repeating a call that has had no reply: on the same node, on another node, or not at all.

`docs/reference/delivery.md` summarizes them, and `_core/calls/unanswered.py` has the rules for plain enqueue calls.
"""

import time
from dataclasses import replace

from zhero._core.calls import unanswered
from zhero._model.schema.erasures import EraseJobs
from zhero._model.schema.history import AskHistory
from zhero._model.schema.overrides import ListOverrides, SetLimit
from zhero._model.schema.requests import (
    AreIdsUnused,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    ListJobs,
    PauseJobs,
    RescheduleJob,
    RetryFailedJob,
    SendMail,
    StartTask,
    StopTask,
    WakeJob,
)
from zhero._system.errors import NotReached

NEVER_RESENT_CALLS = (RetryFailedJob, DiscardFailedJob, WakeJob, RescheduleJob, StopTask, StartTask)
"""The types of calls that the client never resends, because they are not idempotent.

For example, a second request to discard a failed job would fail, although the first request succeeded.
"""
LONG_CALLS = (AwaitResult, CancelJob)
"""The types of *long calls*: calls whose reply arrives only when a job finishes."""
_IDEMPOTENT = (
    *LONG_CALLS,
    GetStats,
    GetStatus,
    CountJobs,
    FindJob,
    AreIdsUnused,
    ListJobs,
    PauseJobs,
    AskHistory,
    SetLimit,
    ListOverrides,
    EraseJobs,
    SendMail,
)


class NotSent(NotReached):
    """An error for a call that no node has received, so that the call can safely be repeated."""


def can_retry_on_other_node(call: Call, *, has_exited: bool) -> bool:
    """Return whether a call can safely be repeated on another node, even if the first node has already executed it."""
    if isinstance(call, Enqueue):
        return unanswered.is_repeatable(call)
    # The owner recognizes a repeated change. But a node that is only slow could send its copy after a newer change.
    return isinstance(call, _IDEMPOTENT) or (has_exited and type(call) is ChangeSchedule)


def as_repeated(call: Call, waited_s: float, *, may_still_run: bool = False) -> Call:
    """Return a call with the marks that a node needs, because the call may have had an effect without an answer."""
    if type(call) is CancelJob:
        return replace(call, is_resent=True)
    if type(call) is not Enqueue:
        return call
    # The job of the first call may have been cancelled since, which has freed its custom id.
    if call.keyed and not (call.called_at_ms or call.first_sent_at_ms):
        call = replace(call, first_sent_at_ms=int((time.time() - waited_s) * 1000))
    return replace(call, is_in_doubt=True) if may_still_run else call


def unanswered_error(problem: str, *, may_have_run: bool) -> NotReached:
    return NotReached(problem) if may_have_run else NotSent(problem)


def is_long(call: Call) -> bool:
    return isinstance(call, LONG_CALLS) and not is_enqueue_lookup(call)


def is_enqueue_lookup(call: Call) -> bool:
    return type(call) is AwaitResult and call.sent_to is not None
