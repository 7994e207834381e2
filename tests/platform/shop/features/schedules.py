"""A periodic task, a cron task and runtime schedules. Version 2 of the application shortens two periods."""

import time
from datetime import timedelta

import zhero

from ..recording import record, running
from ..routes import route
from .versions import VERSION

HOUR = timedelta(hours=1)


@zhero.task(frequency="1s")
async def tick() -> None:
    with running("tick", zhero.current().number):
        pass


@zhero.task(cron="* * * * *")
async def minutely() -> None:
    with running("minutely", int(zhero.current().planned_at.timestamp())):
        pass


@zhero.task
async def planned() -> None:
    with running("planned", zhero.current().job_id):
        pass


@zhero.task
async def replanned(key: str) -> None:
    with running("replanned", zhero.current().job_id):
        pass


@zhero.task(frequency=HOUR if VERSION == 1 else "1s", version=VERSION)
async def retimed_tick() -> None:
    with running("retimed_tick", zhero.current().number):
        pass


@zhero.task
async def retimed_plan() -> None:
    with running("retimed_plan", zhero.current().job_id):
        pass


@route(every_s=0)
async def start_schedules(node, key):
    record("schedule", task="tick", pause_s=1)
    record("cron", task="minutely", period_s=60, wall=time.time())
    await node.plan("plan", planned, {}, frequency="1s")
    record("schedule", task="planned", pause_s=0)  # runs are on a grid, so a late one may be close to the next
    await node.plan("retimed", retimed_plan, {}, frequency=HOUR)
    await node.plan("replanned", replanned, {"key": key}, frequency="3s")
    record("schedule", task="replanned", pause_s=0)


@route(every_s=1)
async def repeat_plans(node, key):
    """Call `plan` on any instance, more often than the schedule is due. It stalls if a call restarts its timer."""
    await node.plan("replanned", replanned, {"key": key}, frequency="3s")
    if VERSION == 2:
        await node.plan("retimed", retimed_plan, {}, frequency="1s")
        record("schedule", task="retimed_plan", pause_s=0)
        record("schedule", task="retimed_tick", pause_s=0)


@route()
async def remove_schedule(node, key):
    await node.remove_plan("plan")
    record("unscheduled", task="planned")
