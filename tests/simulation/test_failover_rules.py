"""The four rules of failover (join, gate, drop and hold) and the fencing tokens, in scripted scenarios."""

from __future__ import annotations

import pytest

from tests.support.scripts import Script
from zhero.core.jobs import lineage
from zhero.core.schema.constraints import LimitSpec
from zhero.core.schema.ids import JobId
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Enqueue
from zhero.core.schema.values import TaskSpec
from zhero.sim.tasks import SimTask

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
SLOW = SimTask(TaskSpec("slow"), run_ms=(20_000, 20_000))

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
