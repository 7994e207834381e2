"""Every screen agrees with a log that the tasks write themselves, over a mixed workload and a kill."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest
from playwright.async_api import Browser, expect

import zhero
from tests.support.waiting import until

from .harness import MARKS, PATIENCE_S, Cluster, Window, window

pytestmark = [*MARKS, pytest.mark.release]

TASKS = """
import asyncio, contextlib, json, os, pathlib, zhero

def log(task, n, event):
    with open("runs.log", "a") as file:
        file.write(json.dumps([task, n, event, os.getpid()]) + "\\n")

@contextlib.contextmanager
def logged(task, n, retries=0):
    log(task, n, "started")
    try:
        yield
    except Exception:
        log(task, n, "retried" if zhero.current().attempt <= retries else "failed")
        raise
    log(task, n, "succeeded")

async def gate(name):
    while not pathlib.Path(name).exists():
        await asyncio.sleep(0.05)

@zhero.task
async def quick(n: int) -> int:
    with logged("quick", n):
        return n

@zhero.task(retries=2, backoff=0.01)
async def flaky(n: int) -> None:
    with logged("flaky", n, retries=2):
        if zhero.current().attempt <= n:
            raise OSError("try again")

@zhero.task(retries=1, backoff=3600)
async def patient(n: int) -> None:
    with logged("patient", n, retries=1):
        raise OSError("try later")

@zhero.task(retries=0)
async def repairable(n: int) -> None:
    with logged("repairable", n):
        if not pathlib.Path("repaired").exists():
            raise ValueError("broken")

@zhero.task(retries=0)
async def child(n: int) -> int:
    with logged("child", n):
        if n == 0:
            raise ValueError("page 0 is unreadable")
        await gate("children")
        if n == 5:
            await gate("never")
        return 10 * n

@zhero.task(retries=0)
async def parent(n: int) -> None:
    try:
        await asyncio.gather(*map(child.invoke, range(n)))
    except zhero.JobFailed:
        log("parent", n, "failed")
        raise

@zhero.task
async def blocked(n: int) -> None:
    with logged("blocked", n):
        await gate("never")

@zhero.batch(size=100, wait="1h")
async def collect(items: list[int]) -> None:
    for n in items:
        log("collect", n, "started")

@zhero.batch(size=10, wait="1h")
async def store(items: list[int]) -> None:
    for n in items:
        log("store", n, "started")
    await gate("never" if max(items) >= 100 else "runs.log")
    for n in items:
        log("store", n, "succeeded")

@zhero.task(cron="0 9 1 1 *")
async def yearly() -> None: ...
"""
SLOTS = 3 * 8
CELLS = """(rows) => rows.map((row) => Object.fromEntries([...row.cells].map((cell) =>
    [cell.dataset.name, cell.querySelector(".main > a")?.innerText ?? cell.innerText.trim()])))"""
TILES = "(tiles) => Object.fromEntries(tiles.map((tile) => [tile.children[0].innerText, tile.children[1].innerText]))"

type Job = tuple[str, int]


@dataclass
class Log:
    """What has really run. `enqueued` has the jobs that are due."""

    file: Path
    enqueued: set[Job]

    def lines(self) -> list[list[Any]]:
        return [*map(json.loads, self.file.read_text().splitlines())] if self.file.exists() else []

    def events(self, *kinds: str) -> Counter[Job]:
        return Counter((task, n) for task, n, event, _ in self.lines() if event in kinds)

    def now(self, event: str | None) -> Counter[Job]:
        """Return the jobs whose last event is `event`, or with None those that have none."""
        last = dict.fromkeys(self.enqueued) | {(task, n): kind for task, n, kind, _ in self.lines()}
        return Counter(job for job, kind in last.items() if kind == event)

    def used_slots(self) -> int:
        running = by_task(self.now("started"))
        return running.total() - running["store"] + running["store"] // 10


def by_task(jobs: Counter[Job]) -> Counter[str]:
    return Counter(task for task, _ in jobs.elements())


async def cells(tab: Window, table: str | None = None) -> list[dict[str, str]]:
    return await tab.rows(table).evaluate_all(CELLS)


def job_of(row: dict[str, str]) -> Job:
    return row["Task"], int(row["Arguments"].rpartition("=")[2])


async def listed(tab: Window, table: str | None = None) -> Counter[Job]:
    return Counter(map(job_of, await cells(tab, table)))


async def command(*arguments: str) -> tuple[str, str]:
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "zhero", *arguments, stdout=PIPE, stderr=PIPE)
    out, errors = await process.communicate()
    return out.decode(), errors.decode()


async def run_workload(client: zhero.Client, log: Log) -> str:
    """Bring jobs into every state, and return the id of the parent."""
    folder = log.file.parent

    async def enqueue(task: str, numbers: range, name: str = "n") -> list[zhero.Job[Any]]:
        log.enqueued |= {(task, n) for n in numbers}
        return await client.enqueue_many(task, [{name: n} for n in numbers])

    async def finish(jobs: list[zhero.Job[Any]]) -> None:
        for job in jobs:
            with suppress(zhero.JobFailed):
                await job.result(PATIENCE_S)

    await finish(await enqueue("quick", range(12)) + await enqueue("flaky", range(4)))
    await finish(await enqueue("store", range(10), "item"))
    await finish(repairable := await enqueue("repairable", range(2)))
    await client.retry(repairable[0].id)
    await finish(repairable)
    (folder / "repaired").touch()
    await client.retry(repairable[0].id)
    await finish(repairable)
    await finish(parents := await enqueue("parent", range(6, 7)))
    (folder / "children").touch()
    await enqueue("patient", range(2))
    await enqueue("collect", range(30), "item")
    await enqueue("store", range(100, 110), "item")
    await enqueue("blocked", range(6))
    await client.enqueue("quick", {"n": 99}, run_in=3600)
    await until(lambda: by_task(log.now("started")) == {"child": 1, "store": 10, "blocked": 6})
    await until(
        lambda: by_task(log.now("retried")) == {"patient": 2} and by_task(log.events("succeeded"))["child"] == 4
    )
    return parents[0].id


@pytest.mark.timeout(900)
async def test_every_screen_agrees_with_the_log_of_runs_after_a_kill(
    cluster: Cluster, browser: Browser, tmp_path: Path
) -> None:
    await asyncio.to_thread(cluster.deploy, TASKS, "--data-dir", "auto", "--workers", "8")
    log = Log(tmp_path / "runs.log", set())
    async with zhero.Client() as client:
        parent = await run_workload(client, log)
        pid = next(pid for task, _, _, pid in log.lines() if task == "blocked")
        victim = [node.pid for node in cluster.nodes].index(pid)
        tab = await window(browser, cluster.urls[victim - 1])
        await tab.go("overview")
        total = tab.page.locator(".tile", has_text="Jobs per second").locator("small")
        await expect(total).to_have_text(f"{log.events('succeeded').total()} succeeded")
        await client.history()  # A query makes every node write the entries that a kill would lose.
    cluster.nodes[victim].kill()
    await until(
        lambda: pid not in {(task, n): by for task, n, _, by in log.lines() if (task, n) in log.now("started")}.values()
    )
    await expect(tab.page.locator("main .note")).to_contain_text([f"web-{victim + 1} died"])

    succeeded, failed = log.events("succeeded"), log.events("failed")
    running, waiting, retrying, dead = map(log.now, ("started", None, "retried", "failed"))
    attempts = by_task(log.events("retried", "failed"))
    assert (succeeded.total(), failed.total(), running.total(), waiting.total(), dead.total()) == (30, 6, 17, 30, 4)
    menu = [f"Waiting {waiting.total()}", f"Running {running.total()}", f"Failed {dead.total()}"]

    async def tiles(tab: Window) -> dict[str, str]:
        return await tab.page.locator(".tile").evaluate_all(TILES)

    async def tabs(tab: Window, *texts: str) -> None:
        assert await tab.page.locator("main .tabs a").all_text_contents() == [*texts]

    async def overview(tab: Window) -> None:
        counts = {"Running": running, "Waiting": waiting, "Retrying": retrying, "Failed": dead}
        expected = {"Scheduled": "2"} | {name: str(it.total()) for name, it in counts.items()}
        assert expected.items() <= (await tiles(tab)).items()
        await expect(tab.page.locator(".tile small").first).to_have_text(f"{succeeded.total()} succeeded")
        legend = f"succeeded {succeeded.total()}failed {failed.total()}"
        await expect(tab.page.locator(".legend").first).to_have_text(legend)
        await expect(tab.page.locator("main .note")).to_contain_text([f"web-{victim + 1} died"])
        assert sum(int(row["Load"].partition("/")[0]) for row in await cells(tab)) == log.used_slots()

    async def members(tab: Window) -> None:
        states = {row["Name"][:5]: row["State"] for row in await cells(tab)}
        assert states == {f"web-{number + 1}": "dead" if number == victim else "alive" for number in range(3)}
        assert [row["History"] for row in await cells(tab, "Dead members")] == ["kept"]

    async def waiting_jobs(tab: Window) -> None:
        assert await listed(tab) == waiting
        assert all("batch" in row["Reason"] for row in await cells(tab))
        await tabs(tab, f"Waiting {waiting.total()}", "Scheduled 2", f"Retrying {retrying.total()}", "Suspended 0")

    async def scheduled_jobs(tab: Window) -> None:
        assert [(row["Task"], row["Arguments"]) for row in await cells(tab)] == [
            ("quick", "n=99"),
            ("yearly", "\N{EN DASH}"),
        ]

    async def retrying_jobs(tab: Window) -> None:
        assert await listed(tab) == retrying

    async def running_jobs(tab: Window) -> None:
        names = {node.pid: f"web-{number}" for number, node in enumerate(cluster.nodes, 1)}
        nodes = {(task, n): names[by] for task, n, _, by in log.lines() if (task, n) in running}
        assert await listed(tab) == running
        assert {job_of(row): row["Node"] for row in await cells(tab)} == nodes

    async def failed_jobs(tab: Window) -> None:
        assert await listed(tab, "Failed jobs") == dead
        assert {row["Task"]: int(row["Jobs"]) for row in await cells(tab, "Failure groups")} == by_task(dead)
        await tabs(tab, f"Failed jobs {dead.total()}", f"All failed attempts {attempts.total()}")

    async def failed_attempts(tab: Window) -> None:
        assert {row["Task"]: int(row["Attempts"]) for row in await cells(tab)} == attempts

    async def history(tab: Window) -> None:
        for state, jobs in (("succeeded", succeeded), ("failed", failed)):
            assert Counter(job_of(row) for row in await cells(tab) if row["State"] == state) == jobs
        counts = f"All {(succeeded + failed).total()}", f"Succeeded {succeeded.total()}", f"Failed {failed.total()}"
        await tabs(tab, *counts, "Cancelled 0", "Expired 0")

    async def search(tab: Window) -> None:
        assert {job_of(row)[1]: row["State"] for row in await cells(tab)} == {0: "succeeded", 1: "failed"}

    async def tasks(tab: Window) -> None:
        rows = await cells(tab)
        columns = {"Waiting": waiting, "Running": running, "Retrying": retrying}
        for column, jobs in (columns | {"Succeeded": succeeded, "Failed": failed}).items():
            assert +Counter({row["Task"]: int(row[column]) for row in rows}) == by_task(jobs), column
        await tab.check_both_widths("workload-tasks")
        await tab.rows().filter(has_text="repairable").locator("[data-name=Failed] a").click()
        await expect(tab.page.locator("h1")).to_have_text("History")
        assert await listed(tab) == {("repairable", 0): 2, ("repairable", 1): 1}

    async def task(tab: Window) -> None:
        found = await tiles(tab)
        assert [found[name] for name in ("Waiting", "Running", "Succeeded", "Failed")] == ["0", "1", "4", "1"]
        await tab.check_both_widths("workload-task")
        await tab.page.locator(".tile", has_text="Succeeded").click()
        await expect(tab.page.locator("h1")).to_have_text("History")
        assert await listed(tab) == {job: 1 for job in succeeded if job[0] == "child"}

    async def queues(tab: Window) -> None:
        (row,) = await cells(tab, "Queues")
        expected = [f"{log.used_slots()}/{SLOTS - 8}", str(running.total()), str(waiting.total())]
        assert [row["Slots"], row["Running"], row["Waiting"]] == expected

    async def schedules(tab: Window) -> None:
        assert [(row["Task"], row["Last run"]) for row in await cells(tab)] == [("yearly", "\N{EN DASH}")]

    async def workflows(tab: Window) -> None:
        await tabs(tab, "Running 0", "Failed 0", "Finished 0")

    async def children(tab: Window) -> None:
        rows = {int(row["Call"].rpartition("=")[2]): row for row in await cells(tab, "Durable steps")}
        assert {n: (row["Outcome"], row["Details"]) for n, row in rows.items()} == {
            **{n: ("succeeded", str(10 * n)) for name, n in succeeded if name == "child"},
            0: ("failed", "ValueError: page 0 is unreadable"),
            5: ("running", ""),
        }
        await expect(tab.page.get_by_text("6 calls: 1 running, 4 succeeded, 1 failed")).to_be_visible()

    async def check(address: str, compare: Callable[[Window], Awaitable[None]]) -> None:
        await tab.page.goto("about:blank")
        await tab.go(address)
        await tab.refresh_twice()
        assert await tab.page.locator("#nav a:has(.count)").all_text_contents() == menu, address
        await compare(tab)
        await tab.check_both_widths(f"workload-{compare.__name__}{'-link' if compare in (task, tasks) else ''}")

    await check("overview", overview)
    await check("members", members)
    await check("jobs", waiting_jobs)
    await check("jobs?stage=scheduled", scheduled_jobs)
    await check("jobs?stage=retrying", retrying_jobs)
    await check("running", running_jobs)
    await check("failed", failed_jobs)
    await check("attempts", failed_attempts)
    await check("history", history)
    await check("search?text=repairable", search)
    await check("tasks", tasks)
    await check("task?name=child", task)
    await check("queues", queues)
    await check("schedules", schedules)
    await check("workflows", workflows)
    await check(f"job?id={parent}", children)

    out, notices = await command("status")
    assert f"{running.total()} jobs running, {waiting.total()} waiting, 2 scheduled, 2 retrying, 4 failed" in out
    assert re.search(f"web-{victim + 1} died at", notices)
    (queue,) = json.loads((await command("queues", "--json"))[0])
    assert (queue["waiting"], queue["running"], queue["busy"]) == (waiting.total(), running.total(), log.used_slots())
    counters = json.loads((await command("stats", "--json"))[0])["tasks"]
    for counter, jobs in (("succeeded", succeeded), ("dead", failed), ("retried", log.events("retried"))):
        assert +Counter({name: counts[counter] for name, counts in counters.items()}) == by_task(jobs), counter
