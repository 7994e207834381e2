"""The overview shows the cluster's problems in a real browser."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import Browser, expect

import zhero

from .harness import MARKS, Cluster, window

pytestmark = [*MARKS, pytest.mark.release]

TASKS = """
import zhero

@zhero.task(queue="video")
async def transcode() -> None: ...
"""


async def test_overview_shows_an_unserved_queue_and_lost_jobs(
    cluster: Cluster, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZHERO_BACKUPS", "0")
    await asyncio.to_thread(cluster.deploy, TASKS, "--queues", "default:1")
    tab = await window(browser, cluster.urls[0], width=390)
    await tab.go("overview")
    errors = tab.page.locator(".note.bad")
    await expect(errors).to_have_count(0)
    async with zhero.Client() as client:
        (endpoint,) = [member.endpoint for member in (await client.status()).members if member.name == "web-3"]
    async with zhero.Client(join=endpoint) as client:
        await client.enqueue_many("transcode", [{}] * 12)
    await expect(errors).to_contain_text(["add it to the `queues` of a node"])
    await expect(errors).to_have_attribute("href", "#/queues")
    await asyncio.sleep(2)  # Only a heartbeat reports the number of jobs, and no query shows its arrival.
    cluster.nodes[2].kill()
    await expect(errors.filter(has_text="web-3 died")).to_contain_text("with 12 jobs")
    await tab.check("problems")
