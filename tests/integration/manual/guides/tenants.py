import asyncio

from documents import index_document, index_page, upload
from myapp import search

import zhero


async def main() -> None:
    async with zhero.Node(tasks=[index_document, index_page]) as node:
        await node.pause(index_page)
        for tenant in "acme", "acme2", "acme3":
            await (await upload(tenant, 3)).result()
        assert await node.cancel_waiting(tags={"tenant": "acme"}) == 3
        assert not (await node.erase(tags={"tenant": "acme2"})).silent
        remaining = (await node.all_jobs()).values()
        assert [job.tags for job in remaining] == [{"tenant": "acme3"}] * 3
        await node.resume(index_page)
        for job in remaining:
            await node.result(job.id)
    assert sorted(call.args for call in search.index.await_args_list) == [("acme3", page) for page in range(3)]


asyncio.run(main())
