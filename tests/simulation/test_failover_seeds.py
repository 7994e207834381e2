"""Failures that random seeds have found, reduced to their causes."""

from __future__ import annotations

from tests.support.scripts import Script
from zhero.core.replication.roles import Role
from zhero.core.schema.values import TaskSpec
from zhero.sim.tasks import SimTask

TICK = SimTask(TaskSpec("tick", frequency_ms=200), run_ms=(10, 10))


def test_one_owner_remains_when_a_deposed_owner_and_a_full_owner_hand_off_to_each_other() -> None:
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
