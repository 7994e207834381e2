"""The page of a job shows its output in a real browser."""

from __future__ import annotations

import asyncio

from playwright.async_api import Browser, expect

import zhero
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard

from .harness import MARKS, PATIENCE_S, window

pytestmark = MARKS


async def test_job_page_follows_the_output_and_shows_markup_as_text(browser: Browser) -> None:
    gate = asyncio.Event()

    @zhero.task
    async def talk() -> None:
        zhero.emit("<b>one</b> ")
        await gate.wait()
        zhero.emit("two")

    async with zhero.Node([talk]) as node, DashboardServer(site := Dashboard(node), "127.0.0.1", 0) as server:
        job = await talk.enqueue()
        tab = await window(browser, site.link(server.url))
        await tab.go(f"job?id={job.id}")
        await expect(tab.page.locator("pre.output")).to_have_text("<b>one</b> ", timeout=1000 * PATIENCE_S)
        gate.set()
        await expect(tab.page.locator("pre.output")).to_have_text("<b>one</b> two", timeout=1000 * PATIENCE_S)
