"""Scripted scenarios that pass: failures that have been fixed, and cases that seeds rarely reach."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import FailsOnce, Script
from tests.support.seeds import variants
from zhero._core.replication.roles import BackupRole, Role
from zhero._core.shard import lineage
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.effects import SendToEndpoint
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    AwaitResult,
    CancelJob,
    Enqueue,
    Leave,
    LeaveResult,
    PauseJobs,
    RetryFailedJob,
    SaveCheckpoint,
    StartTask,
    StopTask,
)
from zhero._model.schema.values import Disposition, JobState, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(1, 1))
SLOW = SimTask(TaskSpec("slow"), run_ms=(500, 500))
DYING = SimTask(TaskSpec("dying"), run_ms=(1, 1), ends=(("discard", 1),))
PERIODIC = SimTask(TaskSpec("every", frequency_ms=1000), run_ms=(300, 300))
HOURLY = SimTask(TaskSpec("hourly", frequency_ms=3_600_000), run_ms=(1, 1))
BROADCAST = SimTask(TaskSpec("all", scope="all"), run_ms=(1, 1))


def single_node(*tasks: SimTask, limits: Limits | None = None) -> Script:
    """Start the node a without a journal, so that the reference model checks every step."""
    script = Script("a", tasks=tasks, limits=limits, journals=False)
    script.start("a")
    script.wait(seconds=0.1)
    return script


def new_jobs(script: Script, count: int) -> list[tuple[JobId, bytes]]:
    return [(script.new_job("a"), NO_PARAMS) for _ in range(count)]


# --- one node ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_resent_enqueue_request_is_accepted_even_if_the_task_was_removed_meanwhile() -> None:
    script = single_node(SLOW, QUICK)
    first = Enqueue("slow", new_jobs(script, 1))
    again = Enqueue("quick", new_jobs(script, 1))
    assert script.call("a", first) == script.call("a", first)
    script.call("a", again)
    script.node("a").define([SLOW.spec])
    assert script.call("a", again) == Accepted([job for job, _ in again.jobs])
    script.node("a").define([SLOW.spec, QUICK.spec])
    script.finish()


def test_periodic_task_continues_if_its_schedule_is_restarted_during_a_run() -> None:
    script = single_node(PERIODIC)
    script.wait(seconds=1.1)
    assert script.call("a", StopTask("every")) == ActionResult(True)
    assert script.call("a", StartTask("every")) == ActionResult(True)
    script.wait(seconds=3)
    assert script.simulation.coverage["task stopped while it ran"] == 1
    assert script.simulation.coverage["occurrence"] == 3
    script.finish()


@pytest.mark.release
@pytest.mark.parametrize("first", variants(["all", "quick"], in_ci=["all"]))
def test_broadcasts_and_ordinary_jobs_share_a_single_worker_fairly(first: str) -> None:
    script = single_node(BROADCAST, QUICK)
    second = "quick" if first == "all" else "all"
    script.call("a", Enqueue("quick", new_jobs(script, 1)))  # takes the slot
    for delay_ms in (0, 1):  # fill both the local shard and the delayed shard, which also alternate
        script.call("a", Enqueue(first, new_jobs(script, 50), delay_ms=delay_ms))
        script.call("a", Enqueue(second, new_jobs(script, 5), delay_ms=delay_ms))
    script.finish()
    assert [started.run.header.task for started in script.runs][1:41].count(second) >= 9


def test_medium_priority_job_is_not_starved_by_many_high_and_low_priority_jobs() -> None:
    script = single_node(QUICK)
    for priority in (50, -50):
        script.call("a", Enqueue("quick", new_jobs(script, 300), priority=priority))
    script.call("a", Enqueue("quick", new_jobs(script, 1), priority=0))
    script.finish()
    assert [started.run.header.priority for started in script.runs].index(0) < 50


def test_failed_job_can_be_retried_after_its_custom_id_has_expired() -> None:
    script = single_node(DYING, limits=Limits(id_ttl_ms=1000))
    job = keyed_id("dying", "order-1")
    script.call("a", Enqueue("dying", [(job, NO_PARAMS)], keyed=True))
    script.wait(seconds=2)
    assert script.call("a", RetryFailedJob(job)) == ActionResult(True)
    script.finish()
    assert [started.run.job for started in script.runs] == [job, job]


def test_cancelling_a_scheduled_run_sends_a_reply_to_the_caller_awaiting_the_result() -> None:
    script = single_node(PERIODIC)
    (next_occurrence,) = [job for _, job in script.node("a").schedule_model.next_occurrences()]
    reply = script.send("a", AwaitResult(next_occurrence))
    assert reply() is None
    assert script.call("a", CancelJob(next_occurrence)) == ActionResult(True)
    assert reply() is not None


def test_cancelled_job_does_not_delay_the_shutdown_of_a_node() -> None:
    script = single_node(SLOW)
    running, waiting = new_jobs(script, 2)
    script.call("a", Enqueue("slow", [running, waiting]))
    assert script.call("a", CancelJob(waiting[0])) == ActionResult(True)
    script.wait(seconds=1)
    assert script.send("a", Leave(60_000))() == LeaveResult(0)


def test_duplicate_reports_that_a_job_finished_are_ignored() -> None:
    script = single_node(QUICK)
    job = script.enqueue("a", QUICK)
    script.wait(seconds=0.1)
    (report,) = [
        report
        for step in script.simulation.trace
        if step.method == "finished"
        for report in step.argument
        if report.job == job
    ]
    assert report.disposition is Disposition.DONE
    script.node("a").executor.report_again(report, report)
    script.wait(seconds=0.1)
    assert script.simulation.coverage["late report ignored"] == 2
    script.finish()


# --- clusters ---------------------------------------------------------------------------------------------------------


def test_job_is_not_repeated_when_its_owner_returns_after_days() -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=5)
    script.kill("a")
    script.wait_until(lambda: script.has_succeeded(job))
    script.skip(hours=72)

    script.start("a")
    script.finish()
    script.expect(len(script.runs_of(job)) == 1, "P2: a job started again after it finished", job)


@pytest.mark.release
def test_owner_with_a_full_disk_and_a_returning_owner_agree_on_one_owner() -> None:
    script = Script("a", "b", "c", tasks=[QUICK])
    script.form_cluster("a", "b", "c")
    script.enqueue("a", QUICK, delay_s=3_600)
    script.kill("a")
    script.wait_until_healthy()
    script.require(script.owners() == ["b"], "b has taken the delayed queue over")
    script.disk("c").is_full = True  # Only a has space for the delayed queue then.
    script.enqueue("b", QUICK, delay_s=3_600)

    script.cut("a", "c")  # While a waits for a reply from c, it does not hand its old queue off.
    script.start("a")
    script.wait(seconds=1)
    script.disk("b").is_full = True
    script.send("b", Enqueue("quick", [(script.new_job("b"), NO_PARAMS)], delay_ms=3_600_000))
    script.wait_until(lambda: script.delayed_queue("b").role is Role.HANDING_OFF)

    script.disk("b").is_full = script.disk("c").is_full = False
    script.heal_network()
    script.wait(seconds=4)
    script.expect(len(script.owners()) == 1, "P6: the delayed queue has several owners")
    script.skip(hours=1)
    script.finish()


def test_late_join_request_of_the_previous_process_does_not_stop_its_successor() -> None:
    """Small seed 9130415."""
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a")
    script.cut("b", "a")
    script.start("b")
    script.wait(seconds=0.1)
    effects = [effect for step in script.simulation.trace if step.node == "b" for effect in step.effects]
    request = next(effect.frame for effect in effects if isinstance(effect, SendToEndpoint))
    script.kill("b")
    script.wait(seconds=5)
    script.heal_network()
    script.form_cluster("b")
    successor = script.node("b")

    script.node("a").receive(request)
    script.wait(seconds=5)
    script.expect(not successor.has_exited, "P6: a healthy node has stopped")


@pytest.mark.release
@pytest.mark.parametrize(
    "order", variants(["all at once", "worker restarts", "backup returns last"], in_ci=["all at once"])
)
def test_retry_recorded_by_an_older_copy_does_not_undo_a_checkpoint(order: str) -> None:
    """Small seeds 218 and 2306 with `--features steps`."""
    task = FailsOnce(TaskSpec("flaky"), run_ms=(1_000, 1_000))
    script = Script("a", "b", "c", tasks=[task], workers=0)
    script.form_cluster("a", "b", "c")
    is_b_backup = script.node("b").incarnation in script.node("a").engine.status.shards.own.backups
    backup, worker = ("b", "c") if is_b_backup else ("c", "b")
    script.set_workers(worker, 1)
    job = script.enqueue("a", task)
    (first,) = script.wait_until(lambda: script.runs_of(job))
    script.wait(seconds=0.2)
    before_checkpoint = script.copy_journal("a")
    script.require(script.call(worker, SaveCheckpoint(job, b"half")) == ActionResult(True), "the checkpoint is saved")
    script.wait(seconds=0.2)
    script.kill("a", backup)
    script.wait_until(lambda: first.report)
    if order == "worker restarts":  # The retry then arrives in the worker's final report.
        script.stop(worker)

    script.replace_journal("a", before_checkpoint)
    script.start("a")
    if order == "backup returns last":
        script.wait_until(lambda: script.node("a").engine.status.shards.own.shard.jobs.state(job) is JobState.DELAYED)
    script.start(backup)
    if order == "worker restarts":
        script.start(worker)
    script.finish()
    assert [started.run.checkpoint for started in script.runs_of(job)[1:]] == [b"half"]


def test_call_that_a_joining_node_has_forwarded_is_recognized_when_it_is_repeated() -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a")
    script.deploy("b", [])  # b learns of the task from a, shortly after its join.
    script.start("b")
    job = script.new_job("b")
    for _ in range(2):
        script.require(script.call("b", Enqueue("quick", [(job, NO_PARAMS)])) == Accepted([job]), "the job is accepted")
        script.wait(seconds=1)
    script.expect(len(script.runs_of(job)) == 1, "P2: a job started again after it finished", job)


def test_finished_job_is_not_repeated_after_its_log_was_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 2)
    script = Script("a", "b", "c", tasks=[QUICK], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("b", QUICK)
    script.wait(seconds=0.5)  # The journal of b stores the job.
    script.kill("b")
    script.set_workers("a", 1)
    script.wait_until(lambda: script.has_succeeded(job))
    script.skip(hours=1)  # The result expires.
    for _ in range(3):
        script.set_workers("a", 0)
        script.start("c")
        other = script.enqueue("c", QUICK)
        script.stop("c")
        script.set_workers("a", 1)
        script.wait_until(partial(script.has_succeeded, other))

    script.start("b")
    script.wait(seconds=10)
    script.expect(len(script.runs_of(job)) == 1, "P9: a finished job ran again", job)


@pytest.mark.release
def test_takeover_ends_when_a_blocked_primary_that_was_never_asked_becomes_a_member() -> None:
    script = Script(*"abcde", tasks=[QUICK], limits=Limits(majority=True, quorum=2), workers=0)
    for name in "abc":
        script.start(name)
    script.wait_until_healthy()
    script.enqueue("c", QUICK)
    script.wait(seconds=1)
    own = script.node("c").engine.status.shards.own
    shard_id, (backup,) = own.id, [name for name in "ab" if script.node(name).incarnation in own.backups]
    script.block_loop("c", seconds=50)
    script.kill("a", "b")
    script.start("a")
    script.start("b")

    def is_waiting() -> bool:
        replica = script.node(backup).engine.status.replicas.get(shard_id)
        return replica is not None and replica.role is BackupRole.WAITING

    script.wait_until(is_waiting)
    script.start("d")  # The primary prefers a new node as its backup, and so does not replace the replica.
    script.start("e")
    script.wait(seconds=0.2)
    script.node("c").loop.wake_up()
    script.wait(seconds=30)
    script.expect(not is_waiting(), "P6: a takeover never ends")


@pytest.mark.release
def test_run_survives_a_handoff_to_a_node_whose_journal_shows_an_earlier_run() -> None:
    long = SimTask(TaskSpec("long"), run_ms=(20_000, 20_000))
    script = Script("a", "b", tasks=[long], workers=0)
    script.form_cluster("a", "b")
    script.set_workers("a", 1)
    job = script.enqueue("a", long)
    script.wait_until(lambda: script.runs_of(job))
    script.set_workers("b", 1)
    script.kill("a")
    script.wait_until(lambda: len(script.runs_of(job)) == 2)

    script.send("b", Leave(60_000))
    script.wait(seconds=1)
    script.start("a")
    script.wait_until(lambda: script.has_succeeded(job))
    assert [started.node for started in script.runs_of(job)] == ["a", "b"]
    script.finish()


def test_node_that_stops_during_a_takeover_reports_the_jobs_of_its_replica() -> None:
    script = Script(*"abc", tasks=[QUICK], journals=False)
    script.form_cluster(*"abc")
    script.enqueue("a", QUICK, delay_s=600)
    (backup,) = [name for name in "bc" if script.node(name).incarnation in script.delayed_queue("a").backups]
    for name in "bc":
        script.block_loop(name, seconds=3 if name == backup else 10)
    script.stop("a", within_s=0)

    assert script.call(backup, Leave(0)) == LeaveResult(lost=1)
    script.finish()


@pytest.mark.release
@pytest.mark.parametrize("is_handed_off_first", variants([False, True], in_ci=[True]))
def test_job_that_never_started_does_not_use_up_its_rate_after_a_handoff(is_handed_off_first: bool) -> None:
    limit = LimitSpec("hourly", starts=1, per_ms=3_600_000)
    task = SimTask(TaskSpec("hourly", limits=(limit,)), run_ms=(10, 10))
    script = Script(*"abc", tasks=[task], workers=0)
    script.form_cluster(*"abc")
    job = script.enqueue("a", task, delay_s=2)
    script.set_workers("c", 1)
    script.wait(seconds=1.9)
    script.block_loop("c", seconds=0.4)
    script.send("c", Leave(10_000))
    script.wait_until(lambda: script.delayed_queue("a").shard.jobs.is_assigned(job))
    if not is_handed_off_first:
        script.wait_until(lambda: not script.delayed_queue("a").shard.jobs.is_assigned(job))
    script.stop("a")
    script.require(not script.runs_of(job), "the worker has returned the job")

    script.set_workers("b", 1)
    script.wait(seconds=10)
    assert script.has_succeeded(job)
    script.finish()


@pytest.mark.release
@pytest.mark.parametrize("starts", variants([1, 20], in_ci=[20]))
def test_rate_holds_when_the_backup_of_the_owner_is_cut_off(starts: int) -> None:
    task = SimTask(TaskSpec("rated", limits=(LimitSpec("rated()", starts=starts, per_ms=1_000),)), run_ms=(10, 10))
    script = Script(*"abc", tasks=[task], workers=0, limits=Limits(majority=True))
    script.set_workers("c", 40)
    script.form_cluster(*"abc")
    jobs = [script.new_job("a") for _ in range(6 * starts)]
    script.call("a", Enqueue("rated", [(job, NO_PARAMS) for job in jobs]))
    script.require(script.node("b").incarnation in script.delayed_queue("a").backups, "b is the backup")
    for other in "ac":
        script.cut("b", other)

    cut_at_s = script.now_s
    script.wait_until(lambda: len(script.runs) == len(jobs))
    times_s = [started.at_s for started in script.runs]
    spans_s = [later - earlier for earlier, later in zip(times_s, times_s[starts:], strict=False)]
    script.expect(min(spans_s) > 0.9, "P3: jobs with a rate start together")
    script.require(times_s[0] > cut_at_s + 1.5, "the first commit is late")
    script.expect([started.run.job for started in script.runs] == jobs, "P2: the jobs have changed their order")
    script.expect({started.run.attempt for started in script.runs} == {1}, "P2: a returned job has used an attempt")


@pytest.mark.release
@pytest.mark.parametrize("ending", variants(["resumes", "restarts", "operator"], in_ci=["resumes"]))
def test_at_most_once_retry_is_held_while_its_former_primary_is_unreachable(ending: str) -> None:
    task = FailsOnce(TaskSpec("once", once=True), run_ms=(15_000, 15_000))
    script = Script(*"abc", tasks=[task], workers=0)
    script.form_cluster(*"abc")
    script.set_workers("c", 1)
    job = script.enqueue("a", task)
    script.wait_until(lambda: script.runs_of(job))
    script.pause("a", seconds=22 if ending == "resumes" else 3_600)

    script.wait(seconds=20)
    states = {script.node(name).engine.status.shards.own.shard.jobs.state(job) for name in "bc"}
    script.expect(states == {JobState.HELD, JobState.ABSENT}, "P6: a retry neither starts nor is held", job)

    if ending == "restarts":
        script.kill("a")
        script.start("a")
    elif ending == "operator":
        script.require(script.call("b", RetryFailedJob(job)) == ActionResult(True), "the job is released")
    script.wait_until(lambda: script.has_succeeded(job))
    script.expect([started.run.attempt for started in script.runs] == [1, 2], "P2: an attempt is repeated", job)


@pytest.mark.release
@pytest.mark.parametrize("names", variants(["ab", "ba"], in_ci=["ab"]))
def test_later_stop_or_start_of_a_task_wins_after_a_partition(names: str) -> None:
    first, second = names
    script = Script("a", "b", tasks=[PERIODIC, HOURLY])
    script.form_cluster("a", "b")
    script.cut("a", "b")
    script.wait_until(lambda: script.owners() == ["a", "b"])
    calls = [(first, StopTask("every")), (first, StartTask("every")), (second, StopTask("every"))]
    calls += [(second, StopTask("hourly")), (first, StopTask("hourly")), (second, StartTask("hourly"))]
    for name, call in calls:
        script.require(script.call(name, call) == ActionResult(True), "the schedule changes")
        script.wait(seconds=1)
    script.heal_network()
    script.wait_until_healthy()
    schedules = script.delayed_queue(*script.owners()).shard.schedules
    assert (schedules["every"].stopped, schedules["hourly"].stopped) == (True, False)


@pytest.mark.parametrize("drift_ppm", variants([10_000, -10_000], in_ci=[10_000]))
def test_due_time_is_kept_when_the_owner_dies_right_after_a_long_suspension(drift_ppm: int) -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.set_clock("a", drift_ppm=drift_ppm)  # It gains or loses 12 minutes in 20 hours.
    script.form_cluster("a", "b")
    script.drop_heartbeats()
    script.skip(hours=20)
    job = script.enqueue("a", QUICK, delay_s=5)
    script.kill("a")

    script.heal_network()
    script.wait_until(lambda: script.owners() == ["b"])
    script.expect(not script.runs_of(job), "P3: a delayed job is early", job)
    script.wait(seconds=30)
    script.expect(script.has_succeeded(job), "P6: a delayed job is late", job)


@pytest.mark.release
@pytest.mark.parametrize("names", variants(["a", "ab"], in_ci=["ab"]))
def test_confirmed_pause_survives_a_kill_of_all_nodes_with_slow_disks(names: str) -> None:
    script = Script(*names, tasks=[QUICK])
    script.form_cluster(*names)
    for name in names:
        script.disk(name).slowdown = 1_000
    script.require(script.call("a", PauseJobs("quick")) == ActionResult(True), "the pause is confirmed")
    script.kill(*names)
    for name in names:
        script.start(name)
    script.wait_until_healthy()
    job = script.enqueue("a", QUICK)
    script.wait(seconds=2)
    script.expect(not script.runs_of(job), "P9: a confirmed pause was forgotten", job)


@pytest.mark.parametrize("reserve", variants([0, 1_000_000], in_ci=[1_000_000]), ids=["no free byte", "with a reserve"])
def test_rate_holds_when_a_node_is_killed_with_a_full_disk(reserve: int) -> None:
    paced = SimTask(TaskSpec("paced", limits=(LimitSpec("paced()", starts=1, per_ms=10_000),)), run_ms=(1, 1))
    script = Script("a", tasks=[paced])
    script.form_cluster("a")
    for _ in range(4):
        script.enqueue("a", paced)
    script.disk("a").is_full, script.disk("a").reserve = True, reserve
    script.wait(seconds=11)
    script.kill("a")

    script.disk("a").is_full = False
    script.start("a")
    script.wait(seconds=45)
    starts_s = [started.at_s for started in script.runs]
    script.require(len(starts_s) >= 4, "every job has started")
    script.expect(all(later - at > 9.9 for at, later in pairwise(starts_s)), "P3: the rate limit is exceeded")
