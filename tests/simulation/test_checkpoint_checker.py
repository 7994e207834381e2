"""`CheckpointChecker` accepts the append of an earlier attempt only if that attempt was repeated before the call."""

from contextlib import nullcontext
from dataclasses import replace

import pytest

from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.support.scripts import Script
from zhero._model.schema.requests import ActionResult, SaveCheckpoint
from zhero._model.schema.values import STEP_RECORD_PREFIX, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))


@pytest.mark.parametrize(
    ("attempt", "after_call_us", "is_legal"),
    [(1, -1, True), (1, 0, True), (2, 0, False), (1, 1, False)],
    ids=["earlier run", "caller's run", "other run at the same time", "later run"],
)
def test_only_a_run_up_to_the_caller_explains_an_old_append(attempt: int, after_call_us: int, is_legal: bool) -> None:
    script = Script("a", tasks=[QUICK])
    script.form_cluster("a")
    job = script.enqueue("a", QUICK)
    script.wait(seconds=1)
    checker, called_us = script.simulation.cluster_checker, script.simulation.now_us
    assert checker is not None
    (first,) = runs = checker.histories.jobs[job].runs
    for number, at_us in ((2, first.ended_us), (attempt, called_us + after_call_us)):
        runs.append(replace(first, run=replace(first.run, attempt=number), at_us=at_us, ended_us=at_us))

    call = SaveCheckpoint(job, STEP_RECORD_PREFIX, 0, attempt=1)
    with nullcontext() if is_legal else pytest.raises(InvariantViolation, match="P9: an append of attempt 1"):
        checker.checkpoint_checker.on_answer(call, ActionResult(True), called_us, called_us + 2)
