"""Collect what a job does during one attempt, for the job history: its last log lines and the jobs that it enqueues.

Log records are observed through the record factory of `logging`. A handler on the root logger would miss loggers that
do not propagate, and would turn the application's `logging.basicConfig` into a no-op.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Literal

from zhero._model.schema.ids import JobId

if TYPE_CHECKING:
    from collections.abc import Callable

    from zhero._model.views.redaction import Redactor

LOG_LINES_MAX_COUNT = 50
"""The number of log lines that are kept for each attempt. The last lines are kept."""
LOG_LINE_MAX_LENGTH = 1_000
"""The number of characters that are kept of each log line."""
CHILDREN_MAX_COUNT = 1_000
"""The number of enqueued jobs for which an attempt is recorded as their origin. The first jobs are kept."""

_install_lock = threading.Lock()
_installed: list[object] = []


class AttemptNotes:
    """The log lines and the enqueued jobs of one attempt. The lines are not redacted yet."""

    __slots__ = ("_lines", "_record", "children", "is_closed")

    def __init__(self) -> None:
        self.children: list[JobId] = []
        self.is_closed = False  # an asyncio task that the job has started can log after the job has finished
        self._lines: deque[str] = deque(maxlen=LOG_LINES_MAX_COUNT)
        self._record: deque[logging.LogRecord] = deque()

    def add_record(self, record: logging.LogRecord) -> None:
        """Add a log record. It is formatted later, so that the application's filters can still redact it."""
        if not self.is_closed:
            self._format_record()
            self._record.append(record)

    def add_line(self, level: str, text: str) -> None:
        """Add a line that is already formatted."""
        if not self.is_closed:
            self._format_record()
            self._lines.append(f"{level} {text}"[:LOG_LINE_MAX_LENGTH])

    def add_children(self, jobs: Iterable[tuple[JobId, bytes]]) -> None:
        """Record that the attempt has enqueued these jobs."""
        for job, _ in jobs:
            if self.is_closed or len(self.children) >= CHILDREN_MAX_COUNT:
                return
            self.children.append(job)

    def close(self) -> list[str]:
        """Stop collecting, and return the log lines."""
        self.is_closed = True
        self._format_record()
        return list(self._lines)

    def shared_by(self, job_count: int, redactor: Redactor | None) -> AttemptNotes:
        """Close the notes of a call of a batch task, and return those for each of its jobs."""
        notes = AttemptNotes()
        for line in self.close():
            cut: Literal["end", ""] = "end" if len(line) >= LOG_LINE_MAX_LENGTH else ""
            notes._lines.append(line if redactor is None else redactor.redact(line, cut))
        # Among several jobs, none is known to be the origin of a job that the call has enqueued.
        notes.children = self.children if job_count == 1 else []
        return notes

    def _format_record(self) -> None:
        try:
            record = self._record.popleft()
        except IndexError:
            return
        try:
            text = vars(record).get("message") or record.getMessage()
        except Exception:  # `logging` reports the wrong arguments itself.
            text = "(the log message cannot be formatted)"
        if record.exc_info and record.exc_info[0] is not None:
            text = f"{text} ({record.exc_info[0].__name__})"
        self._lines.append(f"{record.levelname} {record.name}: {text}"[:LOG_LINE_MAX_LENGTH])


def observe_log_records(current_notes: Callable[[], AttemptNotes | None]) -> None:
    """Add each future log record to the notes that `current_notes` returns. Calling this again has no effect."""
    with _install_lock:
        previous = logging.getLogRecordFactory()
        if previous in _installed:
            return

        def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
            record = previous(*args, **kwargs)
            # zhero's own lines describe other jobs, which the node handles while this job calls it. An application's
            # factory may wrap an earlier `make_record`, which is then no longer the last one installed.
            if record.name != "zhero" and make_record is _installed[0] and (notes := current_notes()) is not None:
                notes.add_record(record)
            return record

        _installed[:] = [make_record]
        logging.setLogRecordFactory(make_record)
