"""Messages and children, in small simulations with random faults and in a scripted loss."""

import pytest

from tests.sim.checkers.children import awaits_lost_child
from tests.sim.features import MAIL_FEATURES
from tests.sim.runner import run_seed
from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import seeds_by_tier
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import PauseJobs
from zhero._model.schema.values import TaskSpec

PARENT = SimTask(TaskSpec("order"), run_ms=(1, 1), uses_mail=True)
CHILDREN = [SimTask(TaskSpec(name), run_ms=(1, 1), uses_mail=True) for name in ("pack", "confirm")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds_by_tier(range(60), quick=1))
def test_messages_and_children_violate_no_invariant(seed: int) -> None:
    result = run_seed(seed, features=MAIL_FEATURES, profile="small")
    assert not result.format_failure()


def test_parent_waits_for_a_child_of_a_lost_shard_until_the_loss_expires() -> None:
    script = Script("a", "b", tasks=[PARENT, *CHILDREN], limits=Limits(backups=0), journals=False)
    script.form_cluster("a", "b")
    for task in CHILDREN:
        script.call("b", PauseJobs(task.spec.name))
    for _ in range(4):  # Some parents do not wait for their children.
        script.enqueue("b", PARENT)
    script.wait(seconds=1)
    script.kill("a")
    script.wait(seconds=12)
    script.expect(awaits_lost_child(script.simulation.live_nodes), "P7: a child that may return was taken for lost")

    script.skip(hours=24)
    script.wait(seconds=10)
    script.expect(not awaits_lost_child(script.simulation.live_nodes), "P6: a parent still waits for a lost child")
    script.finish()
