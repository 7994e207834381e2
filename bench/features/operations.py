"""Scenarios for what an operator does, through the API, the command line and the dashboard."""

import asyncio
import subprocess
import sys
from functools import partial

import zhero
from bench.dashboard import fetch
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard
from zhero.web import local

from .rig import Rig, scenario
from .tasks import orders, refuse, ship, ship_in_thread

COMMANDS = ("--help", "status", "jobs", "failed", "history")
SCREENS = ("overview", "tasks", "jobs?stage=waiting", "failed", "history")


@scenario(430)
async def waiting_jobs(rig: Rig) -> None:
    node, later = rig.node, ship.options(run_in="1d", tags={"tenant": "leaving"})
    jobs = await later.enqueue_many(orders(rig.count))
    async with rig.row("`all_jobs` in pages of 100"):
        page = await node.all_jobs(limit=100)
        while page.more:
            page = await node.all_jobs(limit=100, after=page.more)
    async with rig.row("`reschedule`"):
        for job in jobs:
            await node.reschedule(job.id, run_in="2d")
    async with rig.row("`export_jobs`"):
        await node.export_jobs(f"export-{rig.count}")
    async with rig.row("`cancel_waiting`"):
        await node.cancel_waiting(ship)
    await later.enqueue_many(orders(rig.count))
    await rig.until_idle()
    async with rig.row("`erase` by tags"):
        await node.erase(tags={"tenant": "leaving"})


@scenario(290)
async def failed_jobs(rig: Rig) -> None:
    async with rig.row("Job that fails"):
        await refuse.enqueue_many(orders(rig.count))
        await rig.until_drained()
    async with zhero.Client() as client:
        for name, hub in ("`retry_failed`", rig.node), ("`retry_failed` in a client", client):
            await rig.node.pause(refuse)
            await rig.until_idle()
            async with rig.row(name):
                await hub.retry_failed(refuse)
            await rig.node.resume(refuse)
            await rig.until_drained()


@scenario(75)
async def schedules(rig: Rig) -> None:
    async with rig.row("Dynamic schedule: create and remove"):
        for order in orders(rig.count):
            await rig.node.plan(f"report-{order['order']}", ship, order, cron=f"{order['order'] % 60} 4 29 2 *")
        for number in range(rig.count):
            await rig.node.remove_plan(f"report-{number}")
    async with rig.row("`set_limit` of a key"):
        for number in range(rig.count):
            await rig.node.set_limit("customer", key=f"customer {number}", running=1)


@scenario(650)
async def displays(rig: Rig) -> None:
    for task in ship, ship_in_thread.options(run_in="1d"), refuse:
        await task.enqueue_many(orders(rig.count))
    await rig.until_drained()
    await rig.until_idle()
    run = partial(subprocess.run, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    for command in COMMANDS:
        async with rig.row(f"One `zhero {command}`", 1):
            ended = await asyncio.to_thread(run, [sys.executable, "-m", "zhero", command])
        assert ended.returncode < 2, ended.stderr  # `status` exits with 1 if it has found a problem.
    async with DashboardServer(Dashboard(rig.node, allow=local), "127.0.0.1", 0) as web:
        for screen in SCREENS:
            async with rig.row(f"One refresh of the dashboard's {screen.partition('?')[0]}", 3):
                for _ in range(3):
                    await asyncio.to_thread(fetch, f"{web.url}api/{screen}")
