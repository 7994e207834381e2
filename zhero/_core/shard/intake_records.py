"""Add the records of an intake (see `calls/intake.py`) to a shard."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId

from .shard import Shard


def without_known_jobs(puts: list[Put], known_among: Callable[[Collection[JobId]], Iterable[JobId]]) -> list[Put]:
    """Remove the jobs of repeated calls. A record without jobs stays, because it advances the position."""
    jobs = {job: None for put in puts for job, _ in put.jobs}
    seen = set(known_among(jobs))
    if not seen and len(jobs) == sum([len(put.jobs) for put in puts]):
        return puts
    filtered: list[Put] = []
    for put in puts:
        filtered.append(replace(put, jobs=[]))
        for job, params in put.jobs:
            if job not in seen:
                seen.add(job)
                filtered[-1].jobs.append((job, params))
    return filtered


def absorb_records(shard: Shard, records: Iterable[Put]) -> list[Put]:
    """Add the jobs that a copy has never had, and return the applied records. The copy's log must have ended.

    The records take no index, because the primary may have used the next indexes for other entries.
    """
    last_index, known = shard.last_index, shard.lineage.known
    puts = without_known_jobs([put for put in records if put.position > known.get(put.log_id, 0)], shard.known_jobs)
    if puts:
        shard.open_batch = []  # A record would complete the batch, whose other jobs will never arrive.
    for put in puts:
        shard.apply(put)
    shard.last_index = last_index
    return puts
