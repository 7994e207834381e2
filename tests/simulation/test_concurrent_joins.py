"""Two nodes that join through different members at once do not know each other until the member lists are compared."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.replication.roles import Role
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Leave
from zhero._model.schema.values import TaskSpec

SLOW = SimTask(TaskSpec("slow"), run_ms=(5_000, 5_000))


def knows(script: Script, name: str, other: str) -> bool:
    return script.node(other).incarnation in [
        item.member.incarnation for item in script.node(name).engine.status.members(0)
    ]


@pytest.mark.parametrize("blocked_s", variants([0, 2], in_ci=[2]))
def test_handoff_keeps_the_job_of_a_worker_that_the_successor_does_not_know(blocked_s) -> None:
    script = Script(*"abcd", tasks=[SLOW], workers=0)
    for name, contact in ("ab", "ba", "ca", "db"):
        script.set_seeds(name, contact)
    script.form_cluster("a", "b")
    script.set_workers("d", 1)
    script.drop_heartbeats()  # Their hashes would reveal that the member lists differ.
    script.block_loop("a", seconds=0.1)  # Both then admit their node at the same moment.
    script.block_loop("b", seconds=0.1)
    script.start("c")
    script.start("d")
    script.wait_until(lambda: knows(script, "a", "d") and knows(script, "b", "c"))
    job = script.enqueue("a", SLOW, delay_s=0.01)
    script.wait_until(lambda: script.runs_of(job))
    script.set_workers("c", 1)
    script.require(not knows(script, "c", "d"), "the successor does not know the worker")

    leaving = [script.node(name) for name in "ba"]
    script.send("b", Leave(200))
    script.wait(seconds=0.007)  # The owner now knows that "b" is stopping, and will hand its shard to "c".
    script.send("a", Leave(10_000))
    script.wait_until(lambda: leaving[1].engine.status.shards.delayed.role is Role.HANDING_OFF)
    script.block_loop("a", seconds=blocked_s)  # "b" leaves meanwhile.
    script.wait_until(lambda: script.node("c").engine.status.shards.find_job(job))
    script.heal_network()
    script.wait_until(lambda: all(node.has_exited for node in leaving) and script.has_succeeded(job))
    script.expect(len(script.runs_of(job)) == 1, "P2: a job started again without a fault", job)
    script.finish()


def test_takeover_keeps_the_job_of_a_worker_that_joined_together_with_the_backup() -> None:
    script = Script(*"cabd", tasks=[SLOW], workers=0, limits=Limits(backups=3))  # "c" wins a tie between backups.
    for name, contact in ("ab", "ba", "ca", "db"):
        script.set_seeds(name, contact)
    script.form_cluster("a", "b")
    script.set_workers("d", 1)
    script.drop_heartbeats()
    script.block_loop("a", seconds=0.1)
    script.block_loop("b", seconds=0.1)
    script.start("c")
    script.start("d")
    script.wait_until(lambda: knows(script, "a", "d") and knows(script, "b", "c"))
    job = script.enqueue("a", SLOW)
    script.wait_until(lambda: script.runs_of(job))
    script.wait(seconds=0.1)
    script.set_workers("c", 1)

    script.kill("a")
    script.wait(seconds=0.8)
    script.heal_network()
    script.wait_until(lambda: script.has_succeeded(job))
    script.expect(len(script.runs_of(job)) == 1, "P2: the job of a healthy worker started again", job)
    script.finish()


def test_death_is_counted_by_a_successor_that_never_knew_the_worker() -> None:
    script = Script("a", "b", "c", tasks=[SLOW], workers=0, journals=False)
    script.set_seeds("a")  # Each of its processes founds a cluster, and so becomes the owner when the others find it.
    script.form_cluster("a", "b", "c")
    script.set_workers("a", 1)
    job = script.enqueue("a", SLOW, delay_s=0.01)
    script.wait_until(lambda: script.runs_of(job))
    script.wait(seconds=0.1)
    script.set_workers("a", 0)

    script.kill("a")
    script.start("a")
    script.wait_until(lambda: script.owners() == ["a"] and job in script.delayed_queue("a").shard)
    jobs = script.delayed_queue("a").shard.jobs
    script.wait_until(lambda: not jobs.is_assigned(job))
    assert jobs.record_of(job).crash_count == 1
