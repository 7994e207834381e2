"""The tabs of History and Failed have counts, and the page formats durations like the command line."""

from __future__ import annotations

import re
from contextlib import suppress

from playwright.async_api import Browser, expect

import zhero
from zhero._system.diagnostics.durations import format_duration

from .harness import MARKS, PATIENCE_S, Cluster, window

pytestmark = MARKS

TASKS = """
import zhero

@zhero.step
async def pay() -> None:
    raise ValueError("the card was declined")

@zhero.task(retries=1, backoff=0.01)
async def order(is_paid: bool) -> None:
    if not is_paid:
        await pay()
"""
DURATIONS_MS = [0, 0.048, 7.26, 999, 999.7, 1_000, 2_540, 59_940, 59_990, 90_000, 3_599_900, 50_842_119, 1e11]
LOADED = "performance.getEntriesByType('resource').map((entry) => entry.name)"
FORMAT = "async ([url, values]) => values.map((await import(url)).formatDuration)"


async def test_tabs_have_counts_and_texts_match_the_command_line(cluster: Cluster, browser: Browser) -> None:
    cluster.deploy(TASKS, "--data-dir", "auto")
    async with zhero.Client() as client:
        for is_paid in (True, True, False):
            job = await client.enqueue("order", {"is_paid": is_paid})
            with suppress(zhero.JobFailed):
                await job.result(PATIENCE_S)
        tab = await window(browser, cluster.urls[0])
        links = tab.page.locator("main .tabs a")
        await tab.go("history")
        await expect(links).to_have_text(["All 3", "Succeeded 2", "Failed 1", "Cancelled 0", "Expired 0"])
        await tab.check("history-counts")
        for screen in ("failed", "attempts"):
            await tab.go(screen)
            await expect(links).to_have_text(["Failed jobs 1", "All failed attempts 2"])
        await client.discard(job.id)
        await tab.go(f"job?id={job.id}")
        await expect(tab.page.locator("main .note")).to_have_text(re.compile("It was discarded"))
        await expect(tab.rows("Durable steps")).to_contain_text("ValueError: the card was declined")
        await tab.check("discarded-job")
    script = next(url for url in await tab.page.evaluate(LOADED) if url.partition("?")[0].endswith("/format.js"))
    formatted = await tab.page.evaluate(FORMAT, [script, DURATIONS_MS])
    assert formatted == [*map(format_duration, DURATIONS_MS)]
