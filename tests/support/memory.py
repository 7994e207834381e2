"""Measuring the memory that the code under test retains."""

from __future__ import annotations

import tracemalloc


def stop_tracing() -> int:
    """Stop `tracemalloc`, and return the number of bytes that are still allocated."""
    snapshot = tracemalloc.take_snapshot()
    tracemalloc.stop()
    # The threads of pytest-xdist and the records of coverage.py allocate memory at the same time.
    filters = [tracemalloc.Filter(False, f"*/site-packages/{name}/*") for name in ("execnet", "xdist", "coverage")]
    return sum(trace.size for trace in snapshot.filter_traces(filters).traces)
