"""Tests of delayed jobs and periodic tasks on one node. `conversations/` has complete scenarios."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.conversations import ME, START_MS, Node
from zhero._core.dispatch.schedules.scheduler import DUE_MAX_COUNT
from zhero._core.membership.renames import under_all_names
from zhero._model.schema.effects import Reply
from zhero._model.schema.events import TaskScheduled, TaskUnscheduled
from zhero._model.schema.ids import child_job_id, occurrence_id
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    Enqueue,
    JobResult,
    Leave,
    LeaveResult,
    Refusal,
    Refused,
    RetryFailedJob,
    StartTask,
    StopTask,
)
from zhero._model.schema.values import Disposition, JobState, Outcome, RunReport, Status, TaskSpec

MAIL = TaskSpec("mail")
TICK = TaskSpec("tick", frequency_ms=1000)
CRASHED = Outcome(Status.CRASHED)


def gaps_between_runs(node: Node, occurrences: int, run_ms: int) -> list[int]:
    """Run several occurrences, and return the milliseconds from the end of each (or from now) to the next start."""
    gaps: list[int] = []
    since_ms = node.now_ms
    for _ in range(occurrences):
        while not node.starts:
            node.tick_until_due()
        (run,) = node.starts
        gaps.append(node.now_ms - since_ms)
        node.started(run.job)
        node.tick(run_ms)
        node.finished(run.job)
        since_ms = node.now_ms
    return gaps


# --- delayed jobs -----------------------------------------------------------------------------------------------------


def test_many_due_jobs_become_ready_over_several_loop_iterations() -> None:
    node = Node(MAIL)
    count = 4 * DUE_MAX_COUNT + 1
    node.enqueue("mail", count, delay_ms=100)
    (log,) = (log for log in node.engine.status.shards if log.name == "delayed")
    node.tick(101)
    iterations = 1
    while log.shard.jobs.count(JobState.DELAYED):
        deadline_ms = node.engine.deadline_ms()
        assert deadline_ms is not None
        assert deadline_ms <= node.now_ms
        node.tick(0)
        iterations += 1
    assert iterations > 2
    assert log.shard.jobs.count(JobState.READY) == count


@pytest.mark.parametrize("delay_ms", [1, 2, 10, 999, 86_400_000])
def test_delayed_job_starts_promptly_and_never_early(delay_ms: int) -> None:
    node = Node(MAIL, capacity=1)
    node.enqueue("mail", delay_ms=delay_ms)
    assert node.engine.deadline_ms() == START_MS + delay_ms + 1
    node.tick(delay_ms)
    assert node.starts == []
    node.tick(1)
    assert len(node.starts) == 1


def test_overdue_jobs_run_in_due_order() -> None:
    node = Node(MAIL, capacity=10)
    delays_ms = [500, 100, 300, 200, 400]
    jobs = {delay_ms: node.enqueue("mail", delay_ms=delay_ms)[0] for delay_ms in delays_ms}
    node.tick(10_000)
    assert node.started_jobs == [jobs[delay_ms] for delay_ms in sorted(delays_ms)]


@pytest.mark.parametrize("disposition", [Disposition.RETRY, Disposition.SNOOZE])
def test_retry_and_snooze_wait_at_least_the_requested_delay(disposition: Disposition) -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail")
    node.finished(job, disposition, delay_ms=300)
    node.tick(300)
    assert node.starts == []
    node.tick(1)
    assert node.started_jobs == [job]


# --- periodic tasks ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("run_ms", [0, 1, 700, 5000])
def test_fixed_delay_is_measured_from_the_end_of_the_previous_run(run_ms: int) -> None:
    node = Node(TICK, capacity=1)
    assert gaps_between_runs(node, 4, run_ms) == [1001] * 4  # one extra ms, because the clock is rounded down


@pytest.mark.parametrize(
    ("run_ms", "gaps"), [(0, [1001, 1000, 1000]), (700, [1001, 300, 300]), (1200, [1001, 800, 800])]
)
def test_run_duration_does_not_shift_the_start_times_of_a_fixed_rate_schedule(run_ms: int, gaps: list[int]) -> None:
    node = Node(replace(TICK, fixed_rate=True), capacity=1)
    assert gaps_between_runs(node, 3, run_ms) == gaps


@pytest.mark.parametrize("fixed_rate", [False, True])
@pytest.mark.parametrize("scope", ["any", "all"])
def test_schedule_that_missed_many_periods_starts_only_one_run(fixed_rate: bool, scope: str) -> None:
    spec = TaskSpec("tick", "all" if scope == "all" else "any", 1000, fixed_rate)
    node = Node(spec, capacity=1)
    node.tick(3_600_300)
    assert len(node.starts) == 1
    node.finished(node.starts[0].job)
    node.tick(500)
    assert node.starts == []


def test_scheduled_runs_get_increasing_numbers_that_determine_their_job_ids() -> None:
    node = Node(TICK, capacity=1)
    base = START_MS // 1000
    for number in (1, 2, 3):
        node.tick(1001)
        (run,) = node.starts
        assert (run.job, run.number) == (occurrence_id("tick", base + number), base + number)
        node.finished(run.job)
    node.ask(StopTask("tick"))
    node.tick(60_000)
    node.ask(StartTask("tick"))
    node.tick(1001)
    assert node.starts[0].number == (START_MS + 3 * 1001 + 60_000) // 1000 + 1


def test_late_run_does_not_shift_the_schedule_of_a_fixed_rate_broadcast() -> None:
    node = Node(TaskSpec("sweep", "all", 1000, fixed_rate=True), capacity=1)
    node.tick(3500)
    node.finished(node.starts[0].job)
    assert node.engine.deadline_ms() == START_MS + 4001


def test_periodic_tasks_sharing_one_slot_all_keep_running() -> None:
    specs = [TaskSpec(f"t{number}", frequency_ms=10 + number) for number in range(5)]
    node = Node(*specs, capacity=1)
    occurrences = dict.fromkeys((spec.name for spec in specs), 0)
    for _ in range(150):
        if not node.starts:
            node.tick_until_due()
        for run in node.starts:
            occurrences[run.header.task] += 1
            node.tick(1)
            node.finished(run.job)
    assert all(count >= 20 for count in occurrences.values()), occurrences


def test_run_on_start_option_applies_only_when_the_schedule_is_created() -> None:
    warm = TaskSpec("warm", frequency_ms=5000, run_on_start=True)
    node = Node(warm, capacity=1)
    node.tick()
    (job,) = node.started_jobs
    node.finished(job)
    node.define(warm, MAIL)
    node.tick()
    assert node.starts == []


# --- stop, start, skip ------------------------------------------------------------------------------------------------


def test_periodic_task_cannot_be_enqueued_while_its_schedule_is_active() -> None:
    node = Node(TICK, capacity=1)
    call = Enqueue("tick", [(node.new_id(), NO_PARAMS)])
    assert node.ask(call) == Refused(Refusal.ALREADY_QUEUED, "tick")
    node.tick(1001)
    (job,) = node.started_jobs
    assert node.ask(call) == Refused(Refusal.ALREADY_QUEUED, "tick")
    node.finished(job, Disposition.RETRY, delay_ms=100)
    assert node.ask(call) == Refused(Refusal.ALREADY_QUEUED, "tick")


def test_restarted_schedule_uses_the_current_definition() -> None:
    node = Node(TICK, capacity=1)
    node.ask(StopTask("tick"))
    node.define(replace(TICK, frequency_ms=200))
    assert node.events == []
    assert node.engine.deadline_ms() is None
    node.ask(StartTask("tick"))
    assert node.events == [TaskScheduled("tick", 200)]
    assert node.engine.deadline_ms() == START_MS + 201


@pytest.mark.parametrize("fixed_rate", [False, True])
def test_schedule_that_is_restarted_during_a_run_waits_for_the_requested_delay(fixed_rate: bool) -> None:
    node = Node(replace(TICK, fixed_rate=fixed_rate), capacity=1)
    node.tick(1001)
    (job,) = node.started_jobs
    node.ask(StopTask("tick"))
    (next_job,) = node.enqueue("tick", delay_ms=9000)
    due_ms = node.now_ms + 9001
    node.finished(job)
    assert node.engine.deadline_ms() == due_ms
    node.tick(9001)
    assert node.started_jobs == [next_job]


def test_stopping_a_task_twice_emits_one_event() -> None:
    node = Node(TICK, capacity=1)
    assert node.ask(StopTask("tick")) == ActionResult(True)
    assert node.events == [TaskUnscheduled("tick", "stopped on request")]
    assert node.ask(StopTask("tick")) == ActionResult(False)
    assert node.events == []


def test_next_scheduled_run_can_be_awaited_and_cancelled() -> None:
    node = Node(TICK, capacity=1)
    (info,) = node.jobs()
    assert node.ask(AwaitResult(info.job)) is None
    waiting = node.last_ref
    assert node.ask(CancelJob(info.job)) == ActionResult(True)
    assert node.answers[waiting] == JobResult(info.job, Outcome(Status.CANCELLED))
    (following,) = node.jobs()
    assert following.number == info.number + 1
    assert following.run_at_ms == info.run_at_ms + 1000


def test_shorter_period_applies_at_once_after_a_skipped_run() -> None:
    node = Node(replace(TICK, frequency_ms=1_000_000), capacity=1)
    (info,) = node.jobs()
    node.ask(CancelJob(info.job))
    node.define(TICK)
    node.tick(1001)
    assert len(node.started_jobs) == 1


def test_stopping_a_schedule_notifies_callers_that_wait_for_its_next_run() -> None:
    node = Node(TICK, capacity=1)
    (info,) = node.jobs()
    node.ask(AwaitResult(info.job))
    waiting = node.last_ref
    node.ask(StopTask("tick"))
    assert node.answers[waiting] == JobResult(info.job, Outcome(Status.CANCELLED))


# --- failed runs ------------------------------------------------------------------------------------------------------

ONCE = replace(TICK, reenqueue_on_error=False)
BAD = [Status.FAILED, Status.TIMED_OUT, Status.CRASHED, Status.DISCARDED]


@pytest.mark.parametrize("status", BAD)
@pytest.mark.parametrize("spec", [TICK, ONCE], ids=["continues", "stops"])
def test_failed_job_stops_the_schedule_only_if_reenqueue_on_error_is_off(spec: TaskSpec, status: Status) -> None:
    node = Node(spec, capacity=1)
    node.tick(1001)
    node.finished(node.starts[0].job, Disposition.DEAD, Outcome(status))
    (schedule,) = node.status().schedules
    assert schedule.stopped is (spec is ONCE)


def test_schedule_stopped_by_failure_notifies_waiting_callers() -> None:
    node = Node(replace(ONCE, scope="all"), capacity=1)
    node.tick(1001)
    (run,) = node.starts
    (following,) = [info.job for info in node.jobs() if info.state is JobState.DELAYED]
    assert node.ask(AwaitResult(following)) is None
    failed = RunReport(run.job, run.attempt, Disposition.DEAD, Outcome(Status.FAILED))
    node.engine.executor.handle_finished([failed], node.now_ms, more=True)
    assert Reply(node.last_ref, JobResult(following, Outcome(Status.CANCELLED))) in node.engine.process_pending(
        node.now_ms
    )


def test_cancelling_or_retrying_a_job_does_not_stop_its_schedule() -> None:
    node = Node(ONCE, capacity=1)
    node.tick(1001)
    (job,) = node.started_jobs
    node.finished(job, Disposition.RETRY, delay_ms=10)
    node.tick(11)
    node.ask(CancelJob(job))
    node.finished(job, Disposition.CANCELLED)
    assert not node.status().schedules[0].stopped


def test_periodic_broadcast_stops_when_a_child_job_of_an_earlier_run_fails() -> None:
    node = Node(replace(ONCE, scope="all"), capacity=1)
    node.tick(1001)
    (child,) = node.started_jobs
    node.tick(1001)  # the next occurrence is dispatched in the meantime
    node.finished(child, Disposition.DEAD, CRASHED)
    assert node.status().schedules[0].stopped


def test_retrying_a_failed_job_does_not_affect_the_schedule() -> None:
    node = Node(ONCE, capacity=1)
    node.tick(1001)
    (job,) = node.started_jobs
    node.finished(job, Disposition.DEAD)
    node.ask(StartTask("tick"))
    due_ms = node.engine.deadline_ms()
    node.ask(RetryFailedJob(job))
    assert node.starts[0].number == 0
    node.finished(job, Disposition.DEAD)
    assert not node.status().schedules[0].stopped
    assert node.engine.deadline_ms() == due_ms


# --- definitions ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "remaining_specs", [(MAIL,), (replace(TICK, frequency_ms=0), MAIL)], ids=["no definition", "not periodic"]
)
def test_schedule_is_inactive_while_its_periodic_task_is_not_defined(remaining_specs: tuple[TaskSpec, ...]) -> None:
    node = Node(TICK, MAIL, capacity=1)
    node.define(*remaining_specs)
    assert [event.task for event in node.events if isinstance(event, TaskUnscheduled)] == ["tick"]
    assert node.engine.deadline_ms() is None
    assert node.jobs() == []
    node.tick(400)
    node.define(TICK, MAIL)
    assert node.events == [TaskScheduled("tick", 600)]
    node.tick(601)
    assert len(node.starts) == 1


def test_scheduled_run_can_finish_after_its_task_is_removed() -> None:
    node = Node(TICK, MAIL, capacity=1)
    node.tick(1001)
    (job,) = node.started_jobs
    node.define(MAIL)
    node.finished(job)
    assert node.jobs() == []
    node.define(TICK, MAIL)
    assert [info.state for info in node.jobs()] == [JobState.DELAYED]


def test_stopped_schedule_stays_stopped_when_its_task_is_defined_again() -> None:
    node = Node(TICK, MAIL, capacity=1)
    node.ask(StopTask("tick"))
    node.define(MAIL)
    node.define(TICK, MAIL)
    assert node.events == []
    assert node.engine.deadline_ms() is None


def test_node_starts_delayed_jobs_but_no_periodic_jobs_during_graceful_shutdown() -> None:
    node = Node(TICK, MAIL, capacity=2)
    (running,) = node.enqueue("mail")
    (job,) = node.enqueue("mail", delay_ms=1500)
    node.ask(Leave(5000))
    node.tick(1501)
    assert node.started_jobs == [job]
    node.finished(running)
    node.finished(job)
    assert list(node.answers.values()) == [LeaveResult(0)]


def test_next_scheduled_run_is_listed_as_a_delayed_job() -> None:
    node = Node(TaskSpec("sweep", "all", 1000, priority=3), capacity=1)
    (info,) = node.jobs()
    assert (info.state, info.task, info.scope, info.priority) == (JobState.DELAYED, "sweep", "all", 3)
    assert node.find(info.job) == info
    assert node.queues() == {"delayed": 1}
    node.tick(1001)
    assert node.started_jobs == [child_job_id(info.job, ME.incarnation.node)]


def test_enqueue_restarts_a_stopped_schedule() -> None:
    node = Node(TICK, capacity=1)
    node.ask(StopTask("tick"))
    answer = node.ask(Enqueue("tick", [(node.new_id(), NO_PARAMS)], delay_ms=50))
    (info,) = node.jobs()
    assert answer == Accepted([info.job])
    assert info.run_at_ms == START_MS + 51


def test_renamed_task_waits_its_period_if_a_tick_follows_the_end_of_a_late_run() -> None:
    node = Node(TICK, capacity=1)
    while not node.starts:
        node.tick_until_due()
    (run,) = node.starts
    node.started(run.job)
    node.define(*under_all_names(replace(TICK, name="tock"), ["tick"]))
    node.tick(1_500)
    node.engine.executor.handle_finished([node.make_report(run.job)], node.now_ms, more=True)
    node.tick()
    assert gaps_between_runs(node, 2, 10) == [1_001, 1_001]
