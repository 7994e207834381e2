"""Run tasks on cron schedules in a time zone, across a change to daylight saving time.

    pip install cronsim tzdata
    python examples/cron.py

In Berlin, the clocks jump from 02:00 to 03:00 on the last Sunday of March. That day has no 02:30, so the nightly task
runs at 03:00. The example uses a `TestNode`, whose virtual clock can skip three days. An application would use
`zhero.Node(tasks=[night, monday])`.
"""

import asyncio
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import zhero
from zhero.testing import TestNode


@zhero.task(cron="30 2 * * *", tz="Europe/Berlin", max_late=3600, retries=3)
async def night() -> None:
    planned = zhero.current().planned_at  # the scheduled time, even in a retry or a late run
    assert planned is not None
    print(f"night: for {planned.date()}, planned at {planned:%H:%M %z}")


@zhero.task(cron="0 9 * * mon", tz="Europe/Berlin", jitter=30)
async def monday() -> None:
    planned = zhero.current().planned_at
    assert planned is not None
    print(f"monday: planned at {planned:%H:%M %z}")


async def main() -> None:
    try:
        zhero.task(name="digest", cron="0 9 * * weekend")(print)
    except zhero.TaskInvalid as error:
        print("rejected:", error)

    saturday = datetime(2026, 3, 28, tzinfo=ZoneInfo("Europe/Berlin"))
    async with TestNode([night, monday], now=saturday) as node:
        await node.advance(timedelta(days=3))


if __name__ == "__main__":
    asyncio.run(main())
