"""The merge of two shards' records of transferred jobs (see `transferred.py`).

The records merge like jobs: a record is removed if the other shard has finished its job.
"""

from collections.abc import Container, Iterable, Mapping

from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk

from .lineage import UNCLAIMED
from .shard import Shard
from .transferred import TransferredJobs


class TransferMerge:
    """The changes to the records of `target` during one merge. Each method returns a chunk for an `Imported` entry.

    Args:
        source: The logs that the other shard includes, and its records.
        overlaps: Whether the shards share a log. Otherwise, neither can have finished a job of the other.
        common: The jobs of the other shard that no chunk contains.
    """

    def __init__(self, target: Shard, source: Chunk, *, overlaps: bool, common: Container[JobId] = ()) -> None:
        self._target = target
        self._overlaps = overlaps
        self._source = TransferredJobs()
        self._source.import_chunk(source)
        self._is_first_chunk = True
        self._source_logs = [log_id for log_id, _ in source.known_logs]
        self._in_source = set(self._source.origins)  # The jobs that the source has, or has transferred.
        self._in_source.update(filter(common.__contains__, target.lineage.transferred.origins))

    def add(self, chunk: Chunk) -> Chunk:
        """Note the jobs of a chunk. Return what the target must record before the merge removes any of its jobs."""
        lineage, complete = self._target.lineage, self._source.complete_logs
        if self._overlaps:
            self._in_source.update(chunk.jobs, [record.job for record in chunk.dead])
        if not self._is_first_chunk:
            return Chunk()
        self._is_first_chunk = False
        ours = lineage.transferred.complete_logs
        return Chunk(
            # A log that an entry lists here, but not as complete, is no longer complete.
            known_logs=[
                (log_id, UNCLAIMED) for log_id in self._source_logs if log_id in ours and log_id not in complete
            ],
            transferred=[item for item in self._source.export() if not self._target.has_finished(*item)],
            complete_logs=sorted(complete - lineage.known.keys()),
        )

    def transferred_by_source(self, jobs: Iterable[JobId]) -> list[JobId]:
        return [job for job in jobs if job in self._source.origins]

    def finish(self, known: Mapping[int, int]) -> Chunk:
        """Return the last chunk of the merge, after which the target includes the logs `known`."""
        ours = self._target.lineage.transferred
        finished = [
            job
            for job, log_id, index in (ours.export() if self._overlaps else ())
            if index <= known.get(log_id, 0) and log_id in self._source.complete_logs and job not in self._in_source
        ]
        complete = sorted(self._source.complete_logs & ours.complete_logs)
        return Chunk(known_logs=list(known.items()), complete_logs=complete, finished_transfers=finished)
