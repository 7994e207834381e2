"""The filters of a listing that depend only on a job's header, evaluated once for each header of packed jobs."""

from collections.abc import Iterator, Sequence
from itertools import batched

from zhero._model.rules.matcher import Matcher
from zhero._model.schema.ids import JobId

from ..shard.shard import Shard

STEP_COST = 4_000
"""The work in one iteration of the event loop. The unit is about a microsecond."""
_PART_COUNT = 500
_PACKED_JOBS_PER_COST, _HEADER_COST = 5, 2


class HeaderFilter(dict[bytes, bool]):
    """Whether the jobs of one shard match, by the first four bytes of a packed job. A header is examined on demand."""

    def __init__(self, shard: Shard, matcher: Matcher) -> None:
        super().__init__()
        self._shard, self._matcher = shard, matcher
        self._cost = 0

    def __missing__(self, prefix: bytes) -> bool:
        shard = self._shard
        self._cost += _HEADER_COST
        self[prefix] = matches = self._matcher.matches_header(
            shard.jobs.headers.header_of(prefix), shard.queue.policies
        )
        return matches

    def narrow(self, jobs: Sequence[JobId], found: list[JobId]) -> Iterator[None]:
        """Add the matching `jobs` to `found`. Yield whenever the event loop must run."""
        for part in batched(jobs, _PART_COUNT, strict=False):
            ready, delayed = self._shard.jobs.ready.get, self._shard.jobs.delayed.get
            found += [
                job
                for job in part
                if (self[packed[:4]] if (packed := ready(job) or delayed(job)) else self._matches_record(job))
            ]
            self._cost += len(part) // _PACKED_JOBS_PER_COST
            if self._cost > STEP_COST:
                self._cost = 0
                yield

    def _matches_record(self, job: JobId) -> bool:
        shard = self._shard
        self._cost += _HEADER_COST
        record = shard.jobs.peek_record(job) or shard.dead.get(job)
        return record is not None and self._matcher.matches_header(record.header, shard.queue.policies)
