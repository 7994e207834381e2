"""The items of batch tasks that a slot pool of this worker holds, and the slots for which they count."""

from collections import Counter
from collections.abc import Iterable

from zhero._model.schema.batching import slots_for
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import Run


class HeldItems:
    """Counts the assigned jobs that may share a call (see `_model/schema/batching.py`).

    Attributes:
        counts: The number of items by primary, task and batch size. Zero counts are omitted.
    """

    def __init__(self) -> None:
        self.counts: dict[tuple[Incarnation, str, int], int] = {}

    def add(self, primary: Incarnation, runs: Iterable[Run], change: int) -> None:
        """Add `change` for each of the runs that is an item."""
        kinds = [(run.header.task, run.batching.size) for run in runs if run.batching is not None]
        for (task, size), run_count in Counter(kinds).items() if kinds else ():
            if count := self.counts.pop((primary, task, size), 0) + change * run_count:
                self.counts[primary, task, size] = count

    @property
    def primaries(self) -> list[Incarnation]:
        return list({primary: None for primary, _, _ in self.counts})

    def shared_count(self, primary: Incarnation | None = None) -> int:
        """Return by how much the items of one primary, or of all, exceed the slots for which they count."""
        totals: Counter[tuple[str, int]] = Counter()
        for (source, task, size), count in self.counts.items():
            if primary is None or source == primary:
                totals[task, size] += count
        return sum([count - slots_for(count, size) for (_, size), count in totals.items()])


class SlotBudget:
    """The free slots that the jobs of one assignment may use. A slot admits one job, or the items of one call."""

    def __init__(self, free_count: int) -> None:
        self.free_count = free_count
        self._room: dict[str, int] = {}  # by task, the further items that fit into its last slot

    def take(self, run: Run) -> bool:
        """Make room for a run, and return False if there is none."""
        task = run.header.task
        if run.batching is not None and self._room.get(task, 0) > 0:
            self._room[task] -= 1
            return True
        if self.free_count <= 0:
            return False
        self.free_count -= 1
        if run.batching is not None:
            self._room[task] = run.batching.size - 1
        return True
