"""Nodes publish their heartbeats at the same wall clock times, and read them a moment later."""

from __future__ import annotations

import time

import pytest

from zhero._runtime.network.heartbeats import READ_DELAY_S, seconds_until_publish, seconds_until_read


@pytest.mark.parametrize("now_s", [1_000.0, 1_000.01, 1_000.3, 1_000.49])
def test_nodes_that_start_at_different_times_publish_together(monkeypatch: pytest.MonkeyPatch, now_s: float) -> None:
    monkeypatch.setattr(time, "time", lambda: now_s)
    assert now_s + seconds_until_publish(0.5) == pytest.approx(1_000.5, abs=1e-6)


def test_heartbeats_are_read_shortly_after_they_are_published(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1_000.25)
    assert seconds_until_read(0.5) - seconds_until_publish(0.5) == pytest.approx(READ_DELAY_S)


def test_timer_that_fires_early_does_not_repeat_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1_000.499)
    assert seconds_until_publish(0.5) == pytest.approx(0.501)
