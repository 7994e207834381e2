"""An operator answers five everyday questions in a real browser, after a deploy has replaced all three nodes."""

from __future__ import annotations

import asyncio
import re
import time
from typing import Any

import pytest
from playwright.async_api import Browser, expect

import zhero

from .harness import MARKS, MARKUP, PATIENCE_S, Cluster, Window, window

pytestmark = MARKS

OPTIONS = ("--data-dir", "auto", "--queues", "default:8,video:1")
SCREENS = ("overview", "jobs", "running", "failed", "history", "workflows", "tasks", "queues", "schedules", "members")
SECRET = "s3cret-card"
TASKS = """
import asyncio, logging, zhero

IS_NEW_VERSION = {is_new_version}
log = logging.getLogger("shop")

@zhero.task(retries=1, backoff=0.01, sensitive=("card",))
async def send_invoice(order: int, note: str = "", card: str = "") -> str:
    log.warning("sending %s", note)
    if note and zhero.current().attempt == 1:
        raise ConnectionError(f"reset {{note}}")
    return f"invoice {{order}}"

@zhero.task
async def resize() -> None:
    await asyncio.sleep(1.2 if IS_NEW_VERSION else 0.01)

@zhero.task
async def send_mail(user: int) -> None:
    if user < 0:
        raise KeyError("no such user")
    if not IS_NEW_VERSION:
        raise OSError(f"smtp refused mailbox {{user}}")

@zhero.task(limits=[zhero.Limit("stripe", rate="1/h")])
async def charge(cents: int) -> None: ...

@zhero.task(retries=1, backoff=3600)
async def sync_crm() -> None:
    raise TimeoutError("the CRM is down")

@zhero.task(queue="video")
async def transcode(seconds: float = 0) -> None:
    await asyncio.sleep(seconds)

@zhero.task
async def split(count: int) -> list[int]:
    return list(range(count))

@zhero.task
async def square(number: int) -> int:
    return number * number

@zhero.task
async def add_up(numbers: list[int]) -> int:
    return sum(numbers)

@zhero.task(cron="0 9 * * *", tz="Europe/Berlin")
async def daily_report() -> None: ...
"""


async def run(client: zhero.Client, task: str, batch: list[dict[str, Any]]) -> None:
    for job in await client.enqueue_many(task, batch):
        await job.result(PATIENCE_S)


def report_flow(last_task: str, **params: Any) -> zhero.Flow:
    flow = zhero.Flow(f"report with {last_task}")
    total = flow.add("add_up", numbers=flow.map("square", number=flow.add("split", count=40)))
    flow.then(total, flow.add(last_task, **params))
    return flow


@pytest.mark.release
async def test_operator_answers_the_five_questions_after_a_deploy(cluster: Cluster, browser: Browser) -> None:
    cluster.deploy(TASKS.format(is_new_version=False), *OPTIONS)
    async with zhero.Client() as client:
        await run(client, "resize", [{}] * 20)
        minute_of_fast_runs = time.time() // 60
        await run(client, "send_invoice", [{"order": 4711, "note": MARKUP, "card": SECRET}, {"order": 815}])
        for job in await client.enqueue_many("send_mail", [{"user": user} for user in (-1, 101, 102, 103)]):
            with pytest.raises(zhero.JobFailed):
                await job.result(PATIENCE_S)
        await (await report_flow("send_invoice", order=1).on(client).enqueue()).result(PATIENCE_S)
        await client.enqueue_many("charge", [{"cents": 4711}] * 2)
        await client.enqueue("sync_crm")
        await client.enqueue("send_invoice", {"order": 99}, run_in=7200)
        await client.plan("often", "square", {"number": 2}, frequency="5s")

    cluster.deploy(TASKS.format(is_new_version=True), *OPTIONS)
    tab = await window(browser, cluster.urls[0])
    async with zhero.Client() as client:
        await find_an_order(tab)
        await see_why_jobs_wait(tab, client)
        await retry_one_error(tab)
        await see_workflows(tab, client)
        await see_schedules(tab)
        while time.time() // 60 == minute_of_fast_runs:  # The time series have one bucket a minute.
            await asyncio.sleep(0.5)
        await run(client, "resize", [{}] * 20)
        await find_the_slower_task(tab)
    await use_a_phone_and_a_keyboard(await window(browser, cluster.urls[1], 390, "dark"))


async def find_an_order(tab: Window) -> None:
    page = tab.page
    await tab.go("overview")
    await tab.search("4711")
    await expect(tab.rows()).to_have_count(3)
    await expect(tab.rows().filter(has_text="charge").filter(has_text="waiting")).to_have_count(1)
    await expect(tab.rows().filter(has_text="send_invoice")).to_contain_text("succeeded")
    await tab.check("search")

    await tab.follow("send_invoice")
    await expect(page.locator("section", has_text="Result")).to_contain_text("invoice 4711")
    await expect(page.locator("section", has_text="Arguments")).to_contain_text(MARKUP)
    await expect(page.locator("section", has_text="Details")).to_contain_text(re.compile(r"\d\d:\d\d:\d\d GMT\+9"))
    await page.get_by_text("Attempt 1", exact=True).click()
    first = page.locator(".attempt").first
    await expect(first.locator("summary")).to_contain_text(re.compile("failed.*on web-[123]"))
    await expect(first.locator(".error")).to_have_text(f"ConnectionError: reset {MARKUP}")
    await expect(first.locator(".log")).to_contain_text(f"sending {MARKUP}")
    assert SECRET not in await page.content()
    await expect(page.get_by_role("button", name="Run again")).to_have_count(0)  # The history lacks the card.
    await tab.check("job")

    await tab.go("history?task=send_invoice&text=815")
    await expect(tab.rows()).to_have_count(1)
    await tab.follow("send_invoice")
    old_id = await page.locator(".full-id").inner_text()
    await tab.press("Run again")
    await tab.confirm("Run again")
    await expect(page.locator(".full-id")).not_to_have_text(old_id)
    await expect(page.locator("section", has_text="Result")).to_contain_text("invoice 815")

    await tab.search("CRM is down")
    await expect(tab.rows()).to_contain_text(["sync_crm"])
    await tab.search(old_id)
    await expect(page.locator(".full-id")).to_have_text(old_id)


async def see_why_jobs_wait(tab: Window, client: zhero.Client) -> None:
    await tab.go("queues")
    video = tab.rows("Queues").filter(has_text="video")
    await tab.press("Pause", "video")
    await tab.confirm("Pause")
    await expect(video).to_contain_text("paused")
    await client.enqueue_many("transcode", [{"seconds": 600}] * 4)
    await expect(video.locator("[data-name=Waiting]")).to_have_text("4")
    await expect(tab.rows("Limits").filter(has_text="stripe").locator("[data-name=Waiting]")).to_have_text("1")
    await tab.check("queues")

    await tab.go("jobs")
    await expect(tab.rows().filter(has_text="charge").locator(".reason")).to_contain_text("stripe")
    await expect(tab.rows().filter(has_text="transcode").locator(".reason")).to_contain_text(["paused"] * 4)
    await tab.check("waiting")
    await tab.follow("Retrying 1")
    await expect(tab.rows()).to_have_text([re.compile("sync_crm.*retrying.*the CRM is down")])
    await tab.page.locator(".tabs a", has_text="Scheduled").click()
    await expect(tab.rows().filter(has_text="order=99")).to_contain_text(re.compile(r"in 1h5\dm.*GMT\+9"))
    await expect(tab.rows().filter(has_text=re.compile("sync_crm|runPlan"))).to_have_count(0)
    await tab.go("jobs?stage=scheduled")
    await expect(tab.page.get_by_role("link", name="Scheduled")).to_have_attribute("aria-current", "true")

    await tab.go("queues")
    await tab.press("Resume", "video")
    await expect(video.locator("[data-name=Slots]")).to_have_text("3/3")
    await video.get_by_role("link", name="1", exact=True).click()
    await tab.follow("transcode")
    await expect(tab.page.locator("section", has_text="Why it is waiting")).to_contain_text("slot")


async def retry_one_error(tab: Window) -> None:
    await tab.go("failed")
    groups = tab.rows("Failure groups")
    await expect(groups).to_contain_text(["smtp refused mailbox", "no such user"])
    await tab.check("failed")
    await groups.first.get_by_role("link").first.click()
    await expect(tab.rows("Failed jobs")).to_have_count(3)
    await expect(tab.page.get_by_role("button", name="Retry all 3 matching")).to_be_visible()
    await tab.go("failed")
    await tab.press("Retry 3", "smtp")
    await tab.confirm("Retry")
    await expect(tab.rows("Failed jobs")).to_have_text([re.compile("no such user")])
    await tab.go("history?task=send_mail&outcome=succeeded")
    await expect(tab.rows()).to_have_count(3)


async def see_workflows(tab: Window, client: zhero.Client) -> None:
    steps = tab.page.locator(".graph .step")
    await tab.go("workflows?list=history")
    await tab.follow("report with send_invoice")
    await expect(steps.locator("> b")).to_have_text(["split", "square", "add_up", "send_invoice"])
    await expect(steps.locator("small")).to_have_text([re.compile(r"succeeded · .*s")] * 4)
    await expect(steps.nth(1)).to_contain_text("40 jobs")
    await expect(tab.page.locator(".graph .edge")).to_have_count(3)
    await steps.nth(2).click()
    await expect(tab.page.locator("section", has_text="Result")).to_contain_text("20540")
    await tab.follow("Show the graph")
    await expect(steps).to_have_count(4)

    flow = report_flow("charge", cents=5)
    for number in range(30):  # Parallel steps from a loop are collapsed like a map.
        flow.add("square", number=number)
    await flow.on(client).enqueue()
    await tab.go("workflows")
    await tab.follow("report with charge")
    await expect(steps).to_contain_text(["succeeded", "30 jobs", "40 jobs", "succeeded", "waiting"])
    await expect(tab.rows().filter(has_text="charge")).to_contain_text("stripe")
    await tab.check("workflow")


async def see_schedules(tab: Window) -> None:
    await tab.go("schedules")
    await expect(tab.rows().filter(has_text="often").locator("[data-name='Last run']")).to_contain_text("succeeded")
    await expect(tab.rows().filter(has_text="daily_report")).to_contain_text(re.compile("09:00:00 CES?T"))
    await tab.check("schedules")


async def find_the_slower_task(tab: Window) -> None:
    page = tab.page
    await tab.go("tasks")
    await expect(tab.rows().filter(has_text="resize")).to_contain_text("slower")
    await expect(tab.rows().filter(has_text="resize").locator("[data-name=Succeeded]")).to_have_text("40")
    await expect(tab.rows().filter(has_text=re.compile(r"runFlow|runPlan|runAction|zhero\.|take "))).to_have_count(0)
    await tab.check("tasks")
    await page.locator(".note", has_text="resize got").click()
    await expect(page.locator("h1")).to_have_text("resize")
    headings = ["Jobs per minute", "Run time", "Failures per minute", "Wait time"]
    await expect(page.locator(".chart h2")).to_have_text(headings)
    run_time = page.locator(".chart", has_text="Run time")
    await expect(run_time.locator(".value-axis text").last).to_have_text(re.compile(r"[\d.]+s"))
    await expect(run_time.locator(".time-axis text").first).to_be_visible()
    await expect(run_time.locator(".deploy").last).to_contain_text("Nodes started at")
    await run_time.locator(".plot").press("End")
    await expect(run_time.locator(".legend")).to_contain_text("GMT+9")
    await tab.check("task")


async def use_a_phone_and_a_keyboard(tab: Window) -> None:
    page = tab.page
    for screen in SCREENS:
        await tab.go(screen)
        await expect(page.locator("table, .empty").first).to_be_visible()
        await tab.check(screen)
    links = await page.locator("#nav a").all()
    assert len(links) == len(SCREENS)
    for link in links:
        await expect(link).to_be_in_viewport(ratio=0.99)

    await page.keyboard.type("gl")
    await expect(tab.rows()).to_contain_text(["report with charge"])
    await page.keyboard.type("j\n")
    await expect(page.locator(".graph .step")).to_have_count(5)
    await tab.check("workflow")
    await page.keyboard.press("?")
    await expect(page.get_by_role("dialog")).to_contain_text("g l")
