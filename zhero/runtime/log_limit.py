"""Write engine events to the log, with a rate limit that keeps peers from filling the disk.

Lines about jobs are not limited, because the application controls their number (`announce`). Lines about the cluster
are, because a faulty peer can invent any number of members that join and leave. Each window of `WINDOW_S` has at most
`LINES_MAX_COUNT` such lines, a count of the suppressed ones, and one line per misbehaving peer.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from ..core.schema.events import (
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
from ..core.schema.members import Incarnation
from ..views.failure_reports import JOB_FINISHED, report_finished
from ..views.log import format_event, printable

WINDOW_S = 60.0
LINES_MAX_COUNT = 1_000
"""Limit on cluster log lines per window. It allows hundreds of nodes to join and leave within a minute."""
MISBEHAVED_MAX_COUNT = 1_000
"""Limit on the misbehaving peers that are remembered. When it is reached, all of them are forgotten."""
RATE_LIMITED_EVENTS = (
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


class EventLogger:
    """The rate-limited event log of one node.

    Args:
        now_s: A monotonic clock, in seconds.
    """

    def __init__(self, logger: logging.Logger, now_s: Callable[[], float] = time.monotonic) -> None:
        self._log = logger
        self._now_s = now_s
        self._misbehavior_logged_at: dict[Incarnation, float] = {}
        self._window_started_at = -WINDOW_S
        self._count = self._suppressed_count = 0

    def log(self, event: EngineEvent) -> None:
        """Log the event if it has a line, and pass crashed and lost jobs to error trackers."""
        extra = None
        if isinstance(event, JobFinished):
            report_finished(event)
            extra = {JOB_FINISHED: True}
        log_line = format_event(event)
        if log_line is not None and self._log.isEnabledFor(log_line[0]) and not self._should_suppress(event):
            self._log.log(*log_line, extra=extra)

    def warn(self, text: str) -> None:
        """Log a warning that peers can trigger, subject to the rate limit."""
        if not self._count_and_check_limit(self._now_s()):
            self._log.warning("%s", printable(text))

    def close(self) -> None:
        """Log the number of lines suppressed so far, if any, and reset it."""
        if self._suppressed_count:
            self._log.warning("! cluster log lines were suppressed count=%d", self._suppressed_count)
            self._suppressed_count = 0

    def _should_suppress(self, event: EngineEvent) -> bool:
        if not isinstance(event, RATE_LIMITED_EVENTS):
            return False
        now = self._now_s()
        if isinstance(event, PeerMisbehaved) and self._check_recently_logged(event.peer, now):
            return True
        return self._count_and_check_limit(now)

    def _count_and_check_limit(self, now: float) -> bool:
        """Count one line, and return whether it exceeds the limit of the current window."""
        if now - self._window_started_at >= WINDOW_S:
            self.close()
            self._window_started_at, self._count = now, 0
        self._count += 1
        if self._count <= LINES_MAX_COUNT:
            return False
        if not self._suppressed_count:
            self._log.warning(
                "! too many cluster log lines; suppressing the rest limit=%d window_s=%d", LINES_MAX_COUNT, WINDOW_S
            )
        self._suppressed_count += 1
        return True

    def _check_recently_logged(self, peer: Incarnation, now: float) -> bool:
        """Return whether the peer's misbehavior was logged within the last window. If not, record it as logged now."""
        if now - self._misbehavior_logged_at.get(peer, -WINDOW_S) < WINDOW_S:
            return True
        if len(self._misbehavior_logged_at) >= MISBEHAVED_MAX_COUNT:
            self._misbehavior_logged_at.clear()
        self._misbehavior_logged_at[peer] = now
        return False
