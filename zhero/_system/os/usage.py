"""The processor time and the memory that this process and its threads use."""

import contextlib
import os
import sys
import threading
import time

if sys.platform != "win32":
    import resource


def resident_bytes() -> int:
    """Return the resident memory of this process. On macOS, and on any other Unix without /proc, return its peak."""
    if sys.platform == "win32":
        from . import windows_processes

        return windows_processes.working_set_bytes()
    else:
        try:
            with open("/proc/self/statm", "rb", buffering=0) as file:
                return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        except OSError:
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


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
