import asyncio

from invoices import payment_received, send, send_all, send_invoice
from myapp import mail

import zhero


async def main() -> None:
    async with zhero.Node(tasks=[send_invoice]) as node:
        await node.result((await send(17))["job"])

        assert await payment_received(18) == {"job": "invoice-18", "is_duplicate": False}
        assert await payment_received(18) == {"job": "invoice-18", "is_duplicate": True}
        await node.result("invoice-18")

        for job_id in (await send_all([1, 2, 3]))["jobs"]:
            await node.result(job_id)
    assert sorted(call.args[0] for call in mail.send_invoice.await_args_list) == [1, 2, 3, 17, 18]


asyncio.run(main())
