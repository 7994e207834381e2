"""When a node counts as slow."""

from __future__ import annotations

import pytest

from zhero._runtime.driver.slowness import RECOVER_AFTER_COUNT, Slowness

ON_TIME = (1, False, "")
GIL_WAIT = (6, True, "")
BLOCKED = (300, False, "")


def after(*samples) -> Slowness:
    slowness = Slowness()
    for sample in samples:
        slowness.add_sample(*sample)
    return slowness


@pytest.mark.parametrize("samples", [[GIL_WAIT] * 3, [BLOCKED, ON_TIME] * 3])
def test_repeated_delays_by_other_code_make_a_node_slow(samples):
    assert after(*samples).is_slow


@pytest.mark.parametrize(
    "samples",
    [
        pytest.param([BLOCKED, *[ON_TIME] * 4] * 10, id="rare delays"),
        pytest.param([(30, False, "")] * 20, id="own work or a busy machine"),
        pytest.param([(1, True, "")] * 20, id="threads that release the GIL"),
    ],
)
def test_other_delays_do_not_count(samples):
    assert not after(*samples).is_slow


def test_node_recovers_only_after_a_long_calm():
    calm = [ON_TIME] * (RECOVER_AFTER_COUNT - 1)
    assert after(*[GIL_WAIT] * 3, *calm, GIL_WAIT, *calm).is_slow
    assert not after(*[GIL_WAIT] * 3, *calm, ON_TIME).is_slow


def test_most_frequent_cause_is_named():
    assert after((6, True, "resize"), GIL_WAIT, (6, True, "resize")).task == "resize"
    assert after((6, True, "resize"), GIL_WAIT, GIL_WAIT).task == ""
