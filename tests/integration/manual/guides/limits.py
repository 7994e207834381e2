import asyncio

from billing import charge
from myapp import crm, payments
from operations import downgrade, slow_down, upgrade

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
    async with zhero.Node(tasks=[sync_contact, charge], workers=8) as node:
        for job in await sync_contact.enqueue_many({"contact_id": number} for number in range(20)):
            await job.result()
        assert max(counts) == 3

        await (await charge.enqueue(7, cents=500)).result()
        payments.charge.assert_awaited_once_with(7, 500)

        await slow_down(node)
        await upgrade(node, 7)
        effective = {item.name: item.effective for item in await node.limit_overrides(charge)}
        assert effective == {
            "provider": zhero.LimitValues(10, "10/s", 10),
            "charge(customer_id)": zhero.LimitValues(5),
        }
        await downgrade(node, 7)
        assert len(await node.limit_overrides()) == 1


asyncio.run(main())
