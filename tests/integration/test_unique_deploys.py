"""Unique keys and sensitive arguments follow the current definition of a task, also for jobs that already wait."""

from __future__ import annotations

from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


def first_version(**options: Any) -> Any:
    async def sync(customer: int, day: str = "today") -> None:
        if day.startswith("bad"):
            raise ValueError(f"no such day: {day}")

    return zhero.task(**options)(sync)


def second_version(**options: Any) -> Any:
    async def sync(customer: int, region: str = "eu", day: str = "today") -> None: ...

    return zhero.task(**options)(sync)


@pytest.mark.parametrize("has_finished", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("is_chosen_by_caller", variants([False, True], in_ci=[True]))
async def test_new_parameter_with_a_default_does_not_change_the_key(
    has_finished: bool, is_chosen_by_caller: bool
) -> None:
    rule = {"unique": zhero.Unique(per=3600)}
    defined, chosen = ({}, rule) if is_chosen_by_caller else (rule, {})
    old, new = first_version(**defined), second_version(**defined)
    async with TestNode([old]) as node:
        job = await old.options(run_in=60, **chosen).enqueue(7)
        await node.advance(60 * has_finished)
        node.set_tasks([new])
        assert (await new.options(**chosen).enqueue(7)).id == job.id
        assert (await new.options(**chosen).enqueue(7, "eu")).id == job.id
        assert not (await new.options(**chosen).enqueue(7, "us")).existed


@pytest.mark.parametrize("run_in", variants([0, 60], in_ci=[60]))
async def test_added_or_changed_rule_applies_to_waiting_jobs(run_in: int) -> None:
    async with TestNode([first_version()], workers=0) as node:
        job = await node.enqueue("sync", {"customer": 7, "day": "monday"}, run_in=run_in)
        await node.enqueue("sync", {"customer": 8}, id="mine" * 500)
        node.set_tasks([first_version(unique="customer")])
        await node.advance(1)
        assert (await node.enqueue("sync", {"customer": 7})).id == job.id
        assert not (await node.enqueue("sync", {"customer": 8})).existed, "a job with a custom id is never a duplicate"
        node.set_tasks([first_version(unique="day")])
        assert (await node.enqueue("sync", {"customer": 9, "day": "monday"})).id == job.id


async def test_removed_rule_no_longer_blocks_a_waiting_job() -> None:
    async with TestNode([first_version()]) as node:
        await node.pause("sync")
        await node.enqueue("sync", {"customer": 7}, run_in=3600)
        await node.advance(1)
        second = await node.enqueue("sync", {"customer": 7}, run_in=1)
        node.set_tasks([first_version(unique=zhero.Unique("customer", "again"))])
        await node.resume("sync")
        assert await node.advance(10) == []
        node.set_tasks([first_version()])
        assert [event.id for event in await node.advance()] == [second.id]


async def test_older_job_from_before_the_rule_is_not_retried_while_a_newer_one_waits() -> None:
    async with TestNode([first_version(retries=3)]) as node:
        await node.enqueue("sync", {"customer": 7, "day": "bad"}, run_in=10)
        await node.advance(1)
        await node.enqueue("sync", {"customer": 7}, run_in=3600)
        node.set_tasks([first_version(retries=3, unique=zhero.Unique("customer", "replace"))])
        assert [(event.kind, event.attempt) for event in await node.advance(3600)] == [
            ("cancelled", 1),
            ("succeeded", 1),
        ]


async def test_rule_that_the_caller_chose_survives_a_deploy() -> None:
    old, new = first_version(), first_version(unique=zhero.Unique("customer", "replace"))
    async with TestNode([old], workers=0) as node:
        job = await old.options(unique="day").enqueue(7, "monday")
        node.set_tasks([new])
        assert not (await new.enqueue(7, "tuesday")).existed
        assert (await new.options(unique="day").enqueue(8, "monday")).id == job.id


async def test_value_that_is_marked_later_is_hidden_in_stored_jobs() -> None:
    async with TestNode([first_version()]) as node:
        waiting = await node.enqueue("sync", {"customer": 7, "day": "a-secret"}, run_in=3600)
        failed = await node.enqueue("sync", {"customer": 7, "day": "bad-secret"})
        await node.advance()
        assert len(await node.all_jobs(text="secret")) == len(await node.failed_jobs(text="secret")) == 1
        node.set_tasks([first_version(sensitive=["day"])])
        for job in (waiting, failed):
            assert "-secret" not in repr(await job.view())
        assert len(await node.all_jobs(text="secret")) == len(await node.failed_jobs(text="secret")) == 0


async def test_value_stays_hidden_after_the_mark_is_removed() -> None:
    async with TestNode([first_version(sensitive=["day"])]) as node:
        job = await node.enqueue("sync", {"customer": 7, "day": "bad-secret"}, run_in=60)
        node.set_tasks([first_version()])
        (event,) = await node.advance(60)
        assert event.error == "ValueError: no such day: (hidden)"
        assert "bad-secret" not in repr(await job.view())
