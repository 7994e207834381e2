"""The record of the jobs that have moved from a node's own shard to the delayed shard (see `calls/transfers.py`).

A shard that includes a job's origin and lacks the job has normally seen it finish (see `lineage.py`). A transferred job
is the exception: it continues in the delayed shard, under a new origin. Meanwhile, an older copy of its first shard may
finish it. Both shards therefore record the transfer, with the job's first origin:

- An own shard keeps the record until it merges a copy that has finished the job. A job that has neither a place in the
  shard nor such a record has therefore finished.
- The delayed shard uses its records to compare the jobs with the members' own shards (see `failover/transferred.py`).

A missing record would make the delayed shard drop an unfinished job. An own shard therefore draws that conclusion only
for the logs of which it is sure to have every record. zhero 0.3.0 kept no records, so a log lacks that status if its
jobs come from a journal of that release.
"""

from collections.abc import Iterable

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk, JobOrigin

TRANSFERRED_MAX_COUNT = 10_000
"""The maximum number of transfers that a shard records. The oldest is forgotten first."""


class TransferredJobs:
    """The transfers of one shard.

    Attributes:
        origins: For each job, the log id and the index of the entry that enqueued it in an own shard. Oldest first.
        complete_logs: The logs whose jobs have never left the shard unfinished, except for those in `origins`.
    """

    __slots__ = ("complete_logs", "origins")

    def __init__(self) -> None:
        self.origins: dict[JobId, tuple[int, int]] = {}
        self.complete_logs: set[int] = set()

    def record(self, jobs: Iterable[JobOrigin]) -> None:
        """Record that these jobs have been transferred."""
        origins = self.origins
        for job, log_id, index in jobs:
            origins[job] = log_id, index
        for job in list(origins)[:-TRANSFERRED_MAX_COUNT] if len(origins) > TRANSFERRED_MAX_COUNT else ():
            self.complete_logs.discard(origins.pop(job)[0])

    def import_chunk(self, chunk: Chunk) -> None:
        """Apply the changes in a chunk of a snapshot or of a merge."""
        self.complete_logs.update(chunk.complete_logs)
        self.record(chunk.transferred)
        for job in chunk.finished_transfers:
            self.origins.pop(job, None)

    def export(self) -> list[JobOrigin]:
        return [(job, log_id, index) for job, (log_id, index) in self.origins.items()]

    def excludes(self, job: JobId, log_id: int) -> bool:
        """Return whether it is certain that the shard has not transferred this job of the log `log_id`."""
        return log_id in self.complete_logs and job not in self.origins
