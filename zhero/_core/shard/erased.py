"""Find the jobs, results and headers of a shard that erasures remove (see `_model/rules/erasures.py`)."""

from collections.abc import Iterator
from itertools import batched

from zhero._model.rules.erasures import Erasures, call_time_ms, spared_version
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import CarriedHeaders
from zhero._model.schema.records import Chunk, JobRecord, StoredResult
from zhero._model.schema.values import Header

from .shard import Shard

PACKED_COUNT = 20_000
"""The number of packed jobs that are examined in one iteration of the event loop."""
RECORDS_COUNT = 2_000
"""The same for records and results."""
HEADERS_COUNT = 500
"""The same for headers, whose tags must be hashed."""


class Matcher:
    """Applies erasures to the jobs of one node.

    Args:
        offset_ms: The node's wall clock minus its engine clock.
    """

    def __init__(self, erasures: Erasures, offset_ms: int) -> None:
        self._erasures = erasures
        self._offset_ms = offset_ms

    def version_of(self, record: JobRecord) -> int:
        """Return the version of the erasure that removes a job, or 0. A workflow or broadcast takes its parts along."""
        step, carried = record.header.step, record.header.carried
        if step is None:
            return self._version_of(record.parent or record.job, carried, record.enqueued_at_ms)
        return max(self._version_of(job, carried, record.enqueued_at_ms) for job in (record.job, step.flow))

    def _version_of(self, job: JobId, carried: CarriedHeaders, enqueued_at_ms: int) -> int:
        return self._erasures.version_of(job, carried, call_time_ms(carried, enqueued_at_ms) + self._offset_ms)

    def may_match(self, header: Header) -> bool:
        return bool(header.carried) and self._erasures.latest_of_tags(header.carried) > spared_version(header.carried)

    def _removes_result(self, result: StoredResult) -> bool:
        return self._version_of(result.job, result.labels, result.at_ms - result.age_ms) > 0

    def touches(self, chunk: Chunk) -> bool:
        """Return whether a chunk has an erased job or result."""
        if any(map(self.version_of, (*chunk.records, *chunk.dead))) or any(map(self._removes_result, chunk.results)):
            return True
        headers = {number.to_bytes(4): header for number, header in enumerate(chunk.headers)}
        prefixes, by_job = {key for key, header in headers.items() if self.may_match(header)}, self._erasures.by_job
        return bool(prefixes or by_job) and any(
            self._version_of(job, headers[packed[:4]].carried, int.from_bytes(packed[4:10]))
            for job, packed in (*chunk.ready, *chunk.delayed)
            if packed[:4] in prefixes or job in by_job
        )

    # Each of the following generators yields whenever the event loop must run. The shard may change meanwhile.

    def _prefixes(self, shard: Shard, found: set[bytes]) -> Iterator[list[JobId]]:
        for numbers in batched(range(len(headers := shard.jobs.headers.by_number)), HEADERS_COUNT, strict=False):
            found.update([number.to_bytes(4) for number in numbers if self.may_match(headers[number])])
            yield []

    def candidates(self, shard: Shard) -> Iterator[list[JobId]]:
        """Yield the unfinished and failed jobs that may be erased. `version_of` decides."""
        store, prefixes = shard.jobs, set[bytes]()
        yield from self._prefixes(shard, prefixes)
        packed = [*store.ready, *store.delayed] if prefixes else []
        recorded = [*store.recorded_jobs(), *store.dead]
        # Running jobs go first, because they can enqueue further jobs.
        for jobs in batched(dict.fromkeys([*recorded, *self._erasures.by_job]), RECORDS_COUNT, strict=False):
            yield [job for job in jobs if (record := store.find_record(job)) is not None and self.version_of(record)]
        for first in range(0, len(packed), PACKED_COUNT):
            ready, delayed = store.ready, store.delayed
            yield [  # A job that is no longer packed has got a record, or has finished.
                job
                for job in packed[first : first + PACKED_COUNT]
                if (data := ready.get(job) or delayed.get(job)) is None or data[:4] in prefixes
            ]

    def results(self, shard: Shard) -> Iterator[list[JobId]]:
        """Yield the finished jobs whose stored outcomes are erased."""
        store = shard.results
        for jobs in batched(store.with_outcomes(), RECORDS_COUNT, strict=False):
            sources = [(job, source) for job in jobs if (source := store.source_of(job)) is not None]
            yield [job for job, (labels, at_ms, _) in sources if self._version_of(job, labels, at_ms)]

    def clear_headers(self, shard: Shard) -> Iterator[list[JobId]]:
        """Remove the erased tags from the shard's table of headers, unless a job still has them."""
        store, unused = shard.jobs, set[bytes]()
        yield from self._prefixes(shard, unused)
        if not unused:
            return
        used, jobs = store.headers.watch_use(), [*store.ready, *store.delayed]
        used.update([packed[:4] for packed in store.in_flight_jobs.values()])
        for first in range(0, len(jobs), PACKED_COUNT):
            ready, delayed, in_flight = store.ready, store.delayed, store.in_flight_jobs
            part = jobs[first : first + PACKED_COUNT]
            used.update([(ready.get(job) or delayed.get(job) or in_flight.get(job, b""))[:4] for job in part])
            yield []
        store.headers.clear(unused - used)
