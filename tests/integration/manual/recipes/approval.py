import asyncio

from myapp import mail, payments
from refunds import decide, refund, request_refund

from zhero.testing import TestNode


async def main() -> None:
    async with TestNode([refund]) as node:
        await request_refund(7)
        await node.advance("30h")
        mail.send.assert_awaited_with("manager@example.com", "Please review refund 7 (day 2 of 3)")
        assert await decide(7, True) == "thank you"
        assert await node.result("refund-7") == "paid"
        payments.refund.assert_awaited_once()
        assert await decide(7, False) == "this request is closed"


asyncio.run(main())
