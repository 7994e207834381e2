"""The shop's background tasks: one of Django's, and a native one."""

import asyncio
import time
from typing import Any

from django.tasks import TaskContext, task

import zhero


@task(takes_context=True)
def send_receipt(context: TaskContext, order: dict[str, Any]) -> dict[str, int]:
    time.sleep(1)  # simulates sending an email
    cents = sum(item["cents"] for item in order["items"])
    return {"order": order["number"], "cents": cents, "attempt": context.attempt}


@zhero.task(retries=5)
async def reserve_items(names: list[str]) -> int:
    await asyncio.sleep(0.01)  # simulates calling the warehouse
    return len(names)
