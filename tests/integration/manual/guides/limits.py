import asyncio

from billing import charge
from myapp import crm, payments

import zhero
from tasks import sync_contact

running = set()
counts = []


async def sync(contact_id: int) -> None:
    running.add(contact_id)
    counts.append(len(running))
    while max(counts) < 3:
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.01)
    running.remove(contact_id)


async def main() -> None:
    crm.sync.side_effect = sync
    async with zhero.Node(tasks=[sync_contact, charge], workers=8):
        for job in await sync_contact.enqueue_many({"contact_id": number} for number in range(20)):
            await job.result()
        assert max(counts) == 3

        await (await charge.enqueue(7, cents=500)).result()
        payments.charge.assert_awaited_once_with(7, 500)


asyncio.run(main())
