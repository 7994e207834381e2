import asyncio

from myapp import storage

import zhero
from tasks import transcode


@zhero.task
async def send_welcome(email: str) -> None: ...


@zhero.task(scope="all")
def clear_cache() -> str:
    return "cleared"


async def main() -> None:
    async def never_finish(key: str) -> None:
        await asyncio.Event().wait()

    storage.transcode.side_effect = never_finish
    async with zhero.Node(tasks=[transcode, send_welcome, clear_cache], name="web-1"):
        videos = [await transcode.enqueue(f"{number}.mov") for number in range(10)]
        await (await send_welcome.enqueue("ann@example.com")).result()
        assert storage.transcode.await_count <= 1
        for video in reversed(videos):
            await video.cancel()

        outcomes = await (await clear_cache.enqueue()).result()
        assert outcomes.results() == {"web-1": "cleared"}


asyncio.run(main())
