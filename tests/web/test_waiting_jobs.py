"""Tests in a real browser of "Run now", "Cancel all" and suspended jobs."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest
from playwright.async_api import Browser, Route, expect

import zhero
from tests.support.waiting import until
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard

from .harness import MARKS, MARKUP, PATIENCE_S, Window, window

pytestmark = MARKS


@zhero.task(announce=False)
async def mail(to: str) -> None: ...


@zhero.task(unique=zhero.Unique("key", then="replace"))
async def index(key: str, version: int) -> None: ...


@zhero.task(retries=0)
async def bounce(to: str) -> None:
    raise OSError("no mailbox")


@zhero.task(cron="0 9 1 1 *")
async def report() -> None: ...


@zhero.step
async def fetch(page: int) -> None: ...


@zhero.task
async def crawl() -> None:
    await asyncio.gather(*map(fetch, range(260)))
    await zhero.Message("approval", bool).receive(key=MARKUP)


@pytest.mark.release
async def test_operator_pages_through_the_steps_of_a_suspended_job(browser: Browser, tmp_path: Path) -> None:
    async with zhero.Node([crawl], data_dir=tmp_path) as node:
        site, job = Dashboard(node), await crawl.enqueue()
        async with DashboardServer(site, "127.0.0.1", 0) as server:
            tab = await window(browser, site.link(server.url), width=390)
            await tab.go("jobs?stage=suspended")
            await expect(tab.rows()).to_contain_text(f"Waiting for approval[{MARKUP}]")
            await tab.go(f"job?id={job.id}")
            await expect(tab.rows().last).to_contain_text(f"approval[{MARKUP}]")
            await tab.check("steps")
            await tab.page.get_by_role("link", name="Earlier steps").click()
            await expect(tab.rows().last).to_contain_text("211")
            await job.cancel()
            await expect(tab.page.get_by_text("61 not in the history")).to_be_visible()
            assert tab.errors == []


@pytest.mark.release
async def test_operator_sends_queued_messages_and_opens_a_child(browser: Browser, tmp_path: Path) -> None:
    @zhero.task(name="answer")
    async def answer(question: int) -> None:
        await zhero.sleep("1h")

    @zhero.task(name="conversation")
    async def conversation() -> None:
        chat = zhero.Message("chat", int, queued=True)
        await answer.invoke(await chat.receive() + await chat.receive())

    async with zhero.Node([conversation, answer], data_dir=tmp_path) as node:
        site, job = Dashboard(node), await conversation.enqueue()
        async with DashboardServer(site, "127.0.0.1", 0) as server:
            tab = await window(browser, site.link(server.url), width=390)
            await tab.go(f"job?id={job.id}")
            for count, value in enumerate(("40", "2"), 1):
                await expect(tab.rows().filter(has_text="queued message")).to_have_count(count)
                await tab.press("Send")
                await tab.page.get_by_label("Value").fill(value)
                await tab.confirm("Send")
            await expect(link := tab.page.get_by_role("link", name="Child job")).to_be_visible()
            await expect(tab.page.get_by_text("Child jobs: 1 suspended")).to_be_visible()
            await tab.check("children")
            await link.click()
            await expect(shown_id := tab.page.locator(".full-id")).to_contain_text(".")
            assert (await node.job(await shown_id.inner_text())).params == {"question": 42}
            assert tab.errors == []


@pytest.mark.release
async def test_operator_runs_a_job_now_and_cancels_the_counted_jobs(browser: Browser, tmp_path: Path) -> None:
    async with zhero.Node([mail, index, bounce, report], data_dir=tmp_path) as node:
        site = Dashboard(node)
        async with DashboardServer(site, "127.0.0.1", 0) as server:
            tab = await window(browser, site.link(server.url), width=390)
            await run_now(tab)
            await cancel_the_counted_jobs(tab, node)
            await spare_steps_and_replaced_jobs(tab, node)
            await refuse_an_outdated_filter(tab, node)
            await pause_and_cancel_one_tenant(tab, node)
            await repeat_a_failed_part(tab)


@pytest.mark.release
async def test_cancelled_broadcast_shows_the_member_that_still_runs_it(browser: Browser, tmp_path: Path) -> None:
    started, released = threading.Event(), threading.Event()

    @zhero.task(name="flush", scope="all")
    def flush() -> None:
        started.set()
        released.wait(PATIENCE_S)

    async with zhero.Node([flush], name="web-1", data_dir=tmp_path) as node:
        site, job = Dashboard(node), await flush.enqueue()
        await until(started.is_set)
        await job.cancel()
        async with DashboardServer(site, "127.0.0.1", 0) as server:
            tab = await window(browser, site.link(server.url), width=390)
            await tab.go(f"job?id={job.id}")
            await expect(tab.rows("Members")).to_contain_text("web-1")
            await expect(tab.page.get_by_text("It was cancelled and will not start again")).to_be_visible()
            await tab.check("broadcast")
            released.set()
            await expect(tab.rows("Members")).to_contain_text("succeeded", ignore_case=True)
            assert tab.errors == []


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
    await page.unroute("**/api/cancel-waiting")


async def pause_and_cancel_one_tenant(tab: Window, node: zhero.Node) -> None:
    tenant = f"Ann's {MARKUP}"
    await mail.options(run_in=3_600, tags={"tenant": tenant}).enqueue("tagged")
    other = await mail.options(run_in=3_600, tags={"tenant": f"{tenant}2"}).enqueue("tagged")
    await tab.go("jobs?stage=scheduled&text=tagged")
    await tab.page.get_by_role("link", name=f"tenant={tenant}", exact=True).click()
    await expect(tab.rows()).to_have_count(1)
    await tab.press("Pause matching")
    await tab.confirm("Pause")
    await expect(resume := tab.page.get_by_role("button", name="Resume")).to_be_visible()
    assert [pause.tags for pause in (await node.status()).pauses if pause.tags] == [{"tenant": tenant}]
    await tab.check("tags")
    await resume.click()
    await expect(resume).to_be_hidden()
    await tab.press("Cancel all matching")
    await tab.confirm("Cancel jobs")
    await expect(tab.page.locator("#notifications")).to_contain_text("1 job cancelled.")
    assert [*await node.all_jobs(params={"to": "tagged"})] == [other.id]
    await other.cancel()


async def spare_steps_and_replaced_jobs(tab: Window, node: zhero.Node) -> None:
    await node.pause(index)
    await node.pause(mail)
    flow = zhero.Flow("nightly")
    flow.add(mail, to="ann")
    await flow.enqueue()
    for key, version in (("a", 1), ("b", 1), ("b", 2)):
        await index.enqueue(key, version)
    await tab.go("jobs?stage=waiting")
    await expect(tab.rows()).to_have_count(3)
    await tab.press("Cancel all")
    await expect(tab.page.get_by_role("dialog", name="Cancel 2 jobs?")).to_contain_text("1 matching workflow step")
    later = await index.enqueue("a", 2)
    await tab.confirm("Cancel jobs")
    await expect(tab.page.locator("#notifications")).to_contain_text("1 job cancelled. 1 had started, finished or")
    assert list(await node.all_jobs(index)) == [later.id]


async def refuse_an_outdated_filter(tab: Window, node: zhero.Node) -> None:
    page, may_load = tab.page, asyncio.Event()
    await node.enqueue_many(bounce, [{"to": "ann"}, {"to": "bob"}])

    async def have_failed() -> bool:
        return len(await node.failed_jobs()) == 2

    async def delay(route: Route) -> None:
        await may_load.wait()
        await route.continue_()

    await until(have_failed)
    await page.route("**/api/*text=bob*", delay)
    for screen, before, after, heading in (
        ("failed", "Discard all", "Discard all 1 matching", "Discard 1 job?"),
        ("jobs?stage=scheduled", "Cancel all", "Cancel all matching", "Cancel 1 job?"),
        ("failed", "Retry 2", "Retry 1", "Retry 1 job?"),
    ):
        may_load.clear()
        await tab.go(screen)
        await page.locator("#notifications").evaluate("element => element.replaceChildren()")
        await page.get_by_label("Filter by text").press_sequentially("bob")
        await tab.press(before)
        await expect(page.locator("#notifications")).to_contain_text("The filter has changed")
        await expect(page.get_by_role("dialog")).to_have_count(0)
        may_load.set()
        await tab.press(after)
        await expect(page.get_by_role("dialog", name=heading)).to_be_visible()
        await page.keyboard.press("Escape")


async def repeat_a_failed_part(tab: Window) -> None:
    async def lose_the_response(route: Route) -> None:
        await route.fetch()
        await route.abort()

    await tab.go("jobs?stage=scheduled&text=bob")
    await tab.page.route("**/api/cancel-waiting", lose_the_response, times=1)
    await tab.press("Cancel all matching")
    await tab.press("Cancel jobs")
    await expect(tab.page.get_by_role("dialog").get_by_role("alert")).to_be_visible()
    await tab.confirm("Cancel jobs")
    await expect(tab.page.locator("#notifications")).to_contain_text("may have cancelled 1 more")
