"""Every button of the dashboard is pressed in a real browser, for every kind of job and schedule.

The test reads the buttons from the page. A button without an entry in the tables below fails it.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Browser, Locator, expect

import zhero
from tests.support.waiting import until
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard

from .harness import MARKS, PATIENCE_S, Window, window

pytestmark = MARKS

HELD_COUNT = 4
runs: list[str] = []


def perform(gate: str, blocks: bool) -> None:
    """Fail until the file `gate` exists. With `blocks`, run until it exists, and fail then."""
    while blocks and not Path(gate).exists():
        time.sleep(0.01)
    if blocks or not Path(gate).exists():
        raise OSError("the gate is closed")


async def perform_async(gate: str, blocks: bool = False) -> None:
    await asyncio.sleep(3_600 if blocks else 0)
    perform(gate, blocks)


def perform_plain(gate: str, blocks: bool = False) -> None:
    perform(gate, blocks)


@zhero.task(executor="process", grace=0.05)
def in_process(gate: str, blocks: bool = False) -> None:
    perform(gate, blocks)


in_loop = zhero.task(name="in_loop")(perform_async)
in_thread = zhero.task(name="in_thread")(perform_plain)
other = zhero.task(name="other")(perform_async)
retried = zhero.task(name="retried", retries=1, backoff=3_600)(perform_async)
unserved = zhero.task(name="unserved", queue="nowhere")(perform_async)
everywhere = zhero.task(name="everywhere", scope="all")(perform_async)


@zhero.step(retries=0)
async def prepare(gate: str) -> str:
    perform(gate, blocks=False)
    return "prepared"


@zhero.task
async def durable(gate: str, waits_for: str = "") -> int:
    if waits_for == "skip":
        raise zhero.Skip
    if waits_for == "sleep":
        await zhero.sleep(3_600)
    if waits_for == "message":
        return await zhero.Message("amount", int).receive(key="first")
    await prepare(gate)
    return 0


@zhero.task(cron="0 3 29 2 *")
async def by_cron() -> None:
    runs.append("by_cron")


@zhero.task(frequency=timedelta(days=1))
async def by_interval() -> None:
    runs.append("by_interval")


@zhero.task
async def note(text: str = "note") -> None:
    runs.append(text)


TASKS = [in_loop, in_thread, in_process, other, retried, unserved, everywhere, durable, by_cron, by_interval, note]


@dataclass
class Subject:
    """The job that a button acts on. `gate` is unique, so it also selects the job in a list."""

    id: str
    gate: Path


@dataclass
class Operator:
    tab: Window
    node: zhero.Node
    directory: Path
    held: list[Subject]
    numbers = itertools.count()

    def new_gate(self) -> Path:
        return self.directory / f"gate-{next(self.numbers):03}"

    async def buttons(self, address: str, expected: list[str], row: str | None = None) -> Locator:
        """Open a screen, check that it or one of its rows has exactly the expected buttons, and return that part."""
        await self.tab.go("members")  # The previous screen must not be mistaken for the next one.
        await expect(self.tab.page.locator("h1")).to_have_text("Members")
        await self.tab.go(address)
        part = self.tab.page.locator("#screen") if row is None else self.tab.rows().filter(has_text=row)
        await expect(self.tab.page.locator("h1")).not_to_have_text("Members")
        await expect(part.get_by_role("button"), f"{address} {row}").to_have_text(expected)
        return part

    async def press(self, part: Locator, label: str, confirmation: str | None = None, **fields: str) -> None:
        """Press a button, fill in and confirm its dialog, and wait until the action has succeeded."""
        page = self.tab.page
        async with page.expect_response(lambda response: response.request.method == "POST") as answer:
            await part.get_by_role("button", name=label, exact=True).press("Enter")
            if confirmation is not None:
                dialog = page.get_by_role("dialog")
                await expect(dialog.get_by_role("button")).to_have_text([re.compile("Cancel|Close"), confirmation])
                for name, text in fields.items():
                    await dialog.get_by_label(name).fill(text)
                await dialog.get_by_role("button").last.press("Enter")
        assert (await answer.value).ok, await (await answer.value).text()
        await expect(page.get_by_role("dialog")).to_have_count(0)

    async def reaches(self, job_id: str, stage: str) -> None:
        async def has_stage() -> bool:
            return (await self.node.job(job_id)).stage == stage

        await until(has_stage, f"job {job_id} is not {stage}")

    async def is_listed(self, job_id: str) -> bool:
        return job_id in await self.node.all_jobs() or job_id in await self.node.failed_jobs()


@pytest.fixture
async def operator(browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Operator]:
    # Jobs are held if they return from a journal that is so old that the cluster has forgotten it.
    monkeypatch.setattr("zhero._core.shard.lineage.LOGS_MAX_COUNT", 1)
    monkeypatch.setattr("zhero._core.shard.forgotten.among", lambda summary, logs: [*logs])
    gates = [tmp_path / f"held-{number}" for number in range(HELD_COUNT)]
    async with zhero.Node([in_loop], data_dir=tmp_path / "old", workers=0) as old:
        held = [Subject((await old.enqueue(in_loop, {"gate": str(gate)})).id, gate) for gate in gates]
    async with zhero.Node(TASKS, data_dir=tmp_path / "new", queues={"default": 8}, drain_timeout=0.1) as node:
        await (await node.enqueue(note)).result(PATIENCE_S)

        async def are_held() -> bool:
            return (await node.status()).held == HELD_COUNT

        async with zhero.Node([in_loop], data_dir=tmp_path / "old", workers=0):
            await until(are_held)
        site = Dashboard(node)
        async with DashboardServer(site, "127.0.0.1", 0) as server:
            tab = await window(browser, site.link(server.url))
            await tab.page.context.grant_permissions(["clipboard-read", "clipboard-write"])
            yield Operator(tab, node, tmp_path, held)


# --- what the buttons of a job do -------------------------------------------------------------------------------------


async def cancel(operator: Operator, part: Locator, job: Subject) -> None:
    await operator.press(part, "Cancel")
    job.gate.touch()  # A thread cannot be interrupted.
    await operator.reaches(job.id, "cancelled")


async def run_now(operator: Operator, part: Locator, job: Subject) -> None:
    job.gate.touch()
    await operator.press(part, "Run now")
    await operator.reaches(job.id, "succeeded")


async def retry(operator: Operator, part: Locator, job: Subject) -> None:
    job.gate.touch()
    await operator.press(part, "Retry", "Retry" if (await operator.node.job(job.id)).stage == "held" else None)
    await operator.reaches(job.id, "succeeded")


async def retry_from_step(operator: Operator, part: Locator, job: Subject) -> None:
    job.gate.touch()
    await operator.press(part, "Retry from here", "Retry")
    await operator.reaches(job.id, "succeeded")
    # A plain retry would have kept the failed try.
    assert [step.tries for step in (await operator.node.job(job.id)).steps] == [1]


async def discard(operator: Operator, part: Locator, job: Subject) -> None:
    assert await operator.is_listed(job.id)
    await operator.press(part, "Discard", "Discard")
    assert not await operator.is_listed(job.id)


async def send(operator: Operator, part: Locator, job: Subject) -> None:
    await operator.press(part, "Send", "Send", Value="42")
    assert await operator.node.result(job.id, PATIENCE_S) == 42


async def run_again(operator: Operator, part: Locator, job: Subject) -> None:
    await operator.press(part, "Run again", "Run again")
    shown_id = operator.tab.page.locator(".full-id")
    await expect(shown_id).not_to_have_text(job.id)
    assert (await operator.node.job(await shown_id.inner_text())).params["gate"] == str(job.gate)


async def show_stack(operator: Operator, part: Locator, job: Subject) -> None:
    await part.get_by_role("button", name="Stack trace").click()
    await expect(operator.tab.page.get_by_role("dialog")).to_contain_text(re.compile("perform|child process"))
    await operator.tab.confirm("Close")


async def copy(operator: Operator, part: Locator, job: Subject) -> None:
    await part.get_by_role("button", name="Copy as JSON").click()

    async def is_copied() -> bool:
        return (
            json.loads(await operator.tab.page.evaluate("navigator.clipboard.readText()") or "{}").get("id") == job.id
        )

    await until(is_copied)


EFFECTS = {
    "Cancel": cancel,
    "Run now": run_now,
    "Retry": retry,
    "Retry from here": retry_from_step,
    "Discard": discard,
    "Send": send,
    "Run again": run_again,
    "Stack trace": show_stack,
    "Copy as JSON": copy,
}
READING = ("Stack trace", "Copy as JSON")

# --- kinds of jobs ----------------------------------------------------------------------------------------------------

Make = Callable[[Operator], Awaitable[Subject]]


def job_of(task: Any, *, is_open: bool = False, is_cancelled: bool = False, **params: Any) -> Make:
    async def make(operator: Operator) -> Subject:
        gate = operator.new_gate()
        if is_open:
            gate.touch()
        job = await task.enqueue(gate=str(gate), **params)
        if is_cancelled:
            await job.cancel()
        return Subject(job.id, gate)

    return make


def broadcast_part(**params: Any) -> Make:
    async def make(operator: Operator) -> Subject:
        whole, node = await job_of(everywhere, **params)(operator), operator.node

        async def find_part() -> list[str]:
            jobs = {**await node.all_jobs(everywhere), **await node.failed_jobs(everywhere)}
            return [job.id for job in jobs.values() if job.parent and job.params["gate"] == str(whole.gate)]

        await until(find_part)
        return Subject((await find_part())[0], whole.gate)

    return make


def workflow_of(*, is_open: bool = False, step: int | None = None, **params: Any) -> Make:
    async def make(operator: Operator) -> Subject:
        gate = operator.new_gate()
        if is_open:
            gate.touch()
        flow = zhero.Flow(gate.name)
        flow.then(flow.add(in_loop, gate=str(gate), **params), flow.add(note))
        job = await flow.enqueue()
        return Subject(job.id if step is None else (await operator.node.workflow(job.id)).steps[step].id, gate)

    return make


async def held_job(operator: Operator) -> Subject:
    return operator.held.pop()


@dataclass
class Kind:
    """A kind of job, with the buttons of its own screen, of its row in a list, and of its workflow's screen."""

    make: Make
    stage: str
    screen: list[str]
    row: list[str] | None = None
    graph: list[str] | None = None
    below: tuple[str, ...] = ()  # the buttons in the tables of its screen


RUNNING = ("running", ["Stack trace", "Cancel"], ["Cancel"])
FAILED = ("failed", ["Retry", "Discard"], ["Retry", "Discard"])
KINDS = {
    "waiting": Kind(job_of(unserved), "waiting", ["Cancel"], ["Cancel"]),
    "scheduled": Kind(job_of(in_loop.options(run_in=3_600)), "scheduled", ["Run now", "Cancel"], ["Run now", "Cancel"]),
    "retrying": Kind(job_of(retried), "retrying", ["Run now", "Cancel"], ["Run now", "Cancel"]),
    "held": Kind(held_job, "held", ["Retry", "Discard"], ["Retry", "Discard"]),
    "succeeded": Kind(job_of(in_loop, is_open=True), "succeeded", ["Run again"]),
    "cancelled": Kind(job_of(unserved, is_cancelled=True), "cancelled", ["Run again"]),
    "expired": Kind(job_of(unserved.options(expires=0.01)), "expired", ["Run again"]),
    "skipped": Kind(job_of(durable, waits_for="skip"), "skipped", ["Run again"]),
    "running coroutine": Kind(job_of(in_loop, blocks=True), *RUNNING),
    "running thread": Kind(job_of(in_thread, blocks=True), *RUNNING),
    "running process": Kind(job_of(in_process, blocks=True), *RUNNING),
    "running broadcast": Kind(broadcast_part(blocks=True), *RUNNING),
    "failed coroutine": Kind(job_of(in_loop), *FAILED),
    "failed thread": Kind(job_of(in_thread), *FAILED),
    "failed process": Kind(job_of(in_process), *FAILED),
    "failed broadcast": Kind(broadcast_part(), *FAILED),
    "failed durable step": Kind(job_of(durable), *FAILED, below=("Retry from here",)),
    "sleeping": Kind(job_of(durable, waits_for="sleep"), "suspended", ["Cancel"], ["Cancel"]),
    "awaiting a message": Kind(job_of(durable, waits_for="message"), "suspended", *[["Send", "Cancel"]] * 2),
    "running workflow": Kind(workflow_of(blocks=True), "running", ["Cancel"], graph=["Cancel"]),
    "failed workflow": Kind(workflow_of(), *FAILED, graph=["Retry", "Discard"]),
    "succeeded workflow": Kind(workflow_of(is_open=True), "succeeded", [], graph=[]),
    "waiting workflow step": Kind(workflow_of(step=1, blocks=True), "waiting", ["Cancel"]),
    "failed workflow step": Kind(workflow_of(step=0), "failed", ["Retry", "Discard"]),
}
LISTS = {"running": "running?", "failed": "failed?", "held": "jobs?"}


async def press_buttons_of_jobs(operator: Operator, kind: Kind) -> None:
    job = None
    places = {"job": [*kind.screen, "Copy as JSON", *kind.below], "list": kind.row, "workflow": kind.graph}
    for place, labels in places.items():
        for label in sorted(labels or (), key=lambda label: label not in READING):
            job = job or await kind.make(operator)
            await operator.reaches(job.id, kind.stage)
            if place == "list":
                address = LISTS.get(kind.stage, f"jobs?stage={kind.stage}&") + f"text={job.gate.name}"
                part = await operator.buttons(address, labels, job.id[-8:])
            else:
                part = await operator.buttons(f"{place}?id={job.id}", labels)
            await EFFECTS[label](operator, part, job)
            job = job if label in READING else None
    if job is not None and kind.graph == []:
        await operator.buttons(f"workflow?id={job.id}", [])


# --- schedules, tasks, queues and lists -------------------------------------------------------------------------------


async def press_buttons_of_periodic_task(operator: Operator, name: str) -> None:
    node = operator.node

    async def is_stopped() -> bool:
        return next(plan.stopped for plan in (await node.status()).plans if plan.name == name)

    for state, toggle in (("active", "Stop"), ("stopped", "Start"), ("paused", "Stop")):
        if state == "paused":
            await node.pause(name)
        runs.clear()
        row = await operator.buttons("schedules", ["Run now", toggle], name)
        await operator.press(row, "Run now")
        await node.resume(name)
        await until(lambda: name in runs)
        assert await is_stopped() == (state == "stopped")
        await operator.press(row, toggle)
        assert await is_stopped() == (toggle == "Stop")


async def press_buttons_of_dynamic_schedule(operator: Operator, **rule: Any) -> None:
    node = operator.node
    for first, second in (("Pause", "Resume"), ("Pause", None)):
        await node.plan("dynamic", note, {"text": "dynamic"}, **rule)
        for toggle in filter(None, (first, second)):
            runs.clear()
            row = await operator.buttons("schedules", ["Run now", toggle, "Remove"], "dynamic")
            await operator.press(row, "Run now")
            await until(lambda: "dynamic" in runs)
            assert [plan.paused for plan in await node.plans()] == [toggle == "Resume"]
            await operator.press(row, toggle)
            assert [plan.paused for plan in await node.plans()] == [toggle == "Pause"]
        await operator.press(row, "Remove", "Remove")
        assert await node.plans() == []


async def press_buttons_of_tasks_and_queues(operator: Operator) -> None:
    for address, row, name, others in (
        ("tasks", "by_cron", "by_cron", ["Enqueue"]),
        ("task?name=note", None, "note", ["Enqueue"]),
        ("queues", "nowhere", None, []),
    ):
        runs.clear()
        last = ["Limit"] if row is None else []  # `test_limit_overrides.py` presses the buttons of limits.
        part = await operator.buttons(address, [*others, "Pause", *last], row)
        if name is not None:
            await operator.press(part, "Enqueue", "Enqueue")
            await until(lambda name=name: name in runs)
        await operator.press(part, "Pause", "Pause")
        assert len((await operator.node.status()).pauses) == 1
        await operator.press(await operator.buttons(address, [*others, "Resume", *last], row), "Resume")
        assert (await operator.node.status()).pauses == ()


async def press_bulk_buttons(operator: Operator) -> None:
    node, page = operator.node, operator.tab.page
    await node.discard_failed()
    for verb, scope in itertools.product(("Retry", "Discard"), ("all", "1", "1 selected")):
        job = await job_of(in_loop)(operator)
        await operator.reaches(job.id, "failed")
        job.gate.touch()
        labels = ["Retry all", "Discard all", "Retry 1", "Discard 1", "Retry", "Discard"]
        part = await operator.buttons("failed", labels)
        if scope == "1 selected":
            await page.get_by_label("Select all").press("Space")
        await operator.press(part, f"{verb} {scope}", None if (verb, scope) == ("Retry", "1 selected") else verb)
        await operator.reaches(job.id, "succeeded" if verb == "Retry" else "failed")
        assert not await node.failed_jobs()
    for task in (in_loop, in_thread, in_process, durable, other, unserved.options(queue="default")):
        await operator.reaches((await job_of(task)(operator)).id, "failed")
    await operator.tab.go("failed")
    for label, count in (("Show more", 6), ("Show fewer", 5)):
        await operator.tab.press(label)
        await expect(operator.tab.rows("Failure groups")).to_have_count(count)
    for name in ("waiting", "scheduled", "retrying", "sleeping"):
        kind = KINDS[name]
        job = await kind.make(operator)
        await operator.reaches(job.id, kind.stage)
        address = f"jobs?stage={kind.stage}&text={job.gate.name}"
        part = await operator.buttons(address, ["Cancel all matching", *(kind.row or ())])
        await operator.press(part, "Cancel all matching", "Cancel jobs")
        await operator.reaches(job.id, "cancelled")


async def find_no_other_buttons(operator: Operator) -> None:
    for address in ("overview", "history", "workflows", "workflows?list=history", "attempts", "search?text=gate"):
        await operator.buttons(address, [])
    await operator.tab.go("members")
    await expect(operator.tab.page.get_by_role("button")).to_have_text(["Keyboard shortcuts", "Log out"])
    await operator.tab.press("Keyboard shortcuts")
    await operator.tab.confirm("Close")
    assert operator.tab.errors == []
    await operator.tab.press("Log out")
    await expect(operator.tab.page.locator("h1")).to_have_text("The dashboard needs a token")


async def test_main_buttons_have_their_effect(operator: Operator) -> None:
    for name in ("retrying", "awaiting a message", "failed durable step", "failed workflow"):
        await press_buttons_of_jobs(operator, KINDS[name])
    await press_buttons_of_periodic_task(operator, "by_cron")
    await find_no_other_buttons(operator)


@pytest.mark.release
async def test_every_button_has_its_effect(operator: Operator) -> None:
    for name, kind in KINDS.items():
        print("kind:", name)  # A failure shows the kind in the captured output.
        await press_buttons_of_jobs(operator, kind)
    for name in ("by_cron", "by_interval"):
        await press_buttons_of_periodic_task(operator, name)
    await press_buttons_of_dynamic_schedule(operator, cron="0 3 29 2 *")
    await press_buttons_of_dynamic_schedule(operator, frequency=timedelta(days=1))
    await press_buttons_of_tasks_and_queues(operator)
    await press_bulk_buttons(operator)
    await find_no_other_buttons(operator)


@pytest.mark.release
async def test_failed_job_shows_its_steps_and_attempts(operator: Operator) -> None:
    page, job = operator.tab.page, await KINDS["failed durable step"].make(operator)
    await operator.reaches(job.id, "failed")
    await operator.tab.go(f"job?id={job.id}")
    await expect(operator.tab.rows().filter(has=page.locator(".span .bad"))).to_contain_text(["prepare"])
    job.gate.touch()
    await operator.node.retry(job.id)
    await expect(operator.tab.rows().filter(has=page.locator(".span .good"))).to_contain_text(["'prepared'"])
    await expect(page.locator(".attempt summary").first).to_contain_text("the gate is closed")
    flow = zhero.Flow("with cleanup")
    flow.add(note, run_on="ended")
    flow.then(flow.add(in_loop, gate=str(operator.new_gate())), flow.add(retried, gate=""))
    await operator.tab.go(f"workflow?id={(await flow.enqueue()).id}")
    steps = page.locator(".graph .step")
    await expect(steps).to_contain_text(["in_loopfailed", "retriedcancelled", "notesucceeded"])
    await expect(page.locator("p.error")).to_contain_text("the gate is closed")
