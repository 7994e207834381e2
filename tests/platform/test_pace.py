"""The load slows down with the server that gets the least CPU time."""

import os
import threading
from types import SimpleNamespace

import pytest

from .rig import pace
from .rig.cpu_load import cpu_load, starved_s
from .rig.waiting import wait_for


def rates(monkeypatch, totals_s, slowdown=1):
    """Return the rates after readings that are one second apart, on cores that are `slowdown` times too slow."""
    monkeypatch.setattr(pace, "time", SimpleNamespace(monotonic=iter(range(len(totals_s))).__next__))
    monkeypatch.setattr(pace, "benchmark_ms", lambda: slowdown * pace.FULL_RATE_BENCHMARK_MS)
    measured, found = pace.Pace(iter(totals_s).__next__), []
    for _ in totals_s[1:]:
        measured.measure()
        found.append(measured.rate)
    return found


@pytest.mark.parametrize(
    ("slowdown", "waited_s", "rate"),
    [(1, 0, 1), (0.5, 0.5, 1), (2, 0, 0.5), (1, 0.75, 0.25), (2, 0.5, 0.25), (1, 1.5, pace.MIN_RATE)],
)
def test_rate_falls_with_slow_cores_and_with_waits_for_a_core(monkeypatch, slowdown, waited_s, rate):
    assert rates(monkeypatch, [{1: 10}, {1: 10 + waited_s}], slowdown) == [rate]


def test_one_starved_server_sets_the_rate_until_it_gets_a_core(monkeypatch):
    totals_s = [{1: 0, 2: 0, 3: 0}, {1: 0, 2: 0.75, 3: 0}, {1: 0, 2: 0.75, 3: 0}]
    assert rates(monkeypatch, totals_s) == [0.25, 1]


def test_waits_during_the_start_of_a_server_do_not_count(monkeypatch):
    assert rates(monkeypatch, [{1: 0}, {}, {2: 5}, {2: 5.5}]) == [1, 1, 0.5]


def test_short_overload_stretches_only_its_part_of_an_interval():
    measured = pace.Pace(dict)
    steps = measured.steps(1)
    waits_s = []
    for measured.rate in (1, 0.5, 0.5, 1, 0.5, 1):
        waits_s.append(next(steps))
    assert waits_s == [0.25] * 5 + [0.125]
    assert next(steps, None) is None


@pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="needs Linux")
def test_thread_waits_for_a_core_while_all_are_busy():
    thread, absent = threading.get_native_id(), -1
    before_s = starved_s([thread, absent])
    assert list(before_s) == [thread]
    with cpu_load():
        assert wait_for("a wait", lambda: sum(range(1_000_000)) and starved_s([thread])[thread] > before_s[thread])
