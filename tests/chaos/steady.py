"""Run a cluster under steady load, kill a node every 20 s, and check for lost jobs and resource leaks.

    python -m tests.chaos.steady [--minutes n] [--nodes n] [--every seconds] [--seed n] [--profile name]

The nodes are `zhero run` processes with journals, and clients enqueue continuously. The first node is never killed. Its
memory, file descriptors and threads, and the size of all journals, are sampled every second.

The first third of the samples is ignored as warm-up. The minimum of the last third may exceed the minimum of the middle
third by at most `BOUNDS`. Comparing minimums ignores temporary peaks but detects leaks. The runs are checked as in
every chaos trial (`checker.py`).
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.trials import run_trial, trial_directory
from zhero._model.schema.limits import PROFILES

from .checker import check_logs
from .rolling import ProcessCluster

NODES = 4
EVERY_S = 20.0
RESULT_S = 10.0
"""How long results are kept. It is short so that the result store reaches its steady size early."""
SAMPLE_S = 1.0
SHOW_S = 60.0
MIB = 1024 * 1024
BOUNDS = {"memory": 4.0, "descriptors": 4.0, "threads": 1.0, "journals": 8.0}
"""The allowed growth of each resource from one third of the trial to the next. Memory and journals are in MiB.

The write-ahead log of each journal grows to 4 MiB before it is reused, which takes minutes at this load.
"""
LINUX = sys.platform == "linux"


def sample_usage(pid: int, journals: Sequence[Path]) -> dict[str, float]:
    """Return the current resource usage of a process and the total size of the journals."""
    status = dict(summary.split(":", 1) for summary in Path(f"/proc/{pid}/status").read_text().splitlines())
    return {
        "memory": int(status["VmRSS"].split()[0]) / 1024,
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "threads": int(status["Threads"]),
        "journals": sum(_size(file) for folder in journals for file in folder.rglob("journal.sqlite*")) / MIB,
    }


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except FileNotFoundError:  # a restarting node has just removed the file
        return 0


def growth(samples: Sequence[dict[str, float]]) -> dict[str, tuple[float, float]]:
    """Return, for each resource, its minimum in the middle third and in the last third of the samples."""
    third = len(samples) // 3
    middle, last = samples[third : 2 * third], samples[2 * third :]
    return {
        resource: (min(sample[resource] for sample in middle), min(sample[resource] for sample in last))
        for resource in BOUNDS
    }


@dataclass(slots=True)
class SteadyResult:
    """The result of a steady-load trial. `sizes` is the return value of `growth`."""

    kills: int = 0
    accepted: int = 0
    repeated: int = 0
    sizes: dict[str, tuple[float, float]] = field(default_factory=dict[str, tuple[float, float]])
    violations: list[str] = field(default_factory=list[str])

    def summary(self) -> str:
        """Return a one-line summary."""
        sizes = ", ".join(f"{resource} {before:.1f} -> {after:.1f}" for resource, (before, after) in self.sizes.items())
        counts = f"{self.kills} kills, {self.accepted} accepted, {self.repeated} killed runs repeated"
        return f"{counts}; {sizes}; " + ("; ".join(self.violations) or "0 lost, nothing grows")


async def watch(pid: int, journals: Sequence[Path], samples: list[dict[str, float]], verbose: bool) -> None:
    """Sample the resource usage every second until cancelled."""
    while True:
        samples.append(sample_usage(pid, journals))
        if verbose and len(samples) % round(SHOW_S / SAMPLE_S) == 0:
            sizes = ", ".join(f"{resource} {size:.1f}" for resource, size in samples[-1].items())
            print(f"{len(samples) * SAMPLE_S / 60:.0f} min: {sizes}", flush=True)
        await asyncio.sleep(SAMPLE_S)


async def run_steady(
    seconds: float,
    every_s: float = EVERY_S,
    seed: int = 1,
    profile: str = "lan",
    *,
    nodes: int = NODES,
    verbose: bool = False,
) -> SteadyResult:
    """Run the trial for `seconds`.

    Raises:
        TrialFailed: A node exited unexpectedly, or the cluster did not recover after a kill.
    """
    rng, result = random.Random(seed), SteadyResult()
    samples: list[dict[str, float]] = []
    with trial_directory("steady", result) as folder:
        async with ProcessCluster(folder, profile, result_s=RESULT_S) as cluster:
            for number in range(nodes):
                await cluster.start(number)
            await cluster.wait_healthy(nodes)
            journals = [folder / f"data-{number}" for number in range(nodes)]
            async with cluster.load():
                watcher = asyncio.create_task(watch(cluster.nodes[0].popen.pid, journals, samples, verbose))
                until_s = time.monotonic() + seconds
                try:
                    while time.monotonic() + every_s <= until_s:
                        next_s, number = time.monotonic() + every_s, rng.randrange(1, nodes)
                        await cluster.kill(cluster.nodes[number])
                        result.kills += 1
                        await cluster.start(number)
                        await cluster.wait_healthy(nodes)
                        await asyncio.sleep(max(0.0, next_s - time.monotonic()))
                finally:
                    watcher.cancel()
        checked = check_logs(cluster.logs, cluster.faults, enqueuers_faulted=True)
        result.accepted, result.repeated, result.violations = checked.accepted, checked.repeated, checked.violations
        result.sizes = growth(samples)
        for resource, (before, after) in result.sizes.items():
            if after - before > BOUNDS[resource]:
                result.violations.append(
                    f"{resource} grows: by {after - before:.1f} in {len(samples) * SAMPLE_S / 3:.0f} s"
                )
    return result


def main() -> int:
    """Run the trial and return the exit code."""
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.steady", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--nodes", type=int, default=NODES)
    parser.add_argument("--every", type=float, default=EVERY_S, help="seconds from one kill to the next")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--profile", choices=PROFILES, default="lan")
    args = parser.parse_args()
    if not LINUX:
        print("this trial needs Linux to measure other processes")
        return 2
    return run_trial(run_steady(args.minutes * 60, args.every, args.seed, args.profile, nodes=args.nodes, verbose=True))


if __name__ == "__main__":
    sys.exit(main())
