import asyncio
from types import SimpleNamespace

from myapp import crm
from search import Document, index, on_saved

import zhero


def respond(path, json):
    rows = [{"version": row["id"]} if row["text"] else {"error": "empty"} for row in json]
    return SimpleNamespace(status_code=200, json=lambda: rows)


async def main() -> None:
    crm.post.side_effect = respond
    async with zhero.Node(tasks=[index]) as node:
        await on_saved(Document(0, ""))
        await index.enqueue_many([Document(number, "text") for number in range(1, 99)])
        assert await (await index.enqueue(Document(99, "text"))).result() == 99
        (failed,) = (await node.failed_jobs()).values()
        assert failed.params == {"item": {"id": 0, "text": ""}}


asyncio.run(main())
