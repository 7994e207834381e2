"""Nodes with `join` over real sockets: names that are unknown or stale, workers of one server, and IPv6."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.ports import free_port, needs_loopback_range
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._dashboard.messages import Request
from zhero._dashboard.metrics import render_metrics
from zhero._dashboard.site import Dashboard

pytestmark = pytest.mark.slow

TIMEOUT_S = 20
NEVER_S = 3600
PORT_COUNT = 8
SECRET = "one passphrase for all"


@zhero.task
async def double(number: int) -> int:
    return 2 * number


class Pods:
    """Creates nodes that join the name "jobs", whose addresses a test can change."""

    def __init__(self, folder: Path, port: int) -> None:
        self.folder, self.port = folder, port
        self.addresses: list[str] = []
        self.lookup_count = 0

    def node(self, host: str, *, pod: str | None = None, **settings: Any) -> zhero.Node:
        defaults = {"bind": f"tcp://{host}:{self.port}", "join": f"tcp://jobs:{self.port}", "solo_after": NEVER_S}
        return zhero.Node(
            [double],
            cluster="joining-test",
            secret=SECRET,
            port_count=PORT_COUNT,
            drain_timeout=1,
            runtime_dir=self.folder / (pod or host),
            **defaults | settings,
        )

    def getaddrinfo(self, host: str, port: int, *_: object, **__: object) -> list[Any]:
        self.lookup_count += 1
        if not self.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [(0, 0, 0, "", (address, port)) for address in self.addresses]


@pytest.fixture
def pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pods:
    pods = Pods(tmp_path, free_port())
    monkeypatch.setattr(socket, "getaddrinfo", pods.getaddrinfo)
    return pods


async def one_cluster(*nodes: zhero.Node) -> None:
    """Wait until the nodes know each other, and check that only one of them has founded a cluster."""
    await until(lambda: all(sum(bool(item.joined) for item in node.members()) == len(nodes) for node in nodes))
    assert [item.joined for item in nodes[0].members()].count(1) == 1


async def denies_unknown_job(node: zhero.Node) -> bool:
    with pytest.raises((zhero.JobNotFound, zhero.JobOutOfReach)) as raised:
        await node.job("never")
    return raised.type is zhero.JobNotFound


async def readiness(node: zhero.Node) -> int:
    return (await Dashboard(node).handle(Request("GET", "/ready"))).status


@pytest.mark.parametrize("addresses", variants([[], ["127.0.0.9"]], in_ci=[[]]), ids=["unknown", "stale"])
@needs_loopback_range
def test_workers_are_not_ready_until_the_name_lists_the_running_cluster(pods: Pods, addresses: list[str]) -> None:
    async def main() -> None:
        pods.addresses = addresses
        async with pods.node("127.0.0.2", join=()) as old, pods.node("127.0.0.3") as a, pods.node("127.0.0.3") as b:
            call = asyncio.ensure_future(a.enqueue(double, {"number": 2}))
            await until(lambda: pods.lookup_count >= 8)
            assert [await readiness(a), await readiness(b), call.done()] == [503, 503, False]
            pods.addresses = ["127.0.0.9", "127.0.0.2"]
            await one_cluster(old, a, b)
            assert await readiness(a) == 200
            assert await (await call).result(TIMEOUT_S) == 4

    asyncio.run(main())


@pytest.mark.release
@needs_loopback_range
def test_workers_of_one_pod_found_one_cluster_if_the_name_never_resolves(pods: Pods) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            await one_cluster(*[await stack.enter_async_context(pods.node("127.0.0.2", solo_after=1)) for _ in "abc"])

    asyncio.run(main())


@pytest.mark.release
@needs_loopback_range
def test_new_pods_with_several_workers_start_without_waiting_for_the_timeout(pods: Pods) -> None:
    async def main() -> None:
        pods.addresses = ["127.0.0.2", "127.0.0.3"]
        async with AsyncExitStack() as stack:
            await one_cluster(*[await stack.enter_async_context(pods.node(host)) for host in 2 * pods.addresses])

    asyncio.run(main())


@pytest.mark.release
@needs_loopback_range
def test_answer_counts_if_the_seed_advertises_another_address(pods: Pods) -> None:
    async def main() -> None:
        pods.addresses = ["127.0.0.3"]
        seed = pods.node("127.0.0.3", advertise="tcp://jobs:0", join=f"tcp://127.0.0.9:{pods.port}")
        async with pods.node("127.0.0.2") as first, seed:
            await one_cluster(first, seed)

    asyncio.run(main())


@needs_loopback_range
def test_clusters_that_started_apart_lose_nothing_when_they_merge(pods: Pods) -> None:
    async def main() -> None:
        async with pods.node("127.0.0.2", solo_after=0) as one, pods.node("127.0.0.3", solo_after=0) as two:
            delayed, paused = [], []
            for number, node in enumerate((one, two)):
                await node.plan(f"plan-{number}", double, {"number": 0}, cron="0 0 1 1 *")
                delayed.append(await node.enqueue(double, {"number": number}, run_in=NEVER_S))
                await node.pause(double, {"number": 10 + number})
                paused.append(await node.enqueue(double, {"number": 10 + number}))
            with pytest.raises(zhero.JobOutOfReach, match="an address in `join` has not answered"):
                await one.job(delayed[1].id)
            pods.addresses = ["127.0.0.2", "127.0.0.3"]
            async with asyncio.timeout(TIMEOUT_S):
                while [plan.name for plan in await two.plans()] != ["plan-0", "plan-1"]:
                    await asyncio.sleep(0.05)
            assert len((await one.status()).pauses) == 2
            for number, node in enumerate((two, one)):
                await node.resume(double, {"number": 10 + number})
            assert [await job.result(TIMEOUT_S) for job in paused] == [20, 22]
            assert [await job.cancel() for job in delayed] == [True, True]
            await until(lambda: denies_unknown_job(one))

    asyncio.run(main())


@pytest.mark.release
@needs_loopback_range
def test_seed_that_is_another_address_of_the_node_hides_no_jobs(pods: Pods) -> None:
    async def main() -> None:
        pods.addresses = ["127.0.1.1"]  # Debian gives the host's own name this address.
        async with pods.node("127.0.1.1", advertise="tcp://127.0.0.2:0", solo_after=1) as node:
            await one_cluster(node)
            await until(lambda: denies_unknown_job(node))

    asyncio.run(main())


@pytest.mark.release
@needs_loopback_range
def test_node_that_cannot_be_reached_is_reported(pods: Pods, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        pods.addresses = ["127.0.0.2"]
        hidden = pods.node("127.0.0.3", name="hidden", advertise="tcp://127.0.0.9:0", profile="fast")
        async with pods.node("127.0.0.2", name="seed", profile="fast") as seed, hidden:
            await until(lambda: "node cannot be reached node=hidden" in caplog.text)
            assert [record.levelname for record in caplog.records if "be reached" in record.getMessage()] == ["ERROR"]
            assert (await seed.stats()).unreachable_nodes == 1
            assert 'zhero_unreachable_nodes_total{node="seed"} 1' in await render_metrics(seed)
            command = ["-m", "zhero", "status", "--cluster", "joining-test", "--join", f"tcp://127.0.0.2:{pods.port}"]
            environment = {**os.environ, "ZHERO_SECRET": SECRET}
            status = await asyncio.create_subprocess_exec(
                sys.executable,
                *command,
                env=environment,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
            output, _ = await status.communicate()
            assert (
                f"hidden connects to the cluster but cannot be reached at tcp://127.0.0.9:{pods.port}"
                in output.decode()
            )

    asyncio.run(main())


def has_ipv6() -> bool:
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6 loopback address")
@pytest.mark.parametrize(
    ("host", "advertise"),
    variants([("[::1]", None), ("[::1]", "tcp://[::1]:0"), ("[::1]", "tcp://jobs:0")], in_ci=[("[::1]", None)]),
)
def test_workers_and_clients_use_ipv6(pods: Pods, host: str, advertise: str | None) -> None:
    async def main() -> None:
        pods.addresses = ["::1"]
        async with (
            pods.node(host, pod="one", advertise=advertise, workers=0) as one,
            pods.node(host, pod="one", advertise=advertise) as sibling,
            pods.node(host, pod="two", advertise=advertise, bind=f"tcp://{host}:{pods.port + 2}") as other,
            zhero.Client("joining-test", join=f"tcp://[::1]:{pods.port}", secret=SECRET) as client,
        ):
            await one_cluster(one, sibling, other)
            assert await (await client.enqueue(double, {"number": 4})).result(TIMEOUT_S) == 8

    asyncio.run(main())


@pytest.mark.parametrize(
    ("settings", "solo_after", "join_timeout_ms", "peer_wait_ms"),
    variants(
        [
            ({}, 5, None, 5_000),
            ({"join": "tcp://jobs:7040"}, 30, 30_000, 5_000),
            ({"join": "tcp://jobs:7040", "solo_after": 60}, 60, 60_000, 60_000),
        ],
        in_ci=[({}, 5, None, 5_000)],
    ),
)
def test_solo_after_defaults_to_30_seconds_with_join(
    settings: dict[str, Any], solo_after: int, join_timeout_ms: int | None, peer_wait_ms: int
) -> None:
    resolved = zhero.Node([], **settings).settings
    assert resolved.solo_after == solo_after
    assert (resolved.limits.join_timeout_ms, resolved.limits.solo_after_ms) == (join_timeout_ms, peer_wait_ms)
    assert resolved.limits.join_call_wait_ms is None


@pytest.mark.release
def test_call_in_a_gunicorn_worker_waits_less_than_the_worker_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gunicorn.arbiter", sys)
    monkeypatch.setenv("SERVER_SOFTWARE", "gunicorn/23.0.0")
    limits = zhero.Node([], join="tcp://jobs:7040").settings.limits
    assert (limits.join_timeout_ms, limits.join_call_wait_ms) == (30_000, 20_000)
    assert zhero.Node([], join="tcp://jobs:7040", solo_after=60).settings.limits.join_call_wait_ms is None
