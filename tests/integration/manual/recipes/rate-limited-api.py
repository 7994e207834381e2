import asyncio
from types import SimpleNamespace

from contacts import push_contact
from myapp import crm

import zhero


async def main() -> None:
    crm.post.side_effect = [
        SimpleNamespace(status_code=status, headers={"Retry-After": "1"}) for status in (429, 200, 200, 200)
    ]
    async with zhero.Node(tasks=[push_contact]):
        for job in [await push_contact.enqueue(contact) for contact in range(3)]:
            await job.result()
    assert crm.post.await_count == 4


asyncio.run(main())
