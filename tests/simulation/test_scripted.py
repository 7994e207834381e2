"""Small scripted simulations: reduced versions of failures that seeds found, and cases that seeds rarely reach."""

from __future__ import annotations

import pytest

from zhero.core.limits import Limits
from zhero.core.schema.effects import Start
from zhero.core.schema.requests import (
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    Enqueue,
    Leave,
    LeaveResult,
    RetryDeadLetter,
    StartTask,
    StopTask,
)
from zhero.core.schema.values import Disposition, IdSource, JobId, Run, TaskSpec, keyed_id
from zhero.sim.workload import Kind, Options
from zhero.sim.world import World

PARAMS = b"\x80"


def world_with(*kinds: Kind, limits: Limits | None = None) -> World:
    """Start a simulation with these tasks, one slot and no automatic callers. All checkers are active."""
    options = Options(
        load_ms=0,
        pace_ms=100,
        workers=1,
        window=0,
        clients=0,
        reload_every_ms=0,
        all_return=True,
        leaves=False,
        limits=limits or Limits(),
    )
    world = World(0, loaded=False, options=options, kinds=kinds)
    world.start()
    wait(world, 100)
    return world


def ask(world: World, call: Call) -> Answer | None:
    """Make a call and return its reply, or None if the reply is not immediate."""
    return world.local.answers.get(world.local.ask(call))


def wait(world: World, span_ms: int) -> None:
    world.run_until(world.now_us + span_ms * 1000)


def starts(world: World) -> list[Run]:
    """Return all runs that the engine has started, in order."""
    effects = [effect for step in world.story for effect in step.effects]
    return [run for effect in effects if isinstance(effect, Start) for run in effect.runs]


def new(ids: IdSource, count: int) -> list[tuple[JobId, bytes]]:
    return [(ids.take(), PARAMS) for _ in range(count)]


QUICK = Kind(TaskSpec("quick"), run_ms=(1, 1))
SLOW = Kind(TaskSpec("slow"), run_ms=(500, 500))
DYING = Kind(TaskSpec("dying"), run_ms=(1, 1), ends=(("discard", 1),))
EVERY = Kind(TaskSpec("every", frequency_ms=1000), run_ms=(300, 300))
ALL = Kind(TaskSpec("all", scope="all"), run_ms=(1, 1))


def test_repeated_enqueue_is_accepted_after_its_task_is_removed() -> None:
    world = world_with(SLOW, QUICK)
    first = Enqueue("slow", new(world.local.ids(), 1))
    again = Enqueue("quick", new(world.local.ids(), 1))
    assert ask(world, first) == ask(world, first)
    ask(world, again)
    world.node.define([SLOW.spec])
    assert ask(world, again) == Accepted([job for job, _ in again.jobs])
    world.node.define([SLOW.spec, QUICK.spec])
    world.settle()


def test_task_restarted_during_an_occurrence_continues_after_it() -> None:
    world = world_with(EVERY)
    wait(world, 1100)
    assert ask(world, StopTask("every")) == ActionResult(True)
    assert ask(world, StartTask("every")) == ActionResult(True)
    wait(world, 3000)
    assert world.seen["task stopped while it ran"] == 1
    assert world.seen["occurrence"] == 3
    world.settle()


@pytest.mark.parametrize("first", ["all", "quick"])
def test_broadcasts_and_ordinary_jobs_share_one_slot_fairly(first: str) -> None:
    world = world_with(ALL, QUICK)
    second = "quick" if first == "all" else "all"
    ask(world, Enqueue("quick", new(world.local.ids(), 1)))  # takes the slot
    for delay_ms in (0, 1):  # fill both the local shard and the delayed shard, which also alternate
        ask(world, Enqueue(first, new(world.local.ids(), 50), delay_ms=delay_ms))
        ask(world, Enqueue(second, new(world.local.ids(), 5), delay_ms=delay_ms))
    world.settle()
    assert [run.header.task for run in starts(world)][1:41].count(second) >= 9


def test_middle_priority_is_not_starved_by_high_and_low_floods() -> None:
    world = world_with(QUICK)
    for priority in (50, -50):
        ask(world, Enqueue("quick", new(world.local.ids(), 300), priority=priority))
    ask(world, Enqueue("quick", new(world.local.ids(), 1), priority=0))
    world.settle()
    assert [run.header.priority for run in starts(world)].index(0) < 50


def test_replica_revives_dead_letter_after_its_id_expired() -> None:
    world = world_with(DYING, limits=Limits(id_ttl_ms=1000))
    job = keyed_id("dying", "order-1")
    ask(world, Enqueue("dying", [(job, PARAMS)], keyed=True))
    wait(world, 2000)
    assert ask(world, RetryDeadLetter(job)) == ActionResult(True)
    world.settle()
    assert [run.job for run in starts(world)] == [job, job]


def test_waiter_gets_a_reply_when_next_occurrence_is_cancelled() -> None:
    world = world_with(EVERY)
    (round_to_come,) = [job for _, job in world.node.plans.next_rounds()]
    assert ask(world, AwaitResult(round_to_come)) is None
    assert ask(world, CancelJob(round_to_come)) == ActionResult(True)
    assert len(world.local.answers) == 2


def test_node_with_only_a_cancelled_job_leaves_immediately() -> None:
    world = world_with(SLOW)
    running, waiting = new(world.local.ids(), 2)
    ask(world, Enqueue("slow", [running, waiting]))
    assert ask(world, CancelJob(waiting[0])) == ActionResult(True)
    wait(world, 1000)
    assert ask(world, Leave(60_000)) == LeaveResult(0)


def test_duplicate_executor_reports_are_ignored() -> None:
    world = world_with(QUICK)
    job, _ = enqueued = world.local.ids().take(), PARAMS
    ask(world, Enqueue("quick", [enqueued]))
    wait(world, 100)
    (report,) = [
        report for step in world.story if step.what == "finished" for report in step.given if report.job == job
    ]
    assert report.disposition is Disposition.DONE
    world.node.executor.repeat(report, report)
    wait(world, 100)
    assert world.seen["late report ignored"] == 2
    world.settle()
