"""A node's seeds come from the runtime directory or from the `join` setting."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from tests.support.ports import needs_loopback_range
from zhero._core.membership.founding import UNRESOLVED
from zhero._model.schema.ids import NodeId
from zhero._runtime.discovery import addresses
from zhero._runtime.discovery import seeds as module
from zhero._runtime.discovery.directory import NodeEntry
from zhero._runtime.discovery.discovery import LocalDiscovery
from zhero._runtime.discovery.seeds import Seeds

LOGGER = logging.getLogger("zhero.test")
ME = NodeId(bytes(16))


def entry(number: int, endpoint: str) -> NodeEntry:
    return NodeEntry(NodeId(number.to_bytes(16)), 5, f"node-{number}", endpoint, 1, "0", number)


def listener(host: str = "127.0.0.1") -> tuple[socket.socket, str]:
    sock = socket.socket()
    sock.bind((host, 0))
    sock.listen()
    return sock, f"tcp://{host}:{sock.getsockname()[1]}"


def write(root: Path, *entries: NodeEntry) -> LocalDiscovery:
    for item in entries:
        LocalDiscovery("shop", root).announce(item)
    return LocalDiscovery("shop", root)


def seeds(directory: LocalDiscovery, join: Sequence[str] = (), boot: int = 5) -> Seeds:
    return Seeds(join, directory, ME, boot, LOGGER, Random(1))


def test_other_nodes_on_this_host_are_used_as_seeds(own_runtime_dir: Path) -> None:
    alive, endpoint = listener()
    with alive:
        directory = write(own_runtime_dir, entry(0, "tcp://127.0.0.1:1"), entry(1, endpoint))
        assert asyncio.run(seeds(directory).refresh(())) == [endpoint]
        assert len(directory.entries()) == 2


@pytest.mark.parametrize(("age_s", "count"), [(0, 4), (3600, 8)])
def test_nodes_that_start_together_contact_only_the_first_ones(own_runtime_dir: Path, age_s: int, count: int) -> None:
    with ExitStack() as stack:
        listeners = [listener() for _ in range(12)]
        for sock, _ in listeners:
            stack.enter_context(sock)
        endpoints, at_ms = [endpoint for _, endpoint in listeners], round(1000 * (time.time() - age_s))
        entries = [
            replace(entry(100 - number, endpoint), started_at_ms=at_ms + number)
            for number, endpoint in enumerate(endpoints)
        ]
        found = asyncio.run(seeds(write(own_runtime_dir, *entries)).refresh(()))
        assert (found[:4], len(found)) == (endpoints[:4], count)


def test_members_of_a_crowded_host_refresh_their_seeds_less_often(own_runtime_dir: Path) -> None:
    entries = [entry(number, f"tcp://127.0.0.1:{number}") for number in range(1, 33)]
    crowded = seeds(write(own_runtime_dir, *entries))
    assert asyncio.run(crowded.refresh({(item.node, item.boot) for item in entries})) == []
    delays_s = [crowded.next_delay_s(is_alone=False) for _ in range(100)][len(module.INITIAL_REFRESH_DELAYS_S) :]
    assert sum(delays_s) / len(delays_s) > 3 * module.REFRESH_INTERVAL_S
    assert min(delays_s) < 1.5 * module.REFRESH_INTERVAL_S, "some member must still notice a change soon"


@needs_loopback_range
def test_entries_of_dead_nodes_are_removed(own_runtime_dir: Path) -> None:
    dead, gone = listener()
    dead.close()
    alive, endpoint = listener("127.0.0.2")
    with alive:
        directory = write(own_runtime_dir, entry(1, gone), entry(2, endpoint))
        assert asyncio.run(seeds(directory).refresh(())) == [endpoint]
        assert [item.name for item in directory.entries()] == ["node-2"]


def test_known_members_are_not_probed(own_runtime_dir: Path) -> None:
    dead, gone = listener()
    dead.close()
    directory = write(own_runtime_dir, entry(1, gone))
    refresh = seeds(directory).refresh
    assert asyncio.run(refresh({(NodeId((1).to_bytes(16)), 5)})) == []
    assert len(directory.entries()) == 1
    assert asyncio.run(refresh({(NodeId((1).to_bytes(16)), 4)})) == []  # only an earlier start of this node is known
    assert directory.entries() == []


def test_probing_stops_at_the_first_batch_that_contains_a_live_node(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried: list[str] = []
    alive = "tcp://127.0.0.1:3"

    async def all_vacant(endpoints: Sequence[str], within_s: float, enough: Sequence[str]) -> list[bool]:
        tried.extend(endpoints)
        return [endpoint != alive for endpoint in endpoints]

    monkeypatch.setattr(module, "check_vacant", all_vacant)
    endpoints = [f"tcp://127.0.0.1:{port}" for port in range(1, 31)]
    directory = write(own_runtime_dir, *(entry(port, f"tcp://127.0.0.1:{port}") for port in range(1, 31)))
    refresh = seeds(directory).refresh
    found = asyncio.run(refresh(()))
    assert found[: module.OLDEST_COUNT] == [alive, *endpoints[module.PROBE_BATCH_COUNT :]][: module.OLDEST_COUNT]
    assert len(set(found)) == module.OLDEST_COUNT + module.RANDOM_COUNT
    assert tried == endpoints[: module.PROBE_BATCH_COUNT]
    assert asyncio.run(refresh(())) == [alive]  # the others are all dead, so all are probed and removed
    assert sorted(tried) == sorted(endpoints)
    assert [item.endpoint for item in directory.entries()] == [alive]


def test_node_detects_a_running_node_that_started_earlier_on_the_same_host(own_runtime_dir: Path) -> None:
    alive, endpoint = listener()
    with alive:
        directory = write(own_runtime_dir, entry(1, endpoint))  # its boot is 5
        for boot, expects_older in ((4, False), (6, True)):
            own_seeds = seeds(directory, boot=boot)
            asyncio.run(own_seeds.refresh(()))
            assert own_seeds.has_older_local_node is expects_older
    own_seeds = seeds(directory, boot=6)
    asyncio.run(own_seeds.refresh(()))
    assert not own_seeds.has_older_local_node, "the older node has exited"


@pytest.mark.parametrize("is_older", [True, False])
def test_initial_discovery_stops_waiting_as_soon_as_an_older_node_responds(
    is_older: bool, own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow, alive = "tcp://127.0.0.1:1", "tcp://127.0.0.1:2"

    async def is_vacant(endpoint: str, within_s: float) -> bool:
        for _ in range(100 if endpoint == slow else 0):  # loop iterations
            await asyncio.sleep(0)
        return endpoint == slow

    monkeypatch.setattr(addresses, "is_vacant", is_vacant)
    monkeypatch.setattr(addresses, "STRAGGLERS_S", 0)
    own_seeds = seeds(write(own_runtime_dir, entry(1, slow), entry(2, alive)), boot=6 if is_older else 4)
    assert asyncio.run(own_seeds.refresh(())) == ([slow, alive] if is_older else [alive])
    assert own_seeds.has_older_local_node is is_older
    assert asyncio.run(own_seeds.refresh(())) == [alive]


def test_local_node_with_wildcard_bind_is_reached_on_loopback(own_runtime_dir: Path) -> None:
    with socket.socket() as everywhere:
        everywhere.bind(("0.0.0.0", 0))
        everywhere.listen()
        port = everywhere.getsockname()[1]
        directory = write(own_runtime_dir, entry(1, f"tcp://0.0.0.0:{port}"))
        assert asyncio.run(seeds(directory).refresh(())) == [f"tcp://127.0.0.1:{port}"]


@needs_loopback_range
def test_node_with_join_uses_only_local_nodes_with_its_address_and_secret(own_runtime_dir: Path) -> None:
    (one, sibling), (two, other_secret), (three, other_address) = listener(), listener(), listener("127.0.0.2")
    with one, two, three:
        others = entry(1, sibling), replace(entry(2, other_secret), key="other"), entry(3, other_address)
        directory = write(own_runtime_dir, entry(0, "tcp://127.0.0.1:1"), *others)
        named = seeds(directory, ["tcp://10.0.0.7:7040", "tcp://10.0.0.7:7040", "tcp://[fd00::1]:7040"])
        assert asyncio.run(named.refresh(())) == [sibling, "tcp://10.0.0.7:7040", "tcp://[fd00::1]:7040"]


def test_entry_of_a_killed_node_is_removed_when_its_port_is_reused(own_runtime_dir: Path) -> None:
    alive, endpoint = listener()
    with alive:
        directory = write(own_runtime_dir, entry(1, endpoint), entry(0, endpoint))
        own_seeds = seeds(directory, boot=6)
        assert asyncio.run(own_seeds.refresh(())) == []
        assert not own_seeds.has_older_local_node
        assert [item.node for item in directory.entries()] == [ME]


@pytest.mark.parametrize(
    ("bind", "hosts"), [("0.0.0.0", ["10.0.0.1"]), ("[fd00::2]", ["[fd00::1]"]), ("[::]", ["10.0.0.1", "[fd00::1]"])]
)
def test_name_with_both_ip_versions_yields_those_that_the_node_listens_on(
    bind: str, hosts: list[str], own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = [(0, 0, 0, "", (host, 7040)) for host in ("10.0.0.1", "fd00::1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answer)
    named = Seeds(["tcp://jobs:7040"], write(own_runtime_dir), ME, 5, LOGGER, Random(1), f"tcp://{bind}:7040")
    assert asyncio.run(named.refresh(())) == [f"tcp://{host}:7040" for host in hosts]


def test_seed_keeps_its_last_known_addresses_while_dns_lookups_fail(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        known: list[str] = []

        async def getaddrinfo(host: str, port: int, **options: object) -> list[object]:
            if not known:
                raise socket.gaierror(socket.EAI_AGAIN, "try again")
            return [(0, 0, 0, "", (address, port)) for address in known]

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
        named = seeds(LocalDiscovery("shop", own_runtime_dir), ["tcp://jobs:7040"])
        assert await named.refresh(()) == [UNRESOLVED + "tcp://jobs:7040"]
        assert await named.refresh(()) == [UNRESOLVED + "tcp://jobs:7040"]
        known[:] = ["10.0.0.1"]
        assert await named.refresh(()) == ["tcp://10.0.0.1:7040"]
        known[:] = ["10.0.0.1", "10.0.0.2"]
        assert await named.refresh(()) == ["tcp://10.0.0.1:7040", "tcp://10.0.0.2:7040"]
        known.clear()
        assert await named.refresh(()) == ["tcp://10.0.0.1:7040", "tcp://10.0.0.2:7040"]

    asyncio.run(main())
    # When it stopped resolving, not at the start.
    assert [item.levelname for item in caplog.records].count("WARNING") == 1


def test_name_that_never_resolves_is_logged_once(own_runtime_dir, monkeypatch, caplog) -> None:
    def unknown(*_, **__):
        raise socket.gaierror("unknown name")

    async def look_twice() -> None:
        named = seeds(write(own_runtime_dir), ["tcp://typo.invalid:7040"])
        assert await named.refresh(()) == await named.refresh(()) == [UNRESOLVED + "tcp://typo.invalid:7040"]

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    monkeypatch.setattr("zhero._runtime.discovery.seeds.UNRESOLVED_WARN_S", 0.0)
    asyncio.run(look_twice())
    assert [item.levelname for item in caplog.records] == ["WARNING"]
