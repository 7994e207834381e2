"""The record of where each job was enqueued, and of which other shards a shard has absorbed.

A merge must distinguish a job that a shard has never had from one that it has already finished. Results and tombstones
expire too soon for that, because a node can return with its journal days later. So each job keeps its *origin*: the log
and the index of the entry that enqueued it. Each shard keeps, for every log that it has absorbed, the last index that
it knows. If a job's origin is within that range and the job is no longer in the shard, the job has finished.

This is an observed-remove set with a version vector in place of tombstones. It needs one number per absorbed log,
however many jobs that log had.

A job has no origin if it was enqueued under zhero 0.2.0 or earlier, or if it is a child job or an occurrence of a
periodic task. Only results and tombstones show that such a job has finished.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import blake2b

from ..schema.ids import JobId
from ..schema.members import ShardId

LOGS_MAX_COUNT = 4_096
"""The number of absorbed logs that a shard remembers. The one that was absorbed first is forgotten first."""
INDEX_BITS = 48
INDEX_MASK = (1 << INDEX_BITS) - 1


def log_id_of(shard_id: ShardId) -> int:
    """Return a positive 63-bit number that identifies the entries that a primary appends under this shard id."""
    name, (node, boot, rejoin_count), term = shard_id
    digest = blake2b(node + f"{boot} {rejoin_count} {name} {term}".encode(), digest_size=8).digest()
    return int.from_bytes(digest) >> 1 or 1


def covers(known: Mapping[int, int], origin: int) -> bool:
    """Return whether `known`, which maps log ids to their last known index, includes the entry `origin`."""
    return origin & INDEX_MASK <= known.get(origin >> INDEX_BITS, -1)


class Lineage:
    """The origins of a shard's jobs, and the logs that the shard has absorbed.

    Attributes:
        origins: The origin of each live job and dead letter, packed as `log_id << INDEX_BITS | index`. An integer takes
            less memory than a tuple, and the garbage collector ignores it.
        known: The last known index of each log. Every job that was enqueued up to that index is in the shard, or has
            finished. A wrong claim here would lose jobs, so it is made only after a complete merge.
    """

    __slots__ = ("known", "origins")

    def __init__(self) -> None:
        self.origins: dict[JobId, int] = {}
        self.known: dict[int, int] = {}

    def finished_among(self, origins: Iterable[tuple[JobId, int, int]]) -> list[JobId]:
        """Return those of the jobs whose origins this shard knows. Any of them that the shard lacks has finished."""
        known = self.known
        return [job for job, log_id, index in origins if index <= known.get(log_id, -1)]

    def export(self, jobs: Iterable[JobId]) -> list[tuple[JobId, int, int]]:
        """Return the job id, log id and index for each of the jobs that has an origin."""
        origins = self.origins
        return [(job, origins[job] >> INDEX_BITS, origins[job] & INDEX_MASK) for job in jobs if job in origins]

    def import_origins(self, origins: Iterable[tuple[JobId, int, int]]) -> None:
        """Store origins in the form that `export` returns."""
        self.origins.update((job, log_id << INDEX_BITS | index) for job, log_id, index in origins)

    def absorb(self, logs: Iterable[tuple[int, int]]) -> None:
        """Record that the shard knows each of these logs up to the given index."""
        known = self.known
        for log_id, index in logs:
            known[log_id] = max(index, known.get(log_id, 0))
        for log_id in list(known)[:-LOGS_MAX_COUNT]:
            del known[log_id]
