"""A periodic task, a cron task and a schedule that is created at runtime."""

import time

import zhero

from ..recording import record, running
from ..routes import route


@zhero.task(frequency=1000)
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


@route(every_s=0)
async def start_schedules(node, key):
    record("schedule", task="tick", pause_s=1)
    record("cron", task="minutely", period_s=60, wall=time.time())
    await node.plan("plan", planned, {}, frequency=1000)
    record("schedule", task="planned", pause_s=0)  # runs are on a grid, so a late one may be close to the next


@route()
async def remove_schedule(node, key):
    await node.remove_plan("plan")
    record("unscheduled", task="planned")
