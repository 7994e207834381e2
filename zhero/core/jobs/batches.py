"""Splitting of a large batch of jobs into log entries that fit into network frames."""

from ..schema.ids import JobId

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
