import asyncio

from myapp import mail

import zhero
from tasks import send_receipt


async def main() -> None:
    async with zhero.Node(tasks=[send_receipt]), zhero.Client() as client:
        old_job = await client.enqueue("send_mail", {"order_id": 17})  # stands for a job from before the deploy
        await old_job.result()
    mail.send_receipt.assert_awaited_once_with(17)


asyncio.run(main())
