"""When a node can rely on recovery nodes. `integration/test_journal.py` tests the recovery itself."""

from __future__ import annotations

import pytest

from zhero._runtime.discovery.cluster import Cluster
from zhero._runtime.driver.adoption import is_recovery_assured
from zhero._runtime.network.network import NetworkConfig


@pytest.mark.parametrize(
    ("bind", "advertise", "may"),
    [
        ("tcp://127.0.0.1:0", None, True),
        ("tcp://0.0.0.0:7040", None, True),
        ("tcp://0.0.0.0:0", "tcp://web-1:0", True),
        ("tcp://0.0.0.0:7040", "tcp://proxy:9000", False),
    ],
)
def test_recovery_is_assured_without_a_fixed_port_or_majority(bind: str, advertise: str | None, may: bool) -> None:
    config = NetworkConfig("web-1", Cluster("shop"), bind, advertise, "1")
    assert is_recovery_assured(config.advertise, majority=False) is may
    assert not is_recovery_assured(config.advertise, majority=True)
