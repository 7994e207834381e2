"""The counts of one task in one period, as *cells* that can be added across nodes and periods.

A cell is a counter or a bucket of a histogram. Only the cells that are not zero are stored. The cell numbers and the
bucket bounds are part of the file format. A reader ignores the cells that it does not know, so a release can add cells
and still share a file with earlier releases.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from msgpack import packb, unpackb

from zhero._core.dispatch.primary.wait_times import COARSE_BUCKETS, WAIT_BOUNDS_MS, coarse_histogram
from zhero._model.schema.requests import DURATION_BUCKETS_MS

MINUTE_S, HOUR_S, DAY_S = 60, 3600, 86_400

SUCCEEDED, FAILED, RETRIED, CANCELLED, DROPPED = range(5)
FIRST_COARSE_WAIT_CELL = 16
"""The first bucket of the wait times by `DURATION_BUCKETS_MS`. The files of zhero 0.4.0 have only these."""
FIRST_RUN_CELL = 64
"""The first bucket of the run times, whose bounds are `RUN_BOUNDS_S`."""
RUN_BOUNDS_S = [2 ** (index / 4) / 100_000 for index in range(149)]
"""The upper bounds of the run time buckets, from 10 microseconds to 16 days. Each is 19% above the previous one."""
FIRST_WAIT_CELL = 256
"""The first bucket of the wait times by `WAIT_BOUNDS_MS`. A wait in these buckets is also in a coarse bucket."""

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


def wait_cells(histogram: Sequence[int]) -> Cells:
    """Return the cells for a histogram of `WaitTimes`."""
    coarse = enumerate(coarse_histogram(histogram)[1:], FIRST_COARSE_WAIT_CELL)
    return Counter({cell: size for cell, size in (*coarse, *enumerate(histogram[1:], FIRST_WAIT_CELL)) if size})


def run_percentile_ms(cells: Cells, share: float) -> float | None:
    """Estimate the run time below which this share of the runs has stayed. Return None if there was no run."""
    found = _find_rank(_buckets(cells, FIRST_RUN_CELL, len(RUN_BOUNDS_S) + 1), share)
    if found is None:
        return None
    bucket, fraction = found
    return round(1000 * RUN_BOUNDS_S[0] * math.pow(2, (bucket - 1 + fraction) / 4), 3)


def wait_percentile_ms(cells: Cells, share: float) -> float | None:
    """Estimate the wait time below which this share of the jobs has stayed. Return None if no job has waited."""
    buckets = _buckets(cells, FIRST_WAIT_CELL, len(COARSE_BUCKETS))
    _add_coarse_waits(buckets, _buckets(cells, FIRST_COARSE_WAIT_CELL, len(DURATION_BUCKETS_MS) + 1))
    found = _find_rank(buckets, share)
    if found is None:
        return None
    bucket, fraction = found
    low = WAIT_BOUNDS_MS[bucket - 1] + 1 if bucket else 0  # Waits are measured in whole milliseconds.
    high = WAIT_BOUNDS_MS[bucket] if bucket < len(WAIT_BOUNDS_MS) else low
    return round(low + (high - low) * fraction, 3)


def _add_coarse_waits(buckets: dict[int, float], coarse: dict[int, float]) -> None:
    """Spread the waits that an earlier release has recorded, and that are only in `coarse`, over the fine buckets."""
    for bucket, size in buckets.items():
        coarse[COARSE_BUCKETS[bucket]] = coarse.get(COARSE_BUCKETS[bucket], 0) - size
    for coarse_bucket, size in coarse.items():
        if size > 0:
            first = COARSE_BUCKETS.index(coarse_bucket)
            # The last coarse bucket has no upper bound, so only the least of its waits is known.
            count = 1 if coarse_bucket == COARSE_BUCKETS[-1] else COARSE_BUCKETS.count(coarse_bucket)
            for bucket in range(first, first + count):
                buckets[bucket] = buckets.get(bucket, 0) + size / count


def _buckets(cells: Cells, first: int, count: int) -> dict[int, float]:
    """Return the size of each bucket of a histogram that is not empty."""
    return {cell - first: size for cell, size in cells.items() if first <= cell < first + count and size > 0}


def _find_rank(buckets: Mapping[int, float], share: float) -> tuple[int, float] | None:
    """Return the bucket of a histogram that contains a percentile, and the percentile's relative position in it."""
    rank = share * sum(buckets.values())
    for bucket, size in sorted(buckets.items()):
        if rank <= size:
            return bucket, rank / size
        rank -= size
    return None
