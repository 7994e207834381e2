import asyncio

from fastapi.testclient import TestClient
from main import app, start_sync, sync_customer
from myapp import crm

from zhero.testing import TestNode

with TestClient(app) as client:
    crm.__aenter__.assert_awaited_once()
    assert client.post("/customers/7/sync").status_code == 202
crm.__aexit__.assert_awaited_once()


async def main() -> None:
    crm.sync.side_effect = ConnectionError
    async with TestNode([sync_customer]) as node:
        await start_sync(7)
        assert await node.advance("9m") == []
        assert [(job.kind, job.attempt) for job in await node.advance("1h")] == [("failed", 4)]


asyncio.run(main())
