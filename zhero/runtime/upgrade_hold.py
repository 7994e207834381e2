"""Keeps the reports that zhero 0.4.0 would misread on their worker, until the cluster has no such member.

The job counts as running meanwhile, so nothing repeats and no old node takes it over. It occupies no worker slot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

from ..core.schema.continuations import FRESH_START_PREFIX
from ..core.schema.ids import JobId
from ..core.schema.stored_output import RESULT_WITH_OUTPUT_PREFIX, without_output
from ..core.schema.values import RunReport

EXTRA_CAPACITY_MAX_COUNT = 1_000
"""For how many held reports the node accepts further jobs. With more, it leaves new jobs to other members."""

_REDUCTIONS: dict[bytes, Callable[[RunReport], RunReport]] = {
    # An old primary takes the report for a suspension, so the job repeats its last run, as after an interruption.
    FRESH_START_PREFIX: lambda report: report,
    # The job keeps its return value, and loses its stored output.
    RESULT_WITH_OUTPUT_PREFIX: lambda report: replace(report, outcome=without_output(report.outcome)),
}
"""The beginnings of the results that need this release, each with the form of its report that cannot wait longer."""
_PREFIXES = tuple(_REDUCTIONS)


class UpgradeHold:
    """The reports that wait for the end of an upgrade. Use it only on the node's event loop.

    Args:
        has_old_members: Returns whether the cluster has a member with the previous release.
    """

    def __init__(self, has_old_members: Callable[[], bool], logger: logging.Logger) -> None:
        self._has_old_members = has_old_members
        self._log = logger
        self.held: dict[JobId, RunReport] = {}
        self._urgent: set[JobId] = set()
        self._is_stopping = self._has_warned = False

    @property
    def extra_capacity(self) -> int:
        """How many of the engine's assigned jobs must not count against the executor's capacity."""
        return min(len(self.held), EXTRA_CAPACITY_MAX_COUNT)

    def filter_reports(self, reports: list[RunReport]) -> list[RunReport]:
        """Return the reports that the engine can have now, and keep the others."""
        if not self._has_old_members():
            return reports
        if self._is_stopping:
            return [_reduce(report) for report in reports]
        self.held.update({report.job: report for report in reports if report.outcome.result.startswith(_PREFIXES)})
        if self.held and not self._has_warned:
            self._has_warned = True
            self._log.warning(
                "! jobs wait at the end of their runs until no member runs zhero 0.4.0: finish the upgrade"
            )
        return [report for report in reports if report.job not in self.held]

    def take_released(self) -> list[RunReport]:
        """Remove and return the reports whose wait is over, or that cannot wait longer."""
        if not self._has_old_members():
            released, self.held = [*self.held.values()], {}
        else:
            released = [_reduce(self.held.pop(job)) for job in [*(self.held if self._is_stopping else self._urgent)]]
        self._urgent.clear()
        return released

    def handle_stop(self, job: JobId) -> bool:
        """Release the report of a job that the engine wants to stop. Return False if it is not held."""
        if job in self.held:
            self._urgent.add(job)
        return job in self.held

    def handle_shutdown(self) -> None:
        self._is_stopping = True


def _reduce(report: RunReport) -> RunReport:
    reduce = next((it for prefix, it in _REDUCTIONS.items() if report.outcome.result.startswith(prefix)), None)
    return report if reduce is None else reduce(report)
