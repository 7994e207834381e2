import asyncio

from customers import start_sync, sync_customer
from myapp import crm, search
from pages import index_page, on_edit

from zhero.testing import TestNode


async def main() -> None:
    async with TestNode([sync_customer, index_page]) as node:
        await node.pause(sync_customer)
        first = await start_sync(7, "a click")
        assert await start_sync(7, "a double click") == {"job": first["job"], "was_pending": True}
        await node.resume(sync_customer)
        await node.result(first["job"])
        crm.sync.assert_awaited_once_with(7)

        for text in ("H", "Hel", "Hello"):
            await on_edit(1, text)
        await node.advance("10s")
        search.index.assert_awaited_once_with(1, "Hello")


asyncio.run(main())
