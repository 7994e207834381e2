"""Hold back "unknown job" while journals are still to be recovered, because the job may be in one of them.

A lookup that finds its job is answered at once. One that finds nothing is repeated until the recovery is over.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable

from ..core.lazy_dataclass import dataclass
from ..core.schema.requests import (
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    DiscardDeadLetter,
    FindJob,
    JobList,
    Refusal,
    Refused,
    RetryDeadLetter,
)

LOOKUPS = (AwaitResult, FindJob, CancelJob, RetryDeadLetter, DiscardDeadLetter)
RECOVERY_WAIT_S = 15.0
"""How long a lookup waits for the recovery at most."""
REPEAT_S = 0.2


@dataclass(slots=True)
class _Lookup:
    """A lookup that began during a recovery.

    Attributes:
        is_last_try: Whether the recovery was over when the lookup was last repeated.
    """

    call: Call
    repeat: Callable[[], None]
    until_s: float
    is_last_try: bool = False


class HeldLookups:
    """The lookups of this process and its clients that began during a recovery. Use it on the node's loop only.

    Attributes:
        is_recovering: Returns whether journals are still to be recovered. None on a node that recovers none.
        pending: The unanswered lookups, by caller.
    """

    def __init__(self) -> None:
        self.is_recovering: Callable[[], bool] | None = None
        self.pending: dict[Hashable, _Lookup] = {}

    def on_call(self, caller: Hashable, call: Call, repeat: Callable[[], None]) -> None:
        """Track a lookup that is about to reach the engine. `repeat` gives it to the engine again."""
        if caller not in self.pending and self._may_be_incomplete():
            self.pending[caller] = _Lookup(call, repeat, time.monotonic() + RECOVERY_WAIT_S)

    def holds(self, caller: Hashable, answer: Answer) -> bool:
        """Return whether to drop this answer, because the lookup will be repeated."""
        lookup = self.pending.get(caller)
        if lookup is None:
            return False
        if lookup.is_last_try or not _found_nothing(lookup.call, answer):
            del self.pending[caller]
            return False
        asyncio.get_running_loop().call_later(REPEAT_S, self._repeat, caller, lookup)
        return True

    def forget(self, caller: Hashable) -> None:
        """Stop repeating a lookup whose caller has stopped waiting."""
        self.pending.pop(caller, None)

    def _may_be_incomplete(self) -> bool:
        return self.is_recovering is not None and self.is_recovering()

    def _repeat(self, caller: Hashable, lookup: _Lookup) -> None:
        if self.pending.get(caller) is lookup:
            lookup.is_last_try = not self._may_be_incomplete() or time.monotonic() >= lookup.until_s
            lookup.repeat()


def _found_nothing(call: Call, answer: Answer) -> bool:
    match answer:
        case Refused():
            return answer.reason is Refusal.UNKNOWN_JOB
        case JobList():
            return not answer.jobs
        case ActionResult():  # this is also how the engine answers the cancellation of an unknown job
            return isinstance(call, CancelJob) and not answer.done
        case _:
            return False
