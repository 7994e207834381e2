"""Tests of the percentiles that the history computes from its cells."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from datetime import timedelta

import pytest

import zhero
from zhero._core.dispatch.primary.wait_times import WAIT_BOUNDS_MS
from zhero._dashboard.metrics import render_metrics
from zhero._model.schema.requests import DURATION_BUCKETS_MS
from zhero._runtime.history import counts
from zhero.testing import TestNode

WEEK_MS = 7 * 86_400_000
TIMES_MS = sorted({*range(1, 200), *[round(1.01**power) for power in range(2_032)], WEEK_MS})


def waits(wait_ms: int, count: int) -> counts.Cells:
    histogram = [0] * (len(WAIT_BOUNDS_MS) + 2)
    histogram[1 + bisect_left(WAIT_BOUNDS_MS, wait_ms)] = count
    return counts.wait_cells(histogram)


@pytest.mark.parametrize("share", [0.001, 0.5, 0.95, 1])
def test_percentiles_are_within_a_quarter_from_a_millisecond_to_a_week(share: float) -> None:
    for time_ms in TIMES_MS:
        runs = Counter({counts.FIRST_RUN_CELL + bisect_left(counts.RUN_BOUNDS_S, time_ms / 1000): 20})
        assert counts.run_percentile_ms(runs, share) == pytest.approx(time_ms, rel=0.25)
        assert counts.wait_percentile_ms(waits(time_ms, 20), share) == pytest.approx(time_ms, rel=0.25)


def test_waits_of_an_earlier_release_count_together_with_new_ones() -> None:
    earlier = Counter({16 + DURATION_BUCKETS_MS.index(500): 90})  # 0.4.0 stores waits of 100 to 500 ms in this cell.
    cells = earlier + waits(WEEK_MS, 10)
    assert 100 < (counts.wait_percentile_ms(earlier, 0.95) or 0) <= 500
    assert 100 < (counts.wait_percentile_ms(cells, 0.89) or 0) <= 500
    assert counts.wait_percentile_ms(cells, 0.91) == pytest.approx(WEEK_MS, rel=0.25)


def test_earlier_release_finds_new_waits_in_its_own_cells() -> None:
    for time_ms in TIMES_MS:
        known = {cell: size for cell, size in waits(time_ms, 3).items() if cell < counts.FIRST_WAIT_CELL}
        assert known == {16 + bisect_left(DURATION_BUCKETS_MS, time_ms): 3}


@pytest.mark.anyio
@pytest.mark.parametrize("wait", [timedelta(minutes=6), timedelta(hours=8), timedelta(days=7)], ids=str)
async def test_timeline_and_metrics_report_a_long_wait(wait: timedelta) -> None:
    @zhero.task(name="push")
    async def push() -> None: ...

    async with TestNode([push]) as node:
        await node.pause(push)
        await push.enqueue()
        await node.advance(wait)
        await node.resume(push)
        await node.advance()
        point = (await node.timeline()).summary["push"]
        samples = dict(line.rsplit(" ", 1) for line in (await render_metrics(node)).splitlines())
    metric_s = float(samples['zhero_job_wait_percentile_seconds{task="push",percentile="95"}'])
    found_ms = [point.wait_p50_ms, point.wait_p95_ms, 1000 * metric_s]
    assert found_ms == pytest.approx([wait / timedelta(milliseconds=1)] * 3, rel=0.25)
