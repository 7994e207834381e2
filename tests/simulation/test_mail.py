"""Messages and children, in small simulations with random faults."""

import pytest

from tests.support.seeds import seeds_by_tier
from zhero.sim.features import MAIL_FEATURES
from zhero.sim.runner import run_seed


@pytest.mark.parametrize("seed", seeds_by_tier(range(60), quick=2, slow=6))
def test_messages_and_children_violate_no_invariant(seed: int) -> None:
    result = run_seed(seed, features=MAIL_FEATURES, profile="small")
    assert not result.format_failure()
