"""What the engine tells, as lines of the log: no more of them than a disk can bear.

Lines about jobs are as many as the jobs that there are, which is the application's to say (`announce`). Those about
members are as many as a member wants them to be that makes up others, and lets them come and go. So in `TELL_S` there
are `LINES_MAX_COUNT` of them at most, and one that says how many were left out; and about one peer that misbehaves one.

State: who misbehaved -> when the log had a line about it; bound: `TOLD_MAX_COUNT`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from ..core.schema.facts import (
    Confirmed,
    Doubted,
    Fact,
    FunctionMissing,
    JobEnded,
    Joined,
    MajorityFound,
    MajorityLost,
    OwnerChanged,
    Paused,
    PeerDied,
    PeerJoined,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerRefuted,
    PeerSuspected,
    Reborn,
    RoundLeftOut,
    TaskMissing,
    TaskMixed,
    TaskPaused,
    TaskScheduled,
    TaskUnscheduled,
    TookOver,
)
from ..core.schema.values import Life
from ..views.failure_reports import JOB_FINISHED, report_finished
from ..views.log import line, printable

TELL_S = 60.0
LINES_MAX_COUNT = 1_000
"""About members, in `TELL_S`: a cluster of hundreds may come and go in a minute."""
TOLD_MAX_COUNT = 1_000
"""Peers that are remembered for what they did; where there are more, all are forgotten."""
RATIONED = (
    *(Confirmed, Joined, MajorityFound, MajorityLost, OwnerChanged, Paused, PeerDied, PeerJoined, PeerLagging),
    *(
        PeerLeft,
        PeerMisbehaved,
        PeerRefuted,
        PeerSuspected,
        Reborn,
        RoundLeftOut,
        FunctionMissing,
        TaskMissing,
        TaskMixed,
        TaskPaused,
        TaskScheduled,
        TaskUnscheduled,
    ),
    TookOver,
    Doubted,
)


class Telling:
    """Writes the lines of one node.

    Args:
        now_s: a clock that never goes back.
    """

    def __init__(self, logger: logging.Logger, now_s: Callable[[], float] = time.monotonic) -> None:
        self._log = logger
        self._now_s = now_s
        self._misbehaved: dict[Life, float] = {}
        self._began_at = -TELL_S
        self._count = self._left_out = 0

    def tell(self, fact: Fact) -> None:
        """Log the event if it has a line, and pass crashed and lost jobs to error trackers."""
        extra = None
        if isinstance(fact, JobEnded):
            report_finished(fact)
            extra = {JOB_FINISHED: True}
        said = line(fact)
        if said is not None and self._log.isEnabledFor(said[0]) and not self._is_too_much(fact):
            self._log.log(*said, extra=extra)

    def warn(self, text: str) -> None:
        """Say something else that others can cause."""
        if not self._is_beyond(self._now_s()):
            self._log.warning("%s", printable(text))

    def close(self) -> None:
        """Say what was left out so far."""
        if self._left_out:
            self._log.warning("! left out: %d lines about members", self._left_out)
            self._left_out = 0

    def _is_too_much(self, fact: Fact) -> bool:
        if not isinstance(fact, RATIONED):
            return False
        now = self._now_s()
        if isinstance(fact, PeerMisbehaved) and self._has_told_of(fact.peer, now):
            return True
        return self._is_beyond(now)

    def _is_beyond(self, now: float) -> bool:
        """Whether there have been too many lines; counts one."""
        if now - self._began_at >= TELL_S:
            self.close()
            self._began_at, self._count = now, 0
        self._count += 1
        if self._count <= LINES_MAX_COUNT:
            return False
        if not self._left_out:
            self._log.warning("! more than %d lines about members in %d s: no more now", LINES_MAX_COUNT, TELL_S)
        self._left_out += 1
        return True

    def _has_told_of(self, peer: Life, now: float) -> bool:
        if now - self._misbehaved.get(peer, -TELL_S) < TELL_S:
            return True
        if len(self._misbehaved) >= TOLD_MAX_COUNT:
            self._misbehaved.clear()
        self._misbehaved[peer] = now
        return False
