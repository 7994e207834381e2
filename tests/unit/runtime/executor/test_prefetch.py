"""The number of jobs that a slot pool requests in advance."""

from __future__ import annotations

import pytest

from zhero._runtime.executor.prefetch import PREFETCH_PER_SLOT_MAX, URGENT_S, Prefetch


def run_pool(slots: int, mean_s: float, round_trip_s: float, *, is_urgent: bool = False) -> Prefetch:
    """Return the state of a full pool whose finished jobs were replaced 40 times, each time after `round_trip_s`."""
    prefetch, now, held = Prefetch(slots), 0.0, slots
    prefetch.mean_s = mean_s
    prefetch.submitted_count = held
    if is_urgent:
        prefetch.urgent_at = now
    for _ in range(40):
        capacity = slots + prefetch.update(held - 1, now, now, is_stalled=False, is_on_loop=True)
        now += round_trip_s
        prefetch.submitted_count += max(0, capacity - held + 1)
        if prefetch.submitted_count > prefetch.probe_count:
            prefetch.end_probe(now)
        held = max(capacity, held - 1)
    return prefetch


@pytest.mark.parametrize("round_trip_s", [0.002, 0.01, 0.04])
def test_pool_prefetches_the_jobs_of_a_few_round_trips(round_trip_s: float) -> None:
    finished_per_round_trip = 1000 / 0.1 * round_trip_s
    assert finished_per_round_trip <= run_pool(1000, 0.1, round_trip_s).count <= 5 * finished_per_round_trip


def test_pool_with_few_long_jobs_prefetches_nothing() -> None:
    assert run_pool(8, 1.0, 0.01).count == 0


def test_wait_for_a_job_that_did_not_exist_yet_is_not_a_round_trip() -> None:
    assert run_pool(1000, 0.1, 5.0).count == run_pool(1000, 0.1, 0.001).count


def test_prefetch_is_bounded() -> None:
    assert run_pool(8, 0.0, 0.01).count == 8 * PREFETCH_PER_SLOT_MAX


def test_stalled_pool_prefetches_nothing() -> None:
    assert run_pool(1000, 0.1, 0.01).update(1000, 1.0, 1.0, is_stalled=True, is_on_loop=True) == 0


def test_limited_jobs_are_prefetched_only_if_they_are_short() -> None:
    assert run_pool(8, 0.0001, 0.01, is_urgent=True).count > 0
    prefetch = run_pool(1000, 0.1, 0.01, is_urgent=True)
    assert prefetch.count == 0
    assert prefetch.update(0, 2 * URGENT_S, 2 * URGENT_S, is_stalled=False, is_on_loop=True) > 0
