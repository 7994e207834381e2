"""When an isolated node returns, all nodes rejoin and merge their shards. The jobs of the larger side run only once."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.values import Disposition, TaskSpec

WORK = SimTask(TaskSpec("work"), run_ms=(20, 200))
NAMES = ["n1", "n2", "n3", "n4", "n5"]


def isolate_owner(seed):
    """Return a script in which both sides have declared each other dead, and the names of the larger side."""
    script, isolated = Script(*NAMES, tasks=[WORK], workers=6, seed=seed), Random(seed).choice(NAMES)
    others = [name for name in NAMES if name != isolated]
    script.form_cluster(isolated, *others)
    for name in NAMES:
        script.enqueue(name, WORK)
    script.wait(seconds=1)
    for name in others:
        script.cut(isolated, name)
    script.wait(seconds=8)
    return script, others


def heal_under_load(script, names, rng):
    """Enqueue jobs on the named nodes until all nodes have rejoined. Return the jobs that ran again after a success."""
    script.heal_network()
    routes, jobs = script.simulation.routes, []
    routes.network_quality = replace(routes.network_quality, delay_us=(1_000, 30_000))
    while not all(script.node(name).incarnation.rejoin_count for name in NAMES):
        name = rng.choice(names)
        batch = [script.new_job(name) for _ in range(12)]
        script.send(name, Enqueue("work", [(job, NO_PARAMS) for job in batch]))
        jobs += batch
        script.wait(seconds=rng.uniform(0.02, 0.15))
    script.wait_until(
        lambda: not any(len(log.shard) for name in NAMES for log in script.node(name).engine.status.shards)
    )
    assert all(map(script.has_succeeded, jobs))
    return [job for job in jobs if any(run.report.disposition is Disposition.DONE for run in script.runs_of(job)[:-1])]


@pytest.mark.slow
@pytest.mark.parametrize("seed", variants([203, 209, 405], in_ci=[203]))
def test_result_that_arrives_during_the_merges_is_not_lost(seed):
    script, others = isolate_owner(seed // 100)
    repeated = heal_under_load(script, others, Random(seed))
    script.expect(not repeated, "a job ran again after it had succeeded", *repeated)
