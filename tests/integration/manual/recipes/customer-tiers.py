import asyncio

from exports import change_plan, export_contacts, start_trial
from myapp import crm

import zhero


async def main() -> None:
    together = asyncio.Barrier(5)

    async def export(customer: int) -> None:
        await together.wait()

    crm.export.side_effect = export
    async with zhero.Node(tasks=[export_contacts], workers=8) as node:
        jobs = await export_contacts.enqueue_many([{"customer": 7}] * 5)
        await start_trial(node, 7)
        for job in jobs:
            await job.result()
        await change_plan(node, 7, "enterprise")
        assert [(item.values.max_running, item.until) for item in await node.limit_overrides()] == [(20, None)]
        await change_plan(node, 7, "free")
        assert await node.limit_overrides() == []


asyncio.run(main())
