"""The manual's scripts for output and progress in a real browser, behind nginx with its default settings."""

import asyncio
import os
import re
import shutil
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.ports import free_port
from tests.support.stream_servers import SERVERS, StreamServer
from tests.support.waiting import until

from .harness import MARKS

pytestmark = MARKS

ROOT = Path(__file__).parents[2]
NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen 127.0.0.1:%d;
        location = /page.html { root .; }
        location / { proxy_pass http://127.0.0.1:%d; }
    }
}
"""


def scripts_of(page: str) -> list[str]:
    return re.findall(r"```js\n(.*?)```", (ROOT / "docs" / page).read_text(encoding="utf-8"), re.DOTALL)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("example", ["agent", "progress_bar"])
async def test_example_has_the_function_of_the_guide(example: str) -> None:
    assert scripts_of("guides/streams.md")[0] in (ROOT / "examples" / example / "index.html").read_text()


@pytest.mark.release
@pytest.mark.skipif(NGINX is None, reason="nginx is not installed")
@pytest.mark.parametrize("name", SERVERS)
async def test_page_gets_whole_streams_across_a_restart(browser: Browser, tmp_path: Path, name: str) -> None:
    script = "".join(scripts_of("guides/streams.md"))
    elements = '<!doctype html><p id="output"></p><progress id="bar" value="0"></progress>'
    (tmp_path / "page.html").write_text(f'{elements}<script>const id = "count";\n{script}</script>')
    variables = {"ZHERO_DATA_DIR": str(tmp_path / "data"), "ZHERO_DRAIN_TIMEOUT": "1s"}
    page, port, responses = await browser.new_page(), free_port(), []
    page.on("response", lambda response: responses.append((response.url.split("/")[-1], response.status)))

    def statuses_of(route: str) -> list[int]:
        return [status for url, status in responses if url.startswith(f"{route}?")]

    with StreamServer(tmp_path, name, WSGI_RESPONSE_MAX_S=3) as server, ExitStack() as stack:
        (tmp_path / "nginx.conf").write_text(CONFIGURATION % (port, server.port))
        nginx = stack.enter_context(subprocess.Popen([NGINX, "-p", tmp_path, "-c", "nginx.conf", "-e", "nginx.log"]))
        stack.callback(nginx.terminate)
        await asyncio.to_thread(server.start, **variables)
        await asyncio.to_thread(server.get, "start/count")
        await until(lambda: is_listening(port))
        await page.goto(f"http://127.0.0.1:{port}/page.html")
        await expect(page.locator("#output")).to_have_text(" ".join(map(str, range(10))))
        await expect(page.locator("#bar")).to_have_attribute("value", "0.5")

        server.process.terminate()
        await until(lambda: server.process.poll() is not None)
        await until(lambda: all(statuses_of(route).count(502) > 1 for route in ("stream", "events")))
        (tmp_path / "go").touch()
        await asyncio.to_thread(server.start, **variables)
        await expect(page.locator("#output")).to_have_text(" ".join(map(str, range(20))))
        await expect(page.locator("#bar")).to_have_attribute("value", "1")

        refusal = "(url) => new Promise((refused) => follow(url, { refused }))"
        urls = ("/jobs/private/stream", "/jobs/unknown/stream", "/jobs/unknown/events")
        assert [await page.evaluate(refusal, url) for url in urls] == [404, 404, 204]

        # A 503 of zhero is as final for `EventSource` as a 502, but here the server has recovered by the next request.
        await asyncio.to_thread(server.get, "start/values")
        await page.route("**/jobs/values/stream?*", lambda route: route.fulfill(status=503), times=1)
        first = "new Promise((message) => follow('/jobs/values/stream', { message })).then((list) => list.map(String))"
        assert await page.evaluate(first) == [*map(str, (2**53 - 1, 2**53 + 1, -(2**63))), "Grüße\u2028"]
        await page.close()
