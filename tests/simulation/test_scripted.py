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
from zhero.sim.workload import SimOptions, SimTask
from zhero.sim.world import Simulation

PARAMS = b"\x80"


def world_with(*kinds: SimTask, limits: Limits | None = None) -> Simulation:
    """Start a simulation with these tasks, one slot and no automatic callers. All checkers are active."""
    options = SimOptions(
        load_ms=0,
        call_interval_ms=100,
        workers=1,
        window=0,
        clients=0,
        reload_every_ms=0,
        restores_tasks=True,
        node_leaves=False,
        limits=limits or Limits(),
    )
    world = Simulation(0, generates_load=False, options=options, sim_tasks=kinds)
    world.start()
    wait(world, 100)
    return world


def ask(world: Simulation, call: Call) -> Answer | None:
    """Make a call and return its reply, or None if the reply is not immediate."""
    return world.local_caller.answers.get(world.local_caller.call(call))


def wait(world: Simulation, span_ms: int) -> None:
    world.run_until(world.now_us + span_ms * 1000)


def starts(world: Simulation) -> list[Run]:
    """Return all runs that the engine has started, in order."""
    effects = [effect for step in world.trace for effect in step.effects]
    return [run for effect in effects if isinstance(effect, Start) for run in effect.runs]


def new(ids: IdSource, count: int) -> list[tuple[JobId, bytes]]:
    return [(ids.take(), PARAMS) for _ in range(count)]


QUICK = SimTask(TaskSpec("quick"), run_ms=(1, 1))
SLOW = SimTask(TaskSpec("slow"), run_ms=(500, 500))
DYING = SimTask(TaskSpec("dying"), run_ms=(1, 1), ends=(("discard", 1),))
EVERY = SimTask(TaskSpec("every", frequency_ms=1000), run_ms=(300, 300))
ALL = SimTask(TaskSpec("all", scope="all"), run_ms=(1, 1))


def test_repeated_enqueue_is_accepted_after_its_task_is_removed() -> None:
    world = world_with(SLOW, QUICK)
    first = Enqueue("slow", new(world.local_caller.ids(), 1))
    again = Enqueue("quick", new(world.local_caller.ids(), 1))
    assert ask(world, first) == ask(world, first)
    ask(world, again)
    world.node.define([SLOW.spec])
    assert ask(world, again) == Accepted([job for job, _ in again.jobs])
    world.node.define([SLOW.spec, QUICK.spec])
    world.check_liveness()


def test_task_restarted_during_an_occurrence_continues_after_it() -> None:
    world = world_with(EVERY)
    wait(world, 1100)
    assert ask(world, StopTask("every")) == ActionResult(True)
    assert ask(world, StartTask("every")) == ActionResult(True)
    wait(world, 3000)
    assert world.coverage["task stopped while it ran"] == 1
    assert world.coverage["occurrence"] == 3
    world.check_liveness()


@pytest.mark.parametrize("first", ["all", "quick"])
def test_broadcasts_and_ordinary_jobs_share_one_slot_fairly(first: str) -> None:
    world = world_with(ALL, QUICK)
    second = "quick" if first == "all" else "all"
    ask(world, Enqueue("quick", new(world.local_caller.ids(), 1)))  # takes the slot
    for delay_ms in (0, 1):  # fill both the local shard and the delayed shard, which also alternate
        ask(world, Enqueue(first, new(world.local_caller.ids(), 50), delay_ms=delay_ms))
        ask(world, Enqueue(second, new(world.local_caller.ids(), 5), delay_ms=delay_ms))
    world.check_liveness()
    assert [run.header.task for run in starts(world)][1:41].count(second) >= 9


def test_middle_priority_is_not_starved_by_high_and_low_floods() -> None:
    world = world_with(QUICK)
    for priority in (50, -50):
        ask(world, Enqueue("quick", new(world.local_caller.ids(), 300), priority=priority))
    ask(world, Enqueue("quick", new(world.local_caller.ids(), 1), priority=0))
    world.check_liveness()
    assert [run.header.priority for run in starts(world)].index(0) < 50


def test_replica_revives_dead_letter_after_its_id_expired() -> None:
    world = world_with(DYING, limits=Limits(id_ttl_ms=1000))
    job = keyed_id("dying", "order-1")
    ask(world, Enqueue("dying", [(job, PARAMS)], keyed=True))
    wait(world, 2000)
    assert ask(world, RetryDeadLetter(job)) == ActionResult(True)
    world.check_liveness()
    assert [run.job for run in starts(world)] == [job, job]


def test_waiter_gets_a_reply_when_next_occurrence_is_cancelled() -> None:
    world = world_with(EVERY)
    (round_to_come,) = [job for _, job in world.node.plans.next_occurrences()]
    assert ask(world, AwaitResult(round_to_come)) is None
    assert ask(world, CancelJob(round_to_come)) == ActionResult(True)
    assert len(world.local_caller.answers) == 2


def test_node_with_only_a_cancelled_job_leaves_immediately() -> None:
    world = world_with(SLOW)
    running, waiting = new(world.local_caller.ids(), 2)
    ask(world, Enqueue("slow", [running, waiting]))
    assert ask(world, CancelJob(waiting[0])) == ActionResult(True)
    wait(world, 1000)
    assert ask(world, Leave(60_000)) == LeaveResult(0)


def test_duplicate_executor_reports_are_ignored() -> None:
    world = world_with(QUICK)
    job, _ = enqueued = world.local_caller.ids().take(), PARAMS
    ask(world, Enqueue("quick", [enqueued]))
    wait(world, 100)
    (report,) = [
        report for step in world.trace if step.method == "finished" for report in step.argument if report.job == job
    ]
    assert report.disposition is Disposition.DONE
    world.node.executor.report_again(report, report)
    wait(world, 100)
    assert world.coverage["late report ignored"] == 2
    world.check_liveness()
