"""Collect the starts, progress updates and results of jobs until the driver fetches them."""

import asyncio
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import PROGRESS_TEXT_MAX_LENGTH
from zhero._model.schema.values import Progress, ProgressReport, Run, RunReport, Status, interrupted_report
from zhero._model.schema.waits import MemoryWait
from zhero._model.views.redaction import redactor_of_steps
from zhero._system.concurrency.loops import call_on_loop

from .batch_calls import BatchRun, jobs_of
from .context import PROGRESS_INTERVAL_S, RunningJob
from .results import redact_progress
from .slots import ActiveRun

REPORT_DELAY_S = 0.004
"""Time for which a pool that has enough prefetched jobs collects its reports, so that they share one driver step."""
CALL_START_DELAY_S = 0.1
"""Time after which the start of a batch task's call is reported. The primary needs less work for a job without it."""
CROWDED_COUNT = 32
"""Number of running coroutines from which their reports are collected, although the next job could block the loop."""


class Reports:
    """The reports that the driver has not fetched yet.

    Args:
        active: A live view of the running jobs.
        wake: Notifies the driver of new reports. It is not called again until the driver has fetched the reports.

    Attributes:
        is_wake_pending: Whether the driver will fetch the reports without another notification.
        oldest_at: When the oldest report was made, or 0. The driver resets this time.
    """

    def __init__(self, active: Mapping[JobId, ActiveRun], wake: Callable[[], None]) -> None:
        self.started: list[JobId] = []
        self.finished: list[RunReport] = []
        self.returned: list[Run] = []
        self.has_progress = self.is_wake_pending = False
        self.oldest_at = 0.0
        self._loop = asyncio.get_running_loop()
        self._active = active
        self._wake = wake
        self._progress: dict[JobId, tuple[RunningJob, Progress]] = {}  # updates not yet taken; written by any thread
        self._changed: dict[JobId, ActiveRun] = {}  # the runs whose `progress` has not been taken
        self._progress_lock = threading.Lock()
        self._new_calls: dict[JobId, tuple[BatchRun, asyncio.TimerHandle]] = {}  # whose start is not reported yet
        self._report_timer: asyncio.TimerHandle | None = None

    def close(self) -> None:
        if self._report_timer is not None:
            self._report_timer.cancel()
        for _, timer in self._new_calls.values():
            timer.cancel()

    def add_started(self, active: ActiveRun) -> None:
        active.is_start_reported = True
        if type(run := active.run) is BatchRun:
            self._new_calls[run.job] = run, self._loop.call_later(CALL_START_DELAY_S, self.end_start_delay, run)
            return
        self.started.append(run.job)
        if self.is_wake_pending:
            return
        if _may_end_soon(active):
            self._wake_later()
        elif not self._collects_reports(active):
            self._wake_once()

    def end_start_delay(self, call: BatchRun, *, has_succeeded: bool = False) -> None:
        """Report the start of a call's jobs, unless that has been done or their results will imply it."""
        if (found := self._new_calls.pop(call.job, None)) is not None:
            found[1].cancel()
            if not has_succeeded:
                self.started += call.items
                self._wake_once()

    def add_finished(self, report: RunReport) -> None:
        self.finished.append(report)
        self._wake_once()

    def add_returned(self, run: Run) -> None:
        """Add a job that has not started, and goes back to its primary."""
        self.returned.append(run)
        self._wake_once()

    def take_returned(self, can_return: Callable[[JobId], bool]) -> list[JobId]:
        """Return the jobs from `add_returned` that `can_return` accepts. The others are reported as not started."""
        runs, self.returned, self.is_wake_pending = self.returned, [], False
        self.finished += [interrupted_report(run, has_started=False) for run in runs if not can_return(run.job)]
        return [run.job for run in runs if can_return(run.job)]

    def add_succeeded(self, active: ActiveRun, report: RunReport) -> None:
        """Add the report of a plain success, which may wait for further reports."""
        self.finished.append(report)
        # The outcome of a thread has already waited for its batch.
        can_wait = active.is_start_reported and active.worker is not None
        if not (self.is_wake_pending or (can_wait and self._collects_reports(active))):
            self._wake_once()

    def add_progress(self, running: RunningJob, progress: Progress) -> None:
        """Store a progress update from any thread. Implements `ProgressCallback`."""
        with self._progress_lock:
            is_first = not self._progress
            self._progress[running.run.job] = running, progress
        if is_first:
            call_on_loop(self._loop, lambda: self._loop.call_later(PROGRESS_INTERVAL_S, self._flag_progress))

    def last_progress(self, active: ActiveRun) -> ProgressReport | None:
        """Return the last progress of a run that has ended, or None if it has reported none."""
        with self._progress_lock:
            reporter, progress = self._progress.pop(active.run.job, (None, None))
        if reporter is active and progress is not None:
            _show(active, progress)
        return replace(latest, wait=None) if (latest := _latest_report(active)).has_progress else None

    def add_wait(self, active: ActiveRun, wait: MemoryWait | None) -> None:
        """Report what a job waits for in memory, or None when it continues."""
        active.progress = replace(_latest_report(active), wait=wait)
        self._changed[active.run.job] = active
        self._flag_progress()

    def _flag_progress(self) -> None:
        self.has_progress = True
        self._wake_once()

    def _wake_once(self) -> None:
        if not self.is_wake_pending:
            self.is_wake_pending = True
            self.oldest_at = self.oldest_at or time.monotonic()
            self._wake()

    def _collects_reports(self, active: ActiveRun) -> bool:
        """Return whether a job's report can wait for `REPORT_DELAY_S`. If so, wake the driver after that time."""
        slots = active.slots
        if not slots.queue or not 0 < slots.prefetch.count < 2 * len(slots.queue):
            return False  # the pool needs more jobs now
        # A coroutine that blocks the loop would hold the report back. Among many coroutines, any of them could do that.
        if slots.active_count < CROWDED_COUNT and (active.handler.mode == "async" or not slots.is_next(active.handler)):
            return False
        self.oldest_at = self.oldest_at or time.monotonic()
        self._wake_later()
        return True

    def _wake_later(self) -> None:
        if self._report_timer is None:
            self._report_timer = self._loop.call_later(REPORT_DELAY_S, self._on_report_timer)

    def _on_report_timer(self) -> None:
        self._report_timer = None
        if self.started or self.finished:
            self._wake_once()

    def unreported_jobs(self) -> set[JobId]:
        """Return the ids of the jobs whose start or result the driver has not fetched yet."""
        items = [job for call, _ in self._new_calls.values() for job in call.items]
        return {*self.started, *items, *(report.job for report in self.finished)}

    def take_started(self) -> list[JobId]:
        """Return the ids of the jobs that have started since the last call of this method.

        A job that has already succeeded is not included, because its result implies the start. A job in a child process
        starts when the child has imported the task.
        """
        taken, self.started = self.started, []
        if self.finished:
            succeeded = {report.job for report in self.finished if report.outcome.status is Status.SUCCEEDED}
            taken = [job for job in taken if job not in succeeded]
        self.is_wake_pending = False
        return taken

    def take_finished(self) -> list[RunReport]:
        taken, self.finished = self.finished, []
        self.is_wake_pending = False
        return taken

    def take_progress(self) -> dict[JobId, ProgressReport]:
        """Return the latest report of each running job whose progress or wait has changed since the last call."""
        with self._progress_lock:
            updates, self._progress = self._progress, {}
        self.has_progress = self.is_wake_pending = False
        changed, self._changed = self._changed, {}
        for job, (reporter, progress) in updates.items():
            if (active := self._active.get(job)) is not None and active is reporter:
                _show(active, progress)
                changed[job] = active
        running = [active for active in changed.values() if not active.is_finished]
        return {job: active.progress for active in running for job in jobs_of(active.run)}


def _may_end_soon(active: ActiveRun) -> bool:
    """Return whether a job in a thread will probably end within `REPORT_DELAY_S`. Its result then implies its start."""
    prefetch = active.slots.prefetch
    is_urgent = prefetch.urgent_at >= active.taken_at
    return active.worker is None and prefetch.count > 0 and prefetch.mean_s < REPORT_DELAY_S and not is_urgent


def _show(active: ActiveRun, progress: Progress) -> None:
    """Set the progress of a run, without its sensitive values."""
    is_sensitive = bool(progress.text) and active.is_sensitive()
    shown = redact_progress(progress, active.run.params, active.sensitive) if is_sensitive else progress
    if shown.text and (secrets := redactor_of_steps(active.run.checkpoint, is_sensitive)) is not None:
        text = secrets.redact(shown.text, "end" if len(shown.text) >= PROGRESS_TEXT_MAX_LENGTH else "")
        shown = replace(shown, text=text[:PROGRESS_TEXT_MAX_LENGTH])
    active.progress = ProgressReport(shown.done, shown.total, shown.text, _latest_report(active).wait)


def _latest_report(active: ActiveRun) -> ProgressReport:
    return getattr(active, "progress", None) or ProgressReport(0, has_progress=False)
