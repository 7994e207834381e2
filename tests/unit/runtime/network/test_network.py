"""`Network` without an engine: the effects that it executes and the events that it reports."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.network import open_network
from tests.support.ports import free_port
from tests.support.waiting import until
from zhero._model.schema.effects import Connect, Disconnect, Probe, Send, SendToEndpoint
from zhero._model.schema.gossip import Heartbeat, Ping
from zhero._model.schema.members import MemberInfo, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._runtime.discovery.cluster import Cluster
from zhero._runtime.discovery.directory import Directory, parse_endpoint
from zhero._runtime.discovery.discovery import LocalDiscovery
from zhero._runtime.discovery.secrets import Secret
from zhero._runtime.network import network as module
from zhero._system.errors import BindFailed, RuntimeDirInvalid

TIMEOUT_S = 15.0


def test_node_with_seed_addresses_and_a_secret_needs_no_runtime_directory() -> None:
    """This is the situation in a container with a read-only file system."""

    async def main() -> None:
        nowhere, secret = Path("/dev/null/zhero"), Secret(("a passphrase for all",))
        async with open_network(1, cluster=Cluster("network-test", ("tcp://127.0.0.1:9",), nowhere, secret)) as one:
            assert one.seeds == ["tcp://127.0.0.1:9"]
        for join, given_secret in ((("tcp://127.0.0.1:9",), None), ((), secret)):
            with pytest.raises(RuntimeDirInvalid, match="ZHERO_RUNTIME_DIR"):
                async with open_network(1, cluster=Cluster("network-test", join, nowhere, given_secret)):
                    pass

    asyncio.run(main())


def test_another_local_node_takes_over_the_shared_port_when_the_listening_node_stops() -> None:
    async def main() -> None:
        known = f"tcp://127.0.0.1:{free_port()}"
        async with open_network(9) as outsider, AsyncExitStack() as first:
            one = await first.enter_async_context(open_network(1, bind=known))
            async with open_network(2, bind=known) as two, open_network(3, bind=known) as three:
                assert one.info.endpoint == known
                assert len({other.info.endpoint for other in (one, two, three)}) == 3
                await first.aclose()
                async with asyncio.timeout(TIMEOUT_S):
                    while not [other for other in (two, three) if other.handler.frames]:
                        outsider.network.execute(SendToEndpoint(known, outsider.ping(None)))
                        await asyncio.sleep(0.1)
                async with open_network(4, bind=known) as four:  # the new holder has registered the port
                    assert four.info.endpoint != known

    asyncio.run(main())


def test_binding_fails_if_the_port_is_in_use_and_cannot_be_shared() -> None:
    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as occupied, pytest.raises(BindFailed):
            async with open_network(1, bind=f"tcp://127.0.0.1:{occupied.getsockname()[1]}"):
                pass
        known = f"tcp://127.0.0.1:{free_port()}"
        async with open_network(1, bind=known):
            with pytest.raises(BindFailed):
                async with open_network(2, bind=known, advertise="tcp://127.0.0.1:7040"):
                    pass

    asyncio.run(main())


def name_server(known: dict[str, str], lookups: list[str]) -> Any:
    """Return a fake `getaddrinfo` that resolves only the given names, and records each request."""

    async def getaddrinfo(host: str, port: int, **options: object) -> list[object]:
        lookups.append(host)
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [(0, 0, 0, "", (known[host], port))]

    return getaddrinfo


def named(member: MemberInfo, name: str) -> MemberInfo:
    """Return the member with a host name in its advertised endpoints."""
    _, port = parse_endpoint(member.endpoint) or ("", 0)
    _, heartbeat_port = parse_endpoint(member.heartbeat_endpoint) or ("", 0)
    return replace(
        member, endpoint=f"tcp://{name}:{port}", heartbeat_endpoint=f"tcp://{name}:{heartbeat_port}", is_advertised=True
    )


def test_node_is_discoverable_on_its_host_until_it_leaves(own_runtime_dir: Path) -> None:
    async def main() -> None:
        async with open_network(1) as one:
            assert one.seeds == []
            assert (one.info.name, one.info.pid, one.info.is_advertised) == ("side-1", os.getpid(), False)
            assert parse_endpoint(one.info.endpoint) != parse_endpoint(one.info.heartbeat_endpoint)
            async with open_network(2) as two:
                assert two.seeds == [one.info.endpoint]
                await until(lambda: [two.info.endpoint] in one.handler.seed_updates)
            await until(lambda: one.handler.seed_updates[-1] == [])
        assert list(own_runtime_dir.glob("*/*")) == []

    asyncio.run(main())


def test_network_executes_every_kind_of_command_from_the_engine() -> None:
    async def main() -> None:
        async with open_network(1) as one, open_network(2) as two:
            one.network.execute(SendToEndpoint(two.info.endpoint, one.ping(None, 1)))
            one.network.execute(Connect(two.info))
            one.network.execute(Send(two.info.incarnation, one.ping(two.info.incarnation, 2)))
            await until(lambda: len(two.handler.frames) == 2)
            heartbeat = Frame(two.info.incarnation, None, [Heartbeat(1, 1, 0, 0, 0, 0, 0)])

            def has_heartbeat() -> bool:
                two.network.publisher.publish(heartbeat)
                return heartbeat in one.handler.frames

            await until(has_heartbeat)
            one.network.execute(Probe(two.info))
            await until(lambda: one.handler.probes == [(two.info.incarnation, ProbeResult.UNKNOWN)])
            two.network.publisher.close()
            await until(lambda: one.handler.lost == [two.info.incarnation])
            one.network.execute(Disconnect(two.info.incarnation))
            one.network.execute(Send(two.info.incarnation, one.ping(two.info.incarnation, 3)))
            # The probe connected and disconnected without a handshake.
            await until(lambda: two.network.dropped().get("denied: unfinished handshake"))
            assert one.network.dropped()["unknown receiver"] == 1
        async with open_network(1) as one:
            one.network.execute(Probe(two.info))
            await until(lambda: one.handler.probes == [(two.info.incarnation, ProbeResult.GONE)])

    asyncio.run(main())


def test_failed_host_name_lookup_is_retried_until_the_member_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        known: dict[str, str] = {}
        lookups: list[str] = []
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", name_server(known, lookups))
        monkeypatch.setattr(module, "RESOLVE_RETRY_S", 0.02)
        async with open_network(1) as one, open_network(2) as two:
            one.network.execute(Connect(named(two.info, "two.internal")))
            await until(lambda: len(lookups) >= 3)
            one.network.execute(Send(two.info.incarnation, one.ping(two.info.incarnation, 1)))  # lost, which is allowed
            known["two.internal"] = "127.0.0.1"

            def arrived() -> bool:
                one.network.execute(Send(two.info.incarnation, one.ping(two.info.incarnation, 2)))
                return bool(two.handler.frames)

            await until(arrived)
            assert two.handler.frames[0].messages == [Ping(2)]
            one.network.execute(SendToEndpoint(named(two.info, "two.internal").endpoint, one.ping(None, 3)))
            await until(lambda: one.ping(None, 3) in two.handler.frames)

    asyncio.run(main())


def test_name_resolution_stops_when_member_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        lookups: list[str] = []
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", name_server({}, lookups))
        monkeypatch.setattr(module, "RESOLVE_RETRY_S", 0.01)
        async with open_network(1) as one, open_network(2) as two:
            one.network.execute(Connect(named(two.info, "gone.internal")))
            await until(lambda: len(lookups) >= 2)
            one.network.execute(Disconnect(two.info.incarnation))
            tasks = [task for task in asyncio.all_tasks() if task.get_name() == "zhero-network"]
            await until(lambda: sum(not task.done() for task in tasks) <= 2)  # one discovery task per node
            # A member that moves to an IP address needs no more lookups.
            one.network.execute(Connect(named(two.info, "gone.internal")))
            one.network.execute(Connect(two.info))
            one.network.execute(Send(two.info.incarnation, one.ping(two.info.incarnation, 1)))
            await until(lambda: two.handler.frames)

    asyncio.run(main())


def test_closed_network_ignores_commands_and_leaves_no_asyncio_tasks_running() -> None:
    async def main() -> None:
        async with open_network(1) as one, open_network(2) as two:
            pass
        for effect in (
            SendToEndpoint(two.info.endpoint, one.ping(None)),
            Connect(two.info),
            Send(two.info.incarnation, one.ping(two.info.incarnation)),
            Probe(two.info),
            Disconnect(two.info.incarnation),
        ):
            one.network.execute(effect)
        await until(lambda: len(asyncio.all_tasks()) == 1)
        assert one.handler.probes == []

    asyncio.run(main())


def test_failed_start_leaves_no_files_or_descriptors(own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        before = len(os.listdir("/dev/fd"))

        async def refresh(self: object, known: object) -> list[str]:
            raise asyncio.CancelledError

        monkeypatch.setattr(module.Seeds, "refresh", refresh)
        with pytest.raises(asyncio.CancelledError):
            async with open_network(1):
                pass
        assert list(own_runtime_dir.glob("*/*")) == []
        await until(lambda: len(os.listdir("/dev/fd")) <= before)

    asyncio.run(main())


def test_runtime_directory_is_scanned_outside_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._runtime.discovery.seeds.INITIAL_REFRESH_DELAYS_S", (0.01,))
    threads: list[threading.Thread] = []

    async def main() -> None:
        async with open_network(1) as one:
            monkeypatch.setattr(LocalDiscovery, "restore", lambda _: threads.append(threading.current_thread()))
            monkeypatch.setattr(LocalDiscovery, "entries", lambda _: threads.append(threading.current_thread()) or [])
            await until(lambda: one.handler.seed_updates)

    asyncio.run(main())
    assert [thread.name for thread in threads] == ["zhero-discovery"] * 2


def test_node_that_closes_during_a_scan_leaves_no_registration_and_no_thread(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zhero._runtime.discovery.seeds.INITIAL_REFRESH_DELAYS_S", (0.01,))
    threads: list[threading.Thread] = []
    is_withdrawn, withdraw = threading.Event(), LocalDiscovery.withdraw

    def find_missing_slowly(*_: object) -> bool:
        threads.append(threading.current_thread())
        is_withdrawn.wait(0.2)  # The wait must time out, because the node may withdraw only after the scan.
        return False

    monkeypatch.setattr(Directory, "has", find_missing_slowly)
    monkeypatch.setattr(LocalDiscovery, "withdraw", lambda discovery: (withdraw(discovery), is_withdrawn.set()))

    async def main() -> None:
        async with open_network(1):
            await until(lambda: threads)
        assert not threads[0].is_alive()

    asyncio.run(main())
    assert list(own_runtime_dir.glob("*/*")) == []
