"""Tests in a real browser of "Run now" and "Cancel all"."""

from __future__ import annotations

from pathlib import Path

from playwright.async_api import Browser, Route, expect

import zhero
from zhero.web.server import DashboardServer
from zhero.web.site import Dashboard

from .harness import MARKS, MARKUP, PATIENCE_S, Window, window

pytestmark = MARKS


@zhero.task(announce=False)
async def mail(to: str) -> None: ...


@zhero.task(cron="0 9 1 1 *")
async def report() -> None: ...


async def test_operator_runs_a_job_now_and_cancels_the_counted_jobs(browser: Browser, tmp_path: Path) -> None:
    async with zhero.Node([mail, report], data_dir=tmp_path) as node:
        site = Dashboard(node)
        async with DashboardServer(site, "127.0.0.1", 0) as server:
            tab = await window(browser, site.link(server.url), width=390)
            await run_now(tab)
            await cancel_the_counted_jobs(tab, node)


async def run_now(tab: Window) -> None:
    first, second = [await mail.options(run_in=3_600).enqueue(to) for to in ("ann", MARKUP)]
    await tab.go("jobs?stage=scheduled")
    await expect(tab.rows()).to_have_count(3)
    await expect(tab.page.get_by_role("button", name="Run now")).to_have_count(2)  # The periodic task has none.
    await tab.check("run-now")
    await tab.press("Run now", row="ann")
    await first.result(PATIENCE_S)
    await tab.go(f"job?id={second.id}")
    await expect(tab.page.locator(".full-id")).to_be_visible()
    await tab.press("Run now")
    await second.result(PATIENCE_S)


async def cancel_the_counted_jobs(tab: Window, node: zhero.Node) -> None:
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    await node.enqueue_many(mail, [{"to": "loop"}] * 600, run_in=3_600)
    other = await mail.options(run_in=3_600).enqueue("bob")
    await tab.go("jobs?stage=scheduled&text=loop")
    await tab.press("Cancel all matching")
    await expect(dialog).to_contain_text("Cancel 600 jobs?")
    later = await mail.options(run_in=3_600).enqueue("loop")
    shown: list[str] = []

    async def record_progress(route: Route) -> None:
        shown.append(await dialog.get_by_role("status").inner_text())
        await tab.check("cancel-all")
        await route.continue_()

    await page.route("**/api/cancel-waiting", record_progress)
    await tab.confirm("Cancel jobs")
    await expect(page.locator("#notifications")).to_contain_text("600 jobs cancelled.")
    assert shown == ["0/600", "500/600"]
    assert set(await node.all_jobs(mail)) == {other.id, later.id}
