"""Defects that are not fixed yet. Each test asserts the right behaviour, and is a strict expected failure.

When a defect is fixed, remove its marker, move the test to `test_scripted.py`, and delete its entry from
"Known defects" in docs/internals/faults.md.
"""

from __future__ import annotations

from tests.support.scripts import FailsOnce, Script, known_failure
from zhero.core.limits import Limits
from zhero.core.schema.constraints import LimitSpec
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Enqueue
from zhero.core.schema.values import TaskSpec
from zhero.sim.tasks import SimTask

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
NO_BACKUPS = Limits(backups=0)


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
