"""Tasks that run by the calendar: each night, and each Monday at nine, in Berlin.

    pip install cronsim tzdata
    python examples/time_of_day.py

On the last Sunday of March the clocks go from 02:00 to 03:00, so that day has no 02:30: the task runs at 03:00. A
`TestNode` lets three days pass at once. In an application it is `zhero.Node(tasks=[night, monday])`, and however many
processes have one, each time comes once.
"""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import zhero
from zhero.testing import TestNode


@zhero.task(cron="30 2 * * *", tz="Europe/Berlin", max_late=3600, retries=3)
async def night() -> None:
    planned = zhero.current().planned_at  # the same in each retry, and however late it begins
    assert planned is not None
    print(f"night: for {planned.date()}, planned at {planned:%H:%M %z}")


@zhero.task(cron="0 9 * * mon", tz="Europe/Berlin", jitter=30)
async def monday() -> None:
    planned = zhero.current().planned_at
    assert planned is not None
    print(f"monday: planned at {planned:%H:%M %z}")


async def main() -> None:
    try:
        zhero.task(name="digest", cron="0 9 * * sat-sun")(print)
    except zhero.TaskInvalid as error:
        print("refused:", error)

    saturday = datetime(2026, 3, 28, tzinfo=ZoneInfo("Europe/Berlin"))
    async with TestNode([night, monday], now=saturday) as node:
        await node.advance(timedelta(days=3))


if __name__ == "__main__":
    asyncio.run(main())
