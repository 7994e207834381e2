"""Read the jobs of version 1 and 2 journals, which have one row per job, and convert them to chunks.

Each row has a kind and a body. The body of a queued job has the format of `Shard.ready`. The body of a broadcast in
progress includes its unfinished child jobs. Any other body is a job record.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...codec.records import packer
from ...core.lazy_dataclass import dataclass
from ...core.schema.journal import JournalChunk
from ...core.schema.records import BroadcastRecord, Chunk, JobRecord
from ...core.schema.values import JobId

LAST_WITH_ROWS = 2
PORTION_COUNT = 500
"""Limit on the jobs in one chunk, so that a row fits SQLite's size limit even with the largest jobs."""
_READY, _DELAYED, _LIVE, _DEAD, _SPREAD = range(5)
_KEYED = 8


@dataclass(slots=True)
class _SpreadRow:
    """The row body of a broadcast in progress."""

    record: JobRecord
    parts: BroadcastRecord
    open: list[JobRecord]


_, _unpack_record = packer(JobRecord, "record")
_, _unpack_spread = packer(_SpreadRow, "all")


def chunks_of(rows: Iterable[tuple[int, bytes, int, bytes]]) -> dict[int, Chunk]:
    """Group rows of `(segment, job id, kind, body)` into one chunk per segment."""
    chunks: dict[int, Chunk] = {}
    for shelf, raw, kind, body in rows:
        chunk, job = chunks.setdefault(shelf, Chunk()), JobId(int.from_bytes(raw))
        if kind & _KEYED:
            chunk.keyed.append(job)
        kind &= ~_KEYED
        if kind in (_READY, _DELAYED):
            (chunk.ready if kind == _READY else chunk.delayed).append((job, body))
        elif kind in (_LIVE, _DEAD):
            (chunk.records if kind == _LIVE else chunk.dead).append(_unpack_record(body))
        elif kind == _SPREAD:
            spread: _SpreadRow = _unpack_spread(body)
            chunk.records += [spread.record, *spread.open]
            chunk.broadcasts.append(spread.parts)
    return chunks


def portions_of(chunk: Chunk) -> list[JournalChunk]:
    """Split a segment's jobs into journal chunks of the current format."""
    keyed = set(chunk.keyed)
    records = [record.job for record in chunk.records]
    chunks = [Chunk(records=chunk.records, broadcasts=chunk.broadcasts, keyed=[job for job in records if job in keyed])]
    for first in range(0, max(len(chunk.ready), len(chunk.delayed), len(chunk.dead)), PORTION_COUNT):
        some = slice(first, first + PORTION_COUNT)
        made = Chunk(ready=chunk.ready[some], delayed=chunk.delayed[some], dead=chunk.dead[some])
        made.keyed = [job for job in made.jobs if job in keyed]
        chunks.append(made)
    return [JournalChunk(chunk, []) for chunk in chunks]
