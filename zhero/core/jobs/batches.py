"""Splitting of a large batch of jobs into log entries that fit into network frames."""

from __future__ import annotations

from ..schema.values import JobId

PART_BYTES = 128 * 1024
"""Approximate maximum size of one log entry of a batch."""


def in_parts(jobs: list[tuple[JobId, bytes]], size: int) -> list[list[tuple[JobId, bytes]]]:
    """Split `jobs`, whose arguments total `size_bytes`, into non-empty parts. Preserve their order."""
    if size + 25 * len(jobs) <= PART_BYTES:
        return [jobs]
    parts: list[list[tuple[JobId, bytes]]] = [[]]
    room = PART_BYTES
    for job in jobs:
        size = len(job[1]) + 25
        if size > room and parts[-1]:
            parts.append([])
            room = PART_BYTES
        parts[-1].append(job)
        room -= size
    return parts
