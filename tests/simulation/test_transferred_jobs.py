"""Jobs that move to the delayed shard while a killed node has an older copy of them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.environment.disk import SimDisk
from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.engine.ports.disk import DiskPort
from zhero._core.journal import writer
from zhero._core.shard import transferred
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import StoredSegment, consistent_subset
from zhero._model.schema.requests import AwaitResult, JobResult
from zhero._model.schema.values import Status, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
LIMITED = replace(QUICK.spec, limits=(LimitSpec("quick()", 1),))

REPEATED = "P2: a job started again after it finished"


def transfer_after_a_takeover(count: int = 1) -> tuple[Script, list[JobId]]:
    """Kill the primary a, and let b transfer its jobs and stop. No node has slots."""
    script = Script("a", "b", tasks=[QUICK], workers=0)
    script.form_cluster("a", "b")
    jobs = [script.enqueue("a", QUICK) for _ in range(count)]
    script.kill("a")
    script.wait_until_healthy()
    script.deploy("b", [LIMITED])
    script.wait_until(lambda: all(job in script.delayed_queue("b").shard for job in jobs))
    script.stop("b")
    return script, jobs


@pytest.mark.parametrize("hours", variants([0, 48], in_ci=[48]), ids=["with its result", "without its result"])
def test_transferred_job_stays_finished_when_an_older_copy_has_run_it(hours: int) -> None:
    script, [job] = transfer_after_a_takeover()
    script.set_workers("a", 1)
    script.start("a")
    script.wait_until(lambda: script.has_succeeded(job))
    script.skip(hours=hours)

    script.start("b")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)
    script.finish()


def test_result_from_an_older_copy_is_found_after_the_merge() -> None:
    script, [job] = transfer_after_a_takeover()
    script.set_workers("a", 1)
    script.start("a")
    script.wait_until(lambda: script.has_succeeded(job))

    script.start("b")
    answer = script.call("b", AwaitResult(job))
    assert isinstance(answer, JobResult), answer
    assert answer.outcome.status is Status.SUCCEEDED
    script.wait(seconds=5)
    assert [script.call(name, AwaitResult(job)) for name in "ab"] == [answer, answer]


@pytest.mark.release
def test_transferred_job_stays_cancelled_when_an_older_copy_has_cancelled_it() -> None:
    script, [cancelled, kept] = transfer_after_a_takeover(2)
    script.form_cluster("a")
    script.cancel("a", cancelled)

    script.set_workers("b", 1)
    script.start("b")
    script.wait(seconds=20)
    script.expect(not script.runs_of(cancelled), "P3: a cancelled job ran", cancelled)
    script.expect(script.has_succeeded(kept), "P1: an accepted job never ran", kept)


@pytest.mark.release
def test_job_that_a_killed_node_transfers_from_its_old_journal_stays_finished() -> None:
    script = Script("a", "b", tasks=[QUICK], workers=0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK)
    script.kill("a")
    script.set_workers("b", 1)
    script.wait_until(lambda: script.has_succeeded(job))
    script.skip(hours=1)
    script.stop("b")
    script.deploy("a", [LIMITED])
    script.form_cluster("a")
    script.wait_until(lambda: job in script.delayed_queue("a").shard)

    script.start("b")
    script.wait(seconds=20)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@pytest.mark.release
@pytest.mark.parametrize("has_finished", variants([False, True], in_ci=[True]))
def test_older_copy_does_not_run_a_job_that_the_owner_has_received(has_finished: bool) -> None:
    script = Script("owner", "a", "b", tasks=[QUICK], workers=0)
    script.form_cluster("owner")
    script.form_cluster("a", "b")
    job = script.enqueue("a", QUICK)
    script.wait(seconds=1)
    older = script.copy_journal("a")
    script.deploy("a", [LIMITED])
    script.deploy("b", [LIMITED])
    script.deploy("owner", [LIMITED])
    script.wait_until(lambda: job in script.delayed_queue("owner").shard)
    script.set_workers("owner", int(has_finished))
    script.wait(seconds=1)
    script.kill("owner", "a", "b")
    script.replace_journal("a", older)  # A power cut has lost the transfer.
    script.replace_journal("b")

    for name in ("owner", "a"):
        script.deploy(name, [QUICK.spec])  # The deploy was rolled back, so the job is no longer misplaced.
        script.set_workers(name, 1)
        script.start(name)
    script.wait(seconds=40)
    script.expect(len(script.runs_of(job)) == 1, REPEATED, job)


@pytest.mark.release
def test_no_job_is_dropped_when_the_record_of_transfers_overflows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transferred, "TRANSFERRED_MAX_COUNT", 2)
    script, jobs = transfer_after_a_takeover(5)
    for name in "ba":
        script.start(name)
        script.wait(seconds=20)
    script.set_workers("a", 1)
    script.wait(seconds=20)
    assert [len(script.runs_of(job)) for job in jobs] == [1] * 5


@pytest.mark.parametrize(
    "is_engine_wrong", variants([False, True], in_ci=[True]), ids=["the disk has lost it", "the engine ignores it"]
)
def test_older_copy_explains_no_loss_while_the_delayed_shard_is_on_disk(is_engine_wrong, monkeypatch) -> None:
    def without_delayed(contents):
        return replace(contents, segments=[item for item in contents.segments if item.shard_id.name == "own"])

    script, [job] = transfer_after_a_takeover()
    restore, recover = DiskPort.restore, SimDisk.recover
    if is_engine_wrong:
        monkeypatch.setattr(
            DiskPort, "restore", lambda self, found, at_ms: restore(self, without_delayed(found), at_ms)
        )
    else:
        monkeypatch.setattr(SimDisk, "recover", lambda self: without_delayed(recover(self)))
    script.start("b")
    script.start("a")
    nodes = [script.node(name) for name in "ab"]
    assert job in nodes[0].engine.status.shards.own.shard
    assert script.simulation.cluster_checker.copies.has_no_copy(job, nodes) is not is_engine_wrong


def damage_snapshots(script: Script, name: str, *, unreadable: JobId | None = None) -> None:
    """Damage a journal, and keep only what a node restores from its snapshots."""

    def remove_parts(segment: StoredSegment) -> None:
        readable = segment.contents.filtered(lambda job: job != unreadable, ())
        segment.contents = consistent_subset(replace(readable, transferred=segment.contents.transferred))
        segment.entries.clear()

    script.disk(name).damage(NodeId(bytes([9]) * 16), remove_parts)
    script.simulation.disk_history.record_loss(name, script.simulation.now_us)


@pytest.mark.release
@pytest.mark.parametrize("is_cancelled", variants([False, True], in_ci=[True]), ids=["succeeded", "cancelled"])
def test_damaged_snapshot_holds_no_job_that_an_older_copy_has_finished(is_cancelled: bool, monkeypatch) -> None:
    monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)  # The transfer is in the snapshot.
    script, [job] = transfer_after_a_takeover()
    damage_snapshots(script, "b")
    script.set_workers("a", 0 if is_cancelled else 1)
    script.form_cluster("a")
    if is_cancelled:
        script.cancel("a", job)
    else:
        script.wait_until(lambda: script.has_succeeded(job))

    script.start("b")
    script.wait(seconds=20)
    [owner] = script.owners()
    script.expect(job not in script.delayed_queue(owner).shard, "P9: a finished job has returned", job)
    script.finish()


def test_older_copy_runs_a_transferred_job_that_a_damaged_snapshot_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    script, [unreadable, readable] = transfer_after_a_takeover(2)
    damage_snapshots(script, "b", unreadable=unreadable)
    script.form_cluster("b")
    script.wait_until(lambda: script.owners() and readable in script.delayed_queue("b").shard)

    script.set_workers("b", 1)
    script.start("a")
    script.wait(seconds=20)
    script.expect(script.has_succeeded(unreadable), "P1: an accepted job never ran", unreadable)
    script.expect(not script.runs_of(readable), "P9: a held job started from an older copy", readable)
