"""Convert journals of format versions 1 and 2, which have one row per job, to the current format.

The current format stores many jobs in one row. Such a group of jobs is called a *chunk*.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...codec.records import packer
from ...core.lazy_dataclass import dataclass
from ...core.schema.ids import JobId
from ...core.schema.journal import JournalChunk
from ...core.schema.records import BroadcastRecord, Chunk, JobRecord

LAST_ROW_PER_JOB_VERSION = 2
CHUNK_JOBS_MAX_COUNT = 500
"""Maximum number of jobs in one database row, so that the row fits SQLite's size limit even with the largest jobs."""
_READY, _DELAYED, _LIVE, _DEAD, _BROADCAST = range(5)
_KEYED = 8


@dataclass(slots=True)
class _BroadcastRow:
    """An old journal's row for an unfinished broadcast job, which runs as one child job on each node."""

    record: JobRecord
    children: BroadcastRecord
    unfinished: list[JobRecord]


_, _unpack_record = packer(JobRecord, "record")
_, _unpack_broadcast = packer(_BroadcastRow, "all")


def chunks_from_rows(rows: Iterable[tuple[int, bytes, int, bytes]]) -> dict[int, Chunk]:
    """Convert old rows of the form `(segment, job id, kind, body)` into one `Chunk` for each segment."""
    chunks: dict[int, Chunk] = {}
    for segment, raw, kind, body in rows:
        chunk, job = chunks.setdefault(segment, Chunk()), JobId(int.from_bytes(raw))
        if kind & _KEYED:
            chunk.keyed.append(job)
        kind &= ~_KEYED
        # The body of a queued job has the format of `JobStore.ready`. The body of a broadcast in progress includes its
        # unfinished child jobs. Any other body is a job record.
        if kind in (_READY, _DELAYED):
            (chunk.ready if kind == _READY else chunk.delayed).append((job, body))
        elif kind in (_LIVE, _DEAD):
            (chunk.records if kind == _LIVE else chunk.dead).append(_unpack_record(body))
        elif kind == _BROADCAST:
            broadcast: _BroadcastRow = _unpack_broadcast(body)
            chunk.records += [broadcast.record, *broadcast.unfinished]
            chunk.broadcasts.append(broadcast.children)
    return chunks


def split_into_chunks(chunk: Chunk) -> list[JournalChunk]:
    """Split the jobs of one stored shard into parts that each fit into one row of the current journal format."""
    keyed = set(chunk.keyed)
    records = [record.job for record in chunk.records]
    chunks = [Chunk(records=chunk.records, broadcasts=chunk.broadcasts, keyed=[job for job in records if job in keyed])]
    for first in range(0, max(len(chunk.ready), len(chunk.delayed), len(chunk.dead)), CHUNK_JOBS_MAX_COUNT):
        window = slice(first, first + CHUNK_JOBS_MAX_COUNT)
        next_chunk = Chunk(ready=chunk.ready[window], delayed=chunk.delayed[window], dead=chunk.dead[window])
        next_chunk.keyed = [job for job in next_chunk.jobs if job in keyed]
        chunks.append(next_chunk)
    return [JournalChunk(chunk, []) for chunk in chunks]
