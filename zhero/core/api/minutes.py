"""Per-minute counts of finished jobs, for the dashboard's chart of the last hour.

The counts are derived from each task's running totals: at the end of each minute, the previous totals are subtracted
from the current totals. The last `MINUTES_COUNT` minutes are kept. A minute stores only the tasks whose totals changed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

MINUTES_COUNT = 60
MINUTE_MS = 60_000

_Counts = dict[str, tuple[int, int]]


class MinuteHistory:
    """The numbers of succeeded and failed jobs in each minute of the last hour, derived from the tasks' `counters`."""

    def __init__(self, counters: Mapping[str, Mapping[str, int]], now_ms: int) -> None:
        self._counters = counters
        self._minute = now_ms // MINUTE_MS
        self._baseline: _Counts = {}
        self._history: deque[_Counts] = deque(maxlen=MINUTES_COUNT - 1)

    def advance(self, now_ms: int) -> None:
        """Add the job counts of each completed minute to the history.

        Call this method at least once a minute while jobs are finishing.
        """
        passed = now_ms // MINUTE_MS - self._minute
        if passed <= 0:
            return
        self._minute += passed
        self._history.append(self._current_minute())
        self._history.extend([{}] * min(passed - 1, MINUTES_COUNT))
        self._baseline = self._totals()

    def counts_for(self, task: str, now_ms: int) -> list[int]:
        """Return how many jobs succeeded and failed in each minute, starting with the current minute.

        The list is flat: `[succeeded, failed, succeeded, failed, ...]`.

        An empty `task` sums the counts of all tasks.
        """
        self.advance(now_ms)
        flattened: list[int] = []
        for minute in (self._current_minute(), *reversed(self._history)):
            counts = [minute.get(task, (0, 0))] if task else minute.values()
            flattened += [sum(pair[0] for pair in counts), sum(pair[1] for pair in counts)]
        return flattened

    def _totals(self) -> _Counts:
        return {task: (counts["succeeded"], counts["dead"]) for task, counts in self._counters.items()}

    def _current_minute(self) -> _Counts:
        """Return the succeeded and failed counts of each task since the start of the current minute."""
        baseline = self._baseline
        changed = [(task, now, baseline.get(task, (0, 0))) for task, now in self._totals().items()]
        return {
            task: (now[0] - previous[0], now[1] - previous[1]) for task, now, previous in changed if now != previous
        }
