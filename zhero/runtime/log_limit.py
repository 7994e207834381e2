"""Write engine events to the log, with a rate limit that keeps peers from filling the disk.

Lines about jobs are not limited, because the application controls their number (`announce`). Lines about the cluster
are, because a faulty peer can invent any number of members that join and leave. Each window of `WINDOW_S` has at most
`LINES_MAX_COUNT` such lines, a count of the suppressed ones, and one line per misbehaving peer.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from ..core.schema.facts import (
    EngineEvent,
    FunctionMissing,
    JobFinished,
    JobsInDoubt,
    Joined,
    MajorityLost,
    MajorityRegained,
    MembershipConfirmed,
    OccurrenceSkipped,
    OwnerChanged,
    PeerDied,
    PeerJoined,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerSuspected,
    ProcessPaused,
    Rejoined,
    SuspicionCleared,
    TakeoverCompleted,
    TaskMissing,
    TaskMixed,
    TaskPaused,
    TaskScheduled,
    TaskUnscheduled,
)
from ..core.schema.values import Incarnation
from ..views.failure_reports import JOB_FINISHED, report_finished
from ..views.log import line, printable

TELL_S = 60.0
LINES_MAX_COUNT = 1_000
"""Limit on cluster log lines per window. It allows hundreds of nodes to join and leave within a minute."""
TOLD_MAX_COUNT = 1_000
"""Limit on the misbehaving peers that are remembered. When it is reached, all of them are forgotten."""
RATIONED = (
    *(
        MembershipConfirmed,
        Joined,
        MajorityRegained,
        MajorityLost,
        OwnerChanged,
        ProcessPaused,
        PeerDied,
        PeerJoined,
        PeerLagging,
    ),
    *(
        PeerLeft,
        PeerMisbehaved,
        SuspicionCleared,
        PeerSuspected,
        Rejoined,
        OccurrenceSkipped,
        FunctionMissing,
        TaskMissing,
        TaskMixed,
        TaskPaused,
        TaskScheduled,
        TaskUnscheduled,
    ),
    TakeoverCompleted,
    JobsInDoubt,
)


class Telling:
    """The rate-limited event log of one node.

    Args:
        now_s: A monotonic clock, in seconds.
    """

    def __init__(self, logger: logging.Logger, now_s: Callable[[], float] = time.monotonic) -> None:
        self._log = logger
        self._now_s = now_s
        self._misbehaved: dict[Incarnation, float] = {}
        self._began_at = -TELL_S
        self._count = self._left_out = 0

    def tell(self, fact: EngineEvent) -> None:
        """Log the event if it has a line, and pass crashed and lost jobs to error trackers."""
        extra = None
        if isinstance(fact, JobFinished):
            report_finished(fact)
            extra = {JOB_FINISHED: True}
        said = line(fact)
        if said is not None and self._log.isEnabledFor(said[0]) and not self._is_too_much(fact):
            self._log.log(*said, extra=extra)

    def warn(self, text: str) -> None:
        """Log a warning that peers can trigger, subject to the rate limit."""
        if not self._is_beyond(self._now_s()):
            self._log.warning("%s", printable(text))

    def close(self) -> None:
        """Log the number of lines suppressed so far, if any, and reset it."""
        if self._left_out:
            self._log.warning("! cluster log lines were suppressed count=%d", self._left_out)
            self._left_out = 0

    def _is_too_much(self, fact: EngineEvent) -> bool:
        if not isinstance(fact, RATIONED):
            return False
        now = self._now_s()
        if isinstance(fact, PeerMisbehaved) and self._has_told_of(fact.peer, now):
            return True
        return self._is_beyond(now)

    def _is_beyond(self, now: float) -> bool:
        """Count one line, and return whether it exceeds the limit of the current window."""
        if now - self._began_at >= TELL_S:
            self.close()
            self._began_at, self._count = now, 0
        self._count += 1
        if self._count <= LINES_MAX_COUNT:
            return False
        if not self._left_out:
            self._log.warning(
                "! too many cluster log lines; suppressing the rest limit=%d window_s=%d", LINES_MAX_COUNT, TELL_S
            )
        self._left_out += 1
        return True

    def _has_told_of(self, peer: Incarnation, now: float) -> bool:
        """Return whether the peer's misbehavior was logged within the last window. If not, record it as logged now."""
        if now - self._misbehaved.get(peer, -TELL_S) < TELL_S:
            return True
        if len(self._misbehaved) >= TOLD_MAX_COUNT:
            self._misbehaved.clear()
        self._misbehaved[peer] = now
        return False
