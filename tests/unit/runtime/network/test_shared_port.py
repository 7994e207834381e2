"""Nodes that share a `bind` listen only on the ports of its range."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack

import pytest

from tests.support.network import OpenNetwork, open_network
from tests.support.ports import free_port
from zhero._runtime.network.ports import spare_endpoints
from zhero._system.errors import ConfigError

PORT_COUNT = 8


@pytest.fixture
def first() -> int:
    return free_port()


def ports(*nodes: OpenNetwork) -> list[int]:
    endpoints = [endpoint for node in nodes for endpoint in (node.info.endpoint, node.info.heartbeat_endpoint)]
    return sorted(int(endpoint.rpartition(":")[2]) for endpoint in endpoints)


def test_nodes_fill_the_range_and_the_next_one_starts_with_a_warning(
    first: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        shared = {"bind": f"tcp://127.0.0.1:{first}", "port_count": PORT_COUNT}
        async with AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(open_network(number, **shared)) for number in range(1, 5)]
            assert ports(*nodes) == list(range(first, first + PORT_COUNT))
            assert "port range is full" not in caplog.text
            async with open_network(5, **shared) as extra:
                assert not set(ports(extra)) & set(ports(*nodes))
            assert f"port range is full ports={first}-{first + PORT_COUNT - 1}" in caplog.text

    asyncio.run(main())


def test_temporary_node_uses_the_range_but_not_the_configured_port(first: int) -> None:
    async def main() -> None:
        async with open_network(1, bind=f"tcp://127.0.0.1:{first}", port_count=4, is_temporary=True) as temporary:
            assert ports(temporary) == [first + 2, first + 3]

    asyncio.run(main())


def test_port_count_without_a_port_is_refused() -> None:
    async def main() -> None:
        async with open_network(1, port_count=PORT_COUNT):
            pass

    with pytest.raises(ConfigError, match="`port_count` needs a port"):
        asyncio.run(main())


@pytest.mark.parametrize("offset", [6, 7])
def test_pair_is_skipped_if_another_program_holds_one_of_its_ports(first: int, offset: int) -> None:
    with socket.create_server(("127.0.0.1", first + offset)):
        spare = list(spare_endpoints(f"tcp://127.0.0.1:{first}", PORT_COUNT))
    assert spare == [f"tcp://127.0.0.1:{first + 4}", f"tcp://127.0.0.1:{first + 2}"]


def test_heartbeat_port_is_never_outside_the_range(first: int) -> None:
    assert list(spare_endpoints(f"tcp://127.0.0.1:{first}", 5)) == [f"tcp://127.0.0.1:{first + 2}"]
    assert list(spare_endpoints("tcp://127.0.0.1:65533", PORT_COUNT)) == []
