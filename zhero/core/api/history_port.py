"""The state of the engine that the job history reads, and the job counters that a stopping node hands over."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ..dispatch.waiters import COUNTERS
from ..limits import NUMBER_MAX
from .context import Context
from .history_calls import HistoryCalls

INHERITED_MAX_COUNT = 10_000
"""The number of tasks whose counters a node takes over from stopping members."""

Counters = Mapping[str, Mapping[str, int]]
"""The job counters of each task, by task name and counter name."""


class ClusterCounters:
    """This node's share of the cluster's job counters: its own, plus those taken over, minus those handed over.

    Attributes:
        own: The counters of this process.
    """

    def __init__(self, own: Counters) -> None:
        self.own = own
        self._moved: dict[str, dict[str, int]] = {}

    def current(self) -> dict[str, dict[str, int]]:
        """Return this node's share."""
        shares = {task: dict(counts) for task, counts in self.own.items()}
        for task, moved in self._moved.items():
            counts = shares.setdefault(task, dict.fromkeys(COUNTERS, 0))
            for name, count in moved.items():
                counts[name] += count
        return shares

    def take(self) -> dict[str, dict[str, int]]:
        """Return this node's share, and set it to zero."""
        shares = {task: counts for task, counts in self.current().items() if any(counts.values())}
        self._moved = {task: {name: -count for name, count in counts.items()} for task, counts in self.own.items()}
        return shares

    def add(self, counters: Counters) -> None:
        """Take over the counters of a stopping member."""
        for task, counts in counters.items():
            if task in self._moved or len(self._moved) < INHERITED_MAX_COUNT:
                moved = self._moved.setdefault(task, dict.fromkeys(COUNTERS, 0))
                for name in COUNTERS:
                    moved[name] = min(moved[name] + max(0, counts.get(name, 0)), NUMBER_MAX)


class HistoryPort:
    """The parts of the engine that the history may use directly, because they cause no effects.

    Attributes:
        task_specs: The cluster's definition of each task.
        wait_times: The wait time histogram of each task; see `WaitTimes`.
    """

    def __init__(self, context: Context, calls: HistoryCalls, counters: ClusterCounters) -> None:
        self.calls = calls
        self.counters = counters
        self.name_of = context.members.name_of
        self.task_specs = context.members.specs
        self.wait_times: Mapping[str, Sequence[int]] = context.dispatcher.wait_times.by_task
