"""Tests in a real browser that an action affects only what the dashboard has shown."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

import zhero
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard

from .harness import MARKS, PATIENCE_S, Window, window

pytestmark = MARKS


@zhero.task
async def charge(order: int) -> None:
    raise ValueError("declined")


@zhero.task(cron="0 9 1 1 *")
async def report() -> None: ...


async def fail(*orders: int) -> None:
    for order in orders:
        with pytest.raises(zhero.JobFailed):
            await (await charge.enqueue(order)).result(PATIENCE_S)


async def failed_orders(node: zhero.Node) -> list[int]:
    return sorted(job.params["order"] for job in (await node.failed_jobs()).values())


async def test_actions_affect_only_what_was_shown(browser: Browser, tmp_path: Path) -> None:
    async with zhero.Node([charge, report], data_dir=tmp_path) as node:
        site = Dashboard(node)
        async with DashboardServer(site, "127.0.0.1", 0) as server:
            tab = await window(browser, site.link(server.url))
            await fail(1, 2, 3)
            await tab.go("failed")
            await discard_the_row_under_the_pointer(tab, node)
            await discard_with_the_keyboard(tab, node)
            await discard_the_counted_jobs(tab, node)
            await see_attempts_and_a_paused_schedule(tab, node)
            await log_out(tab, site)


async def discard_the_row_under_the_pointer(tab: Window, node: zhero.Node) -> None:
    page, rows = tab.page, tab.rows("Failed jobs")
    await rows.first.get_by_role("button", name="Discard").hover()
    await fail(4)
    await expect(page.locator("#held")).to_be_visible()
    await tab.check("held")
    await page.mouse.down()
    await page.mouse.up()
    await expect(page.get_by_role("dialog")).to_contain_text("order=3")
    assert await failed_orders(node) == [1, 2, 3, 4]
    await tab.confirm("Discard")
    await expect(rows).to_contain_text(["order=4", "order=2", "order=1"])


async def discard_with_the_keyboard(tab: Window, node: zhero.Node) -> None:
    page, rows = tab.page, tab.rows("Failed jobs")
    await rows.nth(1).get_by_role("button", name="Discard").press("Enter")
    await page.keyboard.press("Tab")
    await page.keyboard.press("Enter")
    await expect(rows).to_contain_text(["order=4", "order=1"])
    await expect(rows.filter(has_text="order=1").get_by_role("link")).to_be_focused()
    assert await failed_orders(node) == [1, 4]


async def discard_the_counted_jobs(tab: Window, node: zhero.Node) -> None:
    for button, count, order in (("Discard all", "2 jobs", 5), ("Discard 1", "1 job", 6)):
        await tab.press(button)
        await expect(tab.page.get_by_role("dialog")).to_contain_text(f"Discard {count}?")
        await fail(order)
        async with tab.page.expect_request("**/api/discard") as sent:
            await tab.confirm("Discard")
        assert "all" not in (await sent.value).post_data_json  # zhero 0.3.0 would ignore the cut-off time.
        assert await failed_orders(node) == [order]
        await expect(tab.rows("Failed jobs")).to_contain_text([f"order={order}"])
        await expect(tab.rows("Failed jobs")).to_have_count(1)


async def see_attempts_and_a_paused_schedule(tab: Window, node: zhero.Node) -> None:
    await tab.follow("All failed attempts 6")
    await expect(tab.rows().locator("[data-name=Attempts]")).to_have_text(["6"])
    await expect(tab.page.locator(".reach")).to_contain_text("reaches back to")
    await tab.check("attempts")
    await node.pause(report)
    await tab.go("schedules")
    await expect(tab.rows().locator("[data-name='Next run']")).to_have_text("paused")
    await tab.go("history")
    await expect(tab.page.locator(".reach")).to_contain_text("reaches back to")
    await tab.check("history")


async def log_out(tab: Window, site: Dashboard) -> None:
    (cookie,) = await tab.page.context.cookies()
    assert not any(token in cookie["value"] for token in site.tokens())
    await tab.press("Log out")
    await expect(tab.page.locator("h1")).to_have_text("The dashboard needs a token")
    assert await tab.page.context.cookies() == []
