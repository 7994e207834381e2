"""Tests of the spellings of rates, and of rates on an inline test node."""

from __future__ import annotations

import asyncio

import pytest

import zhero
from zhero._api.tasks.limits import limit_spec, parse_rate
from zhero.testing import TestNode


@pytest.mark.parametrize(
    ("rate", "starts", "per_ms"),
    [
        ("50/s", 50, 1_000),
        ("100 / min", 100, 60_000),
        ("10/5min", 10, 300_000),
        ("1/day", 1, 86_400_000),
        ("10/m", 10, 60_000),
        ("100/5m", 100, 300_000),
        ("100/d", 100, 86_400_000),
        ("0.5/s", 1, 2_000),
        ("2.5/s", 3, 1_200),
        ("1/0.5s", 1, 500),
        ("10 per minute", 10, 60_000),
        ("10 per 2 hours", 10, 7_200_000),
    ],
)
def test_rate_text_is_parsed_into_a_job_count_and_an_interval(rate: str, starts: int, per_ms: int) -> None:
    limit = limit_spec(zhero.Limit("api", rate=rate))
    assert (limit.starts, limit.per_ms, limit.burst) == (starts, per_ms, 1)


@pytest.mark.parametrize(
    ("rate", "advice"),
    [
        (10, "write '10/s'"),
        ("0.5", "write '0.5/s'"),
        ("0/s", "use None for no limit"),
        ("5/month", "'month' is not a unit"),
        ("5/M", "'M' is not a unit"),
        ("10/s; 100/h", "a named zhero.Limit for each"),
        ("5/0s", "from 1 ms to ten years"),
        ("0.0000001/day", "from 1 ms to ten years"),
        ("-1/s", "such as '50/s'"),
        (True, "such as '50/s'"),
    ],
)
def test_invalid_rate_is_refused_with_advice(rate: object, advice: str) -> None:
    with pytest.raises(ValueError, match=advice):
        parse_rate(rate)


def test_inline_node_runs_each_job_of_a_rate_limited_task_at_once() -> None:
    sent: list[int] = []

    @zhero.task(rate="1/min")
    async def send(number: int) -> None:
        sent.append(number)

    async def scenario() -> None:
        async with TestNode([send], inline=True):
            for number in range(3):
                await send.enqueue(number)
                assert sent[-1] == number

    asyncio.run(scenario())
