"""An operator sees and changes the overrides of limits in a real browser."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import pytest
from playwright.async_api import Browser, expect

import zhero
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard

from .harness import MARKS, MARKUP, Window, window

pytestmark = MARKS


@zhero.task
async def sync(customer: Annotated[int, zhero.Limit("customers", running=1)]) -> None:
    await asyncio.sleep(3_600)


@zhero.task(limits=[zhero.Limit("stripe", running=10, rate="100/s")])
async def charge(shop: Annotated[str, zhero.Limit(running=2)]) -> None: ...


@zhero.task(sensitive=["token"])
async def log_in(token: Annotated[str, zhero.Limit(running=1)]) -> None: ...


@zhero.task
async def send_email() -> None: ...


@pytest.fixture
async def node() -> AsyncIterator[zhero.Node]:
    async with zhero.Node([sync, charge, log_in, send_email], data_dir="none", workers=8, drain_timeout=0) as node:
        yield node


@asynccontextmanager
async def open_tab(browser: Browser, node: zhero.Node, width: int = 1280, *, read_only: bool = False):
    site = Dashboard(node, read_only=read_only)
    async with DashboardServer(site, "127.0.0.1", 0) as server:
        yield await window(browser, site.link(server.url), width)


async def submit(tab: Window, label: str = "Set override", **fields: str) -> None:
    for name, text in fields.items():
        await tab.page.get_by_role("dialog").locator(f"[name={name}]").fill(text)
    await tab.confirm(label)


async def test_operator_sets_changes_and_resets_overrides(browser: Browser, node: zhero.Node) -> None:
    await sync.enqueue_many([{"customer": 7}] * 5)
    await node.set_limit(charge, key=MARKUP, running=3)
    await node.set_limit(log_in, key="hunter2", running=3)
    async with open_tab(browser, node) as tab:
        await tab.go("queues")
        await tab.press("Change", "stripe")
        await submit(tab, rate="10/s", minutes="120")
        stripe = tab.rows("Limits").filter(has_text="stripe")
        await expect(stripe).to_contain_text(
            re.compile("10 at a time, 10/s.*in the code: 10 at a time, 100/s.*ends in")
        )
        await tab.check("limits")
        await tab.press("Change", "stripe")
        await tab.check("limit-dialog")
        await submit(tab, running="4")
        (override,) = await node.limit_overrides("stripe")
        assert (override.values, override.until is not None) == (zhero.LimitValues(4, "10/s"), True)
        await tab.press("Reset", "stripe")
        await expect(stripe).not_to_contain_text("in the code")

        await tab.follow("customers")
        await tab.press("Override a key")
        await tab.page.get_by_role("dialog").locator("[name=key]").fill("7 ")
        await tab.page.get_by_label("Jobs at a time").fill("3")
        await tab.press("Set override")
        await expect(tab.page.get_by_role("alert")).to_contain_text("ends with a space")
        assert "400" in tab.errors.pop()
        await tab.check_both_widths("override-key-with-a-space")
        await submit(tab, key="7", running="3")
        await expect(tab.rows("Overrides").locator("[data-name=Running]")).to_have_text("3/3")
        await expect(tab.rows("Overrides").locator("[data-name=Waiting]")).to_have_text("2")
        await tab.rows("Overrides").get_by_role("button", name="Change").click()
        await submit(tab, running="4")
        await expect(tab.rows("Overrides").locator("[data-name=Running]")).to_have_text("4/4")

        await tab.go("task?name=send_email")
        await tab.press("Limit")
        await submit(tab, rate="5/min")
        await tab.go("queues")
        await tab.follow("All overrides (4)")
        await expect(tab.rows("Overrides")).to_contain_text([MARKUP, "7", "(hidden)", "no limit"])
        assert "hunter2" not in await tab.page.content()
        await tab.check("overrides")
        await tab.press("Reset…")
        await submit(tab, "Reset", key="hunter2")
        for left in (3, 2, 1):
            await expect(tab.rows("Overrides")).to_have_count(left)
            await tab.press("Reset")
        await expect(tab.page.get_by_text("No overrides")).to_be_visible()
        assert await node.limit_overrides() == []


@pytest.mark.release
@pytest.mark.parametrize("count", [120, pytest.param(10_000, marks=pytest.mark.release)])
async def test_read_only_user_finds_one_of_many_keys(browser: Browser, node: zhero.Node, count: int) -> None:
    for customer in range(count):
        await node.set_limit("customers", key=customer, running=2 + customer % 20)
    async with open_tab(browser, node, 390, read_only=True) as tab:
        await tab.go("queues")
        await tab.page.get_by_role("link", name=re.compile(r"0 keys")).click()
        await expect(tab.rows("Overrides")).to_have_count(50)
        await tab.follow("Next page")
        await expect(tab.rows("Overrides").first.locator("[data-name=Key]")).to_have_text("50")
        await tab.page.get_by_placeholder("Key").fill("117")
        await tab.page.keyboard.press("Enter")
        await expect(tab.rows("Overrides")).to_have_text([re.compile("117.*19 at a time")])
        await expect(tab.page.locator("#screen button:visible")).to_have_count(0)
        await tab.check("overrides-of-a-key")
