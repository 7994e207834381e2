"""The four rules of failover (join, gate, drop and hold) and the fencing tokens, in scripted scenarios."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from random import Random

import pytest

from tests.sim.runner import run_seed
from tests.sim.tasks import SimTask
from tests.support.scripts import FailsOnce, Script
from tests.support.seeds import variants
from zhero._core.replication import handed_off
from zhero._core.shard import lineage
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    ActionResult,
    CancelJob,
    DiscardFailedJob,
    Enqueue,
    Leave,
    RetryFailedJob,
)
from zhero._model.schema.values import FailureHandler, JobState, Outcome, Run, RunReport, Status, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
SLOW = SimTask(TaskSpec("slow"), run_ms=(20_000, 20_000))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))
TICK = SimTask(TaskSpec("tick", frequency_ms=2_000), run_ms=(500, 500))
NO_BACKUPS = Limits(backups=0)

REPEATED = "P2: a job started again after it finished"


def test_fifo_job_waits_for_the_recovered_queue_of_a_member_after_a_full_restart() -> None:
    serial = SimTask(TaskSpec("serial", limits=(LimitSpec("serial()", 1, in_order=True),)), run_ms=(500, 500))
    script = Script("a", "b", "c", "d", tasks=[serial])
    script.form_cluster("a", "b", "c", "d")
    script.enqueue("a", serial)
    earlier = script.enqueue("a", serial)
    script.kill("a", "b", "c", "d")

    script.start("c")  # It has no replica of the delayed queue, and its wait for b and d ends before that of a.
    script.wait(seconds=6)
    script.start("a")
    later = script.new_job("c")
    script.send("c", Enqueue("serial", [(later, NO_PARAMS)]))
    script.wait_until(lambda: script.runs_of(later))
    script.expect(script.has_succeeded(earlier), "P3: a job started while an earlier job was waiting", later)


def stop_backup_before_its_primary() -> tuple[Script, JobId]:
    """Stop the backup b of the owner a gracefully, while a delayed job waits. Return the script and the job."""
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=5)
    script.stop("b")
    return script, job


def test_gracefully_stopped_backup_does_not_repeat_a_finished_job() -> None:
    script, job = stop_backup_before_its_primary()
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop("a")

    script.start("b")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


def test_gracefully_stopped_backup_does_not_run_a_cancelled_job() -> None:
    script, job = stop_backup_before_its_primary()
    script.cancel("a", job)
    script.stop("a")

    script.start("b")
    script.wait(seconds=20)
    script.expect(not script.runs_of(job), "P7: a job started after its cancellation was confirmed", job)


def test_outdated_node_confirms_a_cancellation_only_after_the_primary_has_returned() -> None:
    script, job = stop_backup_before_its_primary()
    script.stop("a")
    script.set_workers("a", 0)
    script.set_workers("b", 0)

    script.form_cluster("b")
    assert script.call("b", CancelJob(job)) == ActionResult(False, is_held=True)
    script.form_cluster("a")
    script.cancel("b", job)


def test_job_that_an_operator_has_discarded_does_not_run_when_the_primary_returns() -> None:
    script, job = stop_backup_before_its_primary()
    script.stop("a")

    script.form_cluster("b")
    assert script.call("b", DiscardFailedJob(job)) == ActionResult(True)
    script.form_cluster("a")
    assert not script.runs_of(job)


def test_snapshot_that_arrives_after_its_backup_has_left_is_outdated() -> None:
    script = Script("a", "b", "c", tasks=[QUICK])
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", QUICK, delay_s=5)
    backup = script.node("b")
    script.require(script.node("a").engine.status.backups_of("delayed") == [backup.incarnation], "b is the backup")
    script.send("b", Leave(10_000))
    script.wait(seconds=0.005)  # a now sends a snapshot to c.
    script.send("c", Leave(0))
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop("a")

    script.start("c")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@pytest.mark.parametrize("is_successor_first", variants([False, True], in_ci=[True]))
def test_end_of_a_hold_does_not_repeat_an_at_most_once_job(is_successor_first: bool) -> None:
    once = replace(ONCE, run_ms=(500, 500))
    script = Script("a", "b", tasks=[once])
    script.set_workers("a", 0)
    script.form_cluster("a", "b")
    job, primary = script.enqueue("b", once), script.node("b")
    script.wait_until(lambda: script.runs_of(job))
    script.block_loop("a", seconds=30)
    script.send("b", Leave(1_000))
    script.wait_until(lambda: primary.has_exited)
    script.kill("a")  # It has read neither the handoff nor the result.

    for name in "ab" if is_successor_first else "ba":
        script.start(name)
        script.wait(seconds=12)
    script.finish()
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


def test_owner_that_dies_before_its_first_heartbeat_arrives_is_replaced_promptly() -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a")
    script.drop_heartbeats()
    script.start("b")
    job = script.enqueue("b", QUICK, delay_s=0.5)
    script.kill("a")

    script.wait(seconds=1.5)
    script.expect(script.has_succeeded(job), "P6: the job of a killed node is late", job)


@pytest.mark.parametrize("earlier_delay_s", variants([0, 0.1], in_ci=[0.1]))
def test_old_cluster_keeps_a_job_that_only_a_late_backup_has(
    monkeypatch: pytest.MonkeyPatch, earlier_delay_s: float
) -> None:
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 2)  # Two restarts then fill the record, instead of thousands.
    script = Script("a", "b", tasks=[QUICK])
    for _ in range(2):
        script.form_cluster("a")
        script.enqueue("a", QUICK, delay_s=earlier_delay_s)
        script.wait(seconds=1)
        script.stop("a")
    script.form_cluster("a", "b")
    synced = script.copy_journal("a")
    job = script.enqueue("a", QUICK, delay_s=5)
    script.kill("a", "b")
    script.replace_journal("a", synced)  # A power cut has lost the last writes.

    script.form_cluster("a")
    script.start("b")
    script.wait(seconds=20)
    script.expect(script.has_succeeded(job), "P1: an accepted job never ran", job)


def test_gate_opens_beside_a_replica_that_has_only_a_schedule() -> None:
    hourly = SimTask(TaskSpec("hourly", frequency_ms=3_600_000))
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    synced = script.copy_journal("a")
    script.node("a").define([QUICK.spec, hourly.spec])
    script.wait(seconds=1)
    script.kill("a", "b")
    script.replace_journal("a", synced)  # A power cut has lost the only entry of the delayed queue.

    script.form_cluster("a")
    script.start("b")
    script.wait(seconds=10)
    job = script.enqueue("a", QUICK, delay_s=1)
    script.wait(seconds=10)
    script.expect(script.has_succeeded(job), "P6: the gate never opened", job)


def test_runs_after_a_takeover_and_after_a_restart_have_different_tokens() -> None:
    script = Script("a", "b", tasks=[SLOW])
    script.form_cluster("a", "b")
    job = script.enqueue("a", SLOW, delay_s=3)
    script.kill("a")
    script.wait_until(lambda: script.runs_of(job))
    script.block_loop("b", seconds=20)

    script.start("a")
    script.wait(seconds=15)
    tokens = [(started.run.epoch, started.run.attempt) for started in script.runs_of(job)]
    script.expect(len(set(tokens)) == len(tokens), "P2: two runs have the same fencing token", job)


class FailsForGoodOnce(SimTask):
    """A task whose jobs become failed jobs in their first attempt, and succeed in any later one."""

    def draw_run(self, run: Run, rng: Random) -> tuple[int, RunReport]:
        if run.attempt == 1:
            return SimTask(self.spec, (1_000, 1_000), (("raise", 1),), retries=0).draw_run(run, rng)
        return super().draw_run(run, rng)


def test_token_increases_after_a_merge_has_lowered_the_attempt_number() -> None:
    task = FailsForGoodOnce(TaskSpec("fails"), run_ms=(20_000, 20_000))
    script = Script("a", "b", tasks=[task])
    script.set_workers("b", 0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", task)
    script.wait_until(lambda: script.runs_of(job))
    script.wait(seconds=0.1)
    script.cut("a", "b")
    script.wait_until(lambda: job in script.node("a").engine.status.shards.own.shard.dead)
    script.wait(seconds=1)
    script.kill("a")
    script.set_workers("b", 1)
    script.wait_until(lambda: len(script.runs_of(job)) == 2)

    script.heal_network()
    script.start("a")
    script.wait_until(lambda: script.has_succeeded(job))
    script.require(script.call("b", RetryFailedJob(job)) == ActionResult(True), "the merge has kept the failure")
    script.wait_until(lambda: len(script.runs_of(job)) == 3)
    _, earlier, later = [(started.run.epoch, started.run.attempt) for started in script.runs_of(job)]
    script.expect(earlier < later, "P2: a fencing token did not increase", job)


def test_clusters_that_have_never_met_run_one_custom_id_with_different_tokens() -> None:
    script = Script("a", "b", tasks=[QUICK])
    job = JobId(1)
    for name in "ab":
        script.form_cluster(name)
        script.call(name, Enqueue("quick", [(job, NO_PARAMS)], keyed=True))
        script.wait(seconds=1)
        script.kill(name)

    first, second = script.runs_of(job)
    script.expect(first.run.epoch != second.run.epoch, "P2: two runs have the same fencing token", job)


def test_scheduled_run_is_not_repeated_when_a_journal_returns_after_the_result_has_expired() -> None:
    """Seeds 8310016 and 276787681."""
    script = Script("a", "b", tasks=[FailsOnce(TICK.spec)], limits=NO_BACKUPS)
    script.set_clock("b", ahead_s=-15)  # A new schedule takes its run numbers from the clock, so b repeats those of a.
    script.set_workers("b", 0)  # A worker would remember the run's number.
    script.form_cluster("a", "b")
    script.wait_until(lambda: script.runs[-1].run.attempt == 2)
    script.wait_until(lambda: script.runs[-1].run.attempt == 1)
    job = script.runs[-1].run.job
    script.wait(seconds=0.5)
    script.kill("a")  # The retry is only in its journal.
    script.set_workers("b", 1)

    script.wait_until(lambda: script.has_succeeded(job))
    script.wait_until_healthy()
    script.skip(hours=9)
    script.wait_until_healthy()
    runs_count = len(script.runs_of(job))

    script.start("a")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == runs_count, REPEATED, job)


def test_scheduled_run_is_not_repeated_when_a_journal_returns_after_the_result_was_evicted() -> None:
    script = Script("a", "b", tasks=[TICK, QUICK], limits=replace(NO_BACKUPS, results_max_count=3))
    script.set_workers("a", 0)
    script.form_cluster("a", "b")
    script.wait_until(lambda: script.runs[-1].report is None)
    # With a longer period, a new schedule continues from the last run number that its node has seen.
    for name in ("a", "b"):
        script.node(name).define([replace(TICK.spec, frequency_ms=30_000), QUICK.spec])
    script.set_workers("a", 1)
    script.set_workers("b", 0)
    script.wait_until(lambda: script.runs[-1].node == "a")
    job = script.runs[-1].run.job
    script.wait(seconds=0.1)
    script.kill("a")  # The unfinished run is only in its journal.

    script.set_workers("b", 1)
    script.wait_until(lambda: script.has_succeeded(job))
    for _ in range(3):
        script.enqueue("b", QUICK, delay_s=0.1)
    script.wait(seconds=1)

    script.start("a")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 2, REPEATED, job)


@pytest.mark.parametrize(
    ("route", "one_way"), variants([("ab", False), ("ab", True), ("ba", True)], in_ci=[("ab", False)])
)
def test_job_finishes_while_the_link_between_its_primary_and_its_worker_is_cut(route: str, one_way: bool) -> None:
    script = Script("a", "b", "c", tasks=[TICK])
    script.form_cluster("a", "b", "c")
    script.wait_until(lambda: script.runs[-1].node == "b" and script.runs[-1].report is None)
    script.cut(*route, one_way=one_way)
    script.wait(seconds=30)
    script.expect(script.runs[-1].at_s > script.now_s - 10, "P6: a job waits behind a cut link")


def test_restarted_primary_accepts_jobs_but_starts_none_while_its_successor_is_blocked() -> None:
    script = Script("a", "b", "c", tasks=[QUICK], workers=0)
    script.form_cluster("a", "b", "c")
    job = script.enqueue("c", QUICK)
    script.kill("c")
    script.wait_until_healthy()
    (successor,) = [name for name in "ab" if script.node(name).engine.status.shards.find_job(job)]
    (other,) = set("ab") - {successor}
    script.cancel(successor, job)
    script.stop(other)
    script.replace_journal(other)
    script.form_cluster(other)

    script.block_loop(successor, seconds=40)
    script.set_workers("c", 1)
    script.start("c")
    script.wait(seconds=10)
    script.enqueue("c", QUICK)
    script.expect(script.node(successor).loop.is_stalled, "P6: an enqueue has waited for a blocked member")
    script.wait(seconds=40)
    script.expect(not script.runs_of(job), "P7: a job started after its cancellation was confirmed", job)


def test_old_journal_does_not_report_a_finished_at_most_once_job_as_lost() -> None:
    once = SimTask(TaskSpec("once", once=True), run_ms=(1_000, 1_000))
    script = Script("a", "b", tasks=[once])
    script.set_workers("b", 0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", once)
    script.wait_until(lambda: script.runs_of(job))
    during_run = script.copy_journal("a")
    script.wait(seconds=2)
    script.stop("a")
    script.replace_journal("a", during_run)

    script.finish()
    statuses = [finish.event.status for finish in script.simulation.cluster_checker.histories.jobs[job].finishes]
    script.expect(statuses == [Status.SUCCEEDED], "P7: a finished job was reported as lost", job)


def start_outdated_backup() -> tuple[Script, JobId]:
    """Start only the backup b, which had stopped before its primary. Return the script and a job that has not run."""
    script, job = stop_backup_before_its_primary()
    script.stop("a")
    script.start("b")
    script.wait(seconds=20)
    script.require(script.delayed_queue("b").shard.jobs.state(job) is JobState.HELD, "the job is held")
    return script, job


def test_hold_ends_when_the_primary_returns() -> None:
    script, job = start_outdated_backup()
    script.start("a")
    script.finish()
    script.expect(len(script.runs_of(job)) == 1, "P6: a held job did not run once", job)


@pytest.mark.parametrize("ending", variants(["kill", "stop"], in_ci=["kill"]))
def test_no_hold_awaits_a_log_that_its_primary_has_never_journaled(ending: str) -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=30)
    script.kill("a", "b")
    script.disk("a").is_full, script.disk("a").reserve = True, 0
    script.disk("b").is_full = True  # Otherwise a would hand the delayed queue to b.
    script.start("a")
    script.start("b")
    script.wait(seconds=3)
    script.stop("b")
    getattr(script, ending)("a")

    script.disk("a").is_full = script.disk("b").is_full = False
    script.start("b")
    script.wait(seconds=10)
    script.start("a")
    script.finish()
    script.expect(len(script.runs_of(job)) == 1, "P6: a job is held, although all journals have returned", job)


def restart_after_losing_a_write(
    task: SimTask, starts: str, *, delay_ms: int, stops_backup: bool
) -> tuple[Script, JobId]:
    """Kill the primary a when only its backup b has journaled a new job. Then start both nodes again."""
    script = Script("a", "b", tasks=[task], workers=0)
    script.form_cluster("a", "b")
    script.disk("a").slowdown = 100_000
    job = script.new_job("a")
    script.send("a", Enqueue(task.spec.name, [(job, NO_PARAMS)], delay_ms=delay_ms))
    script.wait(seconds=0.1)
    backup = script.node("b")
    if stops_backup:
        script.send("b", Leave(0))
        script.wait_until(lambda: backup.has_exited)
    script.disk("a").is_full, script.disk("a").reserve = True, 0  # The write in progress is lost.
    script.kill(*("a" if stops_backup else "ab"))
    script.disk("a").is_full, script.disk("a").slowdown = False, 1

    for name in starts:
        script.set_workers(name, 1)
        script.start(name)
        script.wait(seconds=12)
    script.finish()
    return script, job


@pytest.mark.parametrize("stops_backup", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("starts", variants(["ab", "ba"], in_ci=["ab"]))
def test_hold_ends_for_a_job_that_its_killed_primary_had_not_journaled(starts, stops_backup) -> None:
    script, job = restart_after_losing_a_write(QUICK, starts, delay_ms=30_000, stops_backup=stops_backup)
    script.expect(len(script.runs_of(job)) == 1, "P6: a job is held, although all journals have returned", job)


@pytest.mark.parametrize("stops_backup", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("delay_ms", variants([0, 1_000, 30_000], in_ci=[1_000]))
@pytest.mark.parametrize("starts", variants(["ab", "ba"], in_ci=["ab"]))
def test_at_most_once_job_that_its_killed_primary_lacks_is_lost(starts, delay_ms, stops_backup) -> None:
    script, job = restart_after_losing_a_write(ONCE, starts, delay_ms=delay_ms, stops_backup=stops_backup)
    failed = [
        log.shard.dead[job] for name in "ab" for log in script.node(name).engine.status.shards if job in log.shard.dead
    ]
    assert [record.outcome.status for record in failed] == [Status.LOST]
    assert not script.runs_of(job)


def test_job_that_an_operator_has_released_does_not_run_again_when_the_primary_returns() -> None:
    script, job = start_outdated_backup()
    script.call("b", RetryFailedJob(job))
    script.wait_until(lambda: script.has_succeeded(job))
    script.start("a")
    script.finish()
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@pytest.mark.parametrize("gap_s", variants([0, 20], in_ci=[20]))
def test_older_journal_does_not_end_a_hold(gap_s: int) -> None:
    script = Script("a", "b", "c", tasks=[QUICK])
    script.form_cluster("a", "b", "c")
    cancelled, kept = (script.enqueue("a", QUICK, delay_s=30) for _ in range(2))
    script.kill("a")
    script.wait_until_healthy()
    script.stop("b")
    script.cancel("c", cancelled)
    script.stop("c")

    script.start("b")
    script.wait(seconds=gap_s)
    script.start("a")
    script.wait(seconds=40)
    script.expect(not script.runs, "P7: a job started after its cancellation was confirmed", cancelled)
    script.start("c")
    script.finish()
    script.expect([started.run.job for started in script.runs] == [kept], "P6: a held job did not run once", kept)


def test_held_jobs_keep_their_turns_under_strict_fifo() -> None:
    serial = SimTask(TaskSpec("serial", limits=(LimitSpec("serial()", 1, in_order=True),)), run_ms=(50, 50))
    script = Script("a", "b", tasks=[serial], workers=0)
    script.form_cluster("a", "b")
    jobs = [script.enqueue("a", serial) for _ in range(3)]
    script.stop("b")
    script.stop("a")

    script.set_workers("b", 1)
    script.form_cluster("b")
    jobs.append(script.enqueue("b", serial))
    script.wait(seconds=5)
    script.start("a")
    script.wait(seconds=10)
    script.expect([started.run.job for started in script.runs] == jobs, "P3: the jobs did not run in order", *jobs)


@pytest.mark.release
@pytest.mark.parametrize("starts", variants(["".join(order) for order in permutations("abc")], in_ci=["abc"]))
def test_nodes_that_stop_and_start_one_by_one_run_each_job_once(starts: str) -> None:
    script = Script("a", "b", "c", tasks=[QUICK])
    script.form_cluster("a", "b", "c")
    jobs = [script.enqueue("a", QUICK, delay_s=delay_s) for delay_s in (1, 3, 10)]
    for name in "bac":
        script.stop(name)
        script.wait(seconds=2)
    for name in starts:
        script.start(name)
        script.wait(seconds=12)
    script.expect([len(script.runs_of(job)) for job in jobs] == [1, 1, 1], "P2: a job did not run once", *jobs)


def test_result_survives_when_worker_and_primary_stop_while_the_successor_is_blocked() -> None:
    task = SimTask(TaskSpec("task"), run_ms=(2_000, 2_000))
    script = Script("a", "b", "c", tasks=[task], journals=False, workers=0)
    script.set_workers("c", 1)
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", task, delay_s=0.1)
    script.wait_until(lambda: script.runs_of(job))
    script.set_workers("b", 1)
    script.block_loop("b", seconds=4.5)
    for name in "ac":
        script.send(name, Leave(3_000))
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


class LargeResult(SimTask):
    """A task whose result does not fit into a final report."""

    def draw_run(self, run, rng):
        duration_ms, report = SimTask.draw_run(self, run, rng)
        return duration_ms, replace(report, outcome=Outcome(Status.SUCCEEDED, encode("x" * 300_000, "result")))


@pytest.mark.parametrize("task_class", variants([SimTask, LargeResult], in_ci=[SimTask]))
def test_result_is_journaled_when_a_run_outlasts_the_shutdown_of_its_primary(task_class) -> None:
    task = task_class(TaskSpec("task"), run_ms=(2_000, 2_000))
    script = Script("a", "b", tasks=[task])
    script.set_workers("a", 0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", task)
    script.wait_until(lambda: script.runs_of(job))
    script.send("b", Leave(10_000))
    script.wait(seconds=0.1)
    script.send("a", Leave(500))
    script.wait_until(lambda: not script.simulation.live_nodes)

    script.finish()
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@pytest.mark.release
def test_result_that_arrives_while_its_job_is_held_ends_the_hold() -> None:
    task = SimTask(TaskSpec("task"), run_ms=(1_000, 1_000))
    script = Script("b", "a", "c", tasks=[task], workers=0)
    script.set_workers("c", 1)
    script.form_cluster("b", "a", "c")
    job = script.enqueue("a", task)
    script.wait_until(lambda: script.runs_of(job))
    primary = script.node("a")
    script.require(primary.engine.status.backups_of("own") == [script.node("b").incarnation], "b is the backup")
    script.block_loop("b", seconds=6)
    script.send("a", Leave(0))
    script.wait_until(lambda: primary.has_exited)

    script.start("a")  # It holds the job, because b may have continued the shard.
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@pytest.mark.release
def test_founder_starts_no_job_before_a_node_that_started_with_it_has_joined() -> None:
    script = Script("a", "b", "c", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=30)
    script.kill("b")
    script.wait(seconds=3)
    script.stop("a")  # Its journal lists no peer.
    script.form_cluster("b")
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=1)
    script.stop("b")

    script.start("a")
    script.wait(seconds=0.01)
    script.start("b")
    script.wait(seconds=1)
    script.start("c")  # The oldest node founds the cluster with c, between two requests of b.
    script.finish()
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@pytest.mark.release
def test_outdated_replica_and_killed_primary_together_do_not_repeat_an_at_most_once_job() -> None:
    script = Script("a", "b", "c", tasks=[ONCE])
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", ONCE, delay_s=10)
    backup = script.node("b")
    script.require(script.node("a").engine.status.backups_of("delayed") == [backup.incarnation], "b is the backup")
    script.cut("a", "b", one_way=True)  # b misses the release of its replica.
    script.send("b", Leave(0))
    script.wait_until(lambda: backup.has_exited)
    script.heal_network()
    script.wait_until_healthy()
    script.kill("a")
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=1)
    script.stop("c")

    for name in "ba":  # The first takes over its replica, and so seems to be the successor of the second.
        script.start(name)
        script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, "P2: an at-most-once job started twice", job)
    script.start("c")
    script.finish()


@pytest.mark.release
@pytest.mark.parametrize("is_killed", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("gap_s", variants([0, 20], in_ci=[20]))
@pytest.mark.parametrize("starts", variants(["ab", "ba"], in_ci=["ab"]))
def test_answer_of_a_peer_that_has_handed_the_shard_on_ends_no_hold(starts: str, gap_s: int, is_killed: bool) -> None:
    script = Script("a", "b", "c", "d", tasks=[QUICK, ONCE])
    script.form_cluster("a", "b")
    job = script.enqueue("a", ONCE if is_killed else QUICK, delay_s=30)
    primary = script.node("a")
    if is_killed:
        script.kill("a")
    else:
        script.block_loop("b", seconds=3)
        script.send("a", Leave(0))
    script.wait(seconds=8)
    script.require(primary.has_exited and script.owners() == ["b"], "b has continued the shard")
    script.form_cluster("c", "d")
    script.stop("b")
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=1)
    script.stop("c")
    script.stop("d")

    for name in starts:
        script.start(name)
        script.wait(seconds=gap_s)
    script.wait(seconds=30)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)
    for name in "cd":
        script.start(name)
    script.finish()


@pytest.mark.release
@pytest.mark.parametrize("delay_s", variants([0, 30], in_ci=[30]), ids=["own", "delayed"])
@pytest.mark.parametrize("gap_s", variants([0, 20], in_ci=[20]))
@pytest.mark.parametrize("starts", variants(["ab", "ba"], in_ci=["ab"]))
def test_two_killed_primaries_of_one_shard_do_not_end_the_hold_for_the_third(starts, gap_s, delay_s) -> None:
    script = Script("a", "b", "c", tasks=[ONCE], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", ONCE, delay_s=delay_s)
    script.kill("a")
    script.wait_until_healthy()
    script.form_cluster("c")
    script.kill("b")
    script.wait_until_healthy()
    script.stop("c")
    for name in "abc":
        script.set_workers(name, 1)
    script.start("c")
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=1)
    script.stop("c")

    for name in starts:
        script.start(name)
        script.wait(seconds=gap_s)
    script.wait(seconds=30)
    script.expect(len(script.runs_of(job)) == 1, "P2: an at-most-once job started twice", job)
    script.start("c")
    script.finish()


@pytest.mark.release
@pytest.mark.parametrize("gap_s", variants([0, 20], in_ci=[20]))
@pytest.mark.parametrize("starts", variants(["ac", "ca"], in_ci=["ac"]))
def test_hold_does_not_await_a_removed_node_that_has_handed_the_held_job_on(starts: str, gap_s: int) -> None:
    script = Script("a", "b", "c", tasks=[ONCE])
    script.form_cluster("a", "b")
    job = script.enqueue("a", ONCE, delay_s=5)
    script.kill("a", "b")
    script.form_cluster("b", "c")
    script.stop("b")
    script.stop("c")
    script.require(not script.runs, "the job is held")

    for name in starts:
        script.start(name)
        script.wait(seconds=gap_s)
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, "P6: a scale-down needs an operator", job)


@pytest.mark.release
def test_job_whose_assignment_arrives_after_a_handoff_starts_promptly() -> None:
    script = Script("a", "b", "c", tasks=[QUICK], workers=0)
    script.set_workers("c", 1)
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", QUICK, delay_s=1)
    script.wait(seconds=0.9)
    script.cut("a", "c", one_way=True)
    script.wait_until(lambda: script.delayed_queue("a").shard.jobs.is_assigned(job))
    script.disk("a").is_full = True
    script.send("a", Enqueue("quick", [(script.new_job("a"), NO_PARAMS)]))
    script.wait_until(lambda: script.owners() == ["b"])
    script.heal_network()
    script.wait(seconds=3)
    script.expect(script.has_succeeded(job), "P6: a refused job waits for the periodic check", job)


@pytest.mark.release
@pytest.mark.parametrize("returns_alone", variants([False, True], in_ci=[True]))
def test_failure_that_two_primaries_have_recorded_calls_its_handler_once(returns_alone: bool) -> None:
    spec = TaskSpec("charge", on_failure=FailureHandler("notify", ("job_id",)))
    charge = SimTask(spec, run_ms=(1_000, 1_000), ends=(("discard", 1),))
    notify = SimTask(TaskSpec("notify", result_ttl_ms=0), run_ms=(10, 10))
    script = Script("a", "b", tasks=[charge, notify])
    script.set_workers("a", 0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", charge)
    script.wait(seconds=0.9)
    script.cut("a", "b", one_way=True)  # The primary journals the failure, but neither replicates nor acknowledges it.
    script.wait(seconds=0.2)
    script.require(job in script.node("a").engine.status.shards.own.shard.dead, "the primary has recorded the failure")
    script.kill("a")
    script.heal_network()
    script.wait_until(lambda: len(script.runs) == 2)
    script.wait_until_healthy()
    script.skip(hours=1)

    if returns_alone:
        script.stop("b")
        script.form_cluster("a")
    script.start("b" if returns_alone else "a")
    script.wait(seconds=20)
    script.expect([started.run.header.task for started in script.runs] == ["charge", "notify"], REPEATED, "notify")


@pytest.mark.release
def test_outdated_replica_holds_an_assigned_job_that_awaits_an_unreachable_primary() -> None:
    wire = SimTask(
        TaskSpec("wire", once=True, on_failure=FailureHandler("quick", ("job_id",))), run_ms=(60_000, 60_000)
    )
    script = Script("a", "b", "c", tasks=[wire, QUICK], limits=Limits(backups=2), workers=0)
    script.set_workers("c", 1)
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", wire)
    script.wait_until(lambda: script.runs_of(job))
    for name in "bc":
        script.cut("a", name)
    script.wait_until(
        lambda: (
            script.node("b").engine.status.shards.find_job(job) or script.node("c").engine.status.shards.find_job(job)
        )
    )
    script.require(script.node("b").engine.status.shards.find_job(job), "b has taken the job over")
    script.wait(seconds=1)
    backup = script.node("c")
    script.send("c", Leave(0))
    script.wait_until(lambda: backup.has_exited)
    script.stop("b")

    for name in "cb":  # Each works alone, and only b may report the interrupted job.
        script.set_workers(name, 1)
        script.start(name)
        script.wait(seconds=20)
        script.stop(name)
    handlers = [started.node for started in script.runs if started.run.header.task == "quick"]
    script.expect(handlers == ["b"], "P2: the handler did not run once", job)


def test_resent_job_is_not_repeated_when_the_first_owner_returns_after_a_day() -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    script.cut("a", "b", one_way=True)  # The owner journals the job, but neither replicates it nor replies.
    job = script.new_job("b")
    reply = script.send("b", Enqueue("quick", [(job, NO_PARAMS)], delay_ms=1_000))
    script.wait(seconds=0.2)
    script.kill("a")
    script.require(script.wait_until(reply) == Accepted([job]), "the next owner accepts the resent job")
    script.heal_network()
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait_until_healthy()
    script.skip(hours=30)
    script.wait_until_healthy()

    script.start("a")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


def test_primary_that_missed_its_shutdown_deadline_does_not_repeat_a_job() -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=5)
    script.send("a", Leave(0))
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop("b")

    script.start("a")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


def leave_beside_blocked_backup() -> tuple[Script, JobId]:
    """Stop the owner a while its backup b is blocked, so that the handoff fails. Return the script and a job."""
    script = Script("a", "b", tasks=[QUICK, TICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=5)
    script.block_loop("b", seconds=4)
    script.send("a", Leave(500))
    script.wait(seconds=3)
    script.require(len(script.simulation.live_nodes) == 1, "a has stopped")
    return script, job


@pytest.mark.release
def test_primary_whose_handoff_was_not_confirmed_does_not_repeat_a_job() -> None:
    script, job = leave_beside_blocked_backup()
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop("b")

    script.start("a")
    script.wait(seconds=20)
    script.expect(script.runs[-1].node == "a", "P4: a periodic task waits for a held run")
    script.finish()
    jobs = [started.run.job for started in script.runs]
    script.expect(len(set(jobs)) == len(jobs), REPEATED, job)


@pytest.mark.release
@pytest.mark.parametrize("first_gap_s", variants([0, 20], in_ci=[20]))
def test_hold_of_a_primary_ends_when_its_backup_returns_without_having_continued(first_gap_s: int) -> None:
    script, job = leave_beside_blocked_backup()
    script.kill("b")
    if first_gap_s:  # The hold must survive a further restart.
        script.start("a")
        script.wait(seconds=first_gap_s)
        script.stop("a")
    script.start("a")
    script.wait(seconds=20)
    script.require(script.delayed_queue("a").shard.jobs.state(job) is JobState.HELD, "the job is held")

    script.start("b")
    script.wait(seconds=10)
    script.expect(len(script.runs_of(job)) == 1, "P6: a held job did not run once", job)


@pytest.mark.parametrize("first", variants(["a", "b"], in_ci=["a"]))
def test_holds_end_when_primary_and_backup_each_expected_the_other_to_continue(first: str) -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=5)
    script.cut("a", "b")
    for name in "ab":
        script.send(name, Leave(0))
    script.wait_until(lambda: not script.simulation.live_nodes)

    for name in first, *set("ab") - {first}:
        script.start(name)
        script.wait(seconds=15)
    script.require(not script.runs, "both nodes hold the job")
    script.heal_network()
    script.finish()
    script.expect(len(script.runs_of(job)) == 1, "P6: a held job did not run once", job)


def stop_together(task: SimTask) -> tuple[Script, JobId]:
    """Stop a and b, so that a leaves first with a ready job in its journal. Return the script and the job."""
    script = Script("a", "b", tasks=[task], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("b", task)
    first, last = script.node("a"), script.node("b")
    for name in "ab":
        script.send(name, Leave(10_000))  # Their handoffs cross, so b becomes the owner and leaves last.
    script.wait_until(lambda: not script.simulation.live_nodes)
    script.require(first.observed.left_at_us < last.observed.left_at_us, "a has left first")
    script.require(first.engine.status.shards.find_job(job), "a has the job")
    for name in "ab":
        script.set_workers(name, 1)
    return script, job


@pytest.mark.parametrize("starts", variants(["ab", "ba"], in_ci=["ab"]))
def test_only_one_of_two_nodes_that_stopped_together_runs_a_job_alone(starts: str) -> None:
    script, job = stop_together(QUICK)
    for name in starts:
        script.start(name)
        script.wait(seconds=15)
        script.stop(name)
    script.expect(len(script.runs_of(job)) == 1, "P2: a job did not run once", job)


def test_primary_that_no_member_has_succeeded_holds_no_at_most_once_job() -> None:
    script, job = stop_together(ONCE)
    script.start("a")
    script.wait(seconds=15)
    script.expect(script.has_succeeded(job), "P6: a scale-down needs an operator", job)


@pytest.mark.release
@pytest.mark.parametrize("is_backup_cut_off", variants([False, True], in_ci=[True]))
def test_restarted_primary_does_not_start_an_at_most_once_job_without_its_backup(is_backup_cut_off: bool) -> None:
    script = Script("a", "b", tasks=[ONCE])
    script.form_cluster("a", "b")
    job = script.enqueue("a", ONCE, delay_s=8)
    script.kill("a")
    script.wait_until(lambda: script.owners() == ["b"])
    if is_backup_cut_off:
        script.cut("a", "b")
    else:
        script.wait_until(lambda: script.has_succeeded(job))
        script.stop("b")

    script.start("a")
    script.wait(seconds=25)
    script.finish()
    script.expect([started.node for started in script.runs_of(job)] == ["b"], "P2: a job did not run once", job)


@pytest.mark.release
def test_at_most_once_job_runs_when_a_late_peer_turns_out_not_to_have_continued() -> None:
    script = Script("a", "b", "c", tasks=[ONCE])
    script.form_cluster("a", "b", "c")
    job = script.enqueue("a", ONCE, delay_s=3)
    script.kill("a", "b", "c")
    for name in "abc":
        script.require(not script.runs, "the job is held")
        script.start(name)
        script.wait(seconds=12)
    script.expect(len(script.runs_of(job)) == 1, "P6: a held job did not run once", job)


@pytest.mark.release
def test_restarted_owner_merges_no_call_into_a_job_that_a_member_has_finished() -> None:
    rebuild = SimTask(TaskSpec("rebuild", unique=UniqueRule(by=(), then="replace")), run_ms=(10, 10))
    script = Script("a", "b", tasks=[rebuild])
    script.form_cluster("a", "b")
    job = script.enqueue("a", rebuild, delay_s=3)
    script.kill("a")
    script.wait_until(lambda: script.has_succeeded(job))
    script.kill("b")

    script.set_workers("a", 0)
    script.form_cluster("a")
    script.start("b")
    script.wait_until(lambda: script.delayed_queue("a").is_gated)
    script.call("a", Enqueue("rebuild", [(script.new_job("a"), NO_PARAMS)]))
    script.wait(seconds=10)
    script.expect(len(script.runs) == 2, "P1: an accepted call never ran")


@pytest.mark.release
@pytest.mark.parametrize("replaced_on", variants(["a", "b"], in_ci=["a"]))
@pytest.mark.parametrize("has_run", variants([False, True], in_ci=[True]))
def test_replacement_runs_once_if_its_job_has_finished_beyond_a_partition(replaced_on: str, has_run: bool) -> None:
    rebuild = SimTask(TaskSpec("rebuild", unique=UniqueRule(by=("key",), then="replace")), run_ms=(10, 10))
    old, new = (encode({"key": 1, "text": text}, "params") for text in ("old", "new"))
    script = Script("a", "b", tasks=[rebuild], workers=0)
    script.form_cluster("a", "b")
    script.call("a", Enqueue("rebuild", [(script.new_job("a"), old)]))
    script.cut("a", "b")
    script.wait_until(lambda: script.owners() == ["a", "b"])
    script.set_workers(*set("ab") - {replaced_on}, 1)
    script.call(replaced_on, Enqueue("rebuild", [(script.new_job(replaced_on), new)]))
    script.wait(seconds=5)
    script.set_workers(replaced_on, int(has_run))
    script.wait(seconds=5)

    script.heal_network()
    script.wait_until_healthy()
    script.finish()
    script.expect([item.run.params for item in script.runs] == [old, new], "P1: an accepted call did not run once")


@pytest.mark.release
def test_newly_founded_delayed_queue_does_not_postpone_a_periodic_task() -> None:
    minutely = SimTask(TaskSpec("minutely", frequency_ms=60_000), run_ms=(10, 10))
    script = Script("a", "b", tasks=[minutely])
    script.form_cluster("a")
    script.wait_until(lambda: script.runs)
    script.wait(seconds=1)
    script.stop("a")
    script.wait(seconds=30)

    script.form_cluster("b", "a")
    script.wait_until(lambda: len(script.runs) == 2)
    script.expect(script.runs[1].at_s - script.runs[0].at_s < 62, "P4: a periodic task is late")


@pytest.mark.release
@pytest.mark.parametrize("seed", variants(range(10), in_ci=[0]))
def test_small_profile_keeps_all_invariants(seed: int) -> None:
    result = run_seed(seed, features=(), profile="small")
    assert not result.violation, result.format_failure()


@pytest.mark.release
def test_restarted_owner_resumes_above_every_term_that_it_has_seen() -> None:
    script = Script("a", "b", "c", tasks=[QUICK], limits=Limits(backups=2))
    script.form_cluster("a", "b", "c")
    script.enqueue("a", QUICK, delay_s=300)
    script.kill("a")
    script.wait_until_healthy()
    script.stop(script.owners()[0])
    [last] = script.owners()
    term = script.delayed_queue(last).term

    script.start("a")
    script.wait_until(lambda: script.node("a").engine.status.has_joined)
    script.kill(last)
    script.wait(seconds=20)
    assert script.delayed_queue("a").term > term


@pytest.mark.release
def test_returning_owner_loses_one_period_to_the_runs_that_it_has_missed() -> None:
    tick = SimTask(TaskSpec("tick", frequency_ms=1_000, result_ttl_ms=3_600_000), run_ms=(10, 10))
    script = Script("a", "b", "c", tasks=[tick], limits=Limits(backups=2))
    script.form_cluster("c", "a", "b")
    script.kill("c")
    script.wait(seconds=50)
    script.stop("a")
    script.stop("b")
    count = len(script.runs)

    script.start("c")
    script.wait(seconds=1)
    script.start("a")
    script.wait(seconds=25)
    script.expect(len(script.runs) > count + 10, "P4: a periodic task skipped as many runs as its owner had missed")


@pytest.mark.release
@pytest.mark.parametrize("starts", variants(["ab", "ba"], in_ci=["ab"]))
def test_answer_of_a_peer_that_has_forgotten_its_handoff_ends_no_hold(
    monkeypatch: pytest.MonkeyPatch, starts: str
) -> None:
    monkeypatch.setattr(handed_off, "HANDED_OFF_MAX_COUNT", 1)
    script = Script("a", "b", "c", "d", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=30)
    script.block_loop("b", seconds=3)
    script.send("a", Leave(0))
    script.wait(seconds=8)
    script.form_cluster("c", "d")
    script.stop("b")
    script.wait_until(lambda: script.has_succeeded(job))
    script.form_cluster("b")
    script.enqueue("b", QUICK)
    script.stop("b")  # This handoff replaces the earlier ones in its memory.
    script.stop("c")
    script.stop("d")

    for name in starts:
        script.start(name)
        script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)
    for name in "cd":
        script.start(name)
    script.finish()


@pytest.mark.parametrize(
    "seed",
    variants([10200528, 10200549], in_ci=[10200549]),
    ids=["every journal lost the end", "the primary is paused"],
)
def test_killed_node_may_repeat_a_job_if_no_running_node_has_its_outcome(seed: int) -> None:
    result = run_seed(seed, features=(), profile="small")
    assert not result.violation, result.format_failure()


@pytest.mark.release
def test_frozen_replica_does_not_follow_a_primary_that_has_moved_on() -> None:
    # The replica comes from a damaged journal, and the successor has died.
    result = run_seed(9840151, features=(), profile="small")
    assert not result.violation, result.format_failure()
