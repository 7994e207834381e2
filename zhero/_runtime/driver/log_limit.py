"""Write engine events to the log, with a rate limit that keeps peers from filling the disk.

Log lines about jobs are not limited, because the application controls their number with the `announce` option. Lines
about the cluster are limited, because a faulty peer can invent any number of members that join and leave. In each
period of `WINDOW_S`, the log gets at most `LINES_MAX_COUNT` cluster lines, a count of the suppressed lines, and one
line per misbehaving peer.
"""

import logging
import time
from collections.abc import Callable

from zhero._model.schema.events import EngineEvent, JobFinished, PeerMisbehaved
from zhero._model.schema.members import Incarnation
from zhero._model.views.event_table import RATE_LIMITED_EVENTS, format_event
from zhero._model.views.failure_reports import JOB_FINISHED, report_finished
from zhero._system.diagnostics.logger import printable

WINDOW_S = 60.0
LINES_MAX_COUNT = 1_000
"""Maximum number of lines about the cluster in `WINDOW_S`: enough for hundreds of nodes that join and leave.

Further lines are omitted and counted.
"""
MISBEHAVED_MAX_COUNT = 1_000
"""The number of misbehaving peers that are remembered to avoid repeated warnings. At this number, all are forgotten."""


class EventLogger:
    """The rate-limited event log of one node."""

    def __init__(self, logger: logging.Logger, now_s: Callable[[], float] = time.monotonic) -> None:
        self._log = logger
        self._now_s = now_s
        self._misbehavior_logged_at: dict[Incarnation, float] = {}
        self._window_started_at = -WINDOW_S
        self._count = self._suppressed_count = 0

    def log(self, event: EngineEvent) -> None:
        """Log the event if its type has a log message. Also report crashed and lost jobs to error trackers."""
        extra = None
        if isinstance(event, JobFinished):
            report_finished(event)
            extra = {JOB_FINISHED: True}
        log_line = format_event(event)
        if log_line is not None and self._log.isEnabledFor(log_line[0]) and not self._should_suppress(event):
            self._log.log(*log_line, extra=extra)

    def warn(self, text: str) -> None:
        """Log a warning unless the rate limit is exceeded. Use this for warnings that a peer can trigger often."""
        if not self._count_and_check_limit(self._now_s()):
            self._log.warning("%s", printable(text))

    def close(self) -> None:
        """Log how many log lines the rate limit has suppressed, if any, and reset that count."""
        if self._suppressed_count:
            self._log.warning("! cluster log lines were suppressed count=%d", self._suppressed_count)
            self._suppressed_count = 0

    def _should_suppress(self, event: EngineEvent) -> bool:
        if type(event) not in RATE_LIMITED_EVENTS:
            return False
        now = self._now_s()
        if isinstance(event, PeerMisbehaved) and self._check_recently_logged(event.peer, now):
            return True
        return self._count_and_check_limit(now)

    def _count_and_check_limit(self, now: float) -> bool:
        """Count one log line, and return whether the rate limit for the current period is now exceeded."""
        if now - self._window_started_at >= WINDOW_S:
            self.close()
            self._window_started_at, self._count = now, 0
        self._count += 1
        if self._count <= LINES_MAX_COUNT:
            return False
        if not self._suppressed_count:
            self._log.warning(
                "! too many cluster log lines; suppressing the rest of this time window: max_lines=%d window_s=%d",
                LINES_MAX_COUNT,
                WINDOW_S,
            )
        self._suppressed_count += 1
        return True

    def _check_recently_logged(self, peer: Incarnation, now: float) -> bool:
        """Return whether a warning about this peer was logged in the last `WINDOW_S`. If not, record one at `now`."""
        if now - self._misbehavior_logged_at.get(peer, -WINDOW_S) < WINDOW_S:
            return True
        if len(self._misbehavior_logged_at) >= MISBEHAVED_MAX_COUNT:
            self._misbehavior_logged_at.clear()
        self._misbehavior_logged_at[peer] = now
        return False
