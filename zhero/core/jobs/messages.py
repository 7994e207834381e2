"""The index of the jobs that store messages, with which listings and counts leave them out without a scan.

The index is derived from the jobs' headers, so it is neither stored nor sent.
"""

from collections import deque
from collections.abc import Callable, Iterable

from ..schema.ids import JobId


class MessageIndex:
    """The unfinished jobs of `MESSAGE_TASK` in one shard."""

    def __init__(self, is_live: Callable[[JobId], bool]) -> None:
        self._is_live = is_live
        self._jobs: set[JobId] = set()
        self._order: deque[JobId] = deque()

    def add(self, jobs: Iterable[JobId]) -> None:
        """Index jobs that have just been stored."""
        for job in jobs:
            if job not in self._jobs:
                self._jobs.add(job)
                self._order.append(job)
                # Finishing a job does not touch the index. Checking two entries for each new one keeps it bounded.
                self._check_oldest()
                self._check_oldest()

    def live(self) -> set[JobId]:
        return set(filter(self._is_live, self._jobs))

    def _check_oldest(self) -> None:
        if self._is_live(self._order[0]):
            self._order.rotate(-1)
        else:
            self._jobs.remove(self._order.popleft())
