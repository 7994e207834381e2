import asyncio

from albums import publish, resize
from carts import add_item, cart
from documents import process
from myapp import images, mail, payments
from refunds import approve, refund
from subscriptions import subscription

import zhero
from zhero.testing import TestNode

cleanups = []


@zhero.step
async def clean_up() -> None:
    cleanups.append("step")


@zhero.task
async def sleep_then_clean_up() -> None:
    try:
        await zhero.sleep("1d")
    finally:
        cleanups.append("block")
        await clean_up()


async def main() -> None:
    payments.refund.return_value = "receipt 7"
    async with TestNode([refund, sleep_then_clean_up, subscription, cart, publish, resize, process]) as node:
        job = await refund.enqueue(7, "ann@example.com")
        await approve(job.id)
        await node.advance()
        payments.refund.assert_awaited_once()
        mail.send.assert_not_awaited()
        await node.advance("7d")
        mail.send.assert_awaited_once()
        payments.refund.assert_awaited_once()
        assert await job.result() == "receipt 7"

        await sleep_then_clean_up.enqueue()
        await node.advance("2d")
        assert cleanups == ["block", "block", "step"]

        job = await sleep_then_clean_up.enqueue()
        await node.advance()
        await job.cancel()
        await node.advance()
        assert cleanups[3:] == ["block", "block", "step"]

        await (await process.enqueue(7)).result()

        images.resize.side_effect = str.upper
        job = await publish.enqueue(["a", "b"])
        await node.advance()
        assert await job.result() == ["A", "B"]

        for item, request in (("tea", "a"), ("tea", "a"), ("milk", "b")):
            await add_item(7, "cart-1", item, request)
        await node.advance("2h")
        assert await node.result("cart-1") == ["tea", "milk"]

        await subscription.enqueue(7)
        await node.advance("70d")
        assert len({call.kwargs["idempotency_key"] for call in payments.charge.await_args_list}) == 3


asyncio.run(main())
