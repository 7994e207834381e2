"""Failures that random seeds have found, reduced to their causes."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import FailsOnce, Script
from zhero._core.replication.roles import Role
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import ActionResult, RetryFailedJob
from zhero._model.schema.values import TaskSpec

TICK = SimTask(TaskSpec("tick", frequency_ms=200), run_ms=(10, 10))


@pytest.mark.slow
def test_one_owner_remains_when_a_deposed_owner_and_a_full_owner_hand_off_to_each_other() -> None:
    """Seed 276787597."""
    script = Script("a", "b", "c", tasks=[TICK])
    script.form_cluster("a", "b", "c")
    script.kill("a", "c")
    script.wait_until(lambda: script.owners() == ["b"])
    script.disk("b").is_full = True
    script.start("a")  # While it waits for c, it keeps its old queue, and b offers it the new one.
    script.wait_until(lambda: script.delayed_queue("b").role is Role.HANDING_OFF)
    script.disk("b").is_full = False

    script.wait(seconds=15)
    script.expect(len(script.owners()) == 1, "P6: the delayed queue has several owners")
    script.expect(script.runs[-1].at_s > script.now_s - 1, "P6: the delayed queue is not served")


OVERTAKEN = "P3: a job started while an earlier job was waiting for a retry"


def kill_owner_without_backup(*others: str) -> tuple[Script, JobId, JobId]:
    """Kill the owner while a FIFO job waits for a retry. Return the script, that job and a later one."""
    serial = FailsOnce(TaskSpec("serial", limits=(LimitSpec("serial()", 1, in_order=True),)))
    script = Script("a", *others, tasks=[serial], limits=Limits(backups=0))
    script.form_cluster("a", *others)
    first = script.enqueue("a", serial)
    script.wait_until(lambda: script.runs_of(first))
    script.wait(seconds=0.5)
    script.kill("a")  # The retry is only in its journal.
    second = script.enqueue("b", serial)
    script.wait(seconds=30)
    return script, first, second


@pytest.mark.release
def test_fifo_job_waits_for_an_earlier_job_in_the_journal_of_a_killed_owner() -> None:
    """Seed 276787690."""
    script, first, second = kill_owner_without_backup("b", "c")
    script.stop("b")  # The next owner waits too.
    script.skip(hours=2)
    script.wait(seconds=30)
    script.expect(not script.runs_of(second), OVERTAKEN, second)

    script.start("a")
    script.wait_until(lambda: script.runs_of(second))
    script.expect(script.has_succeeded(first), OVERTAKEN, second)


def test_fifo_job_starts_when_an_operator_gives_up_the_journal_of_a_killed_owner() -> None:
    script, _, second = kill_owner_without_backup("b")
    script.expect(not script.runs_of(second), OVERTAKEN, second)
    assert script.call("b", RetryFailedJob(second)) == ActionResult(True)
    script.wait_until(lambda: script.has_succeeded(second))
    script.finish()


def test_fifo_job_starts_when_the_record_of_the_loss_has_expired() -> None:
    script, _, second = kill_owner_without_backup("b")
    script.skip(hours=25)
    script.wait(seconds=10)
    script.expect(script.runs_of(second), "P6: a job waits for ever for a journal", second)


@pytest.mark.release
def test_fifo_job_starts_when_the_journal_of_a_killed_owner_is_gone_for_good() -> None:
    script, _, second = kill_owner_without_backup("b")
    script.replace_journal("a")
    script.simulation.disk_history.record_loss("a", script.simulation.now_us)
    script.finish()
    script.expect(script.runs_of(second), "P6: a job waits for ever for a journal", second)


@pytest.mark.release
def test_replica_of_a_blocked_primary_closes_the_gate_of_an_older_copy() -> None:
    """Small seed 9140126."""
    quick = SimTask(TaskSpec("quick"), run_ms=(10, 10))
    script = Script("a", "b", "c", tasks=[quick], limits=Limits(backups=2), workers=0)
    script.form_cluster("a", "b", "c")
    job = script.enqueue("c", quick)
    script.kill("c")
    script.cancel("a", job)
    script.require(job in script.node("a").engine.status.shards.own.shard.results, "a has taken the job over")
    script.block_loop("a", seconds=25)

    script.start("c")
    script.wait_until(lambda: any(job in replica.shard for _, replica in script.node("b").engine.status.replicas))
    script.kill("c")
    script.set_workers("b", 1)
    script.wait(seconds=30)
    script.expect(not script.runs_of(job), "P7: a job started after its cancellation was confirmed", job)
