"""The processor time and the memory that this process and its threads use."""

import contextlib
import sys
import threading
import time

import psutil

if sys.platform != "win32":
    import resource


def resident_bytes() -> int:
    """Return the resident memory of this process, or its peak if Linux cannot read /proc."""
    try:
        return psutil.Process().memory_info().rss
    except psutil.Error, OSError:  # A job may have used up the file descriptors.
        if sys.platform == "linux":
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        raise


def wait_count() -> int | None:
    """Return how often this thread has given up its core to wait. macOS counts all threads, and Windows none."""
    if sys.platform == "win32":
        return None
    else:
        return resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)).ru_nvcsw


def starved_ms() -> int | None:
    """Return how long this thread has waited for a core in total. Only Linux reveals that."""
    with contextlib.suppress(OSError, ValueError, IndexError), open("/proc/thread-self/schedstat", "rb", 0) as file:
        return int(file.read(100).split()[1]) // 1_000_000
    return None


def cpu_time_s(thread: threading.Thread) -> float | None:
    """Return the processor time of another thread. Only Linux reveals it safely."""
    if sys.platform == "linux" and thread.native_id is not None:
        # `time.pthread_getcpuclockid` returns this clock id too, but may crash if the thread has just ended.
        with contextlib.suppress(OSError):
            return time.clock_gettime(~thread.native_id << 3 | 6)
    return None
