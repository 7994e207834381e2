"""Splitting of a large batch of jobs into log entries that fit into network frames."""

from dataclasses import replace
from itertools import accumulate, pairwise

from ..schema.entries import Put
from ..schema.ids import JobId
from ..schema.payloads import params_bytes

PART_BYTES = 128 * 1024
"""The approximate maximum size of one log entry. A larger batch of jobs is split into several entries."""


def split_batch(jobs: list[tuple[JobId, bytes]], size_bytes: int) -> list[list[tuple[JobId, bytes]]]:
    """Split a batch of jobs into non-empty parts that each fit into one log entry, and keep the order of the jobs.

    `size_bytes` is the total size of the jobs' arguments.
    """
    if size_bytes + 25 * len(jobs) <= PART_BYTES:
        return [jobs]
    parts: list[list[tuple[JobId, bytes]]] = [[]]
    free_bytes = PART_BYTES
    for job in jobs:
        size_bytes = len(job[1]) + 25
        if size_bytes > free_bytes and parts[-1]:
            parts.append([])
            free_bytes = PART_BYTES
        parts[-1].append(job)
        free_bytes -= size_bytes
    return parts


def split_put(put: Put, *, keeps_columns: bool) -> list[Put]:
    """Split an entry into an atomic batch of entries that each fit into a network frame.

    Args:
        keeps_columns: Whether every member can read columns. If not, each job with its own header gets its own entry.
    """
    if put.columns is not None and not (keeps_columns and len(put.jobs) > 1):
        pairs = zip(put.jobs, put.headers(), strict=True)
        parts = [replace(put, header=header, jobs=[job], columns=None) for job, header in pairs]
    elif len(batches := split_batch(put.jobs, params_bytes(put.jobs))) == 1:
        return [put]
    else:
        ends = [*accumulate(map(len, batches), initial=0)]
        parts = [put.select(range(start, end)) for start, end in pairwise(ends)]
    for part in parts[:-1]:
        part.more = True
    return parts
