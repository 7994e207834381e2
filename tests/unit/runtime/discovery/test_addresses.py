"""A node's public endpoints, host name resolution, and connection probes."""

from __future__ import annotations

import asyncio
import os
import select
import socket
from collections.abc import Awaitable, Callable

import pytest
import zmq

from tests.support.ports import free_port, needs_loopback_range
from zhero._model.schema.members import ProbeResult
from zhero._runtime.discovery.addresses import (
    PublicEndpoints,
    _addresses,
    can_bind_locally,
    check_vacant,
    is_loopback,
    is_refused,
    is_vacant,
    probe_listener,
    public_endpoints,
    resolve,
)
from zhero._runtime.discovery.directory import connectable_endpoint, format_endpoint, parse_endpoint
from zhero._runtime.network.sockets import bind, new_context, new_socket
from zhero._system.os.sockets import interface_addresses

TIMEOUT_S = 10.0


def fake_getaddrinfo(known: dict[str, list[str]]) -> Callable[..., Awaitable[list[object]]]:
    """Return a fake `getaddrinfo` that resolves only the given names."""

    async def getaddrinfo(host: str, port: int, **options: object) -> list[object]:
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [(0, 0, 0, "", (address, port)) for address in known[host]]

    return getaddrinfo


# --- public endpoints -------------------------------------------------------------------------------------------------


def test_public_endpoints_default_to_the_bound_endpoints() -> None:
    assert public_endpoints("tcp://127.0.0.1:40123", "tcp://127.0.0.1:40999", None, []) == PublicEndpoints(
        "tcp://127.0.0.1:40123", "tcp://127.0.0.1:40999", False
    )
    assert public_endpoints("tcp://[::1]:7040", "tcp://[::1]:7041", None, []).heartbeat_endpoint == "tcp://[::1]:7041"


def test_advertise_setting_overrides_the_bound_endpoints() -> None:
    bound = ("tcp://0.0.0.0:7040", "tcp://0.0.0.0:7041")
    assert public_endpoints(*bound, "tcp://203.0.113.5:9000", []) == PublicEndpoints(
        "tcp://203.0.113.5:9000", "tcp://203.0.113.5:9001", True
    )
    assert public_endpoints("tcp://0.0.0.0:40123", "tcp://0.0.0.0:40999", "tcp://web-1:0", []) == PublicEndpoints(
        "tcp://web-1:40123", "tcp://web-1:40999", True
    )


def test_wildcard_bind_is_replaced_by_a_local_address() -> None:
    endpoints = public_endpoints("tcp://0.0.0.0:7040", "tcp://0.0.0.0:7041", None, ["tcp://127.0.0.1:7050"])
    host, port = parse_endpoint(endpoints.endpoint) or ("", 0)
    assert (port, endpoints.advertised) == (7040, False)
    assert host not in ("0.0.0.0", "*", "")
    assert endpoints.heartbeat_endpoint == endpoints.endpoint.replace("7040", "7041")
    with socket.socket() as probe:
        probe.bind((host, 0))  # only an address of this host can be bound


def test_node_advertises_the_local_address_that_routes_to_the_first_remote_seed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    routed_hosts: list[str] = []

    def towards(host: str, family: socket.AddressFamily) -> str | None:
        routed_hosts.append(host)
        return "10.0.0.3" if host == "10.0.0.7" else None

    monkeypatch.setattr("zhero._runtime.discovery.addresses._address_towards", towards)
    seeds = ["tcp://127.0.0.1:7050", "tcp://10.0.0.7:7040", "tcp://10.9.9.9:7040"]
    assert public_endpoints("tcp://0.0.0.0:7040", "tcp://0.0.0.0:7041", None, seeds).endpoint == "tcp://10.0.0.3:7040"
    assert routed_hosts == ["10.0.0.7"]


def test_interface_address_is_used_if_there_is_no_default_route(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first node of a multi-host cluster has no seeds, and its host may have no default route."""
    addresses = ["127.0.0.1", "169.254.7.7", "10.0.0.3", "10.1.0.3"]
    monkeypatch.setattr("zhero._runtime.discovery.addresses._address_towards", lambda host, family: None)
    monkeypatch.setattr("zhero._runtime.discovery.addresses.interface_addresses", lambda family: addresses)
    assert public_endpoints("tcp://0.0.0.0:7040", "tcp://0.0.0.0:7041", None, []).endpoint == "tcp://10.0.0.3:7040"


def test_reported_interface_addresses_can_be_bound() -> None:
    for family in (socket.AF_INET, socket.AF_INET6):
        for address in _addresses(family):
            with socket.socket(family) as probe:
                probe.bind((address, 0))
    assert "127.0.0.1" in interface_addresses(socket.AF_INET)


def test_host_without_an_address_falls_back_to_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._runtime.discovery.addresses._address_towards", lambda host, family: None)
    monkeypatch.setattr("psutil.net_if_addrs", dict)
    assert public_endpoints("tcp://0.0.0.0:7040", "tcp://0.0.0.0:7041", None, []).endpoint == "tcp://127.0.0.1:7040"
    assert public_endpoints("tcp://[::]:7040", "tcp://[::]:7041", None, []).endpoint == "tcp://[::1]:7040"


@pytest.mark.parametrize(
    ("host", "expected"), [("127.0.0.9", True), ("::1", True), ("localhost", True), ("10.0.0.1", False), ("a", False)]
)
def test_loopback_hosts_are_recognized(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


# --- names --------------------------------------------------------------------------------------------------------


def test_resolving_a_host_name_returns_no_duplicate_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        known = fake_getaddrinfo({"jobs.internal": ["10.0.0.1", "10.0.0.2", "10.0.0.1", "fd00::7"]})
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", known)
        assert await resolve("tcp://jobs.internal:7040") == [
            "tcp://10.0.0.1:7040",
            "tcp://10.0.0.2:7040",
            "tcp://[fd00::7]:7040",
        ]
        with pytest.raises(OSError, match="no such name"):
            await resolve("tcp://unknown.internal:7040")

    asyncio.run(main())


def test_localhost_resolves_to_loopback() -> None:
    assert "tcp://127.0.0.1:7040" in asyncio.run(resolve("tcp://localhost:7040"))


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        ("tcp://10.0.0.7:7040", "tcp://10.0.0.7:7040"),
        ("tcp://0.0.0.0:7040", "tcp://127.0.0.1:7040"),
        ("tcp://[::]:7040", "tcp://[::1]:7040"),
    ],
)
def test_ip_address_needs_no_lookup(endpoint: str, expected: str) -> None:
    assert asyncio.run(resolve(endpoint)) == [expected]


# --- probes -------------------------------------------------------------------------------------------------------


def test_probe_does_not_mistake_a_timeout_or_dns_failure_for_a_refused_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fake_getaddrinfo({}))
        assert await is_refused(f"tcp://127.0.0.1:{free_port()}")
        with socket.socket() as bound, socket.socket() as mute:
            # A bound socket that is not listening refuses connections, like the port of a killed process.
            bound.bind(("127.0.0.1", 0))
            assert await is_refused(f"tcp://127.0.0.1:{bound.getsockname()[1]}")
            mute.bind(("127.0.0.1", 0))
            mute.listen()
            assert not await is_refused(f"tcp://127.0.0.1:{mute.getsockname()[1]}", 0.1)
        assert not await is_refused("tcp://no-such-name.invalid:7040", 0.5)
        assert not await is_refused("nonsense")

    asyncio.run(main())


def test_zeromq_socket_answers_a_probe_immediately() -> None:
    async def main() -> None:
        context = new_context()
        inbox = new_socket(context, zmq.ROUTER, send_max=1, receive_max=1)
        try:
            endpoint = bind(inbox, "tcp://127.0.0.1:0", "can't listen at")
            async with asyncio.timeout(TIMEOUT_S):
                assert not await is_refused(endpoint, TIMEOUT_S * 2)
        finally:
            inbox.close(0)
            context.term()

    asyncio.run(main())


def test_probe_reports_a_refusal_if_the_listener_closes_during_the_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fake_getaddrinfo({}))
        dying = socket.socket()
        dying.bind(("127.0.0.1", 0))
        dying.listen()
        probe = asyncio.ensure_future(is_refused(f"tcp://127.0.0.1:{dying.getsockname()[1]}", TIMEOUT_S))
        await asyncio.to_thread(select.select, [dying], [], [], TIMEOUT_S)  # wait until the connection is established
        dying.close()
        assert await probe

    asyncio.run(main())


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "0.0.0.0"])
def test_local_probe_distinguishes_a_closed_port_from_a_port_blocked_by_a_firewall(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuses(endpoint: str) -> bool:
        return True

    async def main() -> None:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as listening:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listening.bind((host, 0))
            listening.listen()
            endpoint = connectable_endpoint(format_endpoint(host, listening.getsockname()[1]))
            with monkeypatch.context() as patch:
                patch.setattr("zhero._runtime.discovery.addresses._refuses", refuses)
                assert await probe_listener(endpoint) is ProbeResult.REFUSED
            with socket.create_connection(parse_endpoint(endpoint) or ("", 0)):
                listening.accept()[0].close()  # a lingering closed connection is not a listener
        assert await probe_listener(endpoint) is ProbeResult.GONE

    asyncio.run(main())


def test_probe_never_tries_to_bind_a_remote_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host with a shared virtual address may be allowed to bind addresses that it does not have."""
    bound_addresses: list[object] = []
    monkeypatch.setattr(socket.socket, "bind", lambda _, address: bound_addresses.append(address))
    assert not can_bind_locally("tcp://192.0.2.1:7040")
    assert not can_bind_locally("tcp://web-1:7040")
    assert bound_addresses == []


def test_remote_endpoint_counts_as_unused_only_after_two_refused_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    answers: list[bool] = []

    async def refuses(endpoint: str) -> bool:
        return answers.pop(0)

    async def main() -> None:
        assert await is_vacant(f"tcp://127.0.0.1:{free_port()}")
        assert await is_vacant(f"tcp://0.0.0.0:{free_port()}")
        monkeypatch.setattr("zhero._runtime.discovery.addresses._refuses", refuses)
        monkeypatch.setattr("zhero._runtime.discovery.addresses.REFUSED_RETRY_S", 0.01)
        for refusals, is_gone in (([True, True], True), ([True, False], False), ([False], False)):
            answers[:] = refusals
            assert await is_vacant("tcp://192.0.2.1:7040") is is_gone
            assert answers == []

    asyncio.run(main())


def test_probing_a_port_by_binding_does_not_block_a_new_listener() -> None:
    port = free_port()
    with socket.socket() as looking, socket.socket() as listening:
        for sock in (looking, listening):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("127.0.0.1", port))
        listening.listen()


def test_probes_of_an_unresponsive_host_time_out_without_leaking_descriptors() -> None:
    async def main() -> None:
        with socket.socket() as full:
            full.bind(("127.0.0.1", 0))
            full.listen(0)
            endpoint = f"tcp://127.0.0.1:{full.getsockname()[1]}"
            before = len(os.listdir("/dev/fd"))
            async with asyncio.timeout(TIMEOUT_S):
                # Once the listener's backlog is full, further connections get no answer.
                answers = await check_vacant([endpoint] * 20, 0.1)
            assert answers == [False] * 20
            assert len(os.listdir("/dev/fd")) <= before

    asyncio.run(main())


@needs_loopback_range
def test_host_name_counts_as_refused_only_if_all_its_addresses_refuse(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setattr(
            asyncio.get_running_loop(), "getaddrinfo", fake_getaddrinfo({"two": ["127.0.0.1", "127.0.0.2"], "none": []})
        )
        with socket.socket() as listening:
            listening.bind(("127.0.0.2", 0))
            listening.listen()
            port = listening.getsockname()[1]
            assert not await is_refused(f"tcp://two:{port}", 0.1)
        assert await is_refused(f"tcp://two:{port}")
        assert not await is_refused(f"tcp://none:{port}")

    asyncio.run(main())
