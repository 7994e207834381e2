"""Per-minute counts of finished jobs, for the chart of the last hour.

Jobs are not counted a second time here. At the end of each minute, the task counters are compared with their previous
values. The history holds `MINUTES_COUNT` minutes, each with only the tasks whose counters changed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

MINUTES_COUNT = 60
MINUTE_MS = 60_000

_Ended = dict[str, tuple[int, int]]


class Minutes:
    """The per-minute history of `counters`, which maps task names to counts by counter name."""

    def __init__(self, counters: Mapping[str, Mapping[str, int]], now_ms: int) -> None:
        self._counters = counters
        self._minute = now_ms // MINUTE_MS
        self._before: _Ended = {}
        self._over: deque[_Ended] = deque(maxlen=MINUTES_COUNT - 1)

    def notice(self, now_ms: int) -> None:
        """Close the minutes that have passed. Call this at least once a minute while jobs are finishing."""
        passed = now_ms // MINUTE_MS - self._minute
        if passed <= 0:
            return
        self._minute += passed
        self._over.append(self._ended())
        self._over.extend([{}] * min(passed - 1, MINUTES_COUNT))
        self._before = self._all()

    def listed(self, task: str, now_ms: int) -> list[int]:
        """Return the succeeded and failed counts of each minute as one flat list, current minute first.

        An empty `task` sums the counts of all tasks.
        """
        self.notice(now_ms)
        told: list[int] = []
        for ended in (self._ended(), *reversed(self._over)):
            counts = [ended.get(task, (0, 0))] if task else ended.values()
            told += [sum(it[0] for it in counts), sum(it[1] for it in counts)]
        return told

    def _all(self) -> _Ended:
        return {task: (counts["succeeded"], counts["dead"]) for task, counts in self._counters.items()}

    def _ended(self) -> _Ended:
        """Return the succeeded and failed counts of each task since the start of the current minute."""
        before = self._before
        changed = [(task, now, before.get(task, (0, 0))) for task, now in self._all().items()]
        return {task: (now[0] - was[0], now[1] - was[1]) for task, now, was in changed if now != was}
