"""Tests of cron schedules, with a fake calendar whose times are multiples of a period."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.support.conversations import Node
from tests.support.engine_cluster import Cluster
from zhero._core.dispatch.schedules.cron_scheduler import CLOCK_MARGIN_MS, CLOCK_ROLLBACK_MAX_MS
from zhero._model.schema.events import OccurrenceSkipped, TaskScheduled, TaskUnscheduled
from zhero._model.schema.ids import occurrence_id
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    ClusterStatus,
    Enqueue,
    GetStatus,
    JobResult,
    PauseJobs,
    Refusal,
    Refused,
    StartTask,
    StopTask,
)
from zhero._model.schema.values import Disposition, Outcome, Run, Status, TaskSpec
from zhero._system.errors import TaskInvalid

START_MS = 1_790_000_012_345
MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
REPORT = TaskSpec("report", cron="60000 UTC")
FIRST = (START_MS // MINUTE_MS + 1) * MINUTE_MS
"""The first full minute of each test."""


def fake_cron(cron: str, time_ms: int) -> int | None:
    """Return the next multiple of the number with which the fake cron expression begins."""
    period_ms = int(cron.split()[0])
    return (time_ms // period_ms + 1) * period_ms


def node_with(*specs: TaskSpec, calendar: Callable[[str, int], int | None] = fake_cron) -> Node:
    return Node(*specs, capacity=10, start_ms=START_MS, calendar=calendar)


def advance_to(node: Node, time_ms: int) -> None:
    """Advance the clock to when the occurrence for the given cron time is due."""
    node.tick(time_ms + CLOCK_MARGIN_MS - node.now_ms)


def next_run(node: Node) -> Run:
    """Advance the clock until a run starts, and return that run."""
    while not node.starts:
        node.tick_until_due()
    (run,) = node.starts
    return run


def test_run_number_of_a_cron_job_equals_its_scheduled_time() -> None:
    node = node_with(REPORT)
    for time_ms in (FIRST, FIRST + MINUTE_MS, FIRST + 2 * MINUTE_MS):
        node.tick(time_ms - 1 - node.now_ms)
        assert node.starts == []
        advance_to(node, time_ms)
        (run,) = node.starts
        assert (run.job, run.number) == (occurrence_id("report", time_ms), time_ms)
        node.finished(run.job)


def test_only_the_latest_of_several_missed_cron_runs_is_executed() -> None:
    node = node_with(REPORT)
    advance_to(node, FIRST + 1000 * MINUTE_MS + 20_000)
    (run,) = node.starts
    assert run.number == FIRST + 1000 * MINUTE_MS
    node.finished(run.job)
    node.tick(30_000)
    assert node.starts == []


@pytest.mark.parametrize(("late_ms", "runs"), [(5_000, True), (5_001, False)])
def test_cron_run_is_skipped_if_its_delay_exceeds_the_max_late_option(late_ms: int, runs: bool) -> None:
    node = node_with(replace(REPORT, max_late_ms=5_000))
    node.tick(FIRST + late_ms - node.now_ms)
    assert [run.number for run in node.starts] == [FIRST] * runs
    assert [item.scheduled_at_ms for item in node.events if isinstance(item, OccurrenceSkipped)] == [FIRST] * (not runs)
    for run in node.starts:
        node.finished(run.job)
    assert next_run(node).number == FIRST + MINUTE_MS


def test_cron_runs_are_skipped_while_the_previous_run_is_still_in_progress() -> None:
    node = node_with(REPORT)
    advance_to(node, FIRST)
    (run,) = node.starts
    node.started(run.job)
    node.tick(3 * MINUTE_MS)
    assert node.starts == []
    node.finished(run.job)
    assert node.starts == []
    (skipped,) = (item for item in node.events if isinstance(item, OccurrenceSkipped))
    assert skipped == OccurrenceSkipped("report", FIRST + 3 * MINUTE_MS, "the previous run was still running")
    advance_to(node, FIRST + 4 * MINUTE_MS)
    assert [run.number for run in node.starts] == [FIRST + 4 * MINUTE_MS]


def test_overdue_cron_run_is_skipped_if_a_tick_follows_the_end_of_a_late_run() -> None:
    node = node_with(REPORT)
    run = next_run(node)
    node.started(run.job)
    node.tick(MINUTE_MS + 1_000)
    node.engine.executor.handle_finished([node.make_report(run.job)], node.now_ms, more=True)
    node.tick(5)
    assert next_run(node).number == FIRST + 2 * MINUTE_MS


def test_retried_cron_job_keeps_its_run_number() -> None:
    node = node_with(REPORT)
    advance_to(node, FIRST)
    (run,) = node.starts
    node.finished(run.job, Disposition.RETRY, delay_ms=2 * MINUTE_MS)
    node.tick(2 * MINUTE_MS + 1)
    (again,) = node.starts
    assert (again.job, again.number, again.attempt) == (run.job, FIRST, 2)


def test_member_skips_a_cron_broadcast_while_still_running_the_previous_broadcast() -> None:
    node = node_with(replace(REPORT, scope="all"))
    advance_to(node, FIRST)
    (run,) = node.starts
    advance_to(node, FIRST + MINUTE_MS)
    assert node.starts == []
    node.finished(run.job)
    advance_to(node, FIRST + 2 * MINUTE_MS)
    assert [run.number for run in node.starts] == [FIRST + 2 * MINUTE_MS]


def test_jitter_is_bounded_and_deterministic() -> None:
    delays: list[list[int]] = []
    for _ in range(2):
        node = node_with(replace(REPORT, jitter_ms=30_000))
        delays.append([])
        for _ in range(10):
            run = next_run(node)
            delays[-1].append(node.now_ms - run.number - CLOCK_MARGIN_MS)
            node.finished(run.job)
    assert delays[0] == delays[1]
    assert len(set(delays[0])) == 10
    assert all(0 <= delay_ms <= 30_000 for delay_ms in delays[0])


def test_schedule_keeps_running_with_jitter_longer_than_period() -> None:
    node = node_with(replace(REPORT, jitter_ms=3 * MINUTE_MS))
    numbers: set[int] = set()
    while node.now_ms < FIRST + 60 * MINUTE_MS:
        node.tick_until_due()
        for run in node.starts:
            assert run.number <= node.now_ms - CLOCK_MARGIN_MS <= run.number + 4 * MINUTE_MS
            numbers.add(run.number)
            node.finished(run.job)
    assert len(numbers) >= 15


def test_changing_a_cron_expression_does_not_start_runs_for_past_times() -> None:
    node = node_with(replace(REPORT, cron=f"{HOUR_MS} UTC"))
    advance_to(node, (START_MS // HOUR_MS + 1) * HOUR_MS)
    node.finished(node.starts[0].job)
    node.tick(10 * MINUTE_MS)
    node.define(replace(REPORT, cron=f"{7 * MINUTE_MS} UTC"))  # one of its times was in the last ten minutes
    assert node.starts == []
    now_ms = node.now_ms
    assert next_run(node).number == (now_ms // (7 * MINUTE_MS) + 1) * 7 * MINUTE_MS


@pytest.mark.parametrize("runs", [False, True])
def test_task_can_switch_between_a_fixed_interval_and_a_cron_schedule(runs: bool) -> None:
    node = node_with(TaskSpec("report", frequency_ms=1000))
    for spec, period_ms in ((REPORT, MINUTE_MS), (TaskSpec("report", frequency_ms=1000), 1000), (REPORT, MINUTE_MS)):
        run = next_run(node)
        if not runs:
            node.finished(run.job)
        node.define(spec)
        if runs:
            node.finished(run.job)
        node.engine.check()
        since_ms = node.now_ms
        run = next_run(node)
        assert 0 < node.now_ms - since_ms <= period_ms + CLOCK_MARGIN_MS
        assert (run.number == node.now_ms - CLOCK_MARGIN_MS) is (spec is REPORT)
        node.finished(run.job)


def test_cron_schedule_follows_the_wall_clock() -> None:
    node = node_with(REPORT)
    node.set_wall_clock_offset(30_000)
    node.tick(FIRST - 30_000 - 1 - node.now_ms)
    assert node.starts == []
    advance_to(node, FIRST - 30_000)
    assert [run.number for run in node.starts] == [FIRST]


def test_cron_run_is_not_repeated_when_the_clock_moves_back_ten_minutes() -> None:
    node = node_with(REPORT)
    advance_to(node, FIRST)
    node.finished(node.starts[0].job)
    node.set_wall_clock_offset(-10 * MINUTE_MS)
    node.tick(10 * MINUTE_MS)
    assert node.starts == []
    node.tick(MINUTE_MS)
    assert [run.number for run in node.starts] == [FIRST + MINUTE_MS]


def test_schedule_resumes_after_a_clock_that_was_years_ahead_is_corrected() -> None:
    node = node_with(REPORT)
    node.set_wall_clock_offset(10 * 365 * 24 * HOUR_MS)
    node.tick(1)
    (run,) = node.starts
    assert run.number > FIRST + CLOCK_ROLLBACK_MAX_MS
    node.finished(run.job)
    node.set_wall_clock_offset(0)
    advance_to(node, FIRST)
    assert [run.number for run in node.starts] == [FIRST]


def test_cancelling_the_next_cron_run_notifies_callers_that_wait_for_the_result() -> None:
    node = node_with(REPORT)
    job = occurrence_id("report", FIRST)
    assert node.ask(AwaitResult(job)) is None
    waiter = node.last_ref
    assert node.ask(CancelJob(job)) == ActionResult(True)
    assert node.answers[waiter] == JobResult(job, Outcome(Status.CANCELLED))
    advance_to(node, FIRST)
    assert node.starts == []
    advance_to(node, FIRST + MINUTE_MS)
    assert [run.number for run in node.starts] == [FIRST + MINUTE_MS]


def test_skipped_cron_run_is_reported_as_cancelled_to_a_waiting_caller() -> None:
    node = node_with(REPORT)
    job = occurrence_id("report", FIRST)
    assert node.ask(AwaitResult(job)) is None
    waiter = node.last_ref
    node.tick(FIRST + 5 * MINUTE_MS - node.now_ms + CLOCK_MARGIN_MS)
    assert node.answers[waiter] == JobResult(job, Outcome(Status.CANCELLED))


def test_restarting_a_stopped_cron_schedule_does_not_execute_the_missed_runs() -> None:
    node = node_with(REPORT)
    assert node.ask(StopTask("report")) == ActionResult(True)
    advance_to(node, FIRST + 10 * MINUTE_MS)
    assert node.starts == []
    assert node.ask(StartTask("report")) == ActionResult(True)
    assert node.starts == []
    assert node.ask(Enqueue("report", [(node.new_id(), NO_PARAMS)])) == Refused(Refusal.ALREADY_QUEUED, "report")
    assert node.ask(StopTask("report")) == ActionResult(True)
    answer = node.ask(Enqueue("report", [(node.new_id(), NO_PARAMS)], delay_ms=5 * MINUTE_MS))
    assert answer == Accepted([occurrence_id("report", FIRST + 16 * MINUTE_MS)])
    advance_to(node, FIRST + 16 * MINUTE_MS)
    assert [run.number for run in node.starts] == [FIRST + 16 * MINUTE_MS]


def test_event_and_status_show_the_next_cron_time() -> None:
    node = node_with()
    node.define(REPORT)
    assert node.events == [TaskScheduled("report", FIRST + CLOCK_MARGIN_MS - START_MS - 1, REPORT.cron, FIRST)]
    status = node.ask(GetStatus())
    assert isinstance(status, ClusterStatus)
    (schedule,) = status.schedules
    assert (schedule.cron, schedule.next_at_ms, schedule.due_in_ms) == (
        REPORT.cron,
        FIRST,
        FIRST + CLOCK_MARGIN_MS - START_MS - 1,
    )


def test_owner_that_cannot_evaluate_cron_emits_an_event_and_starts_no_job() -> None:
    def failing_cron(cron: str, time_ms: int) -> int | None:
        raise TaskInvalid("install it")

    node = node_with(calendar=failing_cron)
    node.define(REPORT)
    assert node.events == [TaskUnscheduled("report", "install it")]
    node.tick(HOUR_MS)
    assert node.starts == []


def test_cron_expression_with_no_future_times_creates_no_more_jobs() -> None:
    node = node_with(REPORT, calendar=lambda cron, time_ms: FIRST if time_ms < FIRST else None)
    advance_to(node, FIRST)
    node.finished(node.starts[0].job)
    node.tick(HOUR_MS)
    assert node.starts == []


# --- in a cluster -----------------------------------------------------------------------------------------------------


def test_cron_run_missed_during_an_outage_is_executed_when_the_old_owner_restarts() -> None:
    cluster = Cluster()
    cluster.now_ms, cluster.calendar = START_MS, fake_cron
    with_journal = cluster.start("a", has_disk=True)
    with_journal.run_duration_ms = 5
    with_journal.define(REPORT)
    cluster.run(FIRST + 2 * MINUTE_MS + 1_000 - cluster.now_ms)
    cluster.kill("a")
    cluster.run(MINUTE_MS)  # the third minute is missed
    early = cluster.start("b", "a")
    early.run_duration_ms = 5
    early.define(REPORT)
    cluster.until(lambda: early.is_owner, 30_000)
    restarted = cluster.restart("a", "b")
    restarted.run_duration_ms = 5
    restarted.define(REPORT)
    cluster.run(MINUTE_MS)
    numbers = [item.run.number for item in cluster.started_runs]
    assert numbers == [FIRST + minute * MINUTE_MS for minute in range(len(numbers))]
    assert len(numbers) >= 4


def cron_cluster(*names: str) -> Cluster:
    """Form a cluster whose members define the cron task, shortly before the first full minute."""
    cluster = Cluster()
    cluster.now_ms, cluster.calendar = START_MS, fake_cron
    for name in names:
        peer = cluster.start(name, *(other for other in names if other != name))
        peer.run_duration_ms = 5
        peer.define(REPORT)
    cluster.run(8_000)
    assert sum(peer.is_owner for peer in cluster.peers.values()) == 1
    return cluster


@pytest.mark.release
def test_both_sides_of_a_partition_create_the_same_cron_job() -> None:
    cluster = cron_cluster("a", "b", "c", "d")
    for first in "ab":
        for other in "cd":
            cluster.cut(first, other)
    cluster.run(FIRST + MINUTE_MS + 1_000 - cluster.now_ms)
    assert sum(peer.is_owner for peer in cluster.peers.values()) == 2
    last = [item.run for item in cluster.started_runs if item.run.number == FIRST + MINUTE_MS]
    assert len(last) == 2
    assert {run.job for run in last} == {occurrence_id("report", FIRST + MINUTE_MS)}
    cluster.heal()
    cluster.run(40_000)
    assert sum(peer.is_owner for peer in cluster.peers.values()) == 1
    cluster.started_runs.clear()
    cluster.run(3 * MINUTE_MS)
    assert [item.run.number for item in cluster.started_runs] == [FIRST + minute * MINUTE_MS for minute in (2, 3, 4)]


@pytest.mark.release
def test_no_cron_run_is_missed_when_several_owners_die_in_sequence() -> None:
    cluster = cron_cluster("a", "b", "c", "d")
    for minute in range(3):
        at_ms = FIRST + minute * MINUTE_MS + CLOCK_MARGIN_MS
        # while the occurrence is created, while it runs, and after
        cluster.run(at_ms + (1, 4, 20)[minute] - cluster.now_ms)
        owner = next(peer for peer in cluster.peers.values() if peer.running and peer.is_owner)
        cluster.kill(owner.name)
    cluster.run(2 * MINUTE_MS)
    assert sorted({item.run.number for item in cluster.started_runs}) == [
        FIRST + minute * MINUTE_MS for minute in range(5)
    ]


@pytest.mark.parametrize(("paused", "runs"), [("other", [FIRST]), ("report", [])])
def test_resuming_a_task_skips_only_its_own_due_run(paused: str, runs: list[int]) -> None:
    node = node_with(REPORT, TaskSpec("other"))
    node.ask(PauseJobs(paused))
    advance_to(node, FIRST - 1)
    node.now_ms += 1  # The run is due, but the timer has not fired yet.
    node.ask(PauseJobs(paused, is_lifted=True))
    advance_to(node, FIRST + 1)
    assert [run.number for run in node.starts] == runs


@pytest.mark.parametrize("period_ms", [MINUTE_MS, 4 * 365 * 24 * HOUR_MS])
def test_run_on_start_begins_with_the_most_recent_cron_time(period_ms: int) -> None:
    node = node_with(TaskSpec("report", cron=f"{period_ms} UTC", run_on_start=True))
    run = next_run(node)
    assert (run.number, node.now_ms) == (START_MS // period_ms * period_ms, START_MS)
    node.finished(run.job)
    assert next_run(node).number == run.number + period_ms
