"""An owner dies, and its successor dies before it has replicated the takeover. A third node takes over again."""

from __future__ import annotations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import ShardMoved
from zhero._model.schema.values import TaskSpec

HOSTS = [("web-1", "web-2"), ("web-3", "web-4"), ("web-5", "web-6")]
NAMES = [name for host in HOSTS for name in host]


@pytest.mark.parametrize("run_ms", variants([250, 15_000], in_ci=[15_000]), ids=["finished", "running"])
@pytest.mark.parametrize("informed", variants([0, 1], in_ci=[1]))
def test_job_runs_once_although_its_worker_has_followed_the_dead_successor(informed, run_ms):
    task = SimTask(TaskSpec("work"), run_ms=(run_ms, run_ms))
    script = Script(*NAMES, tasks=[task], journals=False, workers=2, per_host=2, limits=Limits(backups=2))
    script.form_cluster(*NAMES)
    jobs = [script.enqueue("web-1", task, delay_s=1) for _ in range(10)]
    script.wait_until(lambda: len(script.runs) == len(jobs))
    first_shard = script.delayed_queue("web-1").id
    script.kill(*HOSTS[0])

    (successor,) = script.wait_until(script.owners)
    moved = ShardMoved(first_shard, script.delayed_queue(successor).id)
    (last_host,) = [host for host in HOSTS[1:] if successor not in host]
    script.kill(*[name for name in NAMES[2:] if name not in last_host])
    # The announcement reaches at least one worker. One of the two workers becomes the third owner.
    script.node(last_host[informed]).engine._parts.worker.primary_changes.handle_shard_moved(moved)
    script.wait(seconds=60)

    surviving = [job for job in jobs if script.runs_of(job)[0].node in last_host]
    script.require({script.runs_of(job)[0].node for job in surviving} == {*last_host}, "both workers have a job")
    for job in surviving:
        script.expect(len(script.runs_of(job)) == 1, "P2: a job ran again although its worker is alive", job)
    script.expect(not len(script.delayed_queue(script.owners()[0]).shard), "P6: a job has not finished")
