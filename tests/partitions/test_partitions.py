"""Five nodes under load in a real network partition: no job is lost, and the cluster recovers by itself.

`make partitions ROUNDS=n` runs each shape n times, with 30 s for the split in halves, and prints the results. Without
ROUNDS, as in CI, each shape runs once and briefly. Random choices come from SEED, which is printed. If the
machine cannot create network namespaces, the tests are skipped with the reason.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from random import Random

import pytest

from tests.support.trials import trial_directory
from zhero._model.schema.limits import PROFILES

from .cluster import Cluster
from .lab import Lab, why_unavailable
from .oracle import check, check_majority, summary, unfinished
from .shapes import SHAPES, between

pytestmark = [pytest.mark.slow, pytest.mark.alone]

NAMES = ["n1", "n2", "n3", "n4", "n5"]
PROFILE = os.environ.get("PARTITIONS_PROFILE", "fast")
ROUNDS = int(os.environ.get("ROUNDS") or 0)
SEED = int(os.environ.get("SEED") or random.randrange(1_000_000))
SHORT_S, LONG_S = 5.0, 12.0
SPLIT_S = 30.0
"""Duration of the split in halves if ROUNDS is set."""
SPLIT_SHORT_S = 10.0
"""Duration of the split in the quick majority test. The larger side needs time to declare the others dead."""
LATE_S = 0.5
"""Time after the lease expires in which a run may still start, because it was already on its way to its worker."""
STARTUP_S = 30.0
HEALED_S = 5.0
"""Time limit for converging on one owner, and so one schedule, after all routes are restored."""
UNNOTICED_S = 8.0
"""Duration of a cut that causes no failover with the `wan` profile. TCP retransmits after 6.2 s and 12.6 s."""
PER_SECOND = 4.0
"""Enqueue rate of each node."""
DRAINED_S = 40.0
CALM_S = 2.0
"""Duration of the load before the partition and after it heals."""

_why_unavailable = cache(why_unavailable)


@pytest.fixture(scope="module", autouse=True)
def _require_namespaces() -> None:
    reason = _why_unavailable()
    if reason:
        pytest.skip(f"no partitions tried: {reason}")


@pytest.fixture
def lab() -> Iterator[Lab]:
    with Lab(NAMES) as network:
        yield network


async def run_partition(cluster: Cluster, lab: Lab, shape: str, rng: Random, span_s: float) -> str:
    """Start all nodes, partition and heal the network under load, and wait until the accepted jobs have finished.

    Returns:
        A description of the partition.

    Raises:
        AssertionError: The cluster did not converge in time.
    """
    print(f"SEED={SEED} {shape}", end=": ", flush=True)
    await cluster.start(*NAMES)
    await cluster.wait_converged(STARTUP_S)
    cluster.load(PER_SECOND)
    await asyncio.sleep(CALM_S)
    await cluster.wait_replicated(STARTUP_S)
    description = await SHAPES[shape](lab, rng, span_s)
    lab.heal()
    # In the full test suite, the five processes share the machine with other tests.
    healed_s = await cluster.wait_converged(HEALED_S if PROFILE == "fast" else STARTUP_S, is_patient=not ROUNDS)
    await asyncio.sleep(CALM_S)
    cluster.load(0)
    await cluster.wait_answered(DRAINED_S)
    ends_s = time.monotonic() + DRAINED_S
    while unfinished(*cluster.evidence()) and time.monotonic() < ends_s:
        await asyncio.sleep(0.1)
    await asyncio.sleep(CALM_S)
    print(f"{description}: converged after {healed_s:.2f} s; {summary(*cluster.evidence())}")
    return description


@pytest.mark.timeout(240)
@pytest.mark.parametrize("number", range(max(1, ROUNDS)))
@pytest.mark.parametrize(
    "shape", [pytest.param(shape, marks=() if shape == "halves" else pytest.mark.release) for shape in SHAPES]
)
def test_partition_loses_no_jobs_and_cluster_converges(shape: str, number: int, lab: Lab) -> None:
    rng = Random(f"{SEED} {shape} {number}")
    span_s = (SPLIT_S if shape == "halves" else LONG_S) if ROUNDS else SHORT_S

    async def main(folder: Path) -> None:
        async with Cluster(folder, lab, profile=PROFILE) as cluster:
            await run_partition(cluster, lab, shape, rng, span_s)
            violations = check(*cluster.evidence())
            assert not violations, "\n".join(violations)

    with trial_directory("partitions") as folder:
        asyncio.run(main(folder))


@pytest.mark.release
@pytest.mark.timeout(240)
@pytest.mark.parametrize("number", range(max(1, ROUNDS)))
def test_minority_side_starts_no_jobs_in_majority_mode(number: int, lab: Lab) -> None:
    rng = Random(f"{SEED} majority {number}")
    fast = PROFILES[PROFILE]
    fence_s = (fast.silence_ms + 2 * fast.ping_ms) / 1000 + LATE_S

    async def main(folder: Path) -> None:
        async with Cluster(folder, lab, profile=PROFILE, partition="majority") as cluster:
            description = await run_partition(cluster, lab, "halves", rng, SPLIT_S if ROUNDS else SPLIT_SHORT_S)
            minority = description.partition(" | ")[0].split()
            observations, runs = cluster.evidence()
            violations = check(observations, runs) + check_majority(observations, runs, minority, fence_s)
            (cut,) = observations.cuts
            if not any(run.node not in minority and cut.until_s - 2 < run.began_s < cut.until_s for run in runs):
                violations.append("the larger side stopped working")
            assert not violations, "\n".join(violations)

    with trial_directory("partitions") as folder:
        asyncio.run(main(folder))


@pytest.mark.release
@pytest.mark.timeout(120)
def test_enqueue_calls_succeed_soon_after_a_short_network_partition_ends() -> None:
    async def main(folder: Path, lab: Lab) -> None:
        async with Cluster(folder, lab, profile="wan", accept_timeout=60) as cluster:
            await cluster.start(*lab.names)
            await cluster.wait_replicated(STARTUP_S)
            cluster.load(PER_SECOND)
            lab.cut(between(["n1"], ["n2"]))
            await asyncio.sleep(UNNOTICED_S)
            cluster.load(0)
            lab.heal()
            await cluster.wait_answered(HEALED_S, is_patient=True)  # each node waits for its backup
            assert {call["outcome"] for call in cluster.observations.calls} == {"accepted"}

    with trial_directory("partitions") as folder, Lab(["n1", "n2"]) as lab:
        asyncio.run(main(folder, lab))
