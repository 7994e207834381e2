"""Tests of the dashboard in a real browser, against a cluster of three nodes.

They need Chromium on the PATH, and are skipped without it.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, async_playwright, expect

import zhero

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
QUIET = ("--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update")
PATIENCE_S = 60
SCREENS = ("overview", "running", "jobs", "failed", "tasks", "schedules", "members")
MARKUP = "<img src=x onerror=\"document.title='broken'\"><script>document.title='broken'</script>"
HOSTILE_TEXT = f"{MARKUP}\u202egpj.exe"

TASKS = f"""
import asyncio, zhero

@zhero.task(announce=False)
async def tick(number: int = 0) -> int:
    return number

@zhero.task(sensitive=("token",))
async def fail(why: str, token: str = "") -> None:
    raise ValueError(why)

@zhero.task
async def sleep(seconds: float = 600) -> None:
    await asyncio.sleep(seconds)

@zhero.task(name={MARKUP!r})
async def evil(**params) -> None: ...

@zhero.task(frequency=3_600_000)
async def clean_up() -> None: ...
"""

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not on the PATH"),
]


@dataclass
class Cluster:
    """Three nodes, each with a dashboard."""

    nodes: list[subprocess.Popen[str]]
    urls: list[str]


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    (tmp_path / "tasks.py").write_text(TASKS, encoding="utf-8")
    monkeypatch.setenv("ZHERO_CLUSTER", "pages")
    run = [sys.executable, "-m", "zhero", "run", "--tasks", "tasks.py", "--profile", "fast", "--web", "0"]
    nodes: list[subprocess.Popen[str]] = []
    try:
        for name in ("one", "two", "three"):
            log = (tmp_path / f"{name}.log").open("w")
            with log:
                nodes.append(subprocess.Popen([*run, "--name", name], cwd=tmp_path, stderr=log, text=True))
        logs = [tmp_path / f"{name}.log" for name in ("one", "two", "three")]
        yield Cluster(nodes, [_url(node, log) for node, log in zip(nodes, logs, strict=True)])
    finally:
        for node in nodes:
            node.kill()
            node.wait()


def _url(node: subprocess.Popen[str], log: Path) -> str:
    until = time.monotonic() + PATIENCE_S
    while time.monotonic() < until and node.poll() is None:
        found = re.search(r"dashboard at (\S+)", log.read_text())
        if found is not None:
            return found[1]
        time.sleep(0.05)
    raise AssertionError(log.read_text())


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
async def browser() -> AsyncIterator[Browser]:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        yield browser
        await browser.close()


@dataclass
class Window:
    """A browser page, with a record of its errors, alerts and requests to other origins."""

    page: Page
    url: str
    errors: list[str]

    async def go(self, screen: str) -> None:
        await self.page.goto(f"{self.url}#/{screen}")
        await expect(self.page.locator("h1")).to_be_visible()

    async def press(self, name: str, row: str | None = None) -> None:
        container = self.page if row is None else self.page.locator("tbody tr", has_text=row).first
        await container.get_by_role("button", name=name, exact=True).click()

    async def confirm(self, name: str) -> None:
        await self.page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()
        await expect(self.page.get_by_role("dialog")).to_have_count(0)


async def window(browser: Browser, url: str, width: int = 1280, scheme: str = "light") -> Window:
    page = await browser.new_page(viewport={"width": width, "height": 844}, color_scheme=scheme)
    page.set_default_timeout(PATIENCE_S * 1000)
    await page.goto(url)
    await expect(page.locator("nav").first).to_be_attached(timeout=PATIENCE_S * 1000)
    assert "token" not in page.url
    await page.goto("about:blank")
    url = url.partition("#")[0]
    tab = Window(page, url, [])
    page.on("pageerror", lambda error: tab.errors.append(f"error {error}"))
    page.on("dialog", lambda dialog: tab.errors.append(f"dialog {dialog.message}"))
    page.on("console", lambda line: line.type == "error" and tab.errors.append(f"console {line.text}"))
    page.on("request", lambda request: request.url.startswith(url) or tab.errors.append(f"request {request.url}"))
    return tab


@pytest.fixture(autouse=True)
def patience() -> None:
    expect.set_options(timeout=PATIENCE_S * 1000)


async def test_dashboard_keeps_working_after_a_node_is_killed(cluster: Cluster, browser: Browser) -> None:
    tab = await window(browser, cluster.urls[0])
    page, rows = tab.page, tab.page.locator("tbody tr")
    async with zhero.Client() as client:
        await tab.go("members")
        await expect(rows).to_have_count(3)
        for number in range(4):
            await client.enqueue("fail", {"why": f"reason {number}", "token": "s3cret"})
        for _ in range(3):
            await client.enqueue("sleep")
        await client.plan("hourly", "tick", {"number": 7}, cron="0 * * * *")

        await tab.go("overview")
        await client.enqueue_many("tick", [{}] * 1000)
        await expect(page.locator(".tile", has_text="Jobs per second")).to_contain_text("succeeded")
        await expect(page.locator(".tile", has_text="Failed")).to_contain_text("4")

        await tab.go("running")
        await expect(rows).to_have_count(3)
        await tab.press("Cancel", "sleep")
        await expect(rows).to_have_count(2)

        await tab.go("failed")
        await expect(rows).to_have_count(4)
        await page.get_by_role("searchbox", name="Filter by text").fill("reason 0")
        await page.keyboard.press("Enter")
        await expect(rows).to_have_count(1)
        await tab.press("Discard all 1 matching")
        await tab.confirm("Discard")
        await expect(page.locator(".empty")).to_be_visible()
        await tab.go("failed")
        await expect(rows).to_have_count(3)
        await page.get_by_role("checkbox", name="Select fail").first.check()
        await tab.press("Discard 1 selected")
        await tab.confirm("Discard")
        await expect(rows).to_have_count(2)
        await tab.press("Retry", "reason")
        await expect(page.locator("#notifications")).to_contain_text("1 job will run again")

        cluster.nodes[1].send_signal(signal.SIGKILL)
        await tab.go("overview")
        await expect(rows).to_have_count(2)

        await tab.go("failed")
        await tab.press("Discard all")
        await tab.confirm("Discard")
        await expect(page.locator(".empty")).to_contain_text("No failed jobs")

        await tab.go("tasks")
        await tab.press("Pause", "tick")
        await tab.confirm("Pause")
        await expect(rows.filter(has_text="tick").first).to_contain_text("paused")
        await tab.press("Enqueue", "tick")
        await page.get_by_label("number").fill("42")
        await tab.confirm("Enqueue")
        await tab.go("jobs")
        await expect(rows).to_have_count(1)
        await expect(rows).to_contain_text("number=42")
        await tab.go("tasks")
        await page.get_by_role("link", name="tick", exact=True).click()
        await expect(page.locator("h1")).to_have_text("tick")
        await tab.press("Resume")
        await expect(page.locator("figcaption")).to_have_text(re.compile("[1-9][^ ]* succeeded"))
        await tab.go("jobs")
        await expect(page.locator(".empty")).to_contain_text("No waiting jobs")

        await tab.go("schedules")
        await expect(rows.filter(has_text="hourly")).to_contain_text("at the start of every hour")
        await tab.press("Run now", "hourly")
        await expect(page.locator("#notifications")).to_contain_text("A run was enqueued")
        await tab.press("Remove", "hourly")
        await tab.confirm("Remove")
        await expect(rows.filter(has_text="hourly")).to_have_count(0)
    assert tab.errors == []


async def test_html_in_job_data_does_not_break_the_dashboard_on_any_screen_size(
    cluster: Cluster, browser: Browser
) -> None:
    async with zhero.Client() as client:
        job = await client.enqueue("fail", {"why": HOSTILE_TEXT, "token": "s3cret"}, id=MARKUP)
        await client.enqueue("fail", {"why": "x" * 900_000})
        await client.enqueue(MARKUP, {HOSTILE_TEXT: HOSTILE_TEXT}, run_in=3600)
        await client.enqueue("sleep", {"seconds": 601})
        await client.plan(f"{MARKUP}!", MARKUP, {HOSTILE_TEXT: "x" * 10_000}, frequency=3_600_000)
        with pytest.raises(zhero.JobFailed):
            await job.result(PATIENCE_S)
    for width, scheme in ((390, "dark"), (1280, "light")):
        tab = await window(browser, cluster.urls[2], width, scheme)
        for screen in (*SCREENS, "jobs?queue=delayed"):
            await tab.go(screen)
            await expect(tab.page.locator("table, .empty").first).to_be_visible()
            assert await tab.page.evaluate("document.documentElement.scrollWidth") == width, screen
        await tab.page.keyboard.press("/")
        await tab.page.keyboard.type(job.id)
        await tab.page.keyboard.press("Enter")
        await expect(tab.page.locator("p.error")).to_contain_text(
            "<script>document.title='broken'</script>\\u202egpj.exe"
        )
        await expect(tab.page.locator("dl")).to_contain_text("(hidden)")
        assert "s3cret" not in await tab.page.content()
        assert await tab.page.evaluate("document.documentElement.scrollWidth") == width
        assert await tab.page.title() != "broken"
        assert tab.errors == []


async def test_connection_error_is_shown_until_the_node_responds(cluster: Cluster, browser: Browser) -> None:
    tab = await window(browser, cluster.urls[0])
    await tab.go("overview")
    os.kill(cluster.nodes[0].pid, signal.SIGSTOP)
    await expect(tab.page.locator("#connection-error")).to_be_visible()
    os.kill(cluster.nodes[0].pid, signal.SIGCONT)
    await expect(tab.page.locator("#connection-error")).to_be_hidden()
    await expect(tab.page.locator("tbody tr")).to_have_count(3)
