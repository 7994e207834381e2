import asyncio

import pytest
from myapp import OrderDeleted, mail, payments
from payments import charge, refund

import zhero
from zhero.testing import TestNode


async def main() -> None:
    async with TestNode([charge, refund]) as node:
        payments.charge.side_effect = [ConnectionError, ConnectionError, None]
        job = await charge.enqueue(7)
        await node.advance("1m")
        await job.result()
        assert payments.charge.await_count == 3

        payments.charge.side_effect = OrderDeleted
        job = await charge.enqueue(8)
        with pytest.raises(zhero.JobDiscarded, match="order 8 was deleted"):
            await job.result()
        assert job.id in await node.failed_jobs()

        payments.refund.side_effect = ConnectionError("the provider is down")
        await refund.enqueue(17)
        await node.advance("1m")
        text = "Refund of order 17 failed: ConnectionError: the provider is down"
        mail.send.assert_awaited_once_with("support@example.com", text)


asyncio.run(main())
