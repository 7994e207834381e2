"""The load generator slows down in proportion to the overload of the machine."""

import os

import pytest

from .rig import load
from .rig.cpu_load import cpu_load, runnable_per_core
from .rig.waiting import wait_for


@pytest.mark.parametrize(
    ("benchmark_ms", "runnable", "waited_s"),
    [(1, 0, 1.4), (1, 5, 1.4), (1, 10, 2.8), (1, 25, 7.0), (2, 5, 2.8), (2, 1, 1.4)],
)
def test_interval_grows_only_on_an_overloaded_machine(monkeypatch, benchmark_ms, runnable, waited_s):
    monkeypatch.setattr(load, "benchmark_ms", lambda: benchmark_ms)
    monkeypatch.setattr(load, "runnable_per_core", lambda: runnable)
    assert sum(load.stretched_steps(1.4)) == pytest.approx(waited_s)


def test_short_overload_stretches_only_its_part_of_an_interval(monkeypatch):
    monkeypatch.setattr(load, "benchmark_ms", lambda: 1)
    monkeypatch.setattr(load, "runnable_per_core", iter([1, 20, 1, 1]).__next__)
    assert list(load.stretched_steps(1)) == [0.25, 1.0, 0.25, 0.25]


@pytest.mark.skipif(not os.path.exists("/proc/loadavg"), reason="needs Linux")
def test_busy_processes_count_as_runnable():
    with cpu_load():
        assert wait_for(
            "the busy processes", lambda: runnable_per_core() >= len(os.sched_getaffinity(0)) / os.cpu_count()
        )
