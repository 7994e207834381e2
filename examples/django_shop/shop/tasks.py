"""The shop's background tasks."""

from __future__ import annotations

import time
from typing import Any

try:
    from django.tasks import TaskContext, task
except ImportError:  # Django 5.2 with django-tasks
    from django_tasks import TaskContext, task


@task(takes_context=True)
def send_receipt(context: TaskContext, order: dict[str, Any]) -> dict[str, int]:
    time.sleep(1)  # simulates sending an email
    cents = sum(item["cents"] for item in order["items"])
    return {"order": order["number"], "cents": cents, "attempt": context.attempt}
