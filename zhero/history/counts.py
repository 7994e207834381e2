"""The counts of one task in one period, as *cells* that can be added across nodes and periods.

A cell is a counter or a bucket of a histogram. Only the cells that are not zero are stored. The cell numbers and the
bucket bounds are part of the file format.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from msgpack import packb, unpackb

from ..core.schema.requests import DURATION_BUCKETS_MS

MINUTE_S, HOUR_S, DAY_S = 60, 3600, 86_400

SUCCEEDED, FAILED, RETRIED, CANCELLED, DROPPED = range(5)
FIRST_WAIT_CELL = 16
"""The first bucket of the wait times, whose bounds are `DURATION_BUCKETS_MS`."""
FIRST_RUN_CELL = 64
"""The first bucket of the run times, whose bounds are `RUN_BOUNDS_S`."""
RUN_BOUNDS_S = [2 ** (index / 4) / 100_000 for index in range(133)]
"""The upper bounds of the run time buckets, from 10 microseconds to a day. Each bound is 19% above the previous one."""

CELL_OF_COUNTER = {
    "succeeded": SUCCEEDED,
    "dead": FAILED,
    "retried": RETRIED,
    "cancelled": CANCELLED,
    "expired": CANCELLED,
}
"""The cell for each of the engine's job counters that the history keeps."""

Cells = Counter[int]


def pack_cells(cells: Mapping[int, int]) -> bytes:
    return packb([number for item in cells.items() for number in item])


def unpack_cells(data: bytes) -> Cells:
    numbers: list[int] = unpackb(data)
    return Counter(dict(zip(numbers[::2], numbers[1::2], strict=True)))


def add_packed_cells(first: bytes, second: bytes) -> bytes:
    """Return the sum of two packed sets of cells."""
    return pack_cells(unpack_cells(first) + unpack_cells(second))


def run_percentile_ms(cells: Cells, share: float) -> float | None:
    """Estimate the run time below which this share of the runs has stayed. Return None if there was no run."""
    found = _find_rank(cells, FIRST_RUN_CELL, len(RUN_BOUNDS_S) + 1, share)
    if found is None:
        return None
    bucket, fraction = found
    return round(1000 * RUN_BOUNDS_S[0] * math.pow(2, (bucket - 1 + fraction) / 4), 3)


def wait_percentile_ms(cells: Cells, share: float) -> float | None:
    """Estimate the wait time below which this share of the jobs has stayed. Return None if no job has waited."""
    found = _find_rank(cells, FIRST_WAIT_CELL, len(DURATION_BUCKETS_MS) + 1, share)
    if found is None:
        return None
    bucket, fraction = found
    low, high = (0, *DURATION_BUCKETS_MS, DURATION_BUCKETS_MS[-1])[bucket : bucket + 2]
    return round(low + (high - low) * fraction, 3)


def _find_rank(cells: Cells, first: int, count: int, share: float) -> tuple[int, float] | None:
    """Return the bucket of a histogram that contains a percentile, and the percentile's relative position in it."""
    buckets = sorted((cell - first, size) for cell, size in cells.items() if first <= cell < first + count and size > 0)
    rank = share * sum(size for _, size in buckets)
    for bucket, size in buckets:
        if rank <= size:
            return bucket, rank / size
        rank -= size
    return None
