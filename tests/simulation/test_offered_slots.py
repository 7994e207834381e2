"""A primary that may not assign jobs must not keep the slots that a worker has offered to it."""

from __future__ import annotations

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from zhero._model.schema.limits import Limits
from zhero._model.schema.values import TaskSpec

SLOW = SimTask(TaskSpec("slow"), run_ms=(8_000, 8_000))
QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))


def test_primary_without_a_quorum_returns_the_slot_of_a_worker_that_has_one() -> None:
    script = Script(*"abcde", tasks=[SLOW, QUICK], workers=0, limits=Limits(majority=True))
    script.form_cluster(*"abcde")
    script.set_workers("a", 1)
    slow = script.enqueue("a", SLOW)
    script.wait_until(lambda: script.runs_of(slow))
    waiting = script.enqueue("e", QUICK)
    script.wait(seconds=1)
    for name in "bcd":
        script.cut("e", name)
    script.wait_until(lambda: script.has_succeeded(slow))
    script.wait(seconds=1)
    script.require(not script.runs_of(waiting), "the primary has lost its quorum")

    job = script.enqueue("a", QUICK)
    script.wait(seconds=2)
    script.expect(script.has_succeeded(job), "P6: a job waits although its worker is idle", job)
    script.finish()
