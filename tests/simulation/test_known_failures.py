"""Defects that are not fixed yet. Each test asserts the right behaviour, and is a strict expected failure.

When a defect is fixed, remove its marker, move the test to `test_scripted.py`, and delete its entry from
"Known defects" in docs/internals/faults.md.
"""

from __future__ import annotations

from tests.support.scripts import FailsOnce, Script, known_failure
from zhero.core.limits import Limits
from zhero.core.schema.constraints import LimitSpec
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Accepted, Enqueue, Leave
from zhero.core.schema.values import TaskSpec
from zhero.sim.tasks import SimTask

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
NO_BACKUPS = Limits(backups=0)

REPEATED = "P2: a job started again after it finished"


# --- a delayed queue that no member took over -------------------------------------------------------------------------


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


@known_failure(REPEATED, reason="the journal does not record that a backup was left to take over")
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
