"""Kill all nodes at once, repeatedly and under load, and restart them from the same journals.

    python -m tests.chaos.blackouts [--rounds n] [--nodes n] [--durability level] [--seed n] [--profile name]

The nodes are `zhero run` processes. Clients enqueue continuously and wait for some of the results. Each round sends
SIGKILL to every node at a random moment, restarts the nodes in random order, and waits until the cluster is healthy.
The journals are kept across rounds.

At the end, the run log must show that no job was lost, that only killed runs were repeated, and that no job
ran again after a client had received its result.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import sys
import time
from dataclasses import dataclass, field

import zhero
from tests.support.trials import run_trial, trial_directory
from zhero._model.schema.limits import PROFILES

from .checker import check_logs
from .rolling import PAUSE_S, ProcessCluster

NODES = 3
LOADED_S = (0.3, 2.0)
"""Range of the time under load before the next blackout, which also waits until a client has received a result."""
APART_S = 0.5
"""Maximum time between the starts of two nodes."""
RESULT_S = 5.0
SOON_S = 0.5
LATEST_COUNT = 10
"""Number of most recently accepted jobs whose results are awaited, if they are due within `SOON_S`."""


@dataclass(slots=True)
class BlackoutResult:
    """The result of a blackout trial.

    Attributes:
        result_count: The number of jobs whose result a client received.
        recovery_s: The longest time until the cluster was healthy again.
    """

    rounds: int = 0
    accepted: int = 0
    repeated: int = 0
    result_count: int = 0
    recovery_s: float = 0.0
    violations: list[str] = field(default_factory=list[str])

    def summary(self) -> str:
        """Return a one-line summary."""
        counts = f"{self.accepted} accepted, {self.repeated} killed runs repeated, {self.result_count} results received"
        return f"{self.rounds} rounds: {counts}, longest recovery {self.recovery_s:.1f} s; " + (
            "; ".join(self.violations) or "0 lost, 0 finished jobs repeated"
        )


async def collect_results(cluster: ProcessCluster, result_times: dict[str, float], stop: asyncio.Event) -> None:
    """Keep waiting for the results of the newest jobs that are due soon, and record when each result arrives."""

    async def wait_for_result(client: zhero.Client, job: str) -> None:
        with contextlib.suppress(zhero.ZheroError, TimeoutError):
            await client.result(job, timeout=RESULT_S)
            result_times[job] = time.monotonic()

    while not stop.is_set():
        with contextlib.suppress(zhero.ZheroError, TimeoutError):
            async with cluster.client() as client:
                while not stop.is_set():
                    logs = cluster.logs.read()
                    latest = [
                        item for item in list(logs.accepted.values())[-LATEST_COUNT:] if item.job not in result_times
                    ]
                    await asyncio.gather(
                        *(wait_for_result(client, item.job) for item in latest if item.run_in_s <= SOON_S)
                    )
                    await asyncio.sleep(PAUSE_S)
        await asyncio.sleep(PAUSE_S)


async def run_blackouts(
    rounds: int,
    seed: int = 1,
    profile: str = "fast",
    *,
    nodes: int = NODES,
    durability: str = "power",
    verbose: bool = False,
) -> BlackoutResult:
    """Kill and restart all nodes `rounds` times.

    Raises:
        TrialFailed: A node exited unexpectedly, the cluster did not recover, or no client received a result.
    """
    rng, result = random.Random(seed), BlackoutResult()
    result_times: dict[str, float] = {}
    stop = asyncio.Event()
    with trial_directory("blackouts", result) as folder:
        async with ProcessCluster(folder, profile, durability=durability) as cluster:

            async def blackout() -> None:
                count = len(result_times)
                await asyncio.sleep(rng.uniform(*LOADED_S))
                await cluster.until(lambda: len(result_times) > count, "clients no longer receive results")
                started_at_s = time.monotonic()
                await asyncio.gather(*map(cluster.kill, cluster.nodes.values()))
                for number in rng.sample(range(nodes), nodes):
                    await cluster.start(number)
                    await asyncio.sleep(rng.uniform(0, APART_S))
                await cluster.wait_healthy(nodes)
                result.rounds += 1
                result.recovery_s = max(result.recovery_s, time.monotonic() - started_at_s)
                if verbose:
                    print(f"round {result.rounds}: healthy after {time.monotonic() - started_at_s:.1f} s", flush=True)

            for number in range(nodes):
                await cluster.start(number)
            await cluster.wait_healthy(nodes)
            async with cluster.load():
                collector = asyncio.create_task(collect_results(cluster, result_times, stop))
                try:
                    for _ in range(rounds):
                        await blackout()
                finally:
                    stop.set()
                    await collector
        logs = cluster.logs
        checked = check_logs(logs, cluster.faults, enqueuers_faulted=True)
        result.accepted, result.repeated, result.result_count = checked.accepted, checked.repeated, len(result_times)
        result.violations = checked.violations
        repeated = [job for job, at_s in result_times.items() if any(run.began_s > at_s for run in logs.runs[job])]
        if repeated:
            result.violations.append(f"repeated after finishing: {len(repeated)}, first {repeated[0]}")
    return result


def main() -> int:
    """Run the trial and return the exit code."""
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.blackouts",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--nodes", type=int, default=NODES)
    parser.add_argument("--durability", choices=("process", "power"), default="power")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--profile", choices=PROFILES, default="fast")
    args = parser.parse_args()
    return run_trial(
        run_blackouts(args.rounds, args.seed, args.profile, nodes=args.nodes, durability=args.durability, verbose=True)
    )


if __name__ == "__main__":
    sys.exit(main())
