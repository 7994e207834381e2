"""Rate limits that count the calls of a batch task."""

import asyncio
import time
from itertools import pairwise

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until
from zhero._model.schema.values import JobState
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
HOUR = 3600
hourly = zhero.Limit("hourly", rate="1/h")


def recording(*limits, **options):
    """Return a batch task, and the list to which it adds the items of each call."""
    calls = []

    @zhero.batch(**{"name": "embed", "size": 3, "wait": 0, "call_limits": limits or [hourly], **options})
    async def embed(numbers: list[int]) -> list[float]:
        calls.append(numbers)
        return [time.monotonic()] * len(numbers)

    return embed, calls


@zhero.batch(size=2, wait=0, executor="process", call_limits=[zhero.Limit("children", rate="20/s")])
def in_child(numbers: list[int]) -> list[int]:
    return [len(numbers)] * len(numbers)


def node_for(*tasks, **settings):
    return zhero.Node(tasks, **{"durability": "memory", **settings})


async def results(jobs):
    return await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs])


async def assigned_count(node):
    return sum(job.state == JobState.ASSIGNED.value for job in (await node.all_jobs("embed")).values())


async def test_call_fills_up_while_it_waits_without_a_slot_or_a_timeout():
    embed, calls = recording(timeout=1)
    ordinary = zhero.task(name="ordinary")(lambda: "done")
    async with TestNode([embed, ordinary], workers=1) as node:
        for number in range(6):
            await embed.enqueue(number)
            await node.advance(60)
        assert await (await ordinary.enqueue()).result(PATIENCE_S) == "done"
        assert calls == [[0]]
        await node.advance(HOUR)
        assert calls == [[0], [1, 2, 3]]
        await node.advance(HOUR)
        assert calls == [[0], [1, 2, 3], [4, 5]]


async def test_cancelled_expired_and_paused_items_use_no_permit():
    embed, calls = recording()
    async with TestNode([embed]) as node:
        await results([await embed.enqueue(0)])
        cancelled, expired = await embed.enqueue(1), await embed.options(expires=120).enqueue(2)
        await embed.enqueue(3)
        await node.advance(60)
        await cancelled.cancel()
        await node.pause(embed, {"item": 3})
        await node.advance(120)
        assert [(await node.job(job.id)).status for job in (cancelled, expired)] == ["cancelled", "expired"]
        await node.advance(HOUR)
        await node.resume(embed, {"item": 3})
        await node.advance()
        assert calls == [[0], [3]]


async def test_permitted_call_replaces_items_that_have_left():
    embed, calls = recording(key=lambda number: number < 0)
    async with TestNode([embed]) as node:
        await results([await embed.enqueue(0)])
        jobs = await embed.enqueue_many([1, 2, 3, 4, 5, 6])
        await embed.enqueue(-1)
        await embed.options(expires=1.5 * HOUR).enqueue(7)
        await node.advance(60)
        for job in jobs[0], jobs[1], jobs[3], jobs[4]:
            await job.cancel()
        await node.advance(3 * HOUR)
        assert calls == [[0], [3, 6, 7], [-1]]
        assert not await node.all_jobs("embed")


async def test_backlog_stays_in_the_queue_and_urgent_items_go_first():
    embed, calls = recording()
    async with TestNode([embed], workers=2) as node:
        await embed.enqueue_many(range(600))
        await node.advance()
        assert await assigned_count(node) == 12  # a full call for each slot, and two more
        await embed.options(priority=5).enqueue(-1)
        await node.advance(2.5 * HOUR)
        assert [len(call) for call in calls] == [3] * 3
        assert -1 in calls[2]
        await node.pause(embed)


async def test_limit_is_shared_with_take_and_other_tasks_and_can_be_overridden():
    embed, calls = recording(hourly, zhero.Limit("fast", rate="100/s"))
    ordinary = zhero.task(name="ordinary", limits=[hourly])(lambda: calls.append("ordinary"))
    async with TestNode([embed, ordinary]) as node:
        await hourly.take()
        await embed.enqueue_many(range(30))
        await node.advance(60)
        await ordinary.enqueue()
        assert calls == []
        await node.advance(3.5 * HOUR)
        assert (len(calls), "ordinary" in calls) == (3, True)
        await node.set_limit(hourly, rate="1/s")
        await node.advance(60)
        assert len(calls) == 11


async def test_full_queue_does_not_refuse_the_permits_that_empty_it():
    embed, calls = recording(zhero.Limit("provider", rate="100/s"))
    async with node_for(embed, max_jobs=6):
        await results(await embed.enqueue_many(range(6)))
    assert len(calls) == 2


async def test_inline_node_does_not_wait():
    embed, calls = recording()
    async with TestNode([embed], inline=True):
        await embed.enqueue(1)
        await embed.enqueue(2)
        assert calls == [[1], [2]]


@pytest.mark.release
async def test_calls_in_child_processes_take_turns():
    async with node_for(in_child, workers=1) as node:
        assert await results(await node.enqueue_many(in_child, [{"item": 1}] * 6)) == [2] * 6


async def test_rate_holds_across_nodes_whose_slots_become_free_together():
    embed, calls = recording(zhero.Limit("provider", rate="10/s"))
    started, release = [], asyncio.Event()

    @zhero.task(scope="all")
    async def block():
        started.append(1)
        await release.wait()

    nodes = [node_for(embed, block, name=name, workers=1) for name in "abc"]
    async with nodes[0] as node, nodes[1], nodes[2]:
        await until(lambda: all(sum(bool(member.tasks) for member in it.members()) == 3 for it in nodes))
        await node.set_limit("provider", rate="1/h")
        jobs = await node.enqueue_many(embed, [{"item": number} for number in range(36)])
        await until(lambda: calls)
        await node.enqueue(block)
        await until(lambda: len(started) == 3)
        await node.reset_limit("provider")
        await asyncio.sleep(0.6)  # Each node gets a permit, which becomes outdated.
        release.set()
        times = sorted(set(await results(jobs)))[1:]
    assert sorted(number for call in calls for number in call) == [*range(36)]
    assert len(calls) == 12
    # A call may be late by one interval, so any three calls span at least one.
    assert min(third - first for (first, _), (_, third) in pairwise(pairwise(times))) > 0.08


async def test_stopping_node_gives_its_waiting_items_to_another_node():
    embed, calls = recording(retries=0)
    async with node_for(embed, name="a", drain_timeout=2 * PATIENCE_S) as first:
        await results([await embed.enqueue(0)])
        jobs = await embed.enqueue_many([1, 2, 3])
        await until(lambda: assigned_count(first))
        async with node_for(embed, name="b") as second:
            await until(lambda: sum(bool(member.tasks) for member in first.members()) == 2)
            await asyncio.wait_for(first.aclose(), PATIENCE_S)
            assert calls == [[0]]
            await second.set_limit(hourly, rate="100/s")
            await asyncio.gather(*[second.result(job.id, PATIENCE_S) for job in jobs])
    assert calls == [[0], [1, 2, 3]]


async def test_last_node_keeps_waiting_items_in_its_journal(tmp_path):
    embed, calls = recording()
    async with (
        asyncio.timeout(PATIENCE_S),
        zhero.Node([embed], data_dir=tmp_path, drain_timeout=2 * PATIENCE_S) as node,
    ):
        await results([await embed.enqueue(0)])
        job = await embed.enqueue(1)
        await until(lambda: assigned_count(node))
    async with zhero.Node([embed], data_dir=tmp_path) as node:
        await node.set_limit(hourly, rate="100/s")
        await node.result(job.id, PATIENCE_S)
    assert calls == [[0], [1]]


async def test_last_node_without_a_journal_finishes_its_waiting_items():
    embed, calls = recording(zhero.Limit("provider", rate="10/s"))
    async with node_for(embed, data_dir="none"):
        await embed.enqueue_many(range(9))
    assert sorted(number for call in calls for number in call) == [*range(9)]


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"call_limits": "60/min"}, "expected a list of named rate limits"),
        ({"call_limits": [zhero.Limit(rate="1/s")]}, "expected a list of named rate limits"),
        ({"call_limits": hourly}, "put the limit in a list"),
        ({"call_limits": [hourly, hourly]}, "list each limit once"),
        ({"call_limits": [zhero.Limit("both", rate="1/s", running=2)]}, "its own queue"),
        ({"limits": [hourly]}, "remove it from `limits`"),
        ({"name": "x" * 195}, "shorten it"),
    ],
)
def test_wrong_use_is_refused(options, remedy):
    with pytest.raises(zhero.TaskInvalid, match=remedy):
        recording(**options)


async def test_last_node_does_not_stay_for_a_permit_that_would_come_too_late(caplog):
    embed, calls = recording()
    async with asyncio.timeout(PATIENCE_S), node_for(embed, data_dir="none", drain_timeout=2 * PATIENCE_S):
        await embed.enqueue_many(range(300))
    assert len(calls) == 1
    assert "jobs=297" in caplog.text
