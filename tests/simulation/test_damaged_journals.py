"""Merges of a copy from a damaged journal with an intact but older copy."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.entries import CheckpointSaved
from zhero._model.schema.requests import ActionResult, SaveCheckpoint
from zhero._model.schema.values import JobState, TaskSpec

EXPORT = SimTask(TaskSpec("export"), run_ms=(20_000, 20_000))


def merge_damaged_copy_with_older_one(*, unreadable_count: int = 0) -> None:
    """Save the newest checkpoint only in a journal that is then damaged, and expect the next run to continue from it.

    Args:
        unreadable_count: The number of entries before that checkpoint which the damage destroys.
    """
    script = Script("a", "b", tasks=[EXPORT])
    script.set_workers("b", 0)
    script.form_cluster("a", "b")
    job = script.enqueue("a", EXPORT)
    script.wait_until(lambda: script.runs)
    for state in (b"\x01", b"\x02", b"\x03", b"\x04"):
        if state == b"\x04":
            script.kill("b")
        script.require(script.call("a", SaveCheckpoint(job, state)) == ActionResult(True), "the checkpoint is saved")
    script.kill("a")
    script.damage_journal("a", lambda entry: isinstance(entry, CheckpointSaved) and entry.state[0] <= unreadable_count)

    script.start("a")
    script.wait_until(lambda: script.node("a").engine.status.shards.own.shard.jobs.state(job) is JobState.HELD)
    script.start("b")
    script.wait_until(lambda: len(script.runs) == 2)
    script.expect(script.runs[1].run.checkpoint == b"\x04", "P9: a merge has undone a checkpoint", job)
    script.finish()


@pytest.mark.parametrize("marks_max_count", variants([1_000, 0], in_ci=[0]), ids=["listed", "not listed"])
def test_older_copy_does_not_undo_the_checkpoint_of_a_held_job(
    marks_max_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A lineage lists only the first jobs of a damaged journal, and can evict them later.
    monkeypatch.setattr("zhero._core.failover.shard_merge.MARKS_MAX_COUNT", marks_max_count)
    merge_damaged_copy_with_older_one()


@pytest.mark.release
def test_checkpoint_keeps_its_version_when_earlier_entries_are_unreadable() -> None:
    merge_damaged_copy_with_older_one(unreadable_count=2)
