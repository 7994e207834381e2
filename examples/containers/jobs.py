"""The tasks of the shop. Web containers and store containers load the same file."""

from __future__ import annotations

import asyncio

import zhero


@zhero.task(retries=5, result_ttl=3600)
async def send_receipt(order: int) -> str:
    await asyncio.sleep(0.1)  # simulates sending an email
    return f"receipt for order {order}"
