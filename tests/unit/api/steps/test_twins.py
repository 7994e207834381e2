"""Tests that parallel branches with equal first calls never exchange their results."""

import asyncio
import itertools

import pytest

import zhero
from tests.support.steps import DAY, run_job

pytestmark = pytest.mark.anyio

numbers = itertools.count()


@zhero.step
async def draw(is_unique):
    return next(numbers) * is_unique


async def completed(is_unique):
    return sorted([await item for item in asyncio.as_completed([draw(is_unique) for _ in range(3)])])


def reversed_in(attempt):
    async def branch(index, is_unique):
        await asyncio.sleep(0.05 * (1 - index if zhero.current().attempt == attempt else index))
        return await draw(is_unique)

    return lambda is_unique: asyncio.gather(branch(0, is_unique), branch(1, is_unique))


async def run_twice(function, is_unique):
    async def job():
        seen.append(await function(is_unique))
        await zhero.sleep(DAY)

    seen = []
    await run_job(job)
    return seen


@pytest.mark.parametrize("function", [completed, reversed_in(1), reversed_in(2)])
async def test_replay_fails_if_the_order_is_not_fixed_and_the_results_differ(function):
    with pytest.raises(zhero.JobFailed, match="StepChanged: several parallel branches begin with the step draw"):
        await run_twice(function, is_unique=True)
    first, second = await run_twice(function, is_unique=False)
    assert first == second


async def test_branches_in_the_order_of_their_creation_keep_their_results():
    first, second = await run_twice(reversed_in(None), is_unique=True)
    assert first == second
