"""Tests of the dashboard in a real browser, against a cluster of three nodes."""

from __future__ import annotations

import os
import re
import signal
from urllib.parse import urlencode

import pytest
from playwright.async_api import Browser, expect

import zhero

from .harness import MARKS, MARKUP, PATIENCE_S, Cluster, window

pytestmark = MARKS

SCREENS = ("overview", "running", "jobs", "failed", "history", "tasks", "queues", "schedules", "members")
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

@zhero.task(frequency="1h")
async def clean_up() -> None: ...
"""


@pytest.fixture(autouse=True)
def deployed(cluster: Cluster) -> None:
    cluster.deploy(TASKS, "--profile", "fast")


async def test_dashboard_keeps_working_after_a_node_is_killed(cluster: Cluster, browser: Browser) -> None:
    tab = await window(browser, cluster.urls[0])
    page, rows, failed = tab.page, tab.rows(), tab.rows("Failed jobs")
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
        await expect(failed).to_have_count(4)
        await page.get_by_role("searchbox", name="Filter by text").fill("reason 0")
        await page.keyboard.press("Enter")
        await expect(failed).to_have_count(1)
        await tab.press("Discard all 1 matching")
        await tab.confirm("Discard")
        await expect(page.locator(".empty")).to_be_visible()
        await tab.go("failed")
        await expect(failed).to_have_count(3)
        await page.get_by_role("checkbox", name="Select fail").first.check()
        await tab.press("Discard 1 selected")
        await tab.confirm("Discard")
        await expect(failed).to_have_count(2)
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
        await expect(page.locator("figcaption").first).to_contain_text(re.compile("succeeded [1-9]"))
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


@pytest.mark.release
async def test_html_in_job_data_does_not_break_the_dashboard_on_any_screen_size(
    cluster: Cluster, browser: Browser
) -> None:
    async with zhero.Client() as client:
        job = await client.enqueue("fail", {"why": HOSTILE_TEXT, "token": "s3cret"}, id=MARKUP)
        await client.enqueue("fail", {"why": "x" * 900_000})
        await client.enqueue(MARKUP, {HOSTILE_TEXT: HOSTILE_TEXT}, run_in=3600)
        await client.enqueue("sleep", {"seconds": 601})
        await client.plan(f"{MARKUP}!", MARKUP, {HOSTILE_TEXT: "x" * 10_000}, frequency="1h")
        with pytest.raises(zhero.JobFailed):
            await job.result(PATIENCE_S)
    for width, scheme in ((390, "dark"), (1280, "light")):
        tab = await window(browser, cluster.urls[2], width, scheme)
        for screen in (*SCREENS, "jobs?stage=scheduled"):
            await tab.go(screen)
            await expect(tab.page.locator("table, .empty").first).to_be_visible()
            await tab.check(f"markup-{screen}")
        await tab.go("job?" + urlencode({"id": job.id}))
        await expect(tab.page.locator("p.error").first).to_contain_text(
            "<script>document.title='broken'</script>\\u202egpj.exe"
        )
        await expect(tab.page.locator("dl").first).to_contain_text("(hidden)")
        assert "s3cret" not in await tab.page.content()
        assert await tab.page.title() != "broken"
        await tab.check("markup-job")


@pytest.mark.release
async def test_connection_error_is_shown_until_the_node_responds(cluster: Cluster, browser: Browser) -> None:
    tab = await window(browser, cluster.urls[0])
    await tab.go("overview")
    os.kill(cluster.nodes[0].pid, signal.SIGSTOP)
    await expect(tab.page.locator("#connection-error")).to_be_visible()
    os.kill(cluster.nodes[0].pid, signal.SIGCONT)
    await expect(tab.page.locator("#connection-error")).to_be_hidden()
    await expect(tab.page.locator("tbody tr")).to_have_count(3)


@pytest.mark.release
async def test_shortened_ids_differ_between_jobs_and_between_processes(cluster: Cluster, browser: Browser) -> None:
    tab = await window(browser, cluster.urls[0])
    await tab.go("jobs")
    ids = [f"{origin:016x}{counter:016x}" for origin in (1 << 40, 2 << 40) for counter in (1, 2)]
    shorten = """async (ids) => {
        const { shortId } = await import(new URL("components.js", document.querySelector("script[type=module]").src));
        return ids.map(shortId);
    }"""
    assert len(set(await tab.page.evaluate(shorten, ids))) == len(ids)
