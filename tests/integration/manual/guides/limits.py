import asyncio
from types import SimpleNamespace

from contacts import push_contact
from exports import downgrade, export_contacts, start_trial
from myapp import crm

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
    async with zhero.Node(tasks=[sync_contact, push_contact, export_contacts], workers=8) as node:
        for job in await sync_contact.enqueue_many({"contact_id": number} for number in range(20)):
            await job.result()
        assert max(counts) == 3

        crm.post.side_effect = [
            SimpleNamespace(status_code=status, headers={"Retry-After": "1"}) for status in (429, 200, 200, 200)
        ]
        for job in [await push_contact.enqueue(contact) for contact in range(3)]:
            await job.result()
        assert crm.post.await_count == 4

        together = asyncio.Barrier(5)

        async def export(customer: int) -> None:
            await together.wait()

        crm.export.side_effect = export
        jobs = await export_contacts.enqueue_many([{"customer": 7}] * 5)
        await start_trial(node, 7)
        for job in jobs:
            await job.result()
        await node.set_limit("customers", key=7, running=20)
        assert [(item.values.max_running, item.until) for item in await node.limit_overrides()] == [(20, None)]
        await downgrade(node, 7)
        assert await node.limit_overrides() == []


asyncio.run(main())
