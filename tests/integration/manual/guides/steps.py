import asyncio

from myapp import mail, payments
from refunds import refund
from subscriptions import purchase, subscription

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
    async with TestNode([refund, sleep_then_clean_up, subscription, purchase]) as node:
        job = await refund.enqueue(7, "ann@example.com")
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

        await subscription.enqueue(7)
        await node.advance("70d")
        assert len({call.kwargs["idempotency_key"] for call in payments.charge.await_args_list}) == 3

        await (await purchase.enqueue(8)).result()
        payments.check_card.assert_awaited_once_with(8)


asyncio.run(main())
