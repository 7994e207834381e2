"""Node processes that serve the dashboard, and a browser page that records what must not happen."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.async_api import Browser, Locator, Page, expect

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
PATIENCE_S = 60
MARKUP = "<img src=x onerror=\"document.title='broken'\"><script>document.title='broken'</script>"
REFRESH = "document.body.classList.add('stale'); document.dispatchEvent(new Event('visibilitychange'))"
"""Makes the page poll, as when its tab is shown again. The page removes the class when it draws the response."""
MARKS = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not on the PATH"),
]


class Cluster:
    """Three `zhero run` processes, each with a dashboard."""

    def __init__(self, directory: Path) -> None:
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.urls: list[str] = []
        self._directory = directory
        self._started: list[subprocess.Popen[bytes]] = []

    def deploy(self, tasks: str, *options: str) -> None:
        """Start three nodes with the given source code, and then stop the previous nodes gracefully, one by one.

        `{number}` in an option stands for the number of the node.
        """
        (self._directory / "tasks.py").write_text(tasks, encoding="utf-8")
        old = self.nodes
        names = [f"web-{len(self._started) + number}" for number in (1, 2, 3)]
        self.nodes = [self._start(name, options) for name in names]
        self.urls = [self._url(node, name) for node, name in zip(self.nodes, names, strict=True)]
        for node in old:
            node.terminate()
            node.wait(PATIENCE_S)

    def kill(self) -> None:
        for node in self._started:
            node.kill()
            node.wait()

    def _start(self, name: str, options: tuple[str, ...]) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "zhero", "run", "--tasks", "tasks.py", "--web", "0", "--name", name]
        command += [option.replace("{number}", name.removeprefix("web-")) for option in options]
        with (self._directory / f"{name}.log").open("w") as log:
            self._started.append(subprocess.Popen(command, cwd=self._directory, stderr=log))
        return self._started[-1]

    def _url(self, node: subprocess.Popen[bytes], name: str) -> str:
        log = self._directory / f"{name}.log"
        until = time.monotonic() + PATIENCE_S
        while time.monotonic() < until and node.poll() is None:
            found = re.search(r"dashboard at (\S+)", log.read_text(encoding="utf-8"))
            if found is not None and is_ready(found[1]):
                return found[1]
            time.sleep(0.05)
        raise AssertionError(log.read_text(encoding="utf-8"))


def is_ready(url: str) -> bool:
    address = urlsplit(url)
    connection = HTTPConnection(address.netloc, timeout=PATIENCE_S)
    with contextlib.closing(connection), contextlib.suppress(ConnectionError):
        connection.request("GET", f"{address.path}ready")
        return connection.getresponse().status == 200
    return False


@dataclass
class Window:
    """A browser page, with a record of its errors, alerts and requests to other origins."""

    page: Page
    url: str
    errors: list[str]

    async def go(self, screen: str) -> None:
        await self._move_pointer_away()
        await self.page.goto(f"{self.url}#/{screen}")
        await expect(self.page.locator("h1")).to_be_visible()

    def rows(self, table: str | None = None) -> Locator:
        return (self.page if table is None else self.page.get_by_role("table", name=table)).locator("tbody tr")

    async def follow(self, name: str) -> None:
        await self.page.get_by_role("link", name=name, exact=True).first.click()
        await self._move_pointer_away()

    async def press(self, name: str, row: str | None = None) -> None:
        container = self.page if row is None else self.page.locator("tbody tr", has_text=row)
        await container.get_by_role("button", name=name, exact=True).first.click()
        await self._move_pointer_away()

    async def confirm(self, name: str) -> None:
        await self.page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()
        await expect(self.page.get_by_role("dialog")).to_have_count(0)
        await self._move_pointer_away()

    async def _move_pointer_away(self) -> None:
        await self.page.mouse.move(0, 0)  # The page holds back updates that would move the row under the pointer.

    async def search(self, text: str) -> None:
        await self.page.keyboard.press("/")
        await self.page.keyboard.insert_text(text)
        await self.page.keyboard.press("Enter")

    async def refresh_twice(self) -> None:
        """Let the screen load and draw its data twice, without waiting for its timer, which a busy machine delays."""
        for _ in range(2):
            await self.page.evaluate(REFRESH)
            await expect(self.page.locator("body.stale")).to_have_count(0)

    async def check_both_widths(self, name: str) -> None:
        for width in (390, 1280):
            await self.page.set_viewport_size({"width": width, "height": 844})
            await self.check(name)

    async def check(self, name: str) -> None:
        """Check that the screen fits the window and that no job data has become an element.

        If `DASHBOARD_SCREENSHOTS` names a directory, also save a picture of the screen there.
        """
        size = self.page.viewport_size
        assert size is not None
        if directory := os.environ.get("DASHBOARD_SCREENSHOTS"):
            await self.page.screenshot(path=Path(directory, f"{name}-{size['width']}.png"), full_page=True)
        assert await self.page.evaluate("document.documentElement.scrollWidth") == size["width"], name
        assert await self.page.locator("main :is(img, script)").count() == 0, name
        assert self.errors == [], name


async def window(browser: Browser, url: str, width: int = 1280, scheme: str = "light") -> Window:
    """Log in with the link that a node has printed. The browser is in Tokyo, which has no daylight saving time."""
    page = await browser.new_page(
        viewport={"width": width, "height": 844}, color_scheme=scheme, locale="en-GB", timezone_id="Asia/Tokyo"
    )
    page.set_default_timeout(PATIENCE_S * 1000)
    await page.goto(url)
    await expect(page.locator("nav").first).to_be_attached()
    assert "token" not in page.url
    await page.goto("about:blank")
    url = url.partition("#")[0]
    tab = Window(page, url, [])
    page.on("pageerror", lambda error: tab.errors.append(f"error {error}"))
    page.on("dialog", lambda dialog: tab.errors.append(f"dialog {dialog.message}"))
    page.on("console", lambda line: line.type == "error" and tab.errors.append(f"console {line.text}"))
    page.on("request", lambda request: request.url.startswith(url) or tab.errors.append(f"request {request.url}"))
    return tab
