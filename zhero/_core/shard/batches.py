"""The size of log entries: large batches of jobs are split to fit into network frames, and single jobs are joined."""

from dataclasses import replace
from itertools import accumulate, pairwise

from zhero._model.schema.columns import columns_of, shared_part
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.values import Header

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


def join_records(puts: list[Put], *, uses_columns: bool) -> list[Put]:
    """Combine consecutive records of the intake that have one job each and the same options.

    Args:
        uses_columns: Whether the jobs of an entry may also differ in the values of `Columns`.
    """
    joined: list[tuple[Put, list[Header]]] = []
    free_bytes = 0
    for put in puts:
        header = put.header
        if len(put.jobs) != 1:
            joined.append((put, []))
            free_bytes = 0
            continue
        size = len(put.jobs[0][1]) + 25 + (header.carried_bytes if header.carried else 0)
        if size <= free_bytes and _can_join(last := joined[-1][0], put, uses_columns):
            last.jobs += put.jobs
            last.position, last.is_series = put.position, True
            joined[-1][1].append(header)
            free_bytes -= size
        else:
            joined.append((replace(put, jobs=[*put.jobs]), [header]))  # The caller may still send its record.
            free_bytes = PART_BYTES - size
    for put, headers in joined:
        if len(headers) > 1 and (put.header.carried or put.header.is_unshared):
            put.columns = columns_of(headers)
    return [put for put, _ in joined]


def _can_join(first: Put, put: Put, uses_columns: bool) -> bool:
    # A deadline counts from the time of the entry.
    if put.due_at_ms != first.due_at_ms or (put.header.expires_ms and put.at_ms != first.at_ms):
        return False
    return put.header is first.header or (uses_columns and shared_part(put.header) == shared_part(first.header))


def split_put(put: Put, *, keeps_columns: bool) -> list[Put]:
    """Split an entry into an atomic batch of entries that each fit into a network frame.

    Args:
        keeps_columns: Whether every member can read columns. If not, each job with its own header gets its own entry.
    """
    if put.columns is not None and not (keeps_columns and len(put.jobs) > 1):
        parts = put.one_by_one()
    elif len(batches := split_batch(put.jobs, params_bytes(put.jobs))) == 1:
        return [put]
    else:
        ends = [*accumulate(map(len, batches), initial=0)]
        parts = [put.select(range(start, end)) for start, end in pairwise(ends)]
    for part in parts[:-1]:
        part.more = True
    return parts
