"""An estimate of when a job behind a rate limit will start."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import groupby, islice

from zhero._model.schema.ids import JobId
from zhero._model.schema.waits import Wait

from .permits import PermitPool

RANKED_MAX_COUNT = 10_000
"""The number of jobs that are ranked for each limit. All later jobs get the time of the next rank."""


class StartForecast:
    """Ranks the jobs that wait for rate limits. An instance caches the ranks, so use it for one query."""

    def __init__(self) -> None:
        self._ranks: dict[PermitPool, tuple[dict[JobId, int], int]] = {}

    def postpone(self, wait: Wait, pool: PermitPool, job: JobId, is_ready: Callable[[JobId], bool]) -> Wait:
        """Return the wait of the limit's next job, extended by the intervals that the jobs ahead of `job` take."""
        if wait.cause != "rate":
            return wait
        if pool not in self._ranks:
            line = list(islice(_in_expected_order(pool), RANKED_MAX_COUNT))
            ranks = {other: rank for rank, other in enumerate(filter(is_ready, line))}
            self._ranks[pool] = ranks, len(ranks) if len(line) == RANKED_MAX_COUNT else 0
        ranks, default = self._ranks[pool]
        return replace(wait, until_ms=wait.until_ms + ranks.get(job, default) * pool.interval_us // 1_000)


def _in_expected_order(pool: PermitPool) -> Iterator[JobId]:
    """Yield the jobs that wait for a pool: higher priorities first, and the lanes of one priority in turns."""
    kinds = sorted(pool.waiting, key=lambda kind: -kind.priority)
    for _, equals in groupby(kinds, key=lambda kind: kind.priority):
        lanes = [iter(lane.jobs) for kind in equals for lane in islice(pool.waiting[kind], RANKED_MAX_COUNT)]
        while lanes:
            turn = [(lane, job) for lane in lanes if (job := next(lane, None)) is not None]
            lanes = [lane for lane, _ in turn]
            yield from (job for _, job in turn)
