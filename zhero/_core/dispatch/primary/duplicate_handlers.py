"""Keeps a merge from repeating the `on_failure` job of a failure that two copies of a shard have recorded separately.

That happens when a worker reports to a primary and then to its successor. The two `on_failure` jobs have one id but
different origins, so the origins cannot show that one of them has finished.
"""

from collections.abc import Container, Mapping

from zhero._model.schema.ids import JobId, failure_job_id
from zhero._model.schema.records import Chunk

from ...shard.lineage import covers
from ...shard.shard import Shard


class DuplicateHandlers:
    """The `on_failure` jobs of one merge into `target`, whose source includes the logs in `source_logs`.

    `common` has the jobs of the source that no chunk contains.
    """

    def __init__(self, target: Shard, source_logs: Mapping[int, int], common: Container[JobId] = ()) -> None:
        lineage = target.lineage
        # A damaged or half-merged copy covers no origin. It may lack a job that has not finished.
        self._handlers = {
            failure_job_id(job, record.attempt)
            for job, record in (target.dead.items() if source_logs else ())
            if (origin := lineage.origins.get(job)) and covers(lineage.known, origin) and covers(source_logs, origin)
        }
        self._on_one_side = {job for job in self._handlers if (job in target) != (job in common)}
        self._shared: list[JobId] = []

    def collect(self, chunk: Chunk) -> None:
        """Record the failures and the `on_failure` jobs in a chunk of the source."""
        if self._handlers:
            self._on_one_side ^= self._handlers.intersection([*chunk.jobs, *[record.job for record in chunk.dead]])
            self._shared += [failure_job_id(record.job, record.attempt) for record in chunk.dead]

    def finished(self) -> list[JobId]:
        """Return the `on_failure` jobs that one side lacks, although it has created them together with the failure."""
        return [job for job in self._shared if job in self._on_one_side]
