"""Graceful restarts raise the fencing token, but do not use up the 32 bits in which programs store its epoch."""

from __future__ import annotations

from itertools import pairwise

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.requests import Leave
from zhero._model.schema.timestamps import GENERATION
from zhero._model.schema.values import TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))


@pytest.mark.parametrize("names", variants(["a", "abc"], in_ci=["abc"]))
def test_epoch_fits_32_bits_after_a_million_graceful_restarts(names: str) -> None:
    script = Script(*names, tasks=[QUICK])
    script.form_cluster(*names)
    script.enqueue("a", QUICK, delay_s=3_600)
    epochs = []
    for _ in range(5):
        job = script.enqueue("a", QUICK, delay_s=0.01)
        epochs.append(script.wait_until(lambda job=job: script.runs_of(job))[0].run.epoch)
        script.wait(seconds=1)
        for name in names:
            script.send(name, Leave(10_000))
        script.wait_until(lambda: not script.simulation.live_nodes)
        for name in names:
            script.start(name)
        script.wait_until_healthy()
    # The first restart of a new cluster can start a generation.
    assert 0 < epochs[1] - epochs[0] < 2 * GENERATION, epochs
    assert all(0 < later - earlier < 2**31 / 1_000_000 for earlier, later in pairwise(epochs[1:])), epochs
