"""Jobs that raise `Continue`, in simulations with random faults."""

import pytest

from tests.sim.features import FEATURE_TASKS
from tests.sim.simulation import Simulation
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.support.seeds import seeds_by_tier
from zhero._core.dispatch.primary import dispositions
from zhero._core.shard.apply import HANDLERS
from zhero._model.schema.continuations import continuation_of
from zhero._model.schema.entries import Replaced, RetryAt
from zhero._model.schema.values import TaskSpec

LOOP = SimTask(
    TaskSpec("refund"),
    run_ms=(10, 600),
    ends=(("continue", 6), ("done", 3), ("sleep", 1), ("raise", 1)),
    retries=2,
    checkpoints=1,
    has_steps=True,
)


@pytest.fixture(autouse=True)
def loop_as_the_task_with_steps(monkeypatch):
    monkeypatch.setitem(FEATURE_TASKS, "steps", (LOOP,))


def simulate(seed):
    simulation = Simulation(seed, required_features=("steps",))
    simulation.run()
    return simulation.coverage


def simulate_fixed():
    simulation = Simulation(3, features=("checkpoints", "shared", "slow", "steps", "syncs"))
    simulation.run()
    return simulation.coverage


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds_by_tier(range(1, 61), quick=1))
def test_loops_violate_no_invariant(seed):
    simulate(seed)


@pytest.mark.release
def test_jobs_start_afresh():
    assert simulate_fixed()["job started afresh"] > 10


def test_generation_that_keeps_its_steps_is_detected(monkeypatch):
    def keep_checkpoint(shard, entry, apply=HANDLERS[Replaced]):
        checkpoint = shard.jobs.record_of(entry.job).checkpoint
        apply(shard, entry)
        shard.jobs.record_of(entry.job).checkpoint = checkpoint
        shard.jobs.bytes += len(checkpoint)

    monkeypatch.setitem(HANDLERS, Replaced, keep_checkpoint)
    with pytest.raises(InvariantViolation, match="began with old steps"):
        simulate_fixed()


@pytest.mark.release
def test_lost_checkpoint_of_a_later_generation_is_detected(monkeypatch):
    def lose_checkpoint(shard, entry, apply=HANDLERS[RetryAt]):
        apply(shard, entry)
        if continuation_of((record := shard.jobs.record_of(entry.job)).header.carried).generation:
            shard.jobs.bytes -= len(record.checkpoint)
            record.checkpoint = b""

    monkeypatch.setitem(HANDLERS, RetryAt, lose_checkpoint)
    with pytest.raises(InvariantViolation, match="without the checkpoint that was confirmed"):
        simulate_fixed()


@pytest.mark.release
def test_generation_that_no_run_has_asked_for_is_detected(monkeypatch):
    start_afresh = dispositions.start_afresh
    monkeypatch.setattr(
        dispositions,
        "start_afresh",
        lambda log, record, request, *rest: start_afresh(log, record, request._replace(continuation="9"), *rest),
    )
    with pytest.raises(InvariantViolation, match="no run has asked for generation 9"):
        simulate_fixed()
