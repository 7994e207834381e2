"""A short steady-load trial with kills. Detecting leaks needs a longer one: `make steady MINUTES=30`."""

from __future__ import annotations

import asyncio

import pytest

from .steady import BOUNDS, LINUX, growth, run_steady


def sizes(memory: float, descriptors: float) -> dict[str, float]:
    return {"memory": memory, "descriptors": descriptors, "threads": 9.0, "journals": 1.0}


def test_leak_check_ignores_temporary_peaks_but_detects_lasting_growth() -> None:
    warm, calm, busy = sizes(10, 50), sizes(40, 60), sizes(40, 90)
    assert growth([warm, warm, busy, calm, busy, calm]) == {
        "memory": (40, 40),
        "descriptors": (60, 60),
        "threads": (9, 9),
        "journals": (1, 1),
    }
    assert growth([warm, warm, calm, calm, busy, busy])["descriptors"] == (60, 90)


@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(240)
@pytest.mark.skipif(not LINUX, reason="needs Linux to measure other processes")
def test_periodic_kills_under_steady_load_lose_no_job() -> None:
    result = asyncio.run(run_steady(12, every_s=5, profile="fast", nodes=3))
    print(result.summary())
    # Every resource grows during such a short run.
    assert [violation for violation in result.violations if "grows" not in violation] == []
    assert result.kills > 0
    assert result.sizes.keys() == BOUNDS.keys()
    assert result.accepted > 0
