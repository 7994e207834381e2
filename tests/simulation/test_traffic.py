"""The traffic of one death, one status query or one lookup grows no faster than the number of members."""

from __future__ import annotations

import pytest

from bench.traffic import SimulatedCluster


def test_traffic_per_member_does_not_grow_with_the_cluster() -> None:
    costs: list[tuple[float, float]] = []
    for size in (7, 14):
        cluster = SimulatedCluster(size)
        assert cluster.lookup()[0].frames <= 5 * size
        costs.append((cluster.status().size_bytes / (size - 1), cluster.kill().frames / (size - 1)))
    for small, large in zip(*costs, strict=True):
        assert large <= 1.3 * small, costs


@pytest.mark.release
def test_traffic_among_fifty_members() -> None:
    cluster = SimulatedCluster(50)
    leave, join = cluster.leave_and_join()
    assert leave.frames <= 6 * 50
    assert join.frames <= 2 * 50
    host = cluster.lose_host()
    assert host.frames <= 25 * 13 * 50
    assert host.seconds <= 11.4


@pytest.mark.release
def test_traffic_among_a_hundred_members() -> None:
    cluster = SimulatedCluster(100)
    first_lookup, later_lookup = cluster.lookup()
    assert first_lookup.frames <= 5 * 100
    assert later_lookup.frames <= 10
    assert cluster.status().size_bytes <= 300_000
    assert cluster.kill().frames <= 1_500
