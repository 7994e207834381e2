"""Running jobs with limits in a cluster of engines, and measuring their concurrency and rate."""

from __future__ import annotations

from collections.abc import Iterable

from tests.support.conversations import Node
from tests.support.engine_cluster import Cluster, StartedRun, T, form_cluster
from zhero._model.codec.values import encode
from zhero._model.schema.effects import Start
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import TaskSpec

WORKS_MS = 20


def cluster_with(*specs: TaskSpec, names: str = "abc", works_ms: int = WORKS_MS) -> Cluster:
    cluster = form_cluster(*names, run_duration_ms=works_ms)
    for peer in cluster.peers.values():
        peer.define(T, *specs)
    cluster.run(1_000)
    return cluster


def params_for(customer: int) -> bytes:
    return encode({"customer": customer}, "params")


def max_concurrency(started: Iterable[StartedRun], works_ms: int = WORKS_MS) -> int:
    """Return the largest number of these runs that were in progress at the same time."""
    running = maximum = 0
    changes = [change for item in started for change in ((item.at_ms, 1), (item.at_ms + works_ms, -1))]
    for _, change in sorted(changes):
        running += change
        maximum = max(maximum, running)
    return maximum


def max_starts_within(started: Iterable[StartedRun], window_ms: int) -> int:
    """Return the largest number of these runs that started within any window of the given length."""
    start_times = sorted(item.at_ms for item in started)
    return max(sum(at_ms <= item < at_ms + window_ms for item in start_times) for at_ms in start_times)


def all_started(node: Node) -> list[JobId]:
    return [run.job for effect in node.all_effects if isinstance(effect, Start) for run in effect.runs]


def run_jobs(node: Node, count: int, first: int = 0) -> list[JobId]:
    """Finish jobs one by one in the order of their starts, and return them. `first` starts are skipped."""
    for position in range(first, first + count):
        if len(all_started(node)) == position:
            node.tick_until_due()
        node.finished(all_started(node)[position])
    return all_started(node)[first : first + count]
