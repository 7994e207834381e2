"""Checks that a job starts afresh exactly when a run has raised `Continue` (guarantees P3 and P9)."""

from collections import Counter

from zhero._model.schema.cleanups import is_cleanup
from zhero._model.schema.continuations import continuation_of, fresh_start_in
from zhero._model.schema.values import Run

from ..coverage import count_exemption
from ..trace import InvariantViolation
from .job_history import JobHistories, JobHistory, ObservedRun
from .staleness import Staleness


def generation_of(run: Run) -> int:
    return continuation_of(run.header.carried).generation


class GenerationChecker:
    """A checker that verifies the generation with which each run starts."""

    def __init__(self, histories: JobHistories, staleness: Staleness, coverage: Counter[str]) -> None:
        self._histories = histories
        self._staleness = staleness
        self._coverage = coverage

    def on_run_start(self, history: JobHistory, run: Run, at_us: int) -> None:
        """Check a starting run. Call this before the run is recorded.

        Raises:
            InvariantViolation: No run has asked for this generation, it begins with old state, or a later one has
                begun.
        """
        generation = generation_of(run)
        is_new = all(generation_of(earlier.run) != generation for earlier in history.runs)
        if generation and is_new and not is_cleanup(run.header):  # A cleanup job begins in that of the cancelled job.
            if not any(
                _has_continued(earlier) and generation_of(earlier.run) == generation - 1 for earlier in history.runs
            ):
                raise InvariantViolation(f"P3: no run has asked for generation {generation}", run.job)
            if run.checkpoint or run.tries != 1:
                raise InvariantViolation(f"P3: generation {generation} began with old steps or used retries", run.job)
            self._coverage["job started afresh"] += 1
        later = next((earlier for earlier in history.runs if generation_of(earlier.run) > generation), None)
        # A later enqueue call with the same id creates a new job.
        if later is None or len(history.enqueues) > 1:
            return
        backups = self._histories.backups(history)
        exemption = self._staleness.find_separation(later.at_us) or self._staleness.find_loss(
            later.at_us, backups, at_us
        )
        if not exemption:
            raise InvariantViolation(f"P9: a job went back to generation {generation}", run.job)
        count_exemption(self._coverage, "P9: a job went back to an earlier generation", exemption)


def _has_continued(observed: ObservedRun) -> bool:
    return observed.report is not None and fresh_start_in(observed.report.outcome.result) is not None
