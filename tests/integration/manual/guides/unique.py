import asyncio

from myapp import search
from pages import index_page, on_edit

import zhero
from zhero.testing import TestNode


@zhero.task
async def send_invoice(number: int) -> int:
    return number


async def main() -> None:
    async with TestNode([send_invoice, index_page]) as node:
        jobs = [await send_invoice.options(id="invoice-18").enqueue(number) for number in (18, 19)]
        assert [(job.id, job.existed) for job in jobs] == [("invoice-18", False), ("invoice-18", True)]
        assert await jobs[1].result() == 18

        for text in ("H", "Hel", "Hello"):
            await on_edit(1, text)
        await node.advance("10s")
        search.index.assert_awaited_once_with(1, "Hello")


asyncio.run(main())
