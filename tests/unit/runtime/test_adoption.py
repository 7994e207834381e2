"""When a node may run recovery nodes. `integration/test_journal.py` tests the recovery itself."""

from __future__ import annotations

import pytest

from zhero.cluster.cluster import Cluster
from zhero.runtime.adoption import can_run_recovery_nodes
from zhero.runtime.network.network import NetworkConfig


@pytest.mark.parametrize(
    ("bind", "advertise", "may"),
    [
        ("tcp://127.0.0.1:0", None, True),
        ("tcp://0.0.0.0:7040", None, True),
        ("tcp://0.0.0.0:0", "tcp://web-1:0", True),
        ("tcp://0.0.0.0:7040", "tcp://proxy:9000", False),
    ],
)
def test_node_recovers_journals_unless_it_advertises_a_fixed_port(bind: str, advertise: str | None, may: bool) -> None:
    config = NetworkConfig("web-1", Cluster("shop"), bind, advertise, "1")
    assert can_run_recovery_nodes(config.advertise, majority=False) is may
    assert not can_run_recovery_nodes(config.advertise, majority=True)
