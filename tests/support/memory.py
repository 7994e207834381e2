"""Measuring the memory that the code under test retains."""

from __future__ import annotations

import gc
import sys
import tracemalloc


def stop_tracing() -> int:
    """Stop `tracemalloc`, and return the number of bytes that are still allocated."""
    snapshot = tracemalloc.take_snapshot()
    tracemalloc.stop()
    # The threads of pytest-xdist and the records of coverage.py allocate memory at the same time.
    filters = [tracemalloc.Filter(False, f"*/site-packages/{name}/*") for name in ("execnet", "xdist", "coverage")]
    return sum(trace.size for trace in snapshot.filter_traces(filters).traces)


def reachable_bytes() -> int:
    """Return the size of all objects that the garbage collector can reach. Unlike tracing, this slows nothing down."""
    gc.collect()
    found, objects = {}, gc.get_objects()
    while new := {id(item): item for item in objects if id(item) not in found}:
        found |= new
        objects = gc.get_referents(*new.values())
    return sum(sys.getsizeof(item, 0) for item in found.values())
