"""The tasks of the shop. Web containers and store containers load the same file."""

import asyncio
from collections.abc import AsyncIterator

from fastapi import Depends

import zhero


async def get_mailbox() -> AsyncIterator[list[str]]:
    """Collect the emails of one job or request, and send them only if it has succeeded."""
    emails: list[str] = []
    yield emails
    await asyncio.sleep(0.1 * len(emails))  # simulates sending them


@zhero.task(retries=5, result_ttl=3600)
async def send_receipt(order: int, mailbox: list[str] = Depends(get_mailbox)) -> str:  # noqa: B008
    mailbox.append(f"receipt for order {order}")
    return mailbox[0]
