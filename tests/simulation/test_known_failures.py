"""Defects that are not fixed yet. Each test asserts the right behaviour, and is a strict expected failure.

When a defect is fixed, remove its marker, move the test to `test_scripted.py`, and delete its entry from
"Known defects" in docs/internals/faults.md.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.support.scripts import Script, known_failure
from zhero.core.jobs import lineage
from zhero.core.limits import Limits
from zhero.core.schema.constraints import LimitSpec
from zhero.core.schema.ids import JobId
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Accepted, Enqueue
from zhero.core.schema.values import Run, RunReport, TaskSpec
from zhero.sim.tasks import SimTask

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
SLOW = SimTask(TaskSpec("slow"), run_ms=(20_000, 20_000))
TICK = SimTask(TaskSpec("tick", frequency_ms=2_000), run_ms=(500, 500))
NO_BACKUPS = Limits(backups=0)

REPEATED = "P2: a job started again after it finished"


class FailsOnce(SimTask):
    """A task whose jobs fail in their first attempt, and then succeed."""

    def draw_run(self, run: Run, rng: Random) -> tuple[int, RunReport]:
        end = "raise" if run.attempt == 1 else "done"
        return SimTask(self.spec, self.run_ms, ((end, 1),), retries=1, backoff_ms=(1_000, 1_000)).draw_run(run, rng)


# --- a delayed queue that no member took over -------------------------------------------------------------------------


@known_failure(REPEATED, reason="only the result shows that the next owner has finished the same scheduled run")
def test_scheduled_run_is_not_repeated_when_a_journal_returns_after_the_result_has_expired() -> None:
    script = Script("a", "b", tasks=[FailsOnce(TICK.spec)], limits=NO_BACKUPS)
    script.set_clock("b", ahead_s=-15)  # A new schedule takes its run numbers from the clock, so b repeats those of a.
    script.form_cluster("a", "b")
    script.wait_until(lambda: script.runs[-1].run.attempt == 2)
    script.wait_until(lambda: script.runs[-1].run.attempt == 1)
    job = script.runs[-1].run.job
    script.wait(seconds=0.5)
    script.kill("a")  # The retry is only in its journal.

    script.wait_until(lambda: script.has_succeeded(job))
    script.wait_until_healthy()
    script.skip(hours=9)
    script.wait_until_healthy()
    runs_count = len(script.runs_of(job))

    script.start("a")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == runs_count, REPEATED, job)


@known_failure(REPEATED, reason="only the result shows that the next owner has finished the same scheduled run")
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


@known_failure("P3: a job started while an earlier job was waiting", reason="the next owner starts an empty queue")
def test_fifo_job_waits_for_an_earlier_job_in_the_journal_of_a_killed_owner() -> None:
    serial = FailsOnce(TaskSpec("serial", limits=(LimitSpec("serial()", 1, in_order=True),)))
    script = Script("a", "b", tasks=[serial], limits=NO_BACKUPS)
    script.form_cluster("a", "b")
    first = script.enqueue("a", serial)
    script.wait_until(lambda: script.runs_of(first))
    script.wait(seconds=0.5)
    script.kill("a")  # The retry is only in its journal.

    second = script.new_job("b")
    script.send("b", Enqueue("serial", [(second, NO_PARAMS)]))
    script.wait(seconds=10)
    script.expect(not script.runs_of(second), "P3: a job started while an earlier job was waiting for a retry", second)


@known_failure("P3: a job started while an earlier job was waiting", reason="the founder does not wait for the merge")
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


# --- an old journal returns -------------------------------------------------------------------------------------------


@known_failure(REPEATED, reason="the next owner remembers the id of a resent job for only a day")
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


def stop_backup_before_its_primary() -> tuple[Script, JobId]:
    """Stop the backup b of the owner a gracefully, while a delayed job waits. Return the script and the job."""
    script = Script("a", "b", tasks=[QUICK])
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK, delay_s=5)
    script.stop("b")
    return script, job


@known_failure(REPEATED, reason="a backup takes over from a replica that it knows to be outdated")
def test_gracefully_stopped_backup_does_not_repeat_a_finished_job() -> None:
    script, job = stop_backup_before_its_primary()
    script.wait_until(lambda: script.has_succeeded(job))
    script.stop("a")

    script.start("b")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@known_failure(
    "P7: a job started after its cancellation was confirmed",
    reason="a backup takes over from a replica that it knows to be outdated",
)
def test_gracefully_stopped_backup_does_not_run_a_cancelled_job() -> None:
    script, job = stop_backup_before_its_primary()
    script.cancel("a", job)
    script.stop("a")

    script.start("b")
    script.wait(seconds=20)
    script.expect(not script.runs_of(job), "P7: a job started after its cancellation was confirmed", job)


@known_failure("P1: an accepted job never ran", reason="a full record of merged logs treats unknown logs as finished")
def test_old_cluster_keeps_a_job_that_only_a_late_backup_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lineage, "LOGS_MAX_COUNT", 2)  # Two restarts then fill the record, instead of thousands.
    script = Script("a", "b", tasks=[QUICK])
    for _ in range(2):
        script.form_cluster("a")
        script.enqueue("a", QUICK, delay_s=0.1)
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


@known_failure("P2: two runs have the same fencing token", reason="a restart and a takeover both add 1 to the epoch")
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


# --- the cluster does not repair itself -------------------------------------------------------------------------------


@known_failure("P6: a job waits behind a cut link", reason="neither member is declared dead, so the job stays assigned")
def test_job_finishes_while_the_link_between_its_primary_and_its_worker_is_cut() -> None:
    script = Script("a", "b", "c", tasks=[TICK])
    script.form_cluster("a", "b", "c")
    script.wait_until(lambda: script.runs[-1].node == "b" and script.runs[-1].report is None)
    script.cut("a", "b")
    script.wait(seconds=30)
    script.expect(script.runs[-1].at_s > script.now_s - 10, "P6: a job waits behind a cut link")


# --- times during a failover ------------------------------------------------------------------------------------------


@known_failure("P6: a delayed job is late", reason="a takeover uses the clock offset from before the suspension")
def test_due_time_is_kept_when_the_owner_dies_right_after_a_long_suspension() -> None:
    script = Script("a", "b", tasks=[QUICK])
    script.set_clock("a", drift_ppm=10_000)  # It gains 12 minutes in 20 hours.
    script.form_cluster("a", "b")
    script.drop_heartbeats()
    script.skip(hours=20)
    job = script.enqueue("a", QUICK, delay_s=5)
    script.kill("a")

    script.heal_network()
    script.wait_until(lambda: script.owners() == ["b"])
    script.wait(seconds=30)
    script.expect(script.has_succeeded(job), "P6: a delayed job is late", job)
