"""Real nodes and clients on both event loops of Windows, the probe of a port, and the dashboard."""

from __future__ import annotations

import asyncio
import http.client
import socket
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Any
from urllib.parse import urlsplit

import pytest

import zhero
from tests.support.ports import free_port
from tests.support.waiting import PATIENCE_S, until
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard
from zhero._model.schema.members import ProbeResult
from zhero._runtime.discovery.addresses import probe_listener
from zhero._system.errors import BindFailed

pytestmark = pytest.mark.release

TOKEN = "the-token-of-the-dashboard-in-this-test"

Run = Callable[[Coroutine[Any, Any, None]], None]


@pytest.fixture(params=[None, asyncio.SelectorEventLoop], ids=["default loop", "selector loop"])
def run(request: pytest.FixtureRequest) -> Run:
    def run(main: Coroutine[Any, Any, None]) -> None:
        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(asyncio.wait_for(main, 2 * PATIENCE_S))

    return run


@zhero.task
async def echo(data: bytes) -> bytes:
    return data


@zhero.task
async def read_clock() -> int:
    return time.perf_counter_ns()


def test_client_and_two_nodes_exchange_small_and_large_jobs(run: Run) -> None:
    payloads = [*(b"\r\n\x1a%d" % number for number in range(200)), bytes(range(256)) * 8_000]

    async def main() -> None:
        async with zhero.Node([echo], workers=0) as store, zhero.Node([echo]):
            await until(lambda: len(store.members()) == 2)
            async with zhero.Client() as client:
                jobs = await asyncio.gather(*(client.enqueue(echo, {"data": data}) for data in payloads))
                assert await asyncio.gather(*(job.result() for job in jobs)) == payloads

    run(main())


def test_delayed_job_never_starts_early(run: Run) -> None:
    async def main() -> None:
        async with zhero.Node([read_clock]):
            for _ in range(20):
                due_ns = time.perf_counter_ns() + 20_000_000
                job = await read_clock.options(run_in=0.021).enqueue()
                assert await job.result() >= due_ns

    run(main())


def test_probe_tells_a_node_from_a_closed_port(run: Run) -> None:
    endpoint = f"tcp://127.0.0.1:{free_port()}"

    async def main() -> None:
        async with zhero.Node([echo], bind=endpoint):
            assert await probe_listener(endpoint) is ProbeResult.UNKNOWN

        # Each probe gives up sooner than Windows would report the refusal by default.
        async def is_gone() -> bool:
            return await probe_listener(endpoint) is ProbeResult.GONE

        await until(is_gone)

    run(main())


def test_second_node_with_the_same_port_takes_a_spare_one(run: Run) -> None:
    endpoint = f"tcp://127.0.0.1:{free_port()}"

    async def main() -> None:
        async with zhero.Node([echo], bind=endpoint) as first, zhero.Node([echo], bind=endpoint):
            await until(lambda: len({member.endpoint for member in first.members()}) == 2)

    run(main())


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_only_a_windows_node_beyond_loopback_warns(host: str, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with zhero.Node([echo], bind=f"tcp://{host}:0", secret="a passphrase for this test", cluster="shop"):
            pass

    asyncio.run(main())
    assert ("production is unsupported" in caplog.text) == (sys.platform == "win32" and host == "0.0.0.0")


def get(connection: http.client.HTTPConnection, path: str) -> tuple[str, str]:
    connection.request("GET", path, headers={"Authorization": f"Bearer {TOKEN}"})
    response = connection.getresponse()
    assert response.status == 200
    return response.headers.get_content_type(), response.read().decode()


def test_dashboard_serves_a_browser_and_stops_although_it_stays_connected(run: Run) -> None:
    async def main() -> None:
        async with (
            zhero.Node([echo], name="laptop") as node,
            DashboardServer(Dashboard(node, token=TOKEN), "127.0.0.1", 0) as server,
        ):
            browser = http.client.HTTPConnection(urlsplit(server.url).netloc, timeout=PATIENCE_S)
            assert (await asyncio.to_thread(get, browser, "/"))[0] == "text/html"
            assert (await asyncio.to_thread(get, browser, "/app.js"))[0] == "text/javascript"
            assert '"laptop"' in (await asyncio.to_thread(get, browser, "/api/overview"))[1]
        browser.close()

    run(main())


def test_dashboard_explains_that_its_port_is_in_use() -> None:
    async def main() -> None:
        async with zhero.Node([echo]) as node:
            with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(BindFailed) as raised:
                async with DashboardServer(Dashboard(node), *other.getsockname()):
                    pass
        assert "Unknown error" not in str(raised.value)
        assert "while attempting" not in str(raised.value)

    asyncio.run(main())
