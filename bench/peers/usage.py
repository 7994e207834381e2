"""The CPU time, context switches and memory of other processes, as Linux reports them."""

import contextlib
import re
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

PROC = Path("/proc")


def process_tree(roots: Sequence[int]) -> list[int]:
    """Return the given process ids and those of all their descendants."""
    children: defaultdict[int, list[int]] = defaultdict(list)
    for stat in PROC.glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has exited.
            parent = stat.read_bytes().rpartition(b")")[2].split()[1]
            children[int(parent)].append(int(stat.parent.name))
    found = list(roots)
    for process in found:
        found += children[process]
    return found


@dataclass(frozen=True, slots=True)
class Usage:
    """The counters of some processes at one time.

    Attributes:
        cpu_s: CPU time by process id.
        switches: Voluntary and involuntary context switches by thread id.
    """

    cpu_s: dict[int, float]
    switches: dict[int, int]

    @classmethod
    def of(cls, processes: Sequence[int]) -> Usage:
        """Read the counters, skipping processes and threads that have exited."""
        usage = cls({}, {})
        for process in processes:
            with contextlib.suppress(OSError):
                usage.cpu_s[process] = time.clock_gettime(~process << 3 | 2)  # the id from clock_getcpuclockid(3)
                for thread in (PROC / str(process) / "task").iterdir():
                    with contextlib.suppress(OSError):
                        counts = re.findall(rb"ctxt_switches:\s+(\d+)", (thread / "status").read_bytes())
                        usage.switches[int(thread.name)] = sum(map(int, counts))
        return usage

    def since(self, earlier: Usage) -> Usage:
        """Return the increase of each counter."""
        return Usage(
            {process: value - earlier.cpu_s.get(process, 0) for process, value in self.cpu_s.items()},
            {thread: value - earlier.switches.get(thread, 0) for thread, value in self.switches.items()},
        )


def proportional_bytes(processes: Sequence[int]) -> int:
    """Return the memory of the processes, with each shared page divided among the processes that use it (PSS)."""
    total_kb = 0
    for process in processes:
        with contextlib.suppress(OSError):
            found = re.findall(rb"^Pss:\s+(\d+)", (PROC / str(process) / "smaps_rollup").read_bytes(), re.MULTILINE)
            total_kb += sum(map(int, found))
    return total_kb * 1024
