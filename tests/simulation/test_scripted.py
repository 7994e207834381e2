"""Small scripted simulations: reduced versions of failures that seeds found, and cases that seeds rarely reach."""

from __future__ import annotations

import pytest

from zhero.core.limits import Limits
from zhero.core.schema.effects import Start
from zhero.core.schema.ids import IdSource, JobId, keyed_id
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
from zhero.core.schema.values import Disposition, Run, TaskSpec
from zhero.sim.simulation import Simulation
from zhero.sim.tasks import SimTask
from zhero.sim.workload import SimOptions

PARAMS = b"\x80"


def simulation_with(*sim_tasks: SimTask, limits: Limits | None = None) -> Simulation:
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
    simulation = Simulation(0, generates_load=False, options=options, sim_tasks=sim_tasks)
    simulation.start()
    wait(simulation, 100)
    return simulation


def ask(simulation: Simulation, call: Call) -> Answer | None:
    """Make a call and return its reply, or None if the reply is not immediate."""
    return simulation.local_caller.answers.get(simulation.local_caller.call(call))


def wait(simulation: Simulation, span_ms: int) -> None:
    simulation.run_until(simulation.now_us + span_ms * 1000)


def starts(simulation: Simulation) -> list[Run]:
    """Return all runs that the engine has started, in order."""
    effects = [effect for step in simulation.trace for effect in step.effects]
    return [run for effect in effects if isinstance(effect, Start) for run in effect.runs]


def new_jobs(ids: IdSource, count: int) -> list[tuple[JobId, bytes]]:
    return [(ids.take(), PARAMS) for _ in range(count)]


QUICK = SimTask(TaskSpec("quick"), run_ms=(1, 1))
SLOW = SimTask(TaskSpec("slow"), run_ms=(500, 500))
DYING = SimTask(TaskSpec("dying"), run_ms=(1, 1), ends=(("discard", 1),))
PERIODIC = SimTask(TaskSpec("every", frequency_ms=1000), run_ms=(300, 300))
BROADCAST = SimTask(TaskSpec("all", scope="all"), run_ms=(1, 1))


def test_resent_enqueue_request_is_accepted_even_if_the_task_was_removed_meanwhile() -> None:
    simulation = simulation_with(SLOW, QUICK)
    first = Enqueue("slow", new_jobs(simulation.local_caller.ids(), 1))
    again = Enqueue("quick", new_jobs(simulation.local_caller.ids(), 1))
    assert ask(simulation, first) == ask(simulation, first)
    ask(simulation, again)
    simulation.node.define([SLOW.spec])
    assert ask(simulation, again) == Accepted([job for job, _ in again.jobs])
    simulation.node.define([SLOW.spec, QUICK.spec])
    simulation.check_liveness()


def test_periodic_task_continues_if_its_schedule_is_restarted_during_a_run() -> None:
    simulation = simulation_with(PERIODIC)
    wait(simulation, 1100)
    assert ask(simulation, StopTask("every")) == ActionResult(True)
    assert ask(simulation, StartTask("every")) == ActionResult(True)
    wait(simulation, 3000)
    assert simulation.coverage["task stopped while it ran"] == 1
    assert simulation.coverage["occurrence"] == 3
    simulation.check_liveness()


@pytest.mark.parametrize("first", ["all", "quick"])
def test_broadcasts_and_ordinary_jobs_share_a_single_worker_fairly(first: str) -> None:
    simulation = simulation_with(BROADCAST, QUICK)
    second = "quick" if first == "all" else "all"
    ask(simulation, Enqueue("quick", new_jobs(simulation.local_caller.ids(), 1)))  # takes the slot
    for delay_ms in (0, 1):  # fill both the local shard and the delayed shard, which also alternate
        ask(simulation, Enqueue(first, new_jobs(simulation.local_caller.ids(), 50), delay_ms=delay_ms))
        ask(simulation, Enqueue(second, new_jobs(simulation.local_caller.ids(), 5), delay_ms=delay_ms))
    simulation.check_liveness()
    assert [run.header.task for run in starts(simulation)][1:41].count(second) >= 9


def test_medium_priority_job_is_not_starved_by_many_high_and_low_priority_jobs() -> None:
    simulation = simulation_with(QUICK)
    for priority in (50, -50):
        ask(simulation, Enqueue("quick", new_jobs(simulation.local_caller.ids(), 300), priority=priority))
    ask(simulation, Enqueue("quick", new_jobs(simulation.local_caller.ids(), 1), priority=0))
    simulation.check_liveness()
    assert [run.header.priority for run in starts(simulation)].index(0) < 50


def test_dead_letter_can_be_retried_after_its_custom_id_has_expired() -> None:
    simulation = simulation_with(DYING, limits=Limits(id_ttl_ms=1000))
    job = keyed_id("dying", "order-1")
    ask(simulation, Enqueue("dying", [(job, PARAMS)], keyed=True))
    wait(simulation, 2000)
    assert ask(simulation, RetryDeadLetter(job)) == ActionResult(True)
    simulation.check_liveness()
    assert [run.job for run in starts(simulation)] == [job, job]


def test_cancelling_a_scheduled_run_sends_a_reply_to_the_caller_awaiting_the_result() -> None:
    simulation = simulation_with(PERIODIC)
    (next_occurrence,) = [job for _, job in simulation.node.schedule_model.next_occurrences()]
    assert ask(simulation, AwaitResult(next_occurrence)) is None
    assert ask(simulation, CancelJob(next_occurrence)) == ActionResult(True)
    assert len(simulation.local_caller.answers) == 2


def test_cancelled_job_does_not_delay_the_shutdown_of_a_node() -> None:
    simulation = simulation_with(SLOW)
    running, waiting = new_jobs(simulation.local_caller.ids(), 2)
    ask(simulation, Enqueue("slow", [running, waiting]))
    assert ask(simulation, CancelJob(waiting[0])) == ActionResult(True)
    wait(simulation, 1000)
    assert ask(simulation, Leave(60_000)) == LeaveResult(0)


def test_duplicate_reports_that_a_job_finished_are_ignored() -> None:
    simulation = simulation_with(QUICK)
    job, _ = enqueued = simulation.local_caller.ids().take(), PARAMS
    ask(simulation, Enqueue("quick", [enqueued]))
    wait(simulation, 100)
    (report,) = [
        report
        for step in simulation.trace
        if step.method == "finished"
        for report in step.argument
        if report.job == job
    ]
    assert report.disposition is Disposition.DONE
    simulation.node.executor.report_again(report, report)
    wait(simulation, 100)
    assert simulation.coverage["late report ignored"] == 2
    simulation.check_liveness()
