import asyncio

from albums import publish, resize
from myapp import images

from zhero.testing import TestNode


async def main() -> None:
    images.resize.side_effect = str.upper
    async with TestNode([publish, resize]) as node:
        job = await publish.enqueue(["a", "b"])
        await node.advance()
        assert await job.result() == ["A", "B"]


asyncio.run(main())
