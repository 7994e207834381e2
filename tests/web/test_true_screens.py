"""The screens stay true after retries, lost replies and slow replies, and show the user's text as it is."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
from playwright.async_api import Browser, Route, expect

import zhero
from tests.support.waiting import until
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard

from .harness import MARKS, MARKUP, PATIENCE_S, Window, window

pytestmark = [*MARKS, pytest.mark.release]

JOINED = "👨\u200d👩\u200d👧 می\u200cشود 日本語\u3000ü"
TEXT = f"a\tb  c\r\n{JOINED} <b>bold</b>"
lines = zhero.Message("lines", str, queued=True)
broken: set[int] = set()
runs: list[int] = []


@zhero.task(retries=0)
async def sync(customer: int, seconds: float = 0) -> int:
    runs.append(customer)
    await asyncio.sleep(seconds)
    if customer in broken:
        raise ValueError(f"no reply for customer={customer}")
    return customer


@zhero.task(retries=2, backoff=0.01)
async def bill(account: str) -> None:
    raise OSError("declined")


@zhero.task(retries=0)
async def sync_all(count: int, seconds: float) -> None:
    await asyncio.gather(*[sync.invoke(customer, seconds) for customer in range(count)])


@zhero.task
async def chat() -> list[str]:
    received = []
    while (line := await lines.receive()) != "bye":
        received.append(line)
    return received


@zhero.step
async def repeat(text: str) -> str:
    return text


@zhero.task(retries=0)
async def echo(text: str, fails: bool) -> str:
    zhero.emit(text)
    if fails:
        raise ValueError(text)
    await repeat(JOINED)
    return text


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[zhero.Node]:
    broken.clear()
    runs.clear()
    async with zhero.Node([sync, bill, sync_all, chat, echo], data_dir=tmp_path, workers=4, drain_timeout=0) as node:
        yield node


@pytest.fixture
async def tab(browser: Browser, node: zhero.Node) -> AsyncIterator[Window]:
    async with DashboardServer(site := Dashboard(node), "127.0.0.1", 0) as server:
        yield await window(browser, site.link(server.url))


async def finish(*jobs: zhero.Job[object]) -> None:
    for job in jobs:
        with suppress(zhero.JobFailed):
            await job.result(PATIENCE_S)


async def test_workflow_that_was_retried_keeps_each_ending(node: zhero.Node, tab: Window) -> None:
    broken.add(1)
    flow = zhero.Flow("import")
    flow.add(sync, customer=1)
    await finish(job := await flow.enqueue())
    broken.clear()
    await node.retry(job.id)
    await finish(job)
    await tab.go("workflows?list=history")
    await tab.refresh_twice()
    await expect(tab.rows().locator("[data-name=State]")).to_have_text(["succeeded", "failed"])
    await expect(tab.page.locator("main .tabs a").last).to_have_text("Finished 2")
    await tab.check_both_widths("finished-workflows")


async def test_bars_show_when_each_child_ran(node: zhero.Node, tab: Window) -> None:
    await finish(job := await sync_all.enqueue(12, 0.3))
    await tab.go(f"job?id={job.id}")
    await expect(tab.page.locator(".span i")).to_have_count(12)
    shares = "(parts) => parts.map((part) => Number(part.style.getPropertyValue('--share')))"
    starts, widths = [await tab.page.locator(f".span > {tag}").evaluate_all(shares) for tag in ("span", "i")]
    children = [await node.job(step.child_id) for step in (await job.view()).steps]
    first, last = min(it.started_at for it in children), max(it.ended_at for it in children)
    assert starts == pytest.approx([(it.started_at - first) / (last - first) for it in children], abs=0.01)
    assert widths == pytest.approx([(it.ended_at - it.started_at) / (last - first) for it in children], abs=0.01)
    await tab.check_both_widths("child-bars")


async def test_cancelled_parent_shows_its_children_as_cancelled(tab: Window) -> None:
    job = await sync_all.enqueue(3, 600)
    await tab.go(f"job?id={job.id}")
    outcomes = tab.rows("Durable steps").locator("[data-name=Outcome]")
    await expect(outcomes).to_have_text(["running"] * 3)
    await tab.press("Cancel")
    await expect(outcomes).to_have_text(["cancelled"] * 3)
    await expect(tab.page.get_by_text("3 calls: 3 cancelled")).to_be_visible()


async def test_parent_continues_after_its_child_was_retried(tab: Window) -> None:
    broken.add(0)
    await finish(job := await sync_all.enqueue(3, 0))
    await tab.go(f"job?id={job.id}")
    await expect(tab.rows("Durable steps").first).to_contain_text("ValueError: no reply for customer=0")
    broken.clear()
    await tab.follow("Child job")
    await expect(tab.page.locator("h1")).to_have_text("sync")
    await tab.press("Retry")
    await expect(tab.page.locator(".title .pill")).to_have_text("succeeded")
    await tab.go(f"job?id={job.id}")
    await tab.press("Retry")
    await expect(tab.page.get_by_role("button", name="Run again")).to_be_visible()
    assert (await job.result(PATIENCE_S), sorted(runs)) == (None, [0, 0, 1, 2])


async def test_send_that_is_repeated_after_a_lost_reply_delivers_once(tab: Window) -> None:
    async def lose_reply(route: Route) -> None:
        await route.fetch()
        await route.abort()

    async def open_dialog(received_count: int, value: str) -> None:
        await expect(tab.rows("Durable steps")).to_have_count(received_count + 1)
        await tab.press("Send")
        await tab.page.get_by_label("Value").fill(value)

    job = await chat.enqueue()
    await tab.go(f"job?id={job.id}")
    await tab.page.route("**/api/send", lose_reply, times=1)
    await open_dialog(0, "hello")
    await tab.page.keyboard.press("Enter")
    await expect(tab.page.get_by_role("alert")).to_contain_text("may or may not have taken effect")
    await tab.confirm("Send")
    await expect(tab.page.locator("#notifications")).to_contain_text("already has this message")
    await open_dialog(1, "hello")  # After a reply, the same value is a new message.
    await tab.confirm("Send")
    await open_dialog(2, "bye")
    await tab.confirm("Send")
    assert await job.result(PATIENCE_S) == ["hello", "hello"]
    await expect(tab.rows("Durable steps").locator("[data-name=Details]")).to_have_text(["'hello'", "'hello'", "'bye'"])
    assert "ERR_FAILED" in tab.errors.pop()
    await tab.check_both_widths("received-messages")


async def test_filters_select_by_exact_arguments_on_both_tabs_of_failures(tab: Window) -> None:
    broken.update((7, 70, 71))
    await finish(await bill.enqueue("acme"), await bill.enqueue("globex"), *[await sync.enqueue(it) for it in broken])
    for text, attempts in (("acme", 3), ("customer%3D7", 1)):
        for screen in ("failed", "attempts"):
            await tab.go(f"{screen}?text={text}")
            await expect(tab.page.locator("main .tabs a")).to_have_text(
                ["Failed jobs 1", f"All failed attempts {attempts}"]
            )


async def test_pause_of_a_whole_task_leaves_that_of_one_customer(node: zhero.Node, tab: Window) -> None:
    await node.pause(sync, {"customer": 7})
    await tab.go("tasks")
    await tab.check_both_widths("paused-for-one-customer")
    await tab.press("Pause", "customer=7")
    await tab.confirm("Pause")
    row = tab.rows().filter(has_text="customer=7")
    await expect(row.get_by_role("button")).to_have_text(["Enqueue", "Resume"])
    assert sorted(len(pause.where) for pause in (await node.status()).pauses) == [0, 1]
    await tab.press("Resume", "customer=7")
    await expect(row.get_by_role("button")).to_have_text(["Enqueue", "Pause", "Resume"])
    assert [pause.where for pause in (await node.status()).pauses] == [{"customer": 7}]


async def test_late_data_shows_its_age_and_one_slow_reply_does_not_delay_the_next(tab: Window) -> None:
    await tab.page.clock.install()
    await tab.go("overview")
    held: list[Route] = []
    await tab.page.route("**/api/overview?*", lambda route: held.append(route), times=1)
    await until(lambda: held)
    await tab.page.clock.fast_forward(10_000)
    await expect(tab.page.locator("#age")).to_have_text(re.compile(r"This data is \d+s old"))
    await tab.check_both_widths("old-data")
    await held[0].continue_()
    # 25 times the length of that request would exceed the patience of this call.
    await tab.page.wait_for_event("request", lambda request: "/api/overview?" in request.url)
    await expect(tab.page.locator("#age")).to_be_hidden()


async def test_throughput_is_zero_after_a_return_to_an_idle_cluster(tab: Window) -> None:
    await tab.go("overview")
    await tab.go("members")
    await finish(*await sync.enqueue_many([{"customer": 1}] * 50))
    await tab.go("overview")
    tile = tab.page.locator(".tile", has_text="Jobs per second")
    await expect(tile).to_contain_text("50 succeeded")
    assert await tile.locator("strong").inner_text() in ("\N{EN DASH}", "0")


async def test_text_appears_as_it_is(tab: Window) -> None:
    async def shown(selector: str) -> str:
        await expect(element := tab.page.locator(selector).first).to_be_visible()
        return await element.inner_text()  # Unlike the text content, this lacks what the style sheet collapses.

    await finish(good := await echo.enqueue(TEXT, False), bad := await echo.enqueue(TEXT, True))
    await tab.go(f"job?id={good.id}")
    assert [await shown(part) for part in ("pre.output", "pre:not(.output)", "dd")] == [TEXT] * 3
    assert await shown("[data-name=Details]") == f"'{JOINED}'"
    await tab.check_both_widths("text-job")
    await tab.go(f"job?id={bad.id}")
    assert await shown("p.error") == f"ValueError: {TEXT}"
    await tab.go("history")
    for selector in ("[data-name=Arguments]", "td .error", "[data-name='Result or error'] .params"):
        assert TEXT in await shown(selector)
    await tab.check_both_widths("text-history")
    await finish(job := await echo.enqueue(f"{MARKUP}\x1b[2J\rx", False))
    await tab.go(f"job?id={job.id}")
    assert await shown("pre.output") == f"{MARKUP}\\u001b[2J\\u000dx"
    await tab.check("text-controls")
