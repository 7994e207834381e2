"""When a node may run recovery nodes. `integration/test_journal.py` tests the recovery itself."""

from __future__ import annotations

import pytest

from zhero.cluster.cluster import Cluster
from zhero.runtime.adoption import can_run_recovery_nodes
from zhero.runtime.network.network import NetworkConfig


@pytest.mark.parametrize(
    ("bind", "advertise", "endpoint", "may"),
    [
        ("tcp://127.0.0.1:0", None, "tcp://127.0.0.1:40001", True),
        ("tcp://127.0.0.1:7040", None, "tcp://127.0.0.1:7040", True),
        ("tcp://0.0.0.0:0", None, "tcp://10.0.0.7:40001", True),
        ("tcp://0.0.0.0:7040", None, "tcp://10.0.0.7:7040", False),  # a firewall may allow only this port
        ("tcp://0.0.0.0:7040", None, "tcp://10.0.0.7:40001", True),  # another local node has the configured port
        ("tcp://0.0.0.0:0", "tcp://web-1:0", "tcp://web-1:40001", True),
        ("tcp://0.0.0.0:7040", "tcp://proxy:9000", "tcp://proxy:9000", False),
    ],
)
def test_node_recovers_journals_of_stopped_nodes_only_if_random_ports_are_reachable(
    bind: str, advertise: str | None, endpoint: str, may: bool
) -> None:
    config = NetworkConfig("web-1", Cluster("shop"), bind, advertise, "1")
    assert can_run_recovery_nodes(config, endpoint, majority=False) is may
    assert not can_run_recovery_nodes(config, endpoint, majority=True)
