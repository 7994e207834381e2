"""Measure how busy the machine is, or keep every core busy, because some faults appear only on a busy machine."""

import contextlib
import functools
import os
import subprocess
import sys
import time
from pathlib import Path

# The loop ends when its parent does, even if the parent is killed.
SPIN = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"


def benchmark_ms():
    """Return the CPU time of a fixed calculation, which shows the speed of a core.

    It is measured once a second, because the speed of a virtual machine can halve during a run.
    """
    return _benchmark_ms(int(time.monotonic()))


@functools.lru_cache(maxsize=1)
def _benchmark_ms(second):
    started_s = time.thread_time()
    sum(number * number for number in range(20_000))
    return 1000 * (time.thread_time() - started_s)


def starved_s(pids):
    """Return how long the main thread of each process has waited for a core in total, by process id."""
    totals_s = {}
    for pid in pids:
        with contextlib.suppress(OSError):  # The process may have exited.
            totals_s[pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    return totals_s


@contextlib.contextmanager
def cpu_load():
    command = [sys.executable, "-c", SPIN, str(os.getpid())]
    processes = [subprocess.Popen(command) for _ in os.sched_getaffinity(0)]
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()
