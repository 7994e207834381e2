"""Defects that are not fixed yet. Each test asserts the right behaviour, and is a strict expected failure.

When a defect is fixed, remove its marker, move the test to `test_scripted.py`, and delete its entry from
"Known defects" in docs/internals/faults.md.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.support.scripts import Script, known_failure
from zhero.core.limits import Limits
from zhero.core.schema.constraints import LimitSpec
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Accepted, Enqueue
from zhero.core.schema.values import Run, RunReport, TaskSpec
from zhero.sim.tasks import SimTask

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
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
