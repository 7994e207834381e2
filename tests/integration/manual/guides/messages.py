import asyncio

import pytest
from carts import add_item, cart
from myapp import payments
from refunds import decide, refund, request_refund

import zhero
from zhero.testing import TestNode


async def main() -> None:
    async with TestNode([refund, cart]) as node:
        await request_refund(7)
        await node.advance("30h")
        await node.pause(refund)
        assert await decide(7, True)
        assert not await decide(7, False)
        await node.resume(refund)
        assert await node.result("refund-7") == "paid"
        with pytest.raises(zhero.JobNotFound):
            await decide(7, False)

        await request_refund(8)
        await node.advance("3d")
        assert await node.result("refund-8") == "expired"
        payments.refund.assert_awaited_once()

        for item, request in (("tea", "a"), ("tea", "a"), ("milk", "b")):
            await add_item(7, "cart-1", item, request)
        await node.advance("2h")
        assert await node.result("cart-1") == ["tea", "milk"]


asyncio.run(main())
