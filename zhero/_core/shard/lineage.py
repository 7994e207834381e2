"""The data that lets a merge of two shards recognise jobs that finished long ago.

A merge must distinguish a job that a shard has never had from a job that the shard has already finished. Stored results
and tombstones expire too soon for this purpose, because a node can return with its journal days later. Two kinds of
record are kept instead:

- Each job has an *origin*: the log id and the index of the log entry that enqueued the job. For a job that was
  accepted locally, the intake takes the place of the log (see `journal/intake.py`).
- Each shard stores one index for every log that was merged into it. The shard includes that log up to this index.

If a shard includes a job's origin but does not contain the job, the job has finished, or has moved to the delayed shard
(see `transferred.py`). This design is an observed-remove set with a version vector in place of tombstones.

A shard from a damaged journal may lack any job, so it claims no entry of its logs. Nor does a shard whose primary died
during a merge in parts claim an entry of the source. A merge lists the jobs of such logs one by one. If they are too
many, it records that the list is incomplete. Once the unlisted jobs can finish, a later merge holds the jobs that it
cannot judge.

The child jobs of a broadcast have no origin, and move with their parent. Jobs enqueued by zhero 0.2.0 or earlier have
none either (see `failover/shard_merge.py`).
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from hashlib import blake2b
from itertools import repeat
from operator import itemgetter

from zhero._model.schema.entries import Put
from zhero._model.schema.ids import NO_JOB, JobId, NodeId
from zhero._model.schema.members import ShardId

from . import forgotten
from .transferred import TransferredJobs

LOGS_MAX_COUNT = 4_096
"""The maximum number of other shards' logs that a shard remembers having merged. The oldest is forgotten first."""
MARKS_MAX_COUNT = 1_000
"""The maximum number of jobs from unclaimed logs that one merge lists individually."""
UNCLAIMED = 0
"""The index in `Lineage.known` for a log that a shard has met, but of which it includes no entry for certain."""
INDEX_BITS = 48
INDEX_MASK = (1 << INDEX_BITS) - 1
_JOB = itemgetter(0)


@lru_cache(maxsize=256)
def log_id_of(shard_id: ShardId) -> int:
    """Return the id of a shard's log: a positive 63-bit hash of `shard_id`."""
    name, (node, boot, rejoin_count), term = shard_id
    digest = blake2b(node + f"{boot} {rejoin_count} {name} {term}".encode(), digest_size=8).digest()
    return int.from_bytes(digest) >> 1 or 1


@lru_cache(maxsize=256)
def intake_log_id(shard_id: ShardId) -> int:
    """Return the id under which origins and `Lineage.known` refer to the intake of a shard's log."""
    return job_mark(JobId(1), log_id_of(shard_id))


def job_mark(job: JobId, log_id: int) -> int:
    """Return the id under which `Lineage.known` lists one job of a log of which the shard claims no entry."""
    # The index is left out: it is that of a batch's last entry, which a damaged journal can lack.
    digest = blake2b(job.to_bytes(16) + str(log_id).encode(), digest_size=8).digest()
    return int.from_bytes(digest) >> 1 or 1


def unlisted_mark(log_id: int) -> int:
    """Return the id under which `Lineage.known` records that it lists only some of the jobs of a log."""
    return job_mark(JobId(1), -log_id)


def overflow_mark(log_id: int) -> int:
    """Return the id under which `Lineage.known` records that the unlisted jobs of a log may have finished."""
    return job_mark(NO_JOB, log_id)


def end_mark(log_id: int) -> int:
    """Return the id under which `Lineage.known` records that it includes all that a log's primary has of that log."""
    return job_mark(NO_JOB, -log_id)


def answer_mark(log_id: int, node: NodeId) -> int:
    """Return the id under which `Lineage.known` records that a node had not continued a log after its primary's end.

    The index is the boot time of the process that has answered.
    """
    return job_mark(JobId(int.from_bytes(node)), -log_id)


def peer_mark(log_id: int, node: NodeId) -> int:
    """Return the id under which `Lineage.known` has the boot time of a node's last process that a log's primary met."""
    return job_mark(JobId(int.from_bytes(node)), log_id)


def unclaimed_logs(known: Mapping[int, int], mark: Callable[[int], int]) -> set[int]:
    """Return the logs of which a shard claims no entry, and for which it has recorded `mark`."""
    return {log_id for log_id, index in known.items() if index == UNCLAIMED and mark(log_id) in known}


def has_had(known: Mapping[int, int], job: JobId, origin: int) -> bool:
    """Return whether a shard that includes the logs in `known` has had the job with this origin."""
    log_id = origin >> INDEX_BITS
    if log_id not in known:
        return False
    is_marked = known[log_id] == UNCLAIMED and job_mark(job, log_id) in known
    # zhero 0.3.0 marks a job with its whole origin. A mark is a hash, so it cannot be converted without the job.
    return is_marked or covers(known, origin) or job_mark(job, origin) in known


def covers(known: Mapping[int, int], origin: int) -> bool:
    """Return whether the log entry `origin` is at or before the index that `known` lists for the entry's log.

    `origin` is a log id and an entry index, packed into one integer. `known` maps log ids to indexes.
    """
    return origin & INDEX_MASK <= known.get(origin >> INDEX_BITS, -1)


class Lineage:
    """Records which log entry enqueued each job of a shard, and which logs of other shards were merged into the shard.

    Attributes:
        origins: For each unfinished job and failed job, the log entry that enqueued it, packed as `log_id <<
            INDEX_BITS | index`.
        known: For each log id, the index up to which the shard includes that log. Every job that was enqueued up to
            that index is in the shard, has finished, or has been transferred.
        transferred: The record of the transferred jobs.
        forgotten: The summary of the logs that this shard, or one that it has merged, has evicted from `known`.
    """

    __slots__ = ("forgotten", "known", "origins", "transferred")

    def __init__(self) -> None:
        # An integer takes less memory than a tuple, and the garbage collector ignores it.
        self.origins: dict[JobId, int] = {}
        # An index that is too high would lose jobs, so a merge raises it only when the merge is complete.
        self.known: dict[int, int] = {}
        self.transferred = TransferredJobs()
        self.forgotten = forgotten.NOTHING

    def record_put(self, entry: Put, index: int) -> None:
        """Record the entry at `index` of its log as the origin of its jobs."""
        origins, origin = self.origins, entry.log_id << INDEX_BITS | index
        self.claim(entry.log_id, index)
        if entry.is_series:
            origins.update(zip(map(_JOB, entry.jobs), range(origin - len(entry.jobs) + 1, origin + 1), strict=True))
            return
        for job, _ in entry.jobs:
            origins[job] = origin

    def claim(self, log_id: int, index: int) -> None:
        """Record that the shard includes its current log up to `index`."""
        if log_id not in self.known:
            self.transferred.complete_logs.add(log_id)
        self.known[log_id] = index

    def complete_logs(self, current_log: int) -> list[int]:
        """Return the logs whose transfers are all recorded. That includes a current log that has had no jobs."""
        return sorted(self.transferred.complete_logs | ({current_log} - self.known.keys()))

    def finished_among(self, origins: Iterable[tuple[JobId, int, int]]) -> list[JobId]:
        """Return the jobs in `origins` that this shard has had at some time.

        `origins` has a `(job, log id, index)` tuple for each job, which identifies the log entry that enqueued the job.
        A returned job that is no longer in the shard has finished.
        """
        known = self.known
        return [
            job
            for job, log_id, index in origins
            if log_id in known and has_had(known, job, log_id << INDEX_BITS | index)
        ]

    def export(self, jobs: Iterable[JobId]) -> list[tuple[JobId, int, int]]:
        """Return a `(job, log id, index)` tuple for each job, identifying the log entry that enqueued the job.

        Jobs for which no such entry is recorded are left out.
        """
        exported: list[tuple[JobId, int, int]] = []
        origin_of, last, log_id, index = self.origins.get, None, 0, 0
        for job in jobs:
            if (origin := origin_of(job)) is not None:
                if origin is not last:
                    last, log_id, index = origin, origin >> INDEX_BITS, origin & INDEX_MASK
                exported.append((job, log_id, index))
        return exported

    def import_origins(self, origins: Iterable[tuple[JobId, int, int]]) -> None:
        """Record which log entry enqueued each job. `origins` contains `(job, log id, index)` tuples."""
        stored, last_log_id, last_index, origin = self.origins, 0, 0, 0
        for job, log_id, index in origins:
            if index != last_index or log_id != last_log_id:  # The jobs of one entry share one integer object.
                last_log_id, last_index, origin = log_id, index, log_id << INDEX_BITS | index
            stored[job] = origin

    def discard(self, jobs: Iterable[JobId]) -> None:
        """Forget the origins of `jobs`."""
        deque(map(self.origins.pop, jobs, repeat(0)), maxlen=0)

    def absorb(self, logs: Iterable[tuple[int, int]], evicted: bytes | None = None) -> None:
        """Record that other shards' logs were merged into this shard.

        `logs` contains a `(log id, index of the last merged entry)` pair for each log. `evicted` is the summary of the
        logs that those shards have forgotten.
        """
        known, incoming = self.known, dict(logs)
        self.forgotten = forgotten.union(self.forgotten, evicted, is_full=len(incoming) >= LOGS_MAX_COUNT)
        # Both lists are ordered from old to new. Interleave them from the end, so that the merge of a shard with a long
        # history does not push out the recent logs of this shard.
        ages = {log_id: age for age, log_id in enumerate(reversed(known))} if len(incoming) > 1 else {}
        for age, (log_id, index) in enumerate(reversed(incoming.items())):
            known[log_id] = max(index, known.get(log_id, 0))
            ages[log_id] = min(age, ages.get(log_id, age))
        if len(incoming) > 1:
            self.known = known = {log_id: known[log_id] for log_id in sorted(ages, key=lambda item: -ages[item])}
        if len(known) > LOGS_MAX_COUNT:
            self._forget_oldest(len(known) - LOGS_MAX_COUNT)

    def logs_in_use(self) -> set[int]:
        """Return the logs that have enqueued the shard's jobs."""
        return {origin >> INDEX_BITS for origin in set(self.origins.values())}

    def _forget_oldest(self, count: int) -> None:
        # A log that still has jobs counts as new. Otherwise an older copy could bring such a job back once it finishes.
        in_use = self.logs_in_use()
        unused = [log_id for log_id in self.known if log_id not in in_use]
        evicted = unused[: min(count, max(0, len(unused) - LOGS_MAX_COUNT // 2))]
        self.forgotten = forgotten.with_logs(self.forgotten, evicted)
        for log_id in evicted:
            del self.known[log_id]
            self.transferred.complete_logs.discard(log_id)
        for log_id in [log_id for log_id in self.known if log_id in in_use]:
            self.known[log_id] = self.known.pop(log_id)

    @property
    def is_full(self) -> bool:
        """Whether the shard remembers as many logs as it can, and may therefore have forgotten older ones."""
        return len(self.known) >= LOGS_MAX_COUNT
