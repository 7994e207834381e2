"""Tests that the sets in a saved value have one order in every process."""

from dataclasses import dataclass

import msgspec
import pydantic
import pytest

import zhero
from tests.support.steps import job_task, run_job
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

NAMES = [f"user {number:02}" for number in range(20)]


@dataclass(frozen=True, slots=True)
class Team:
    names: frozenset[str]


class Group(pydantic.BaseModel, frozen=True):
    names: set[str]


class Club(msgspec.Struct, frozen=True):
    names: set[str]


@pytest.mark.parametrize("model", [Team, Group, Club])
async def test_set_in_a_model_is_sorted(model):
    @zhero.step
    async def load() -> list[model]:
        return [model(names=frozenset(NAMES))]

    @zhero.step
    async def store(value) -> model:
        return value

    async def job():
        return [*(await store((await load())[0])).names]

    assert await run_job(job, replay=True) == NAMES


async def test_saved_set_behaves_like_a_set_and_its_operations_keep_the_order():
    @zhero.step
    async def load():
        return {"names": (set(NAMES),), "numbers": {1, 8}}

    async def job():
        saved = await load()
        (names,) = saved["names"]
        assert (names, repr(names & {NAMES[0]}), type(saved["numbers"])) == (set(NAMES), "{'user 00'}", set)
        assert [*names - {"other"}] == [*set(NAMES) & names] == [*names.copy()] == NAMES
        assert [names.pop(), names.pop()] == NAMES[:2]
        return names

    assert await run_job(job) == set(NAMES[2:])


async def test_set_in_a_message_is_sorted():
    guests = zhero.Message("guests", set[str])

    async def job():
        return [*await guests.receive()]

    async with TestNode([job_task(job)]) as node:
        handle = await node.enqueue("job")
        await guests.send(handle.id, set(NAMES))
        assert await handle.result(timeout=10) == NAMES
