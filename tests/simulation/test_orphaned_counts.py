"""All nodes are killed, and a primary never returns. The others count its jobs once until they take them over."""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero.core.limits import Limits
from zhero.core.schema.requests import CountJobs
from zhero.core.schema.values import TaskSpec
from zhero.sim.tasks import SimTask

NAMES = ("a", "b", "c")
WORK = SimTask(TaskSpec("work"), run_ms=(10, 10))


@pytest.mark.parametrize("backups", [1, 2])
@pytest.mark.parametrize(("primary", "first", "second"), variants(list(permutations(NAMES)), in_ci=[("a", "b", "c")]))
def test_replicas_from_journals_are_counted_once(primary, first, second, backups):
    script = Script(*NAMES, tasks=[WORK], workers=0, limits=Limits(backups=backups))
    script.form_cluster(*NAMES)
    jobs = [script.enqueue(primary, WORK) for _ in range(10)]
    script.kill(*NAMES)
    script.start(first)
    script.wait(seconds=0.3)
    script.start(second)
    script.wait_until(lambda: all(script.node(name).engine._context.members.others for name in (first, second)))
    script.wait(seconds=0.1)  # New members describe their replicas to each other.

    replies = []
    while not any(len(script.node(name).engine.shards.own.shard) for name in (first, second)):
        script.require(len(replies) < 4_000, "a backup takes the shard over")
        replies += [script.send(name, CountJobs()) for name in (first, second)]
        script.wait(seconds=0.01)
    script.wait(seconds=1)

    assert {sum(reply().queues.values()) for reply in replies} == {len(jobs)}
